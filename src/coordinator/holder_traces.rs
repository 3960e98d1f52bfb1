//! Finds the holders that block sampled lock waiters. A waiter makes no attempt between joining the
//! queue and its turn, so it would miss those who are granted the lock in the meantime.

use crate::store::LockStore;
use claimlock_common::trace;
use claimlock_common::trace::Call;
use claimlock_domain::name::LockId;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

/// As many as a refusal lists.
const MAX_HOLDERS: u32 = 10;
const READ_TIMEOUT: Duration = Duration::from_millis(700);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A waiter polls after this fraction of the time that it has waited.
const POLL_DIVISOR: u32 = 8;
/// After this time, the read that accompanies each queue heartbeat is frequent enough.
const POLL_FOR: Duration = Duration::from_secs(6);

/// Bounds the load that tracing puts on the store. Further waiters rely on the heartbeats.
static POLLERS: Semaphore = Semaphore::const_new(64);

/// Records the lock's holders on the calls of the current context, which is [`Call::for_waiters`].
pub(super) async fn trace_holders(locks: &LockStore, id: &LockId) {
    let limit = Instant::now() + READ_TIMEOUT;
    if let Ok(found) = locks.traced_holders(id, MAX_HOLDERS, limit).await {
        trace::note_holders(&Vec::from_iter(found.into_iter().map(|(_, it)| it)));
    }
}

/// If the current call is sampled, polls often enough to see the holders of a short wait.
pub(super) fn poll_holders(locks: &LockStore, id: &LockId) -> Option<AbortOnDropHandle<()>> {
    let waiter = Call::for_waiters(vec![Call::sampled()?])?;
    let permit = POLLERS.try_acquire().ok()?;
    let (locks, id, started) = (locks.clone(), id.clone(), Instant::now());
    let task = tokio::spawn(waiter.scope(async move {
        while started.elapsed() < POLL_FOR {
            tokio::time::sleep(MIN_POLL_INTERVAL.max(started.elapsed() / POLL_DIVISOR)).await;
            trace_holders(&locks, &id).await;
        }
        drop(permit);
    }));
    Some(AbortOnDropHandle::new(task))
}
