//! Retry timing: jittered exponential backoff within a deadline.

use crate::time;
use std::time::Duration;
use tokio::time::Instant;

/// The upper bound on the first retry delay. It doubles with each retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// Lower for blocking calls, because the server keeps a token's queue position for only 3 s.
const MAX_WAITER_BACKOFF: Duration = Duration::from_millis(500);
/// An attempt that lasted longer than this was on a connection that was responding to pings.
const DEAD_CONNECTION_DETECTION: Duration = Duration::from_secs(6);
/// No retry is made with less time than this left.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(20);

/// The first attempt's timeout. It exceeds the server's default store and ledger timeouts.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Large requests get more time, because resending one that is only slow delays it further.
const MIN_BYTES_PER_SECOND: usize = 512 * 1024;

/// The deadline for an attempt of a non-waiting call, which leaves time to try another instance.
/// Attempts get longer, so that a slow server can still respond.
pub(crate) fn attempt_deadline(
    started: Instant,
    now: Instant,
    deadline: Instant,
    bytes: usize,
) -> Instant {
    let transfer = Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64);
    let timeout = (now - started).max(MIN_ATTEMPT_TIMEOUT).max(transfer);
    let is_last = deadline.saturating_duration_since(now) < timeout * 2;
    if is_last { deadline } else { now + timeout }
}

/// Decides whether and when a call is retried.
pub(crate) struct RetrySchedule {
    /// The maximum time without contact with the server.
    call_timeout: Duration,
    /// The overall deadline, including the wait.
    deadline: Instant,
    waits: bool,
    last_contact: Instant,
    /// Whether a server or proxy has been reached, which shows that the endpoint is right.
    has_contact: bool,
    backoff: Backoff,
}

impl RetrySchedule {
    pub(crate) fn new(call_timeout: Duration, deadline: Instant, waits: bool) -> Self {
        Self {
            call_timeout,
            deadline,
            waits,
            last_contact: Instant::now(),
            has_contact: false,
            backoff: Backoff::default(),
        }
    }

    /// Records that a server or proxy responded and expects a retry at `retry_at`.
    pub(crate) fn record_contact(&mut self, retry_at: Instant) {
        if self.waits {
            (self.last_contact, self.has_contact) = (retry_at, true);
        }
    }

    pub(crate) fn has_contact(&self) -> bool {
        self.has_contact
    }

    /// Returns the delay before the next attempt, or `None` to give up.
    pub(crate) fn pause(
        &mut self,
        tried: Instant,
        now: Instant,
        retry_after: Option<Duration>,
    ) -> Option<Duration> {
        if self.waits && now - tried > DEAD_CONNECTION_DETECTION {
            self.record_contact(self.last_contact.max(now));
            self.backoff = Backoff::default();
        }
        let give_up = time::later(self.last_contact, self.call_timeout).min(self.deadline);
        let left = give_up.saturating_duration_since(now);
        let max = if self.waits {
            MAX_WAITER_BACKOFF
        } else {
            MAX_BACKOFF
        };
        self.backoff.next(retry_after, left, max)
    }
}

/// The backoff state of one operation. Jitter keeps clients from retrying in lockstep.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    retries: u32,
}

impl Backoff {
    /// Returns `retry_after` plus a random delay, or `None` if no time is left for another attempt.
    /// The random part is at most half of the remaining time, so retries continue up to the
    /// deadline.
    pub(crate) fn next(
        &mut self,
        retry_after: Option<Duration>,
        left: Duration,
        max: Duration,
    ) -> Option<Duration> {
        let retry_after = retry_after.unwrap_or_default();
        let available = left.checked_sub(retry_after)?;
        if available < MIN_ATTEMPT_TIME {
            return None;
        }
        let max = INITIAL_BACKOFF
            .saturating_mul(1 << self.retries.min(16))
            .min(max)
            .min(available / 2);
        self.retries += 1;
        Some(retry_after + max.mul_f64(rand::random()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_capped_and_respect_pushback() {
        let mut backoff = Backoff::default();
        let retry_after = Duration::from_millis(500);
        for retry in 0..40 {
            let pause = backoff.next(Some(retry_after), Duration::MAX, MAX_BACKOFF);
            let pause = pause.expect("there is time");
            let max = (INITIAL_BACKOFF * 2_u32.pow(retry.min(10))).min(MAX_BACKOFF);
            assert!(
                (retry_after..=retry_after + max).contains(&pause),
                "{retry}: {pause:?}"
            );
        }
    }
    #[test]
    fn retries_stop_at_the_deadline() {
        let mut backoff = Backoff::default();
        let mut left = Duration::from_secs(10);
        while let Some(pause) = backoff.next(None, left, MAX_BACKOFF) {
            assert!(pause <= left / 2, "{pause:?} of {left:?}");
            left -= pause + Duration::from_micros(500);
        }
        assert!(left < MIN_ATTEMPT_TIME, "{left:?} is left");
        let retry_after = Some(Duration::from_secs(5));
        let next = backoff.next(retry_after, Duration::from_secs(5), MAX_BACKOFF);
        assert_eq!(next, None);
    }

    #[test]
    fn attempt_timeouts_grow() {
        let cases: [(u64, usize, &[u128]); 4] = [
            (4, 100, &[4000]),
            (10, 100, &[2500, 2500, 5000]),
            (10, 6 << 20, &[10_000]),
            (30, 100, &[2500, 2500, 5000, 10_000, 10_000]),
        ];
        for (seconds, bytes, expected) in cases {
            let started = Instant::now();
            let (deadline, mut now) = (started + Duration::from_secs(seconds), started);
            let mut timeouts = Vec::new();
            while now < deadline {
                let end = attempt_deadline(started, now, deadline, bytes);
                timeouts.push((end - now).as_millis());
                now = end;
            }
            assert_eq!(timeouts, expected);
        }
    }

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// The total time spent if every attempt fails after `lasting`.
    fn tried_for(waits: Duration, lasting: Duration) -> Duration {
        let started = Instant::now();
        let mut retries = RetrySchedule::new(TIMEOUT, started + waits + TIMEOUT, !waits.is_zero());
        let mut now = started;
        loop {
            let tried = now;
            now += lasting;
            match retries.pause(tried, now, None) {
                Some(pause) => now += pause,
                None => return now - started,
            }
        }
    }

    #[test]
    fn outage_ends_a_wait_at_the_call_timeout() {
        for waits in [Duration::ZERO, Duration::from_secs(3600)] {
            for lasting in [1, 1000, 4600] {
                let lasting = Duration::from_millis(lasting);
                let tried_for = tried_for(waits, lasting);
                let least = TIMEOUT - lasting - MIN_ATTEMPT_TIME;
                assert!(
                    (least..=TIMEOUT + lasting).contains(&tried_for),
                    "{tried_for:?} of tries that lasted {lasting:?}"
                );
            }
        }
    }

    #[test]
    fn wait_resumes_while_the_server_responds() {
        let minute = Duration::from_secs(60);
        assert_eq!(tried_for(Duration::ZERO, minute), minute);
        assert!(tried_for(10 * minute, minute) > 10 * minute);
    }

    #[test]
    fn waiter_retries_before_losing_position() {
        let started = Instant::now();
        let far = time::later(started, Duration::MAX);
        let mut retries = RetrySchedule::new(Duration::MAX, far, true);
        for _ in 0..40 {
            let pause = retries.pause(started, started, Some(Duration::from_millis(100)));
            let pause = pause.expect("there is time");
            assert!(pause <= Duration::from_millis(600), "{pause:?}");
        }
    }
}
