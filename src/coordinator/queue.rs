//! This instance's lock waiters. The FIFO queues are in the store; this module routes wake-ups to
//! waiters and sends the heartbeats that keep them queued.

use super::holder_traces::trace_holders;
use crate::metrics::{GaugeGuard, Metrics};
use crate::store::{LockStore, QueueUpdate, Waiter};
use claimlock_common::trace::Call;
use claimlock_domain::lock::{AcquireLock, LockMode};
use claimlock_domain::name::LockId;
use claimlock_domain::token::{LockToken, Nonce};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio_util::task::AbortOnDropHandle;

/// Heartbeats also poll the head of the queue, so this bounds the delay from a lost wake-up.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(700);
/// Desynchronizes instances that started together.
const JITTER_MILLIS: u64 = 100;
/// Caps the store timeout for heartbeats, leaving time to retry on another connection before queue
/// positions expire.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(700);
/// Maximum waiters per script call, to keep scripts short.
const HEARTBEAT_BATCH_SIZE: usize = 500;

/// The registry of local lock waiters. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Queue(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    locks: LockStore,
    metrics: Metrics,
    resources: Mutex<HashMap<LockId, Resource>>,
    heartbeat_now: Notify,
}

/// Where a heartbeat's next batch starts in [`Resource::queued`].
type Cursor = Bound<(i64, u64)>;

#[derive(Debug, Default)]
struct Resource {
    entries: HashMap<LockToken, Vec<Arc<QueueEntry>>>,
    /// Sorted by ticket, because a lost queue is rebuilt one batch at a time. Entry numbers break
    /// ties, which a quorum's tickets may have.
    queued: BTreeMap<(i64, u64), Arc<QueueEntry>>,
    entered: u64,
    heartbeat: HeartbeatLock,
}

impl Resource {
    fn enter(
        &mut self,
        token: &LockToken,
        nonce: &Nonce,
        mode: LockMode,
        max_holders: u32,
    ) -> Arc<QueueEntry> {
        self.entered += 1;
        let entry = Arc::new(QueueEntry {
            number: self.entered,
            token: token.clone(),
            nonce: nonce.clone(),
            mode,
            max_holders,
            call: Call::sampled(),
            state: Mutex::default(),
            notify: Notify::new(),
        });
        let entries = self.entries.entry(token.clone()).or_default();
        entries.push(entry.clone());
        entry
    }

    fn set_ticket(&mut self, entry: &Arc<QueueEntry>, ticket: i64) {
        if let Some(previous) = entry.state().ticket.replace(ticket) {
            self.queued.remove(&(previous, entry.number));
        }
        self.queued.insert((ticket, entry.number), entry.clone());
    }

    fn leave(&mut self, entry: &QueueEntry) {
        if let Some(ticket) = entry.state().ticket {
            self.queued.remove(&(ticket, entry.number));
        }
        if let Some(entries) = self.entries.get_mut(&entry.token) {
            entries.retain(|other| other.number != entry.number);
            if entries.is_empty() {
                self.entries.remove(&entry.token);
            }
        }
    }

    /// Returns the batch of waiters that starts at `cursor`, and advances the cursor past it.
    fn next_batch(&self, cursor: &mut Cursor) -> Vec<Waiter> {
        let rest = self.queued.range((*cursor, Bound::Unbounded));
        let mut batch = Vec::new();
        for (&(ticket, number), entry) in rest.take(HEARTBEAT_BATCH_SIZE) {
            *cursor = Bound::Excluded((ticket, number));
            batch.push(Waiter {
                token: entry.token.clone(),
                nonce: entry.nonce.clone(),
                ticket,
                mode: entry.mode,
                max_holders: entry.max_holders,
            });
        }
        batch
    }
}

/// Held while a heartbeat for one lock is in flight. A departing waiter must wait for it, or the
/// heartbeat could requeue the waiter.
#[derive(Clone, Debug, Default)]
pub(super) struct HeartbeatLock(Arc<tokio::sync::Mutex<()>>);

impl HeartbeatLock {
    /// Waits for any in-flight heartbeat, which may still include departed waiters.
    pub(super) async fn wait_idle(&self) {
        drop(self.0.lock().await);
    }
}

/// Why a waiter was woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WakeReason {
    /// It should try to acquire the lock.
    Turn,
    /// A newer request with the same token took over its queue position.
    Superseded,
}

#[derive(Debug)]
struct QueueEntry {
    /// Unique within the resource.
    number: u64,
    token: LockToken,
    nonce: Nonce,
    mode: LockMode,
    max_holders: u32,
    /// Set if the request is sampled.
    call: Option<Call>,
    state: Mutex<State>,
    notify: Notify,
}

#[derive(Debug, Default)]
struct State {
    ticket: Option<i64>,
    try_at: Option<Instant>,
    is_superseded: bool,
    /// When a monitored wait began.
    monitored_since: Option<Instant>,
}

impl QueueEntry {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex poisoned")
    }

    /// Schedules an attempt. Notifications can arrive out of order, so the earliest time wins.
    fn try_at(&self, at: Instant) {
        let mut state = self.state();
        state.try_at = Some(state.try_at.map_or(at, |before| before.min(at)));
        drop(state);
        self.notify.notify_one();
    }

    fn supersede(&self) {
        self.state().is_superseded = true;
        self.notify.notify_one();
    }
}

impl Queue {
    /// Creates an empty registry and sends heartbeats until the returned handle is dropped.
    pub(super) fn new(locks: LockStore, metrics: Metrics) -> (Self, AbortOnDropHandle<()>) {
        let queue = Self(Arc::new(Inner {
            locks,
            metrics,
            resources: Mutex::default(),
            heartbeat_now: Notify::new(),
        }));
        let sender = queue.clone();
        let heartbeat = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let jitter = Duration::from_millis(rand::random_range(0..=JITTER_MILLIS));
                let pause = tokio::time::sleep(HEARTBEAT_INTERVAL + jitter);
                tokio::select! {
                    () = pause => {}
                    () = sender.0.heartbeat_now.notified() => {}
                }
                sender.send_heartbeats();
            }
        }));
        (queue, heartbeat)
    }

    /// Registers a request for wake-ups.
    pub(super) fn enter(&self, request: &AcquireLock, nonce: &Nonce) -> WaitHandle {
        let mut resources = self.resources();
        let resource = resources.entry(request.id.clone()).or_default();
        WaitHandle {
            queue: self.clone(),
            id: request.id.clone(),
            entry: resource.enter(&request.token, nonce, request.mode, request.max_holders),
            heartbeat: resource.heartbeat.clone(),
            _counted: self.0.metrics.waiter(),
        }
    }

    /// Handles a notification that the token is first in the queue. A delay means that the lock has
    /// a holder, which the waiter may not have seen.
    pub(super) fn turn(&self, id: &LockId, token: &LockToken, after: Duration) {
        self.schedule(id, token, after);
        if !after.is_zero() {
            self.each(id, token, |entry| self.trace_holders(id, [entry]));
        }
    }

    /// Schedules the token's next attempt.
    fn schedule(&self, id: &LockId, token: &LockToken, after: Duration) {
        let at = Instant::now() + after;
        self.each(id, token, |entry| entry.try_at(at));
    }

    /// Links the sampled ones among these waiters to the current holders.
    fn trace_holders<'a>(&self, id: &LockId, entries: impl IntoIterator<Item = &'a QueueEntry>) {
        let calls = entries.into_iter().filter_map(|entry| entry.call.clone());
        if let Some(waiters) = Call::for_waiters(calls.collect()) {
            let (locks, id) = (self.0.locks.clone(), id.clone());
            tokio::spawn(waiters.scope(async move { trace_holders(&locks, &id).await }));
        }
    }

    /// Notifies a waiter that a newer request took over its position.
    pub(super) fn supersede(&self, id: &LockId, token: &LockToken, nonce: &[u8]) {
        self.each(id, token, |entry| {
            if entry.nonce.as_bytes() == nonce {
                entry.supersede();
            }
        });
    }

    /// Up to `most` locks that have a monitored wait, each with the age of its longest, longest first.
    pub(super) fn longest_monitored_waits(&self, most: usize) -> Vec<(Duration, LockId)> {
        let resources = self.resources();
        let mut waits = Vec::from_iter(resources.iter().filter_map(|(id, resource)| {
            let entries = resource.queued.values();
            let since = entries.filter_map(|entry| entry.state().monitored_since);
            Some((since.min()?.elapsed(), id))
        }));
        waits.sort_unstable_by_key(|(age, _)| Reverse(*age));
        waits.truncate(most);
        Vec::from_iter(waits.into_iter().map(|(age, id)| (age, id.clone())))
    }

    /// Sends heartbeats immediately, because wake-ups may have been lost.
    pub(super) fn heartbeat_now(&self) {
        self.0.heartbeat_now.notify_one();
    }

    fn each(&self, id: &LockId, token: &LockToken, action: impl Fn(&QueueEntry)) {
        let resources = self.resources();
        let entries = resources
            .get(id)
            .and_then(|resource| resource.entries.get(token));
        for entry in entries.into_iter().flatten() {
            action(entry);
        }
    }

    fn resources(&self) -> MutexGuard<'_, HashMap<LockId, Resource>> {
        self.0.resources.lock().expect("mutex poisoned")
    }

    /// Spawns one task per resource, so that a stalled reply does not delay the others.
    fn send_heartbeats(&self) {
        let resources = self.resources();
        for (id, resource) in resources.iter() {
            // Skip the resource if its previous heartbeat is still in flight.
            if let Ok(heartbeat) = resource.heartbeat.0.clone().try_lock_owned() {
                self.trace_holders(id, resource.entries.values().flatten().map(Arc::as_ref));
                let (queue, id) = (self.clone(), id.clone());
                tokio::spawn(async move { queue.send_heartbeat(&id, heartbeat).await });
            }
        }
    }

    async fn send_heartbeat(&self, id: &LockId, mut held: OwnedMutexGuard<()>) {
        let heartbeat = HeartbeatLock(OwnedMutexGuard::mutex(&held).clone());
        let mut cursor = Bound::Unbounded;
        loop {
            // Read each batch afresh to exclude waiters that have left.
            let waiters = self.waiters(id, &heartbeat, &mut cursor);
            if waiters.is_empty() {
                return;
            }
            let limit = Instant::now() + self.0.locks.timeout().min(HEARTBEAT_TIMEOUT);
            match self.0.locks.keep_waiting(id, &waiters, limit).await {
                Ok(update) => self.wake_waiters(id, &waiters, &update),
                Err(failure) => {
                    tracing::debug!(?failure, "lock waiter heartbeat failed");
                    return;
                }
            }
            // Waiters that joined in the meantime do not need a heartbeat yet.
            if waiters.len() < HEARTBEAT_BATCH_SIZE {
                return;
            }
            // Let waiters depart between batches.
            drop(held);
            held = heartbeat.0.clone().lock_owned().await;
        }
    }

    /// The next batch of waiters under `heartbeat`.
    fn waiters(&self, id: &LockId, heartbeat: &HeartbeatLock, cursor: &mut Cursor) -> Vec<Waiter> {
        self.resources()
            .get(id)
            .filter(|resource| Arc::ptr_eq(&resource.heartbeat.0, &heartbeat.0))
            .map_or_else(Vec::new, |resource| resource.next_batch(cursor))
    }

    fn wake_waiters(&self, id: &LockId, batch: &[Waiter], update: &QueueUpdate) {
        if let Some((token, after)) = &update.first {
            self.schedule(id, token, *after);
        }
        for token in &update.over {
            self.schedule(id, token, Duration::ZERO);
        }
        for waiter in update.taken.iter().filter_map(|number| batch.get(*number)) {
            self.supersede(id, &waiter.token, waiter.nonce.as_bytes());
        }
    }
}

/// A lock waiter's registration. Dropping it stops wake-ups and heartbeats.
#[derive(Debug)]
pub(super) struct WaitHandle {
    queue: Queue,
    id: LockId,
    entry: Arc<QueueEntry>,
    heartbeat: HeartbeatLock,
    _counted: GaugeGuard,
}

impl WaitHandle {
    /// The lock to await before removing this waiter from the store's queue.
    pub(super) fn heartbeat(&self) -> HeartbeatLock {
        self.heartbeat.clone()
    }

    /// The queue ticket, once assigned.
    pub(super) fn ticket(&self) -> Option<i64> {
        self.entry.state().ticket
    }

    /// Records that the store queued this waiter.
    pub(super) fn set_queued(&self, ticket: i64, try_after: Option<Duration>) {
        if let Some(resource) = self.queue.resources().get_mut(&self.id) {
            resource.set_ticket(&self.entry, ticket);
        }
        if let Some(after) = try_after {
            self.try_after(after);
        }
    }

    /// Counts the wait, which began at `since`, in [`Queue::longest_monitored_waits`].
    pub(super) fn monitor(&self, since: Instant) {
        self.entry.state().monitored_since = Some(since);
    }

    /// Schedules another attempt.
    pub(super) fn try_after(&self, after: Duration) {
        self.entry.try_at(Instant::now() + after);
    }

    /// Waits until an attempt is due or the request is superseded.
    pub(super) async fn woken(&self) -> WakeReason {
        loop {
            let notified = self.entry.notify.notified();
            let try_at = {
                let mut state = self.entry.state();
                if state.is_superseded {
                    return WakeReason::Superseded;
                }
                if state.try_at.is_some_and(|at| at <= Instant::now()) {
                    state.try_at = None;
                    return WakeReason::Turn;
                }
                state.try_at
            };
            match try_at {
                Some(at) => {
                    let _ = tokio::time::timeout_at(at.into(), notified).await;
                }
                None => notified.await,
            }
        }
    }

    /// Deregisters, then waits until `limit` for any in-flight heartbeat. Only then can the waiter
    /// be removed from the queue permanently.
    pub(super) async fn depart(self, limit: Instant) {
        let heartbeat = self.heartbeat();
        drop(self);
        // A heartbeat that takes longer requeues the waiter briefly.
        let _ = tokio::time::timeout_at(limit.into(), heartbeat.wait_idle()).await;
    }
}

impl Drop for WaitHandle {
    fn drop(&mut self) {
        let mut resources = self.queue.resources();
        let Some(resource) = resources.get_mut(&self.id) else {
            return;
        };
        resource.leave(&self.entry);
        if resource.entries.is_empty() {
            resources.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enter(resource: &mut Resource, name: usize) -> Arc<QueueEntry> {
        let token = LockToken::parse(format!("{name:016}")).expect("a token");
        resource.enter(&token, &Nonce::new(), LockMode::Exclusive, 0)
    }

    #[test]
    fn batches_list_each_queued_waiter_once_in_ticket_order() {
        let mut resource = Resource::default();
        // Pairs share a token, and the waiters with ticket 20 span two batches.
        let names = (0..HEARTBEAT_BATCH_SIZE + 4).map(|number| number / 2);
        let entries = Vec::from_iter(names.map(|name| enter(&mut resource, name)));
        let [unqueued, last, departed, tied @ .., first] = &entries[..] else {
            panic!("too few entries");
        };
        for entry in &entries[1..] {
            resource.set_ticket(entry, 20);
        }
        resource.set_ticket(last, 30);
        resource.set_ticket(first, 10);

        let mut cursor = Bound::Unbounded;
        resource.leave(departed);
        let mut listed = resource.next_batch(&mut cursor);
        assert_eq!(listed.len(), HEARTBEAT_BATCH_SIZE);
        // A departure between batches does not shift the rest.
        resource.leave(first);
        listed.extend(resource.next_batch(&mut cursor));
        let expected = [first].into_iter().chain(tied).chain([last]);
        let listed = listed.iter().map(|waiter| &waiter.nonce);
        assert!(listed.eq(expected.map(|entry| &entry.nonce)));

        for entry in tied.iter().chain([unqueued, last]) {
            resource.leave(entry);
        }
        assert!(resource.entries.is_empty() && resource.queued.is_empty());
    }

    #[test]
    fn wakeup_survives_a_late_response() {
        let entry = enter(&mut Resource::default(), 0);
        let now = Instant::now();
        entry.try_at(now);
        entry.try_at(now + Duration::from_secs(30));
        assert_eq!(entry.state().try_at, Some(now));
    }
}
