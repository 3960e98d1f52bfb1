//! Claims in the ledger, with Redis as a cache.
//!
//! Redis serves a claim request only if the cached result cannot be stale.
//! Everything else runs in the ledger and is then mirrored to Redis. A failed cache write does not
//! fail the request: the ledger is the source of truth, and readers fall through to it at the
//! latest when the cached lease expires. Entries carry their ledger's ID, so deployments that share
//! a Redis database by mistake never serve each other's claims.

mod bypass;
mod guard;
pub(super) mod holder;
mod import;
mod leases;
mod recovery;

use crate::admission::Admission;
use crate::faults;
use crate::ledger::{self, Ledger};
use crate::store::{
    CacheLookup, CacheSubscribers, ExpiredHolder, Store, StreamRequest, trace_ended,
};
use claimlock_common::log_throttle::LogThrottle;
use claimlock_common::trace::Holder;
use claimlock_domain::claim::{
    Abandon, AbandonOutcome, Claim, ClaimInfo, ClaimOutcome, ClaimState, Complete, CompleteOutcome,
    EndClaim, ListClaims, RenewClaim, Resolution, Resolved,
};
use claimlock_domain::failure::{Failure, Tier};
use claimlock_domain::lease::{LossReason, RenewOutcome};
use claimlock_domain::name::ClaimId;
use claimlock_domain::page::Page;
use claimlock_domain::record::{Record, RecordState};
use claimlock_domain::token::{ClaimToken, Nonce};
use claimlock_domain::uncertain::{Action, Change, IndexPage, IndexPosition, Inspected, OnExpiry};
use recovery::{Commit, LastTimeline, Outages, Recovery};
use std::ops::Deref;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Above every real epoch, so no cache entry is trusted, and still exact in Lua.
const MAX_EPOCH: i64 = (1 << 53) - 1;
const FOREIGN_ENTRY_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Enough to fill the group commits, and few enough that a renewal soon gets a connection.
const MAX_CONCURRENT_LEDGER_CLAIMS: usize = 256;
const MAX_CONCURRENT_LEDGER_ROLLBACKS: usize = 64;

/// The ledger and its cache. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Tiers(Arc<Inner>);

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) store: Store,
    pub(super) ledger: Ledger,
    ledger_claims: Admission,
    ledger_rollbacks: Admission,
    /// Whether the ledger has imported all claims from Redis that predate it or that it lost.
    is_imported: watch::Sender<bool>,
    /// The last ledger ID that was checked for a replacement or a restore.
    checked_id: watch::Sender<Option<i64>>,
    /// `None` until the ledger has been identified.
    recovery: watch::Sender<Option<Arc<Recovery>>>,
    last_write: Mutex<Option<Commit>>,
    last_timeline: Mutex<Option<LastTimeline>>,
    outages: Mutex<Outages>,
    changes: bypass::Changes,
    foreign_entry_log: LogThrottle,
}

impl Deref for Tiers {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Tiers {
    pub(super) fn new(store: Store, ledger: Ledger) -> Self {
        let timeout = ledger.timeout();
        Self(Arc::new(Inner {
            store,
            ledger,
            ledger_claims: Admission::new(Tier::Ledger, MAX_CONCURRENT_LEDGER_CLAIMS, timeout),
            ledger_rollbacks: Admission::new(
                Tier::Ledger,
                MAX_CONCURRENT_LEDGER_ROLLBACKS,
                timeout,
            ),
            is_imported: watch::Sender::new(false),
            checked_id: watch::Sender::new(None),
            recovery: watch::Sender::new(None),
            last_write: Mutex::default(),
            last_timeline: Mutex::default(),
            outages: Mutex::default(),
            changes: bypass::Changes::default(),
            foreign_entry_log: LogThrottle::new(1, FOREIGN_ENTRY_LOG_INTERVAL),
        }))
    }

    /// Whether both tiers passed their last health check.
    pub(super) fn seem_up(&self) -> bool {
        self.store.seems_up() && self.ledger.seems_up()
    }

    /// The longer of the two tiers' timeouts.
    pub(super) fn timeout(&self) -> Duration {
        self.store.timeout().max(self.ledger.timeout())
    }

    /// Claims a key. `nonce` identifies the request for [`Tiers::undo_claim`]. With `subscribe`,
    /// this instance is notified when a conflicting in-flight claim ends.
    pub(super) async fn claim(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        subscribe: bool,
        limit: Instant,
    ) -> Result<ClaimOutcome, Failure> {
        // The ledger does not return the holder that a takeover replaces, but the cache may.
        let expired = OnceLock::new();
        if let Some(outcome) = self.peek(claim, subscribe, &expired, limit).await? {
            return Ok(outcome);
        }
        faults::point("claim.before-ledger").await;
        let call = |ledger: Ledger| async move {
            let run = || ledger.claim(claim, nonce, limit);
            self.ledger_claims.run(limit, run).await
        };
        let result = self.on_guarded_ledger(&claim.id, true, limit, call).await;
        // This is a waiter's last attempt. An earlier one may have committed although it failed.
        let has_waited = claim.wait.millis().get() > 0 && !subscribe;
        let (outcome, record) = match result {
            Err(failure) if has_waited => return Err(failure.in_doubt()),
            result => result?,
        };
        if let Some((attempt, holder)) = expired.get()
            && matches!(&outcome, ClaimOutcome::Claimed(new) if new.taken_over && new.attempt == attempt + 1)
        {
            trace_ended(&claim.id, holder.clone(), Some(LossReason::TakenOver));
        } else if matches!(outcome, ClaimOutcome::Uncertain(_))
            && record.state == RecordState::InFlight
        {
            let holder = Holder::new(record.origin.clone(), record.holder.clone());
            trace_ended(&claim.id, holder, Some(LossReason::LeaseOver));
        }
        let subscribers = CacheSubscribers {
            waits_here: subscribe,
            asked: None,
        };
        faults::point("claim.before-mirror").await;
        self.publish_claim(&claim.id, (&outcome, record), subscribers, limit)
            .await;
        faults::point("claim.after-mirror").await;
        Ok(outcome)
    }

    /// Returns the cached outcome if the ledger could not contradict it.
    async fn peek(
        &self,
        claim: &Claim,
        subscribe: bool,
        expired: &ExpiredHolder,
        limit: Instant,
    ) -> Result<Option<ClaimOutcome>, Failure> {
        if self.bypasses_cache() || (self.is_imported() && !self.store.seems_up()) {
            return Ok(None);
        }
        // Until the first health check, any entry may be another ledger's or have been forgotten.
        let ledger_id = self.ledger.id();
        let epoch = ledger_id.map_or(MAX_EPOCH, |_| self.ledger.epoch());
        let peek = |limit| {
            self.store
                .peek_claim(ledger_id, claim, subscribe, epoch, expired, limit)
        };
        let peeked = if self.is_imported() {
            Some(peek(self.redis_deadline(limit)).await)
        } else {
            Box::pin(self.while_importing(peek(limit))).await
        };
        match peeked.unwrap_or(Ok(CacheLookup::Ask)) {
            Ok(CacheLookup::Final(outcome)) => Ok(Some(outcome)),
            Ok(CacheLookup::UnlessLater(outcome, version)) => {
                let ledger_is_newer = self.ledger_is_newer(&claim.id, version, limit).await;
                Ok((!ledger_is_newer).then_some(outcome))
            }
            Ok(CacheLookup::Ask) => Ok(None),
            Ok(CacheLookup::Unledgered) => {
                self.adopt(&claim.id, limit).await?;
                Ok(None)
            }
            // The invalid entry will be overwritten from the ledger.
            Err(Failure::Defect(cause)) if self.is_imported() => {
                tracing::error!(
                    cause = cause.for_log(),
                    "invalid claim record in redis; falling back to the ledger"
                );
                Ok(None)
            }
            Err(Failure::ResponseLost) if self.is_imported() => {
                tracing::error!("corrupt response in redis; falling back to the ledger");
                Ok(None)
            }
            Err(failure) => self.fall_back_to_ledger(failure).map(|()| None),
        }
    }

    /// Whether the ledger has a newer version than Redis. If it has an older one (it lost data) or
    /// is unavailable, the cached claim stays in flight until its lease expires.
    async fn ledger_is_newer(&self, id: &ClaimId, version: i64, limit: Instant) -> bool {
        if !self.ledger.seems_up() {
            return false;
        }
        let Ok(Some(record)) = self.ledger.get_record(id, limit).await else {
            return false;
        };
        if record.version == version {
            // Revalidate the cache entry.
            self.mirror(id, &record, CacheSubscribers::default()).await;
        }
        record.version > version
    }

    /// Extends a claim's lease, optionally for a stream, and saves the checkpoint if there is one.
    pub(super) async fn renew_claim(
        &self,
        renewal: &RenewClaim,
        asked: Option<StreamRequest>,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        faults::point("renew.before-ledger").await;
        let keeper = &asked.map(|asked| self.store.keeper(asked));
        let call = |ledger: Ledger| async move {
            ledger.renew_claim(renewal, keeper.as_ref(), limit).await
        };
        let (outcome, record) = self
            .on_guarded_ledger(&renewal.id, true, limit, call)
            .await?;
        let subscribers = CacheSubscribers {
            waits_here: false,
            // After a rejected renewal, the record is that of another holder.
            asked: asked.filter(|_| matches!(outcome, RenewOutcome::Renewed { .. })),
        };
        faults::point("renew.before-mirror").await;
        self.publish(&renewal.id, record, subscribers).await;
        faults::point("renew.after-mirror").await;
        Ok(outcome)
    }

    /// Stores the result of the work.
    pub(super) async fn complete(
        &self,
        completion: &Complete,
        limit: Instant,
    ) -> Result<CompleteOutcome, Failure> {
        faults::point("complete.before-ledger").await;
        let call = |ledger: Ledger| async move { ledger.complete(completion, limit).await };
        let (mut outcome, mut record) = self.on_ledger(&completion.id, limit, call).await?;
        // After a failover, the cache may have the grant that the ledger lacks.
        if matches!(outcome, CompleteOutcome::Lost(_)) && self.ledger.standbys().is_some() {
            let verified =
                Box::pin(self.on_guarded_ledger(&completion.id, true, limit, call)).await;
            // Clients do not retry a refusal.
            (outcome, record) = verified.map_err(|failure| match failure.is_data_loss() {
                true => recovery::unavailable("waiting for redis after a failover"),
                false => failure,
            })?;
        }
        faults::point("complete.before-mirror").await;
        self.publish(&completion.id, record, CacheSubscribers::default())
            .await;
        faults::point("complete.after-mirror").await;
        Ok(outcome)
    }

    /// The highest fencing token that a valid receipt can contain.
    pub(super) async fn highest_fencing_token(&self, limit: Instant) -> Result<i64, Failure> {
        self.ledger.highest_fencing_token(limit).await
    }

    pub(super) async fn abandon(
        &self,
        abandonment: &Abandon,
        limit: Instant,
    ) -> Result<AbandonOutcome, Failure> {
        faults::point("abandon.before-ledger").await;
        let call = |ledger: Ledger| async move { ledger.abandon(abandonment, limit).await };
        let (outcome, record) = self
            .on_guarded_ledger(&abandonment.id, true, limit, call)
            .await?;
        faults::point("abandon.before-mirror").await;
        self.publish(&abandonment.id, record, CacheSubscribers::default())
            .await;
        faults::point("abandon.after-mirror").await;
        Ok(outcome)
    }

    /// Rolls back the grant created by the request with this `nonce`, unless it was delivered.
    pub(super) async fn undo_claim(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        nonce: &Nonce,
        limit: Instant,
    ) -> Result<(), Failure> {
        faults::point("undo.before-ledger").await;
        let call = |ledger: Ledger| async move {
            let run = || ledger.undo_claim(id, token, nonce, limit);
            self.ledger_rollbacks.run(limit, run).await
        };
        let record = self.on_guarded_ledger(id, true, limit, call).await?;
        faults::point("undo.before-mirror").await;
        self.publish(id, record, CacheSubscribers::default()).await;
        faults::point("undo.after-mirror").await;
        Ok(())
    }

    /// Subscribes this instance to the end of an in-flight claim. Returns an upper bound on the
    /// remaining lease time, or `None` if the claim has already ended.
    pub(super) async fn watch_claim(
        &self,
        id: &ClaimId,
        limit: Instant,
    ) -> Result<Option<Duration>, Failure> {
        if self.store.seems_up() {
            match self.store.watch_claim(id, self.redis_deadline(limit)).await {
                Err(Failure::StoreUnavailable { .. }) => {}
                watched => return watched,
            }
        }
        let limit = Instant::now() + self.ledger.timeout();
        let record = self.ledger.get_record(id, limit).await?;
        Ok(record.and_then(|record| record.lease_left()))
    }

    pub(super) async fn get_claim(
        &self,
        id: &ClaimId,
        limit: Instant,
    ) -> Result<Option<ClaimInfo>, Failure> {
        let call = |ledger: Ledger| async move { ledger.get_claim(id, limit).await };
        self.on_ledger(id, limit, call).await
    }

    pub(super) async fn list_claims(
        &self,
        list: &ListClaims,
        limit: Instant,
    ) -> Result<Page<ClaimInfo>, Failure> {
        self.ledger.list_claims(list, limit).await
    }

    pub(super) async fn inspect_claim(
        &self,
        id: &ClaimId,
        with_checkpoint: bool,
        limit: Instant,
    ) -> Result<Option<Inspected>, Failure> {
        let call =
            |ledger: Ledger| async move { ledger.inspect_claim(id, with_checkpoint, limit).await };
        self.on_ledger(id, limit, call).await
    }

    pub(super) async fn read_index(
        &self,
        start: IndexPosition,
        size: usize,
        on_expiry: Option<OnExpiry<'_>>,
        limit: Instant,
    ) -> Result<IndexPage, Failure> {
        self.ledger.read_index(start, size, on_expiry, limit).await
    }

    pub(super) async fn is_indexed(&self, limit: Instant) -> Result<bool, Failure> {
        Ok(self.ledger.is_indexed(limit).await? && self.is_imported())
    }

    pub(super) async fn build_index(&self) -> Result<Duration, Failure> {
        self.ledger.build_index().await
    }

    /// Resolves a claim. If Redis may still cache the removed data, also returns the record to
    /// mirror later.
    pub(super) async fn resolve_claim(
        &self,
        request: &Change,
        limit: Instant,
    ) -> Result<(Resolved, Option<Record>), Failure> {
        let call = |ledger: Ledger| async move { ledger.change_claim(request, limit).await };
        let completes = matches!(request.action, Action::Resolve(Resolution::Complete(_)));
        let (resolved, record) = self
            .on_guarded_ledger(&request.id, !completes, limit, call)
            .await?;
        let is_mirrored = self
            .mirror(&request.id, &record, CacheSubscribers::default())
            .await;
        let was_completed = |claim: &ClaimInfo| claim.state == ClaimState::Completed;
        let removes_data = matches!(request.action, Action::Resolve(Resolution::Forget))
            || resolved.before.as_ref().is_some_and(was_completed);
        if resolved.resolved && removes_data && !is_mirrored {
            // Give all instances time to see the new epoch and distrust the stale entry.
            tokio::time::sleep(ledger::HEALTH_CHECK_INTERVAL * 2).await;
            return Ok((resolved, Some(record)));
        }
        Ok((resolved, None))
    }

    /// Ends a running claim. The cache update notifies the holder's stream.
    pub(super) async fn end_claim(
        &self,
        request: &EndClaim,
        limit: Instant,
    ) -> Result<Resolved, Failure> {
        let call = |ledger: Ledger| async move { ledger.end_claim(request, limit).await };
        let (ended, record) = self
            .on_guarded_ledger(&request.id, true, limit, call)
            .await?;
        self.publish(&request.id, record, CacheSubscribers::default())
            .await;
        Ok(ended)
    }

    /// Writes a ledger record to Redis.
    pub(super) async fn write_cache(
        &self,
        id: &ClaimId,
        record: &Record,
        limit: Instant,
    ) -> Result<(), Failure> {
        self.try_mirror(id, record, CacheSubscribers::default(), limit)
            .await
    }

    async fn try_mirror(
        &self,
        id: &ClaimId,
        record: &Record,
        subscribers: CacheSubscribers,
        limit: Instant,
    ) -> Result<(), Failure> {
        let ledger_id = self.ledger.id();
        let was_foreign = self
            .store
            .mirror_claim(ledger_id, id, record, subscribers, limit)
            .await?;
        // A restored ledger has a new ID, and its import replaces the entries with the old one.
        if was_foreign && self.is_imported() && self.foreign_entry_log.admit().is_some() {
            tracing::error!(
                "redis holds claims of another ledger: give each deployment its own redis \
                 database, or, if this ledger was restored or moved, follow \"Restore from a \
                 backup\" in docs/ledger.md"
            );
        }
        Ok(())
    }

    /// Best-effort write of a ledger record to Redis. Returns whether it succeeded.
    async fn mirror(&self, id: &ClaimId, record: &Record, subscribers: CacheSubscribers) -> bool {
        if record.version == 0 {
            return false;
        }
        self.observe_write(id, record);
        if self.store.seems_up() {
            let limit = Instant::now() + self.store.short_timeout();
            match self.try_mirror(id, record, subscribers, limit).await {
                Ok(()) => return true,
                Err(failure) => {
                    tracing::debug!(?failure, "failed to mirror a ledger record to redis");
                }
            }
        }
        false
    }

    fn is_imported(&self) -> bool {
        *self.is_imported.borrow()
    }

    /// Whether claims can be served without Redis, because the import has finished.
    pub(super) fn can_do_without_redis(&self) -> watch::Receiver<bool> {
        self.is_imported.subscribe()
    }

    /// Ignores a Redis outage, unless Redis may hold claims that have not been imported.
    fn fall_back_to_ledger(&self, failure: Failure) -> Result<(), Failure> {
        match failure {
            Failure::StoreUnavailable { .. } if self.is_imported() => Ok(()),
            failure => Err(failure),
        }
    }

    /// The deadline for Redis, shortened after the import to leave time for the ledger fallback.
    fn redis_deadline(&self, limit: Instant) -> Instant {
        if self.is_imported() {
            limit.min(Instant::now() + self.store.short_timeout())
        } else {
            limit
        }
    }
}
