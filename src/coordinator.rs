//! Transport-independent request logic: claims, locks, admin actions, quotas, and cleanup after
//! cancelled requests.

mod admin;
mod backlog;
mod claim_store;
mod claim_waits;
mod claims;
mod cleanup;
mod data_loss;
mod holder_traces;
mod holders;
mod leases;
mod locks;
mod loss_records;
mod queue;
mod quotas;
mod report;
mod shedding;
mod stuck;
mod tiers;
mod transfer;
mod watches;

pub(crate) use admin::Operator;
pub(crate) use claims::ResponseCapacity;
pub(crate) use cleanup::Grant;
pub(crate) use holders::GrantName;
pub(crate) use leases::LeaseStream;
pub(crate) use loss_records::sync_data_losses;
pub(crate) use quotas::{QuotaCounter, QuotaGuard, Quotas, RequestKind};
pub(crate) use shedding::{Arrival, Verdict};
pub(crate) use tiers::holder::LedgerHolder;

use crate::ledger::Ledger;
use crate::metrics::Metrics;
use crate::store::{LockStore, Store, WakeUp};
use claim_store::ClaimStore;
use claim_waits::ClaimWaits;
use claimlock_domain::limits::Limits;
use cleanup::Cleanups;
use leases::Streams;
use queue::Queue;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use stuck::StuckHolders;
use tiers::Tiers;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use watches::Watches;

/// A request's deadline and drain signal.
#[derive(Clone, Debug)]
pub(crate) struct CallTime {
    /// The deadline.
    pub limit: Instant,
    /// True if `limit` is the client's deadline rather than the store timeout.
    pub is_callers: bool,
    /// Cancelled when the server or connection starts draining, which ends any wait.
    pub drain: CancellationToken,
}

/// A waiting request reserves 10% of its time, up to this limit, for a final attempt.
const MAX_FINAL_ATTEMPT_TIME: Duration = Duration::from_millis(100);

impl CallTime {
    /// When the request must stop waiting in order to respond before its deadline.
    fn wait_until(&self, started: Instant, wait: Duration) -> Instant {
        let all = self.limit.saturating_duration_since(started);
        let last_try = (all / 10).min(MAX_FINAL_ATTEMPT_TIME);
        (started + wait).min(self.limit - last_try)
    }

    fn client_deadline(&self) -> Option<Instant> {
        self.is_callers.then_some(self.limit)
    }
}

/// Executes requests. Cheap to clone; all claim and lock state is in the store.
#[derive(Clone, Debug)]
pub(crate) struct Coordinator {
    locks: LockStore,
    claims: ClaimStore,
    limits: Limits,
    metrics: Metrics,
    cleanups: Cleanups,
    queue: Queue,
    streams: Streams,
    claim_waits: ClaimWaits,
    watches: Watches,
    quotas: Quotas,
    holders: Arc<holders::Holders>,
    stuck: StuckHolders,
    shedder: Arc<shedding::Shedder>,
    refuses_after_loss: bool,
    /// Background tasks, aborted when the last clone is dropped.
    _background: Arc<[AbortOnDropHandle<()>]>,
}

impl Coordinator {
    /// Creates a coordinator. The ledger, if given, is the source of truth for claims.
    pub(crate) fn new(
        store: Store,
        locks: LockStore,
        ledger: Option<Ledger>,
        limits: Limits,
        metrics: Metrics,
        refuses_after_loss: bool,
    ) -> Self {
        let claims = match ledger {
            Some(ledger) => ClaimStore::Ledger(Tiers::new(store.clone(), ledger)),
            None => ClaimStore::Redis(store.clone()),
        };
        let (queue, heartbeat) = Queue::new(locks.clone(), metrics.clone());
        let streams = Streams::default();
        let polling = streams.start_polling();
        let claim_waits = ClaimWaits::new(claims.clone(), metrics.clone());
        let wake = {
            let (queue, streams) = (queue.clone(), streams.clone());
            let claim_waits = claim_waits.clone();
            move |wake_up| match wake_up {
                WakeUp::Listening => {
                    queue.heartbeat_now();
                    claim_waits.poll_now();
                    streams.poll_now();
                }
                WakeUp::Turn { lock, token, after } => queue.turn(&lock, &token, after),
                WakeUp::PlaceTaken { lock, token, nonce } => {
                    queue.supersede(&lock, &token, &nonce);
                }
                WakeUp::LeaseLost {
                    stream,
                    lease,
                    reason,
                } => streams.lost(stream, &lease, reason),
                WakeUp::ClaimEnded(id) => claim_waits.ended(&id),
                WakeUp::ClaimTokenSpent(id, token) => claim_waits.token_spent(&id, &token),
            }
        };
        let mut background = locks.listen(wake.clone());
        background.extend([heartbeat, polling, store.listen(wake)]);
        background.extend(claims.tiers().map(Tiers::synchronize));
        background.extend(backlog::monitor(&claims, &metrics));
        let losses = data_loss::monitor(claims.clone(), metrics.clone(), refuses_after_loss);
        background.push(AbortOnDropHandle::new(tokio::spawn(losses)));
        let (stuck, ages) = (StuckHolders::default(), metrics.ages().clone());
        let checks = (stuck.clone()).monitor(claims.clone(), locks.clone(), queue.clone(), ages);
        background.push(AbortOnDropHandle::new(tokio::spawn(checks)));
        Self {
            stuck,
            queue,
            streams,
            claim_waits,
            watches: Watches::default(),
            holders: Arc::default(),
            shedder: Arc::default(),
            _background: background.into(),
            cleanups: Cleanups::new(locks.clone(), claims.clone()),
            quotas: Quotas::new(limits.quotas.clone(), metrics.clone()),
            claims,
            locks,
            limits,
            metrics,
            refuses_after_loss,
        }
    }

    /// The configured limits.
    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Per-tenant quota enforcement.
    pub(crate) fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Whether claims can be served while Redis is unavailable.
    pub(crate) fn can_do_without_redis(&self) -> watch::Receiver<bool> {
        static NEVER: LazyLock<watch::Sender<bool>> = LazyLock::new(watch::Sender::default);
        match self.claims.tiers() {
            Some(tiers) => tiers.can_do_without_redis(),
            None => NEVER.subscribe(),
        }
    }

    /// The timeout for requests without a client deadline.
    pub(crate) fn call_timeout(&self) -> Duration {
        self.claims.timeout()
    }

    /// The timeout of a lock call. Locks never use the ledger, so its timeout does not apply.
    pub(crate) fn lock_timeout(&self) -> Duration {
        self.locks.timeout()
    }

    /// Waits for pending cleanups, at most until `limit`.
    pub(crate) async fn finish_cleanups(&self, limit: Instant) {
        self.cleanups.finish(limit).await;
    }
}
