//! This instance's requests that wait for in-flight claims to end.
//!
//! Each key has one watcher task, however many requests wait. When the claim ends, only the
//! longest-waiting request, the leader, retries. If it gets the claim, the others keep waiting. If
//! its result applies to them too, they are all woken.

use super::claim_store::ClaimStore;
use crate::metrics::{GaugeGuard, Metrics};
use claimlock_common::trace;
use claimlock_common::trace::Call;
use claimlock_domain::claim::ClaimOutcome;
use claimlock_domain::failure::Failure;
use claimlock_domain::name::ClaimId;
use claimlock_domain::token::ClaimToken;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore};
use tokio_util::task::AbortOnDropHandle;

/// Bounds the delay from a lost wake-up.
const POLL_INTERVAL: Duration = Duration::from_millis(800);
/// Desynchronizes polls of keys that were claimed together.
const JITTER_MILLIS: u64 = 150;
const MAX_CONCURRENT_POLLS: usize = 256;
/// Remaining lease times are rounded down to this resolution.
const LEASE_RESOLUTION: Duration = Duration::from_millis(1);
/// Delay before the leader retries if the store is unavailable.
const UNAVAILABLE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The registry of local claim waiters. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct ClaimWaits(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    claims: ClaimStore,
    metrics: Metrics,
    keys: Mutex<HashMap<ClaimId, KeyWaiters>>,
    poll_permits: Semaphore,
}

impl ClaimWaits {
    pub(super) fn new(claims: ClaimStore, metrics: Metrics) -> Self {
        Self(Arc::new(Inner {
            claims,
            metrics,
            keys: Mutex::default(),
            poll_permits: Semaphore::new(MAX_CONCURRENT_POLLS),
        }))
    }

    /// Registers a request for wake-ups.
    pub(super) fn enter(&self, id: &ClaimId, token: &ClaimToken) -> WaitHandle {
        let waiter = Arc::new(Waiter {
            token: token.clone(),
            call: Call::sampled(),
            is_woken: AtomicBool::new(false),
            notify: Notify::new(),
        });
        let mut keys = self.keys();
        let key = keys.entry(id.clone()).or_insert_with(KeyWaiters::new);
        let ahead = u32::try_from(key.waiters.len()).unwrap_or(u32::MAX);
        let number = key.enter(waiter.clone());
        WaitHandle {
            ahead,
            waits: self.clone(),
            id: id.clone(),
            number,
            waiter,
            counted: None,
            exit: ExitReason::Inconclusive,
        }
    }

    /// Handles a notification that an in-flight claim ended.
    pub(super) fn ended(&self, id: &ClaimId) {
        self.with(id, KeyWaiters::ended);
    }

    /// Wakes the waiters whose token was abandoned.
    pub(super) fn token_spent(&self, id: &ClaimId, token: &ClaimToken) {
        self.with(id, |key| {
            let waiters = key.waiters.values();
            let spent = waiters.filter(|waiter| waiter.token == *token);
            spent.for_each(|waiter| waiter.wake());
        });
    }

    /// Polls all keys immediately, because wake-ups may have been lost.
    pub(super) fn poll_now(&self) {
        self.keys().values_mut().for_each(KeyWaiters::poll_now);
    }

    fn keys(&self) -> MutexGuard<'_, HashMap<ClaimId, KeyWaiters>> {
        self.0.keys.lock().expect("mutex poisoned")
    }

    fn with<T>(&self, id: &ClaimId, work: impl FnOnce(&mut KeyWaiters) -> T) -> Option<T> {
        self.keys().get_mut(id).map(work)
    }

    /// While a key has waiters, polls it and wakes the leader when its lease expires.
    async fn watch(self, id: ClaimId) {
        while let Some((next_action, rescheduled)) =
            self.with(&id, |key| (key.next_action(), key.rescheduled.clone()))
        {
            match next_action {
                Action::Poll => self.poll(&id).await,
                Action::WakeLeader => drop(self.with(&id, KeyWaiters::ensure_leader)),
                Action::SleepUntil(at) => {
                    let _ = tokio::time::timeout_at(at.into(), rescheduled.notified()).await;
                }
            }
        }
    }

    async fn poll(&self, id: &ClaimId) {
        let _permit = self
            .0
            .poll_permits
            .acquire()
            .await
            .expect("semaphore is never closed");
        let limit = Instant::now() + self.0.claims.timeout();
        let sampled = self.with(id, |key| {
            let calls = key.waiters.values().filter_map(|it| it.call.clone());
            Call::for_waiters(calls.collect())
        });
        match trace::in_call(sampled.flatten(), self.0.claims.watch_claim(id, limit)).await {
            Ok(Some(lease_left)) => drop(self.with(id, |key| key.found_in_flight(lease_left))),
            Ok(None) => drop(self.with(id, KeyWaiters::found_ended)),
            Err(failure) => {
                tracing::debug!(?failure, "failed to poll an in-flight claim");
                let unavailable = matches!(failure, Failure::StoreUnavailable { .. });
                // For other errors, wake the leader so that its retry reports them.
                self.with(
                    id,
                    if unavailable {
                        KeyWaiters::poll_later
                    } else {
                        KeyWaiters::found_ended
                    },
                );
            }
        }
    }
}

/// The waiters and polling schedule of one key.
#[derive(Debug)]
struct KeyWaiters {
    /// In arrival order.
    waiters: BTreeMap<u64, Arc<Waiter>>,
    entered: u64,
    leader: Option<u64>,
    /// When to wake a leader if no notification arrives first, typically at lease expiry.
    retry_at: Option<Instant>,
    poll_at: Instant,
    /// Notifies the watcher that the schedule changed.
    rescheduled: Arc<Notify>,
    watcher: Option<AbortOnDropHandle<()>>,
}

#[derive(Debug)]
struct Waiter {
    token: ClaimToken,
    /// Set if the request is sampled.
    call: Option<Call>,
    is_woken: AtomicBool,
    notify: Notify,
}

impl Waiter {
    fn wake(&self) {
        self.is_woken.store(true, Ordering::Relaxed);
        self.notify.notify_one();
    }
}

/// The watcher's next action.
#[derive(Debug)]
enum Action {
    Poll,
    WakeLeader,
    SleepUntil(Instant),
}

/// Why a waiter left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExitReason {
    /// It got the claim.
    Granted,
    /// Its result also applies to the other waiters.
    SharedResult,
    /// Its result, if any, does not reflect the key's state.
    Inconclusive,
}

impl KeyWaiters {
    fn new() -> Self {
        Self {
            waiters: BTreeMap::new(),
            entered: 0,
            leader: None,
            retry_at: None,
            poll_at: next_poll(),
            rescheduled: Arc::default(),
            watcher: None,
        }
    }

    fn enter(&mut self, waiter: Arc<Waiter>) -> u64 {
        self.entered += 1;
        self.waiters.insert(self.entered, waiter);
        self.entered
    }

    fn next_action(&self) -> Action {
        let now = Instant::now();
        match self.retry_at {
            Some(at) if at <= now => Action::WakeLeader,
            _ if self.poll_at <= now => Action::Poll,
            Some(at) => Action::SleepUntil(at.min(self.poll_at)),
            None => Action::SleepUntil(self.poll_at),
        }
    }

    /// Wakes the leader even if it is already retrying, as that attempt may predate the end.
    fn ended(&mut self) {
        match self.leader.and_then(|leader| self.waiters.get(&leader)) {
            Some(leader) => leader.wake(),
            None => self.elect_leader(),
        }
    }

    fn elect_leader(&mut self) {
        let first = self.waiters.first_key_value();
        self.leader = first.map(|(number, waiter)| {
            waiter.wake();
            *number
        });
    }

    fn ensure_leader(&mut self) {
        self.retry_at = None;
        if self.leader.is_none() {
            self.elect_leader();
        }
    }

    fn found_in_flight(&mut self, lease_left: Duration) {
        self.poll_later();
        self.retry_at = Some(Instant::now() + lease_left);
    }

    fn found_ended(&mut self) {
        self.poll_later();
        self.ensure_leader();
    }

    fn poll_now(&mut self) {
        self.poll_at = Instant::now();
        self.rescheduled.notify_one();
    }

    fn poll_later(&mut self) {
        self.poll_at = next_poll();
    }

    fn schedule_retry(&mut self, at: Instant) {
        self.retry_at = Some(at);
        self.rescheduled.notify_one();
    }

    /// Handles an in-flight outcome. Like a poll, the attempt subscribed to the end of the claim.
    fn refused(&mut self, number: u64, lease_left: Duration) {
        self.step_down(number);
        self.poll_later();
        self.schedule_retry(Instant::now() + lease_left + LEASE_RESOLUTION);
    }

    fn store_unavailable(&mut self, number: u64) {
        self.step_down(number);
        self.schedule_retry(Instant::now() + UNAVAILABLE_RETRY_DELAY);
    }

    /// Clears the leader, unless it was woken during its attempt and must retry.
    fn step_down(&mut self, number: u64) {
        let is_woken = self
            .waiters
            .get(&number)
            .is_some_and(|waiter| waiter.is_woken.load(Ordering::Relaxed));
        if self.leader == Some(number) && !is_woken {
            self.leader = None;
        }
    }

    fn leave(&mut self, number: u64, exit: ExitReason) {
        self.waiters.remove(&number);
        let was_leader = self.leader == Some(number);
        if was_leader {
            self.leader = None;
        }
        match exit {
            // Poll to subscribe to the end of the new claim.
            ExitReason::Granted => {
                self.retry_at = None;
                self.poll_now();
            }
            ExitReason::SharedResult if was_leader => self.waiters.values().for_each(|c| c.wake()),
            ExitReason::Inconclusive if was_leader => self.elect_leader(),
            ExitReason::SharedResult | ExitReason::Inconclusive => {}
        }
    }
}

fn next_poll() -> Instant {
    Instant::now() + POLL_INTERVAL + Duration::from_millis(rand::random_range(0..=JITTER_MILLIS))
}

/// A claim waiter's registration, created before its first attempt. Dropping it stops wake-ups and,
/// if it was the leader, hands over to the next waiter.
#[derive(Debug)]
pub(super) struct WaitHandle {
    /// How many requests on this instance were already waiting for the key.
    pub(super) ahead: u32,
    waits: ClaimWaits,
    id: ClaimId,
    number: u64,
    waiter: Arc<Waiter>,
    /// Set after the first in-flight outcome.
    counted: Option<GaugeGuard>,
    exit: ExitReason,
}

impl WaitHandle {
    pub(super) fn was_refused(&self) -> bool {
        self.counted.is_some()
    }

    /// Records an in-flight outcome and starts the key's watcher if needed.
    pub(super) fn refused(&mut self, lease_left: Duration) {
        if self.counted.is_none() {
            self.counted = Some(self.waits.0.metrics.waiter());
        }
        self.waits.with(&self.id, |key| {
            key.refused(self.number, lease_left);
            key.watcher.get_or_insert_with(|| {
                let watch = self.waits.clone().watch(self.id.clone());
                AbortOnDropHandle::new(tokio::spawn(watch))
            });
        });
    }

    /// Schedules a retry after the store was unavailable.
    pub(super) fn store_unavailable(&self) {
        self.waits
            .with(&self.id, |key| key.store_unavailable(self.number));
    }

    /// Schedules an immediate retry.
    pub(super) fn wake(&self) {
        self.waiter.wake();
    }

    /// Waits until the request should retry.
    pub(super) async fn woken(&self) {
        loop {
            let notified = self.waiter.notify.notified();
            if self.waiter.is_woken.swap(false, Ordering::Relaxed) {
                return;
            }
            notified.await;
        }
    }

    /// Deregisters with the request's final result.
    pub(super) fn finish(mut self, result: &Result<ClaimOutcome, Failure>) {
        self.exit = match result {
            Ok(ClaimOutcome::Claimed(_)) => ExitReason::Granted,
            // A first attempt can be rejected because of the request rather than a state change.
            _ if !self.was_refused() => ExitReason::Inconclusive,
            Ok(
                ClaimOutcome::Replay(_)
                | ClaimOutcome::Mismatch { .. }
                | ClaimOutcome::Uncertain(_),
            )
            | Err(Failure::ResponseLost | Failure::SealingKeyGone | Failure::Defect(_)) => {
                ExitReason::SharedResult
            }
            // A spent token affects only this waiter.
            Ok(ClaimOutcome::InFlight(_) | ClaimOutcome::Lost(_)) | Err(_) => {
                ExitReason::Inconclusive
            }
        };
    }
}

impl Drop for WaitHandle {
    fn drop(&mut self) {
        let mut keys = self.waits.keys();
        if let Some(key) = keys.get_mut(&self.id) {
            key.leave(self.number, self.exit);
            if key.waiters.is_empty() {
                keys.remove(&self.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(30);

    /// Three waiters, each after one in-flight outcome.
    fn three_waiters() -> (KeyWaiters, [Arc<Waiter>; 3]) {
        let mut key = KeyWaiters::new();
        let waiters = ["a", "b", "c"].map(|name| {
            let token = format!("token-of-a-test-{name}");
            Arc::new(Waiter {
                call: None,
                token: ClaimToken::parse(token).expect("a token"),
                is_woken: AtomicBool::new(false),
                notify: Notify::new(),
            })
        });
        for waiter in &waiters {
            let number = key.enter(waiter.clone());
            key.refused(number, LEASE);
        }
        (key, waiters)
    }

    /// Reads and clears the wake-up flags, like [`WaitHandle::woken`].
    fn woken(waiters: &[Arc<Waiter>; 3]) -> [bool; 3] {
        waiters
            .each_ref()
            .map(|waiter| waiter.is_woken.swap(false, Ordering::Relaxed))
    }

    #[test]
    fn oldest_waiter_polls_for_all() {
        let (mut key, waiters) = three_waiters();
        assert_eq!(woken(&waiters), [false; 3]);
        for _ in 0..2 {
            key.ended();
            assert_eq!(woken(&waiters), [true, false, false]);
            key.refused(1, LEASE);
        }
        key.leave(1, ExitReason::Granted);
        assert!(
            matches!(key.next_action(), Action::Poll),
            "must subscribe to the new claim"
        );
        assert_eq!(woken(&waiters), [false; 3]);
        key.found_ended();
        assert_eq!(woken(&waiters), [false, true, false]);
    }

    #[test]
    fn notification_during_poll_repeats_it() {
        let (mut key, waiters) = three_waiters();
        key.ended();
        assert_eq!(woken(&waiters), [true, false, false]);
        key.ended();
        key.refused(1, LEASE);
        assert_eq!(key.leader, Some(1));
        assert_eq!(woken(&waiters), [true, false, false]);
        key.refused(1, LEASE);
        assert_eq!(key.leader, None);
    }

    #[test]
    fn cancelled_scout_is_replaced() {
        let (mut key, waiters) = three_waiters();
        key.ended();
        woken(&waiters);
        key.leave(1, ExitReason::Inconclusive);
        assert_eq!(woken(&waiters), [false, true, false]);
        // A non-leader leaving does not affect the leader.
        key.leave(3, ExitReason::Inconclusive);
        assert_eq!(woken(&waiters), [false; 3]);
        assert_eq!(key.leader, Some(2));
    }

    #[test]
    fn scout_result_wakes_other_waiters() {
        let (mut key, waiters) = three_waiters();
        key.ended();
        woken(&waiters);
        key.leave(1, ExitReason::SharedResult);
        assert_eq!(woken(&waiters), [false, true, true]);
        // The others finish in any order without further wake-ups.
        key.leave(3, ExitReason::SharedResult);
        assert_eq!(woken(&waiters), [false; 3]);
    }

    #[test]
    fn failed_scout_is_replaced_soon() {
        let (mut key, waiters) = three_waiters();
        key.ended();
        woken(&waiters);
        key.store_unavailable(1);
        assert_eq!(key.leader, None);
        assert!(
            matches!(key.next_action(), Action::SleepUntil(at) if at <= Instant::now() + UNAVAILABLE_RETRY_DELAY)
        );
        key.ensure_leader();
        assert_eq!(woken(&waiters), [true, false, false]);
    }
}
