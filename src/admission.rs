//! Admission control for new work.
//!
//! Only a limited number of calls that start work run on a store at once; the others queue here.
//! Calls that renew or finish work bypass the queue, so little is ever ahead of them in the store.
//! The limit adapts to the store's speed: on a slow one, even a few hundred calls would delay a
//! renewal past its timeout.

use claimlock_domain::failure::{Cause, Failure, Tier};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, sleep_until, timeout_at};

const RETRY_AFTER: Duration = Duration::from_millis(500);
/// A queued call is shed when it has this multiple of the average latency left, or half of its time
/// if that is less. Without the margin, a full FIFO queue admits only calls about to time out.
const LATENCY_MARGIN: u32 = 3;
/// How often a call that is rejected early checks that the store is responding.
const EARLY_REJECTION_DELAY: Duration = Duration::from_millis(25);
/// The weight of a new sample in the average latency is one divided by this.
const SMOOTHING: u64 = 32;
/// A call is slow if it takes longer than the store's timeout divided by this.
const TARGET_LATENCY_DIVISOR: u32 = 5;
/// The limit falls by one for this many slow calls, which halves it per round trip.
const SLOW_CALLS_PER_DECREASE: u64 = 2;
/// The limit rises by one for this many fast calls.
const FAST_CALLS_PER_INCREASE: u64 = 8;
/// The limit never falls below its maximum divided by this.
const MIN_LIMIT_DIVISOR: usize = 16;

tokio::task_local! {
    static REQUESTER: Requester;
}

/// Whom a request's store calls are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Requester {
    /// New work of the tenant with this hash.
    Tenant(u64),
    /// A retry of a granted request, which bypasses the queue.
    Holder,
}

impl Requester {
    /// Whether the current request repeats one that this instance has granted.
    pub(crate) fn is_holder() -> bool {
        REQUESTER.try_get() == Ok(Self::Holder)
    }

    pub(crate) fn scope<F: Future>(self, call: F) -> impl Future<Output = F::Output> {
        REQUESTER.scope(self, call)
    }
}

/// An adaptive concurrency limit with a FIFO queue for each tenant.
#[derive(Debug)]
pub(crate) struct Admission {
    tier: Tier,
    slots: Semaphore,
    /// How far the limit is below its maximum.
    withheld: AtomicUsize,
    max_withheld: usize,
    max_limit: usize,
    /// Each lets one round of a tenant's calls wait for `slots`, so that its backlog is never ahead of
    /// another tenant. Each queued call holds a clone.
    queues: Mutex<HashMap<Option<Requester>, Arc<Semaphore>>>,
    target_latency: Duration,
    /// The number of calls that found no free slot.
    queued: AtomicU64,
    /// The number of calls that the store has responded to.
    responses: AtomicU64,
    /// Their moving average latency. Concurrent updates may lose samples.
    latency_micros: AtomicU64,
}

impl Admission {
    pub(crate) fn new(tier: Tier, max_limit: usize, timeout: Duration) -> Self {
        Self {
            tier,
            slots: Semaphore::new(max_limit),
            withheld: AtomicUsize::new(0),
            max_withheld: max_limit - max_limit.div_ceil(MIN_LIMIT_DIVISOR),
            max_limit,
            queues: Mutex::default(),
            target_latency: timeout / TARGET_LATENCY_DIVISOR,
            queued: AtomicU64::new(0),
            responses: AtomicU64::new(0),
            latency_micros: AtomicU64::new(0),
        }
    }

    /// Runs a call once there is capacity. A timeout is an overload if, meanwhile, the limit was
    /// reached and the store responded to other calls.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        deadline: Instant,
        call: impl FnOnce() -> F,
    ) -> Result<T, Failure> {
        let before = self.responses.load(Ordering::Relaxed);
        let is_responding = || self.responses.load(Ordering::Relaxed) != before;
        let queued_before = self.queued.load(Ordering::Relaxed);
        let slot = match self.slots.try_acquire() {
            Ok(slot) => Some(slot),
            Err(_) if Requester::is_holder() => None,
            Err(_) => Some(Box::pin(self.wait_for_slot(deadline, is_responding)).await?),
        };
        let started = Instant::now();
        let result = call().await;
        if !matches!(result, Err(Failure::StoreUnavailable { .. })) {
            let latency = started.elapsed();
            let nth = self.record(latency);
            if let Some(slot) = slot {
                self.adapt(slot, latency, nth);
            }
        } else if self.queued.load(Ordering::Relaxed) != queued_before
            && Instant::now() >= deadline
            && is_responding()
        {
            // The call was sent, and a client whose retry budget is empty will not retry it.
            return result.map_err(|failure| failure.overloaded().in_doubt());
        }
        result
    }

    /// A timer sheds the calls that are too late. If they were shed on receiving a slot, a busy
    /// server would only pass its slots along the queue, and run nothing.
    async fn wait_for_slot(
        &self,
        deadline: Instant,
        is_responding: impl Fn() -> bool,
    ) -> Result<SemaphorePermit<'_>, Failure> {
        let latency = Duration::from_micros(self.latency_micros.load(Ordering::Relaxed));
        let left = deadline.saturating_duration_since(Instant::now());
        let margin = (latency * LATENCY_MARGIN).min(left / 2);
        let nth = self.queued.fetch_add(1, Ordering::Relaxed);
        let queue = self.own_queue();
        let ahead = Arc::strong_count(&queue) - 2;
        let limit = self.max_limit - self.withheld.load(Ordering::Relaxed);
        let expected_wait = latency.mul_f64(ahead as f64 / limit as f64);
        let slot = timeout_at((deadline - margin).into(), async {
            let _turn = queue.acquire_many((self.max_limit / limit) as u32).await;
            self.slots.acquire().await
        });
        // Clients keep sending until they see a rejection, so some calls that cannot finish get one
        // early. If all did, a waiter that retries at once would never enter the queue.
        let is_hopeless = expected_wait > left - margin && nth.is_multiple_of(2);
        let early = async {
            while !is_responding() {
                sleep(EARLY_REJECTION_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            slot = slot => if let Ok(Ok(slot)) = slot {
                return Ok(slot);
            },
            () = early, if is_hopeless => {}
        }
        // Only the full time tells an outage from an overload.
        if !is_responding() {
            sleep_until(deadline.into()).await;
        }
        match is_responding() {
            true => Err(self.timed_out().overloaded()),
            false => Err(self.timed_out()),
        }
    }

    fn own_queue(&self) -> Arc<Semaphore> {
        let mut queues = self.queues.lock().expect("admission mutex poisoned");
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            let remaining = queues.len();
            queues.reserve(remaining);
        }
        let new = || Arc::new(Semaphore::new(self.max_limit));
        let queue = queues.entry(REQUESTER.try_get().ok());
        queue.or_insert_with(new).clone()
    }

    /// Frees the slot of the store's `nth` response, or withholds it to lower the limit.
    fn adapt(&self, slot: SemaphorePermit<'_>, latency: Duration, nth: u64) {
        let update = |change: &dyn Fn(usize) -> Option<usize>| {
            let withheld = &self.withheld;
            withheld
                .try_update(Ordering::Relaxed, Ordering::Relaxed, change)
                .is_ok()
        };
        if latency > self.target_latency {
            let more = |withheld| (withheld < self.max_withheld).then_some(withheld + 1);
            if nth.is_multiple_of(SLOW_CALLS_PER_DECREASE) && update(&more) {
                slot.forget();
            }
        } else if nth.is_multiple_of(FAST_CALLS_PER_INCREASE)
            && update(&|withheld| withheld.checked_sub(1))
        {
            self.slots.add_permits(1);
        }
    }

    /// Returns the number of earlier responses.
    fn record(&self, latency: Duration) -> u64 {
        let sample = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let average = self.latency_micros.load(Ordering::Relaxed);
        let average = average - average / SMOOTHING + sample / SMOOTHING;
        self.latency_micros.store(average, Ordering::Relaxed);
        self.responses.fetch_add(1, Ordering::Relaxed)
    }

    fn timed_out(&self) -> Failure {
        Failure::StoreUnavailable {
            tier: self.tier,
            retry_after: RETRY_AFTER,
            cause: Cause::new("timed out behind earlier requests"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use futures_util::stream::{FuturesUnordered, StreamExt as _};
    use std::future::{pending, ready};
    use std::pin::pin;

    const HOUR: Duration = Duration::from_secs(3600);

    fn succeed() -> impl Future<Output = Result<(), Failure>> {
        ready(Ok(()))
    }

    #[tokio::test]
    async fn overload_requires_a_responsive_store() {
        for is_responding in [true, false] {
            let admission = Admission::new(Tier::Redis, 1, HOUR);
            let later = Instant::now() + HOUR;
            let mut running = pin!(admission.run(later, pending::<Result<(), Failure>>));
            assert!((&mut running).now_or_never().is_none());
            let soon = Instant::now() + Duration::from_millis(500);
            let mut queued = pin!(admission.run(soon, succeed));
            assert!((&mut queued).now_or_never().is_none());
            if is_responding {
                admission.record(Duration::ZERO);
            }
            let failure = queued.await.expect_err("no slot is free");
            assert_eq!(failure.is_overload(), is_responding);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_queue_sheds_early_unless_the_store_is_down() {
        let admission = Admission::new(Tier::Redis, 1, HOUR);
        admission.record(HOUR * 10);
        let _slot = admission.slots.try_acquire().expect("it is free");
        let calls = (0..100).map(|_| admission.run(Instant::now() + HOUR, succeed));
        let mut calls = FuturesUnordered::from_iter(calls);
        for expected in [0, 49] {
            let soon = calls.by_ref().take_until(sleep(Duration::from_secs(1)));
            assert_eq!(soon.count().await, expected);
            admission.record(HOUR);
        }
    }

    #[tokio::test]
    async fn backlog_delays_only_its_tenant() {
        let admission = Admission::new(Tier::Redis, 1, HOUR);
        let slot = admission.slots.try_acquire().expect("it is free");
        let (busy, quiet) = (Requester::Tenant(1), Requester::Tenant(2));
        let calls = [busy, busy, busy, quiet, Requester::Holder].map(|requester| {
            requester.scope(admission.run(Instant::now() + HOUR, move || ready(Ok(requester))))
        });
        let mut order = FuturesUnordered::from_iter(calls).map(Result::unwrap);
        assert_eq!(order.next().await, Some(Requester::Holder));
        drop(slot);
        assert_eq!(order.collect::<Vec<_>>().await, [busy, quiet, busy, busy]);
    }

    #[test]
    fn limit_follows_store_latency() {
        let admission = Admission::new(Tier::Redis, 512, HOUR);
        for (latency, limit) in [(HOUR / 2, 32), (HOUR / 10, 512)] {
            for _ in 0..5000 {
                let slot = admission.slots.try_acquire().expect("one is always free");
                admission.adapt(slot, latency, admission.record(latency));
            }
            assert_eq!(admission.slots.available_permits(), limit);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn queued_call_is_shed_before_its_deadline() {
        let admission = Admission::new(Tier::Redis, 1, HOUR);
        for _ in 0..1000 {
            admission.record(HOUR * 10);
        }
        let slot = admission.slots.try_acquire().expect("it is free");
        let started = tokio::time::Instant::now();
        let mut short = pin!(admission.run(Instant::now() + HOUR, succeed));
        let mut long = pin!(admission.run(Instant::now() + HOUR * 4, succeed));
        assert!((&mut short).now_or_never().is_none());
        assert!((&mut long).now_or_never().is_none());
        admission.record(HOUR);
        assert!(short.await.expect_err("it is shed").is_overload());
        assert!((HOUR / 3..HOUR * 2 / 3).contains(&started.elapsed()));
        drop(slot);
        long.await
            .expect("it runs, however high the average latency");
    }
}
