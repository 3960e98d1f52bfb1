//! Samples a remote clock to detect skew and jumps.

use std::time::{Duration, Instant, SystemTime};

/// Number of samples to take.
pub const SAMPLE_COUNT: u32 = 6;
/// Delay between samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Larger offset changes, in microseconds, count as a jump. NTP-corrected clocks drift far less.
const JUMP_THRESHOLD: i64 = 20_000;

/// The measured skew of a remote clock, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSkew {
    /// Minimum lead over the local clock; negative if it may be behind.
    pub ahead: i64,
    /// Minimum lag behind the local clock; negative if it may be ahead.
    pub behind: i64,
    /// Size of a jump during sampling; positive means forward.
    pub jumped: Option<i64>,
}

/// Accumulates samples of a remote clock.
#[derive(Debug)]
pub struct ClockSampler {
    start: Instant,
    /// Offsets from the local wall clock and monotonic clock.
    wall: Option<Bounds>,
    monotonic: Option<Bounds>,
    jumped: Option<i64>,
}

/// A time query in flight.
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
            monotonic: None,
            jumped: None,
        }
    }
}

impl ClockSampler {
    /// Starts a sample. Call this just before querying the remote clock.
    pub fn begin(&self) -> PendingSample {
        PendingSample {
            wall: wall_clock(),
            sent: self.start.elapsed(),
        }
    }

    /// Completes a sample with the remote time, in microseconds since the Unix epoch.
    pub fn end(&mut self, sample: PendingSample, remote: i64) {
        let (received, wall) = (self.start.elapsed(), wall_clock());
        let seen = Bounds::new(remote, micros(sample.sent), micros(received));
        self.jumped = self
            .jumped
            .or_else(|| self.monotonic.and_then(|known| known.jump_to(seen)));
        self.monotonic = Some(match self.monotonic {
            Some(known) if self.jumped.is_none() => known.intersect(seen),
            _ => seen,
        });
        let seen = Bounds::new(remote, sample.wall, wall);
        self.wall = Some(self.wall.map_or(seen, |known| known.narrower(seen)));
    }

    /// The measured skew; `None` without samples.
    pub fn skew(&self) -> Option<ClockSkew> {
        let wall = self.wall?;
        Some(ClockSkew {
            ahead: wall.lower,
            behind: -wall.upper,
            jumped: self.jumped,
        })
    }
}

/// Bounds on the remote clock minus a local clock.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    lower: i64,
    upper: i64,
}

impl Bounds {
    fn new(remote: i64, before: i64, after: i64) -> Self {
        Self {
            lower: remote - after,
            upper: remote - before,
        }
    }

    fn jump_to(self, later: Self) -> Option<i64> {
        let forward = later.lower - self.upper;
        let back = self.lower - later.upper;
        match (forward > JUMP_THRESHOLD, back > JUMP_THRESHOLD) {
            (true, _) => Some(forward),
            (_, true) => Some(-back),
            (false, false) => None,
        }
    }

    fn intersect(self, other: Self) -> Self {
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

/// Local time in microseconds since the Unix epoch.
#[expect(
    clippy::disallowed_methods,
    reason = "used only to diagnose clock skew"
)]
fn wall_clock() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reply_is_not_a_jump() {
        let quick = Bounds::new(5_000_000, 0, 1_000);
        // The reply took 300 ms.
        let slow = Bounds::new(5_400_000, 300_000, 600_000);
        assert_eq!(quick.jump_to(slow), None);
        let forward = Bounds::new(8_500_000, 500_000, 501_000);
        assert_eq!(quick.jump_to(forward), Some(2_999_000));
        let back = Bounds::new(4_000_000, 500_000, 501_000);
        assert_eq!(quick.jump_to(back), Some(-1_499_000));
    }
}
