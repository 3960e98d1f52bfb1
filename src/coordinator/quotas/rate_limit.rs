//! Per-tenant rate limiting with the generic cell rate algorithm (GCRA).

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Upper bound on the staggered retry delays.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Caps the backlog that [`RateLimiter::charge`] can build up.
const MAX_BACKLOG: Duration = Duration::from_secs(10);

/// A lock-free rate limiter. All times are in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    /// Theoretical arrival time of the next request. Ahead of now by the used part of the burst.
    due: AtomicU64,
    /// The next retry time to assign to a rejected request.
    next_retry: AtomicU64,
}

impl RateLimiter {
    /// Whether the full burst is available.
    pub(super) fn is_idle(&self, now: u64) -> bool {
        self.due.load(Relaxed) <= now
    }

    /// Counts a request unconditionally, even above the limit.
    pub(super) fn charge(&self, now: u64, per_second: u32, burst: u32) {
        let (interval, tolerance) = parameters(per_second, burst);
        let max_due = now + tolerance + nanos(MAX_BACKLOG);
        let increment = |due: u64| Some((due.max(now) + interval).min(max_due));
        let _ = self.due.try_update(Relaxed, Relaxed, increment);
    }

    /// Admits a request or returns a retry delay.
    pub(super) fn try_acquire(
        &self,
        now: u64,
        per_second: u32,
        burst: u32,
    ) -> Result<(), Duration> {
        let (interval, tolerance) = parameters(per_second, burst);
        let increment = |due: u64| {
            let due = due.max(now) + interval;
            (due <= now + tolerance).then_some(due)
        };
        let Err(due) = self.due.try_update(Relaxed, Relaxed, increment) else {
            return Ok(());
        };
        // Stagger retries: if all arrived together, only one would be admitted.
        let free_at = due + interval - tolerance;
        let latest = now + nanos(MAX_RETRY_DELAY);
        let slot = |next_retry: u64| next_retry.max(free_at).min(latest);
        let next = |next_retry| Some(slot(next_retry) + interval);
        let (Ok(next_retry) | Err(next_retry)) = self.next_retry.try_update(Relaxed, Relaxed, next);
        Err(Duration::from_nanos(slot(next_retry).saturating_sub(now)))
    }
}

/// The emission interval and burst tolerance, in nanoseconds.
fn parameters(per_second: u32, burst: u32) -> (u64, u64) {
    let interval = 1_000_000_000 / u64::from(per_second);
    (interval, interval * u64::from(burst))
}

pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn rate_and_burst() {
        let limiter = RateLimiter::default();
        let mut taken = 0;
        for millisecond in 0..3000 {
            let now = SECOND + millisecond * 1_000_000;
            while limiter.try_acquire(now, 100, 20).is_ok() {
                taken += 1;
            }
        }
        assert_eq!(taken, 20 + 299);
    }

    #[test]
    fn retries_after_the_delay_succeed() {
        let limiter = RateLimiter::default();
        let now = SECOND;
        while limiter.try_acquire(now, 1000, 10).is_ok() {}
        // The rejection above also took a retry slot, which goes unused.
        let delays: Vec<_> = (0..500)
            .map(|_| {
                limiter
                    .try_acquire(now, 1000, 10)
                    .expect_err("rate limited")
            })
            .collect();
        assert!(
            delays.iter().all(|after| *after <= MAX_RETRY_DELAY),
            "{delays:?}"
        );
        for after in delays {
            assert_eq!(
                limiter.try_acquire(now + nanos(after), 1000, 10),
                Ok(()),
                "{after:?}"
            );
        }
    }

    #[test]
    fn forced_calls_delay_others_briefly() {
        let limiter = RateLimiter::default();
        let now = SECOND;
        (0..10).for_each(|_| limiter.charge(now, 10, 10));
        limiter
            .try_acquire(now, 10, 10)
            .expect_err("the burst is used up");
        (0..1000).for_each(|_| limiter.charge(now, 10, 10));
        let later = now + nanos(MAX_BACKLOG);
        limiter
            .try_acquire(later - 1, 10, 10)
            .expect_err("the backlog remains");
        assert_eq!(limiter.try_acquire(later + SECOND / 10, 10, 10), Ok(()));
    }
}
