//! What a few looks at another's clock tell: whether it goes as this machine's does, and whether it jumps.

use std::time::{Duration, Instant, SystemTime};

/// How many looks are enough.
pub const SAMPLE_COUNT: u32 = 6;
/// How far apart they are.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// What two looks may differ by without a jump: scheduling aside, clocks that NTP corrects drift far less.
const SLACK: i64 = 20_000;

/// What was seen of a clock, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSkew {
    /// How far it is ahead of this machine's at least; less than zero where it may be behind.
    pub ahead: i64,
    /// How far it is behind this machine's at least; less than zero where it may be ahead.
    pub behind: i64,
    /// How far it jumped while it was looked at; forward where that is more than zero.
    pub jumped: Option<i64>,
}

/// The looks so far.
#[derive(Debug)]
pub struct ClockSampler {
    start: Instant,
    /// Against the machine's clock, and against one that never jumps.
    wall: Option<Bounds>,
    steady: Option<Bounds>,
    jumped: Option<i64>,
}

/// A question for the time, under way.
#[derive(Clone, Copy, Debug)]
pub struct PendingSample {
    wall: i64,
    sent: Duration,
}

impl Default for ClockSampler {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            wall: None,
            steady: None,
            jumped: None,
        }
    }
}

impl ClockSampler {
    /// The time is about to be asked for.
    pub fn begin(&self) -> PendingSample {
        PendingSample {
            wall: wall_clock(),
            sent: self.start.elapsed(),
        }
    }

    /// It was told, in microseconds since 1970.
    pub fn end(&mut self, look: PendingSample, told: i64) {
        let (received, wall) = (self.start.elapsed(), wall_clock());
        let seen = Bounds::new(told, micros(look.sent), micros(received));
        self.jumped = self
            .jumped
            .or_else(|| self.steady.and_then(|known| known.jump_to(seen)));
        self.steady = Some(match self.steady {
            Some(known) if self.jumped.is_none() => known.and(seen),
            _ => seen,
        });
        let seen = Bounds::new(told, look.wall, wall);
        self.wall = Some(self.wall.map_or(seen, |known| known.narrower(seen)));
    }

    /// What they come to; none without any.
    pub fn skew(&self) -> Option<ClockSkew> {
        let wall = self.wall?;
        Some(ClockSkew {
            ahead: wall.lower,
            behind: -wall.upper,
            jumped: self.jumped,
        })
    }
}

/// The other clock less one of ours is between the two.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    lower: i64,
    upper: i64,
}

impl Bounds {
    fn new(told: i64, before: i64, after: i64) -> Self {
        Self {
            lower: told - after,
            upper: told - before,
        }
    }

    fn jump_to(self, later: Self) -> Option<i64> {
        let forward = later.lower - self.upper;
        let back = self.lower - later.upper;
        match (forward > SLACK, back > SLACK) {
            (true, _) => Some(forward),
            (_, true) => Some(-back),
            (false, false) => None,
        }
    }

    fn and(self, other: Self) -> Self {
        Self {
            lower: self.lower.max(other.lower),
            upper: self.upper.min(other.upper),
        }
    }

    fn narrower(self, other: Self) -> Self {
        if other.upper - other.lower < self.upper - self.lower {
            other
        } else {
            self
        }
    }
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

/// Microseconds since 1970 by this machine.
#[expect(
    clippy::disallowed_methods,
    reason = "another clock is held against this one; nothing is decided by it"
)]
fn wall_clock() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, micros)
}

#[deprecated(note = "renamed to `ClockSkew`")]
#[doc(hidden)]
pub type ClockSeen = ClockSkew;

#[deprecated(note = "renamed to `ClockSampler`")]
#[doc(hidden)]
pub type Looks = ClockSampler;

#[deprecated(note = "renamed to `PendingSample`")]
#[doc(hidden)]
pub type Look = PendingSample;

#[deprecated(note = "renamed to `SAMPLE_COUNT`")]
#[doc(hidden)]
pub use SAMPLE_COUNT as LOOKS;

#[deprecated(note = "renamed to `SAMPLE_INTERVAL`")]
#[doc(hidden)]
pub use SAMPLE_INTERVAL as PAUSE;

impl ClockSampler {
    #[deprecated(note = "renamed to `skew`")]
    #[doc(hidden)]
    pub fn seen(&self) -> Option<ClockSkew> {
        self.skew()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_is_told_apart_from_a_slow_answer() {
        let quick = Bounds::new(5_000_000, 0, 1_000);
        // Half a second passed, and the answer took a third.
        let slow = Bounds::new(5_400_000, 300_000, 600_000);
        assert_eq!(quick.jump_to(slow), None);
        let forward = Bounds::new(8_500_000, 500_000, 501_000);
        assert_eq!(quick.jump_to(forward), Some(2_999_000));
        let back = Bounds::new(4_000_000, 500_000, 501_000);
        assert_eq!(quick.jump_to(back), Some(-1_499_000));
    }
}
