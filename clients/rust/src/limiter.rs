//! The adaptive concurrency limit and the retry budget for new work (docs/operations/memory-and-overload.md).

use std::panic::AssertUnwindSafe;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Calls beyond a connection's streams queue in the client, where the server cannot reject them.
const MAX_STREAMS: f64 = 1000.0;
const MIN_LIMIT: f64 = 8.0;
const MAX_RETRIES: f64 = 50.0;
/// What a response adds to the retry budget and, if it is fast, to the limit.
const CREDIT: f64 = 0.1;
const FAST: Duration = Duration::from_millis(250);
const SLOW: Duration = Duration::from_millis(500);
/// The limit is lifted after this long without a sign of overload from a responding server.
const ACTIVE_FOR: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Limiter {
    state: Mutex<State>,
    /// Held by the first waiting call. Tokio's mutex is fair, so the others follow in order.
    queue: AssertUnwindSafe<tokio::sync::Mutex<()>>,
    slot_freed: Notify,
}

#[derive(Default)]
struct State {
    in_flight: f64,
    limit: f64,
    retries: f64,
    waiters: usize,
    was_shed: bool,
    active_until: Option<Instant>,
    lowered_at: Option<Instant>,
    last_response: Option<Instant>,
    /// The end of the last pause in responses. A pause is an outage, not a queue.
    steady_since: Option<Instant>,
}

/// An attempt in flight.
pub(crate) struct Slot<'a> {
    limiter: &'a Limiter,
    sent: Instant,
}

/// A call in the queue.
struct Waiter<'a>(&'a Limiter);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.state().waiters -= 1;
    }
}

impl Limiter {
    /// Returns `None` to shed the call. A retry is never shed, because it may already hold a grant.
    pub(crate) fn start(&self, now: Instant, may_shed: bool) -> Option<Slot<'_>> {
        let mut state = self.state();
        let is_limited = may_shed && state.is_active(now);
        self.take_slot(&mut state, now, is_limited)
    }

    fn take_slot(&self, state: &mut State, now: Instant, is_limited: bool) -> Option<Slot<'_>> {
        if is_limited && state.in_flight >= state.limit {
            state.was_shed = true;
            return None;
        }
        state.in_flight += 1.0;
        Some(Slot {
            limiter: self,
            sent: now,
        })
    }

    /// Waits for a slot in FIFO order. Returns `None` shortly before the deadline. Cancel-safe.
    pub(crate) async fn wait(&self, deadline: Instant) -> Option<Slot<'_>> {
        let now = Instant::now();
        let _waiter = {
            let mut state = self.state();
            if !state.is_limited(now) {
                return self.take_slot(&mut state, now, false);
            }
            state.waiters += 1;
            Waiter(self)
        };
        // Without a margin, a long queue would give every slot to a call that is about to time out.
        let deadline = deadline - SLOW.min((deadline - now) / 10);
        let _first = timeout_at(deadline, self.queue.lock()).await.ok()?;
        while Instant::now() < deadline {
            if let Some(slot) = self.take_slot(&mut self.state(), Instant::now(), true) {
                return Some(slot);
            }
            let _ = timeout_at(deadline, self.slot_freed.notified()).await;
        }
        None
    }

    /// Spends one retry, if any is left. Retries are free unless an overload is in progress.
    pub(crate) fn may_retry(&self) -> bool {
        let mut state = self.state();
        let may_retry = state.retries >= 1.0;
        state.retries -= f64::from(may_retry);
        may_retry || !state.is_active(Instant::now())
    }

    /// Whether an overload is in progress.
    pub(crate) fn is_active(&self) -> bool {
        self.state().is_active(Instant::now())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("limiter mutex poisoned")
    }
}

impl State {
    fn is_active(&self, now: Instant) -> bool {
        Some(now) < self.active_until
    }

    /// The limit lasts as long as the queue, which would otherwise be sent all at once.
    fn is_limited(&self, now: Instant) -> bool {
        self.is_active(now) || self.waiters > 0
    }

    fn on_overload(&mut self, sent: Instant, now: Instant) {
        if !self.is_limited(now) {
            (self.limit, self.retries, self.lowered_at) = (MAX_STREAMS, MAX_RETRIES, None);
        }
        self.active_until = Some(now + ACTIVE_FOR);
        self.lower(sent, now);
    }

    /// Halves the limit, once per round trip.
    fn lower(&mut self, sent: Instant, now: Instant) {
        if Some(sent) >= self.lowered_at {
            self.limit = (self.limit.min(self.in_flight) / 2.0).max(MIN_LIMIT);
            self.lowered_at = Some(now);
        }
    }
}

impl Slot<'_> {
    pub(crate) fn on_response(self, now: Instant) {
        let mut state = self.limiter.state();
        if state
            .last_response
            .replace(now)
            .is_none_or(|last| now - last > SLOW)
        {
            state.steady_since = Some(now);
        }
        if state.is_limited(now) {
            state.retries = (state.retries + CREDIT).min(MAX_RETRIES);
            let is_fast = now - self.sent < FAST;
            state.limit += if is_fast { CREDIT } else { 1.0 / state.limit };
            if std::mem::take(&mut state.was_shed) {
                state.active_until = Some(now + ACTIVE_FOR);
            }
        }
        let queued = now - state.steady_since.unwrap_or(now).max(self.sent);
        if state.in_flight > MAX_STREAMS && queued > SLOW {
            state.on_overload(self.sent, now);
        }
    }

    pub(crate) fn on_overload(self, now: Instant) {
        self.limiter.state().on_overload(self.sent, now);
    }

    /// A call that queued here may time out before the server would reject it. That could also be
    /// an outage, so it does not prolong the overload.
    pub(crate) fn on_timeout(self, now: Instant) {
        let mut state = self.limiter.state();
        if state.is_limited(now) && now - self.sent > FAST {
            state.lower(self.sent, now);
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.limiter.state().in_flight -= 1.0;
        self.limiter.slot_freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_start_in_order() {
        let (limiter, now) = (Limiter::default(), Instant::now());
        limiter.start(now, true).expect("no limit").on_overload(now);
        let _slots = [(); 7].map(|()| limiter.start(now, true));
        let call = async |timeout| {
            let _slot = limiter.wait(now + Duration::from_millis(timeout)).await?;
            let started = now.elapsed().as_millis();
            tokio::time::sleep(Duration::from_millis(10)).await;
            Some(started)
        };
        let started = futures_util::future::join_all([90, 5, 80, 15, 70].map(call)).await;
        assert_eq!(started, [Some(0), None, Some(10), None, Some(20)]);
    }

    #[tokio::test(start_paused = true)]
    async fn queue_outlasts_overload() {
        let (limiter, now) = (Limiter::default(), Instant::now());
        let [first, rest @ ..] = [(); 80].map(|()| limiter.start(now, true).expect("no limit"));
        first.on_overload(now);
        let calls = (0..100).map(|_| limiter.wait(now + ACTIVE_FOR * 4));
        let (slots, ()) = tokio::join!(futures_util::future::join_all(calls), async {
            tokio::time::sleep(ACTIVE_FOR * 2).await;
            let middleware = limiter.start(Instant::now(), true);
            assert!(middleware.is_some(), "it was shed in an outage");
            for slot in rest {
                slot.on_timeout(Instant::now());
            }
        });
        assert_eq!(slots.iter().flatten().count(), 20);
        assert_eq!(now.elapsed() + SLOW, ACTIVE_FOR * 4);
    }

    #[test]
    fn only_overload_sets_a_limit() {
        const NONE: usize = 5000;
        // Calls sent at 0 ms, when some end (R: response, O: overload), and the limit at a time.
        let cases: [(_, &[_], _, _); 7] = [
            (100, &[(900, 'O'), (901, 'O')], 1000, 50),
            (100, &[(900, 'O'), (901, 'R')], 1000, 51),
            (100, &[(900, 'O')], 3900, NONE),
            (2, &[(900, 'O')], 1000, 8),
            (2000, &[(1, 'R'), (400, 'R'), (800, 'R')], 1000, 500),
            (2000, &[(1, 'R'), (800, 'R'), (801, 'R')], 1000, NONE),
            (900, &[(1, 'R'), (400, 'R'), (800, 'R')], 1000, NONE),
        ];
        for (calls, ends, then, limit) in cases {
            let (limiter, start) = (Limiter::default(), Instant::now());
            let at = |millis| start + Duration::from_millis(millis);
            let fill =
                |calls, now| Vec::from_iter((0..calls).map_while(|_| limiter.start(now, true)));
            for (slot, (millis, end)) in fill(calls, start).into_iter().zip(ends) {
                match end {
                    'O' => slot.on_overload(at(*millis)),
                    _ => slot.on_response(at(*millis)),
                }
            }
            let slots = fill(NONE, at(then));
            assert_eq!(slots.len(), limit, "{calls}: {ends:?}");
            assert!(limiter.start(at(then), false).is_some(), "a retry was shed");
        }
    }
}
