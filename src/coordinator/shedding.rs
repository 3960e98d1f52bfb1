//! Decides when to reject new work on arrival.
//!
//! A queue alone proves nothing: it may be a burst, or a fixed number of callers. Shedding starts
//! only after a tenant's calls have kept missing their deadlines in a queue that moves. It then caps
//! the tenant's queue delay, and relaxes the cap until nothing is rejected or calls are late again.

use super::Coordinator;
use super::holders::GrantName;
use crate::admission::Requester;
use claimlock_common::trace::REFUSALS;
use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

const WINDOW: Duration = Duration::from_millis(250);
/// Shedding starts after this many overloaded windows without a healthy one.
/// A pause causes one or two.
const WINDOWS_TO_START: u32 = 3;
/// Shedding ends after this long without a window that both served and rejected calls.
const COOLDOWN: Duration = Duration::from_secs(2);
/// A tenant may always run this many calls. Overloaded tenants therefore converge to equal shares.
const MIN_CONCURRENCY: usize = 32;
/// In an overloaded window, at least this many calls are late, and one in this many.
const LATE_CALLS: u32 = 8;
/// A shorter delay is no sign of a queue.
const SLOW: Duration = Duration::from_millis(50);
/// If fewer calls run, their delay is the latency of the store.
const MIN_QUEUE: usize = 128;
/// The cap on queue delay, as a fraction of a call's timeout, and its factors per window.
const INITIAL_CAP: f64 = 0.125;
const MIN_CAP: f64 = 0.03;
const TIGHTEN: f64 = 0.93;
const RELAX: f64 = 1.01;
/// Each admitted call pays for this many immediate rejections. Without a limit, callers that retry
/// without backoff would use all the CPU time.
const REJECTIONS_PER_CALL: u32 = 8;
const MAX_REJECTIONS: u32 = 20_000;

/// A Claim or AcquireLock that has a deadline and does not wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) timeout: Duration,
    /// The time spent in the socket, which `timeout` does not account for.
    pub(crate) read_delay: Duration,
}

#[derive(Clone, Debug)]
pub(crate) enum Verdict {
    Run(Arc<Admitted>),
    Reject,
    RejectAfter(Duration),
}

impl Verdict {
    /// Whether the call's tenant is being shed.
    pub(crate) fn is_shedding(&self) -> bool {
        !matches!(self, Self::Run(call) if lock(&call.load).cap.is_none())
    }
}

#[derive(Debug, Default)]
pub(super) struct Shedder {
    /// By the hash of the tenant, whose name has not been validated yet.
    tenants: Mutex<HashMap<u64, Arc<Mutex<Load>>>>,
}

impl Shedder {
    fn load(&self, tenant: &str) -> Arc<Mutex<Load>> {
        let mut tenants = lock(&self.tenants);
        let key = tenants.hasher().hash_one(tenant);
        if let Some(load) = tenants.get(&key) {
            return load.clone();
        }
        if tenants.len() == tenants.capacity() {
            tenants.retain(|_, load| Arc::strong_count(load) > 1 || lock(load).age() < COOLDOWN);
            let remaining = tenants.len();
            tenants.reserve(remaining);
        }
        tenants.entry(key).or_default().clone()
    }
}

impl Coordinator {
    /// Admits new work, or counts it as shed.
    pub(crate) fn admit(&self, name @ [tenant, ..]: GrantName, call: Arrival) -> Verdict {
        let shared = self.shedder.load(tenant);
        let mut load = lock(&shared);
        load.advance(tenant);
        if !load.is_full(call) || self.holders.requester(name) == Requester::Holder {
            drop(load);
            return Verdict::Run(Arc::new(Admitted::new(shared, call)));
        }
        self.metrics.capacity().shed();
        load.window.has_rejected = true;
        if load.rejections == MAX_REJECTIONS {
            return Verdict::RejectAfter(call.timeout.min(COOLDOWN) / 2);
        }
        load.rejections += 1;
        Verdict::Reject
    }
}

/// The state of one tenant.
#[derive(Debug, Default)]
struct Load {
    running: usize,
    /// A moving average of the calls served per second.
    rate: f64,
    /// `None` unless the tenant is being shed.
    cap: Option<f64>,
    /// Immediate rejections that no admitted call has paid for yet.
    rejections: u32,
    overloaded_windows: u32,
    calm_for: Duration,
    window: Window,
}

/// Counts the calls that ended since `started`.
#[derive(Debug, Default)]
struct Window {
    started: Option<Instant>,
    served: u32,
    late: u32,
    slow: u32,
    has_rejected: bool,
}

impl Load {
    fn age(&self) -> Duration {
        self.window.started.map_or(COOLDOWN, |at| at.elapsed())
    }

    /// By Little's law, a new call takes `running / rate`.
    fn is_full(&self, call: Arrival) -> bool {
        self.cap.is_some_and(|cap| {
            let allowed = call.timeout.as_secs_f64() * cap - call.read_delay.as_secs_f64();
            self.running >= MIN_CONCURRENCY + (self.rate * allowed.max(0.0)) as usize
        })
    }

    /// Evaluates the window if it has ended.
    fn advance(&mut self, tenant: &str) {
        let age = self.age();
        if age < WINDOW {
            return;
        }
        let ended = std::mem::take(&mut self.window);
        self.window.started = Some(Instant::now());
        self.rate = self
            .rate
            .midpoint(f64::from(ended.served) / age.as_secs_f64());
        let is_recent = age < COOLDOWN;
        let is_late = ended.late >= LATE_CALLS.max(ended.served / LATE_CALLS);
        // If a store or a shard is down, calls are late too, but any others are fast.
        let is_overloaded = is_recent && is_late && ended.slow > ended.served / 2;
        if is_overloaded {
            self.overloaded_windows += 1;
        } else if !is_recent || (!is_late && ended.served > 0) {
            self.overloaded_windows = 0;
        }
        let is_needed = is_overloaded || (is_recent && ended.has_rejected && ended.served > 0);
        self.calm_for = if is_needed {
            Duration::ZERO
        } else {
            self.calm_for + age
        };
        self.cap = match self.cap {
            None if is_overloaded && self.overloaded_windows >= WINDOWS_TO_START => {
                tracing::warn!(target: REFUSALS, tenant, "server overloaded: shedding new calls");
                self.rejections = 0;
                Some(INITIAL_CAP)
            }
            Some(cap) if is_overloaded => Some((cap * TIGHTEN).clamp(MIN_CAP, INITIAL_CAP)),
            Some(cap) if self.calm_for < COOLDOWN && cap < 1.0 => Some(cap * RELAX),
            _ => None,
        };
    }
}

/// A running call. Dropping it records its delay.
#[derive(Debug)]
pub(crate) struct Admitted {
    load: Arc<Mutex<Load>>,
    call: Arrival,
    started: Instant,
    /// Unset if the client cancels the call.
    succeeded: OnceLock<bool>,
}

impl Admitted {
    fn new(load: Arc<Mutex<Load>>, call: Arrival) -> Self {
        lock(&load).running += 1;
        Self {
            load,
            call,
            started: Instant::now(),
            succeeded: OnceLock::new(),
        }
    }

    pub(crate) fn finish(&self, succeeded: bool) {
        self.succeeded.get_or_init(|| succeeded);
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let (timeout, read_delay) = (self.call.timeout, self.call.read_delay);
        let delay = read_delay + self.started.elapsed();
        let is_served = self.succeeded.get() == Some(&true);
        let is_late = match self.succeeded.get() {
            Some(true) => delay >= timeout,
            // A store's admission queue may give up before half of the time has passed.
            Some(false) => delay >= timeout / 3,
            // The rest of the time may have passed in the client, waiting for a stream.
            None => delay >= timeout / 3 || read_delay >= timeout / 16,
        };
        let mut load = lock(&self.load);
        load.running -= 1;
        load.rejections = load.rejections.saturating_sub(REJECTIONS_PER_CALL);
        load.window.served += u32::from(is_served);
        load.window.late += u32::from(is_late && delay >= SLOW);
        let has_queued = is_served && delay >= SLOW && load.running >= MIN_QUEUE;
        load.window.slow += u32::from(has_queued || read_delay >= SLOW);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("shedder mutex poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs rounds of calls with a timeout of 500 ms. Each round takes one window after `read_millis`
    /// in the socket. Returns whether the tenant is then being shed.
    async fn run(
        load: &Arc<Mutex<Load>>,
        rounds: u32,
        [served, failed, read_millis]: [u64; 3],
    ) -> bool {
        let call = Arrival {
            timeout: WINDOW * 2,
            read_delay: Duration::from_millis(read_millis),
        };
        for _ in 0..rounds {
            let calls =
                Vec::from_iter((0..served + failed).map(|_| Admitted::new(load.clone(), call)));
            tokio::time::advance(WINDOW).await;
            for (n, call) in (0..).zip(calls) {
                call.finish(n < served);
            }
            lock(load).advance("shop");
        }
        lock(load).cap.is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn only_sustained_overload_is_shed() {
        for (case, rounds, calls, is_shed) in [
            (
                "a long queue within the deadline",
                20,
                [1000, 0, 200],
                false,
            ),
            ("a distant store with timeouts", 20, [50, 50, 0], false),
            ("a stalled store", 20, [0, 1000, 0], false),
            ("a paused process", 3, [1000, 1000, 5000], false),
            ("calls expire in the server", 5, [500, 500, 0], true),
            ("calls expire in the socket", 5, [50, 0, 500], true),
        ] {
            let shedder = Shedder::default();
            let load = shedder.load("shop");
            assert_eq!(run(&load, rounds, calls).await, is_shed, "{case}");
            assert_eq!(lock(&shedder.load("other")).cap, None, "{case}");
            assert!(!run(&load, 8, [1000, 0, 0]).await, "after {case}");
        }
    }
}
