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
type Pollers = HashMap<Tenant, HashMap<LockId, watch::Sender<LatestRead>>>;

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
            let mut reads = self.watches.subscribe(&self.locks, &request.id)?;
            loop {
                tokio::select! {
                    () = time.drain.cancelled() => return Err(Failure::Draining),
                    () = sleep_until(wait_until.into()) => break,
                    Ok(()) = reads.changed() => {}
                }
                // An earlier read may be older than what the client saw on another instance.
                if let Some((started, result)) = &*reads.borrow_and_update()
                    && *started >= arrived
                {
                    let holder = result.as_ref().map_err(copy)?.clone();
                    let fencing_token = holder.as_ref().map_or(0, |holder| holder.fencing_token);
                    if fencing_token != request.known_fencing_token {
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
    fn subscribe(
        &self,
        locks: &LockStore,
        id: &LockId,
    ) -> Result<watch::Receiver<LatestRead>, Failure> {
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
        let (sender, receiver) = watch::channel(None);
        let own = pollers.entry(id.tenant.clone()).or_default();
        own.insert(id.clone(), sender.clone());
        tokio::spawn(self.clone().poll(locks.clone(), id.clone(), sender));
        Ok(receiver)
    }

    /// Runs until the resource has no watchers.
    async fn poll(self, locks: LockStore, id: LockId, sender: watch::Sender<LatestRead>) {
        loop {
            let started = Instant::now();
            let result = locks.exclusive_holder(&id, started + locks.timeout()).await;
            sender.send_replace(Some((started, result)));
            sleep_until((started + POLL_INTERVAL).into()).await;
            let mut pollers = self.0.lock().expect("mutex poisoned");
            if sender.is_closed() {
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
