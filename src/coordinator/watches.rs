//! WatchLock. All watchers of a resource share one poller, so they cost the store no more than one.
//!
//! Notifications would miss expired leases.

use super::{CallTime, Coordinator};
use crate::store::LockStore;
use claimlock_domain::failure::{Cause, Failure};
use claimlock_domain::lock::{HolderInfo, WatchLock};
use claimlock_domain::name::{LockId, Tenant};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep_until;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Limits the polls of one instance. Beyond it, a tenant still gets an equal share of this number.
/// Shares shrink with each further tenant, which bounds the total.
const MAX_RESOURCES: usize = 1000;

/// The start time and result of a poller's latest read.
type LatestRead = Option<(Instant, Result<Option<HolderInfo>, Failure>)>;
type Pollers = HashMap<Tenant, HashMap<LockId, Poller>>;

#[derive(Clone, Debug, Default)]
struct Poller {
    reads: watch::Sender<LatestRead>,
    /// The fencing token of the latest read, or `None` if that failed. Notifies only of changes.
    changes: watch::Sender<Option<i64>>,
}

type Subscription = (watch::Receiver<LatestRead>, watch::Receiver<Option<i64>>);

impl Poller {
    fn subscribe(&self) -> Subscription {
        (self.reads.subscribe(), self.changes.subscribe())
    }
}

fn fencing_token(holder: Option<&HolderInfo>) -> i64 {
    holder.map_or(0, |holder| holder.fencing_token)
}

#[derive(Clone, Debug, Default)]
pub(super) struct Watches(Arc<Mutex<Pollers>>);

impl Coordinator {
    /// Returns the exclusive holder once it differs from the known one, or the wait ends.
    pub(crate) async fn watch_lock(
        &self,
        request: WatchLock,
        time: CallTime,
    ) -> Result<Option<HolderInfo>, Failure> {
        let (arrived, mut unchanged) = (Instant::now(), None);
        if !request.wait.is_zero() {
            let wait_until = time.wait_until(arrived, request.wait);
            let (mut reads, mut changes) = self.watches.subscribe(&self.locks, &request.id)?;
            let mut has_ended = false;
            while !has_ended {
                tokio::select! {
                    () = time.drain.cancelled() => return Err(Failure::Draining),
                    () = sleep_until(wait_until.into()) => has_ended = true,
                    // Once a read has confirmed the known holder, only a change wakes the watcher.
                    Ok(()) = reads.changed(), if unchanged.is_none() => {}
                    Ok(()) = changes.changed() => {}
                }
                // An earlier read may be older than what the client saw on another instance.
                if let Some((started, result)) = &*reads.borrow_and_update()
                    && *started >= arrived
                {
                    let holder = result.as_ref().map_err(copy)?.clone();
                    if fencing_token(holder.as_ref()) != request.known_fencing_token {
                        return Ok(holder);
                    }
                    unchanged = Some((*started, holder));
                }
            }
        }
        match unchanged {
            // A store that has stopped responding must not look like an unchanged lock.
            Some((read_at, holder)) if read_at.elapsed() < POLL_INTERVAL * 2 => Ok(holder),
            _ => Box::pin(self.locks.exclusive_holder(&request.id, time.limit)).await,
        }
    }
}

impl Watches {
    fn subscribe(&self, locks: &LockStore, id: &LockId) -> Result<Subscription, Failure> {
        let mut pollers = self.0.lock().expect("mutex poisoned");
        let own = pollers.get(&id.tenant);
        if let Some(poller) = own.and_then(|own| own.get(id)) {
            return Ok(poller.subscribe());
        }
        let share = MAX_RESOURCES / (pollers.len() + usize::from(own.is_none()));
        if own.map_or(0, HashMap::len) >= share
            && pollers.values().map(HashMap::len).sum::<usize>() >= MAX_RESOURCES
        {
            return Err(Failure::QuotaExceeded {
                quota: "watched-resources",
                retry_after: Duration::from_secs(1),
            });
        }
        let poller = Poller::default();
        let subscription = poller.subscribe();
        let own = pollers.entry(id.tenant.clone()).or_default();
        own.insert(id.clone(), poller.clone());
        tokio::spawn(self.clone().poll(locks.clone(), id.clone(), poller));
        Ok(subscription)
    }

    /// Runs until the resource has no watchers.
    async fn poll(self, locks: LockStore, id: LockId, Poller { reads, changes }: Poller) {
        loop {
            let started = Instant::now();
            let result = locks.exclusive_holder(&id, started + locks.timeout()).await;
            let token = result.as_ref().ok().map(|it| fencing_token(it.as_ref()));
            // The read comes first, because a watcher inspects it when notified of the change.
            reads.send_replace(Some((started, result)));
            changes.send_if_modified(|previous| std::mem::replace(previous, token) != token);
            sleep_until((started + POLL_INTERVAL).into()).await;
            let mut pollers = self.0.lock().expect("mutex poisoned");
            if reads.is_closed() {
                let own = pollers.entry(id.tenant.clone()).or_default();
                own.remove(&id);
                if own.is_empty() {
                    pollers.remove(&id.tenant);
                }
                return;
            }
        }
    }
}

/// Copies a failed read for one watcher.
fn copy(failure: &Failure) -> Failure {
    match failure {
        &Failure::StoreUnavailable {
            tier,
            retry_after,
            ref cause,
        } => Failure::StoreUnavailable {
            tier,
            retry_after,
            cause: Cause::of_kind(cause.kind(), cause.for_log()),
        },
        other => Failure::Defect(Cause::new(format_args!("{other:?}"))),
    }
}
