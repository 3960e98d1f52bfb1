//! Estimates the offset between the local clock and the Redis or ledger clock.
//!
//! A timestamped reply bounds the offset on both sides, because the remote clock was read between
//! send and receive. Deadlines use the lower bound, so a command never outlives its request.
//! Further replies narrow the bounds; a reply outside them means that the clock jumped.

use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

/// Clocks drift by at most 1 ms in this time (at 500 ppm, the maximum NTP slew rate).
const BOUNDS_TTL: Duration = Duration::from_secs(2);

/// The tier is polled every 500 ms, so a gap this long between replies indicates an outage.
const OUTAGE_THRESHOLD: Duration = Duration::from_millis(1500);
/// Time for all instances to reconnect and send their heartbeats after an outage.
pub const RECOVERY_GRACE: Duration = Duration::from_millis(2500);

/// How far an unseen fencing token may be ahead of the clock: one day, in microseconds. Another
/// instance may have issued it before the clock jumped backward.
const FENCE_SLACK: i64 = 24 * 3600 * 1_000_000;

/// An estimate of a tier's clock, and the highest fencing token seen.
#[derive(Debug)]
pub struct Clock {
    /// Zero point of the local monotonic clock.
    origin: Instant,
    bounds: Mutex<Option<Bounds>>,
    highest_fence: AtomicI64,
    outage: OutageDetector,
    /// This clock minus the one last passed to `convert`, in microseconds.
    skew: AtomicI64,
}

/// Detects outages from gaps between replies. Times are local microseconds; 0 means never.
#[derive(Debug, Default)]
struct OutageDetector {
    last_reply: AtomicI64,
    /// When the last outage ended.
    ended: AtomicI64,
}

/// Bounds on the tier's clock minus the local clock, in microseconds.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    lower: i64,
    upper: i64,
    since: Instant,
    /// When the latest contributing reply arrived.
    last_reply: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock {
    /// A clock with no observations.
    pub fn new() -> Self {
        Self {
            origin: Instant::now(),
            bounds: Mutex::new(None),
            highest_fence: AtomicI64::new(0),
            outage: OutageDetector::default(),
            skew: AtomicI64::new(0),
        }
    }

    /// Records a timestamped reply.
    pub fn observe(&self, sent: Instant, received: Instant, remote_micros: i64) {
        self.outage.record_reply(self.micros(received));
        let seen = Bounds {
            lower: remote_micros - self.micros(received),
            upper: remote_micros - self.micros(sent),
            since: received,
            last_reply: received,
        };
        let mut bounds = self.bounds.lock().expect("mutex poisoned");
        *bounds = Some(match *bounds {
            Some(known) if known.agrees_with(&seen) => Bounds {
                lower: known.lower.max(seen.lower),
                upper: known.upper.min(seen.upper),
                since: known.since,
                last_reply: known.last_reply.max(received),
            },
            // This reply overlapped one that showed an earlier time, so it may predate a backward
            // jump.
            Some(known) if sent < known.last_reply && seen.lower > known.upper => known,
            _ => seen,
        });
    }

    /// Converts `limit` to the tier's clock, erring early. Before the first observation, returns 0,
    /// which is always in the past.
    pub fn not_after(&self, limit: Instant) -> i64 {
        let bounds = self.bounds.lock().expect("mutex poisoned");
        bounds.map_or(0, |bounds| bounds.lower + self.micros(limit))
    }

    /// The earliest and latest time that the tier's clock can show at `at`.
    pub fn interval(&self, at: Instant) -> Option<(i64, i64)> {
        let bounds = (*self.bounds.lock().expect("mutex poisoned"))?;
        let at = self.micros(at);
        Some((bounds.lower + at, bounds.upper + at))
    }

    /// Converts a time on `other` to this clock. The assumed skew changes only when the bounds rule
    /// it out, so that network jitter does not reorder converted times.
    pub fn convert(&self, other: &Self, time: i64) -> i64 {
        if std::ptr::eq(self, other) {
            return time;
        }
        let bounds = |clock: &Self| *clock.bounds.lock().expect("mutex poisoned");
        let (Some(own), Some(others)) = (bounds(self), bounds(other)) else {
            return time;
        };
        let origins = self.micros(other.origin);
        // Widened by the rounding error of whole microseconds.
        let lower = own.lower - others.upper + origins - 2;
        let upper = own.upper - others.lower + origins + 2;
        if !(lower..=upper).contains(&self.skew.load(Ordering::Relaxed)) {
            self.skew.store(lower.midpoint(upper), Ordering::Relaxed);
        }
        time + self.skew.load(Ordering::Relaxed)
    }

    /// Records the end of an outage that this clock did not observe, such as a failover.
    pub fn record_recovery(&self) {
        let now = self.micros(Instant::now()).max(1);
        self.outage.ended.fetch_max(now, Ordering::Relaxed);
    }

    /// Whether the tier is unavailable or has only just recovered. If so, a command sent now may
    /// run before other instances have reconnected.
    pub fn recently_unavailable(&self) -> bool {
        self.outage
            .is_ongoing_or_recent(self.micros(Instant::now()))
    }

    /// The highest fencing token granted through this instance.
    pub fn highest_fence(&self) -> i64 {
        self.highest_fence.load(Ordering::Relaxed)
    }

    /// An upper bound on the fencing tokens issued by any instance. Above the highest token seen,
    /// it depends only on the clock, so requests cannot inflate it.
    pub fn highest_possible_fence(&self) -> i64 {
        let now = self.not_after(Instant::now());
        self.highest_fence().max(now.saturating_add(FENCE_SLACK))
    }

    /// Records a fencing token granted through this instance.
    pub fn saw_fence(&self, fence: i64) {
        self.highest_fence.fetch_max(fence, Ordering::Relaxed);
    }

    fn micros(&self, at: Instant) -> i64 {
        match at.checked_duration_since(self.origin) {
            Some(since) => micros(since),
            None => -micros(self.origin.duration_since(at)),
        }
    }
}

impl OutageDetector {
    fn record_reply(&self, now: i64) {
        let before = self.last_reply.fetch_max(now, Ordering::Relaxed);
        if before > 0 && now - before > micros(OUTAGE_THRESHOLD) {
            self.ended.fetch_max(now, Ordering::Relaxed);
        }
    }

    fn is_ongoing_or_recent(&self, now: i64) -> bool {
        let last_reply = self.last_reply.load(Ordering::Relaxed);
        let ended = self.ended.load(Ordering::Relaxed);
        (last_reply > 0 && now - last_reply > micros(OUTAGE_THRESHOLD))
            || (ended > 0 && now - ended < micros(RECOVERY_GRACE))
    }
}

/// Converts `limit` to a tier's clock using a single reply, erring early.
pub fn after(remote_micros: i64, received: Instant, limit: Instant) -> i64 {
    remote_micros + micros(limit.saturating_duration_since(received))
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).expect("no process runs for 292,000 years")
}

impl Bounds {
    fn agrees_with(&self, seen: &Bounds) -> bool {
        seen.lower <= self.upper
            && seen.upper >= self.lower
            && seen.since.saturating_duration_since(self.since) < BOUNDS_TTL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(clock: &Clock, millis: u32) -> Instant {
        clock.origin + MS * millis
    }

    #[test]
    fn unknown_clock_allows_nothing() {
        let clock = Clock::new();
        assert_eq!(clock.not_after(at(&clock, 1000)), 0);
    }

    #[test]
    fn a_deadline_is_never_later_on_redis_than_here() {
        let clock = Clock::new();
        // Sent at 10 ms, read at some moment up to 30 ms as 5,000,000 µs.
        clock.observe(at(&clock, 10), at(&clock, 30), 5_000_000);
        assert_eq!(clock.not_after(at(&clock, 30)), 5_000_000);
        // A quicker reply narrows it: read at 40 ms to 42 ms.
        clock.observe(at(&clock, 40), at(&clock, 42), 5_029_000);
        assert_eq!(clock.not_after(at(&clock, 42)), 5_029_000);
        // A slower one changes nothing.
        clock.observe(at(&clock, 50), at(&clock, 90), 5_040_000);
        assert_eq!(clock.not_after(at(&clock, 42)), 5_029_000);
    }

    #[test]
    fn jumps_are_detected_both_ways() {
        let clock = Clock::new();
        clock.observe(at(&clock, 10), at(&clock, 11), 5_000_000);
        clock.observe(at(&clock, 20), at(&clock, 21), 1_000_000);
        assert_eq!(clock.not_after(at(&clock, 21)), 1_000_000);
        clock.observe(at(&clock, 30), at(&clock, 31), 9_000_000);
        assert_eq!(clock.not_after(at(&clock, 31)), 9_000_000);
    }

    #[test]
    fn reply_from_before_a_jump_is_ignored() {
        let clock = Clock::new();
        clock.observe(at(&clock, 10), at(&clock, 11), 5_000_000);
        clock.observe(at(&clock, 20), at(&clock, 21), 1_000_000);
        clock.observe(at(&clock, 19), at(&clock, 22), 5_009_500);
        assert_eq!(clock.not_after(at(&clock, 22)), 1_001_000);
        // A request sent after the jump was observed is definitely newer.
        clock.observe(at(&clock, 23), at(&clock, 24), 5_013_500);
        assert_eq!(clock.not_after(at(&clock, 24)), 5_013_500);
    }

    #[test]
    fn conversion_corrects_skew_but_ignores_jitter() {
        for (time, skew) in [(5_000_900, 0), (65_000_000, 60_000_000)] {
            let (reference, clock) = (Clock::new(), Clock::new());
            reference.observe(at(&clock, 10), at(&clock, 11), 5_000_000);
            clock.observe(at(&clock, 10), at(&clock, 11), time);
            assert!((clock.convert(&reference, 0) - skew).abs() <= 2);
        }
    }

    #[test]
    fn bounds_are_renewed_before_clocks_drift_apart() {
        let clock = Clock::new();
        clock.observe(at(&clock, 10), at(&clock, 11), 5_000_000);
        clock.observe(at(&clock, 20_000), at(&clock, 20_100), 24_990_500);
        assert_eq!(clock.not_after(at(&clock, 20_100)), 24_990_500);
    }

    #[test]
    fn long_silence_counts_as_an_outage() {
        let outage = OutageDetector::default();
        let ms = |millis: i64| millis * 1000;
        let unavailable = |millis| outage.is_ongoing_or_recent(ms(millis));
        outage.record_reply(ms(5_000));
        assert!(
            !unavailable(5_000),
            "the first reply does not imply an outage"
        );
        outage.record_reply(ms(6_000));
        assert!(!unavailable(6_000) && !unavailable(7_500));
        // A command sent now runs after recovery.
        assert!(unavailable(7_600));
        outage.record_reply(ms(8_000));
        // An out-of-order reply is ignored.
        outage.record_reply(ms(7_900));
        assert!(unavailable(8_000));
        outage.record_reply(ms(9_000));
        outage.record_reply(ms(10_000));
        assert!(unavailable(10_400));
        assert!(!unavailable(10_500));
    }

    #[test]
    fn fence_ceiling_follows_the_clock() {
        let clock = Clock::new();
        let now = Instant::now();
        clock.observe(now, now, 5_000_000);
        let max = clock.highest_possible_fence();
        assert!(max >= 5_000_000 + FENCE_SLACK);
        clock.saw_fence(max - 1);
        assert!(clock.highest_possible_fence() < max + FENCE_SLACK);
        clock.saw_fence(2 * max);
        assert_eq!(clock.highest_possible_fence(), 2 * max);
    }

    #[test]
    fn the_highest_fencing_token_only_grows() {
        let clock = Clock::new();
        clock.saw_fence(7);
        clock.saw_fence(3);
        assert_eq!(clock.highest_fence(), 7);
    }
}
