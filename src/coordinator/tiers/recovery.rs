//! Recovers from the cache the commits that the ledger lost, as in a failover to a lagging standby.
//!
//! Each incarnation of the ledger (see `ledger/incarnation.rs`) is compared with the cache once, by a
//! background scan. Until that ends, each request compares its own key first. Only committed rows
//! are cached, so an entry with a higher version than its row proves a loss. Without such proof,
//! only `failover.rs` refuses a request, even if Redis is unavailable. `state.rs` has the states.

mod failover;
mod marker;
mod state;

pub(super) use failover::LastTimeline;
pub(super) use marker::Outages;

use super::Tiers;
use super::import::{CONCURRENCY, RETRY_DELAY};
use crate::ledger::{Identity, Ledger, Timeline};
use crate::store::CacheSubscribers;
use claimlock_common::log_throttle::LogThrottle;
use claimlock_domain::failure::{Cause, Failure, Tier};
use claimlock_domain::name::ClaimId;
use claimlock_domain::page::Position;
use claimlock_domain::record::{Record, RecordState};
use futures_util::{TryStreamExt as _, stream};
use state::State;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, watch};

const STALLED_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The progress of comparing one incarnation with the cache.
#[derive(Debug)]
pub(super) struct Recovery {
    identity: Identity,
    /// Pinned to the incarnation.
    ledger: Ledger,
    state: watch::Sender<State>,
    /// `None` until it has been read.
    timeline: watch::Sender<Option<Timeline>>,
    /// The newest row that this instance saw in earlier incarnations. It reveals a loss without Redis.
    last_write: Option<Commit>,
    last_write_checked: OnceCell<()>,
    recovered_claims: AtomicU64,
}

/// A version of a row that is known to have been committed.
#[derive(Clone, Debug)]
pub(super) struct Commit {
    id: ClaimId,
    version: i64,
    retained_until: Instant,
    /// Whether that time assumes this instance's `--token-retention`. The instance that swept the
    /// row may have had a shorter one.
    is_estimate: bool,
}

impl Commit {
    fn new(id: &ClaimId, record: &Record, ledger: &Ledger) -> Self {
        Self {
            id: id.clone(),
            version: record.version,
            retained_until: record.retained_until(ledger.token_retention()),
            is_estimate: !matches!(record.state, RecordState::None | RecordState::Completed),
        }
    }
}

impl Recovery {
    fn state(&self) -> State {
        *self.state.borrow()
    }

    fn has_loss(&self) -> bool {
        self.state().has_loss()
    }

    /// Returns whether the state has changed.
    fn advance(&self, next: fn(State) -> State) -> bool {
        (self.state).send_if_modified(|state| std::mem::replace(state, next(*state)) != *state)
    }

    /// Whether the ledger lacks a committed version of a row, other than through expiry.
    async fn is_lost(&self, commit: &Commit, limit: Instant) -> Result<bool, Failure> {
        let ids = std::slice::from_ref(&commit.id);
        let stored = self.ledger.versions(ids, limit).await?[0];
        let is_retained = Instant::now() < commit.retained_until;
        if stored > 0 || (is_retained && (!commit.is_estimate || self.has_loss())) {
            return Ok(stored < commit.version);
        }
        let swept = self.ledger.recovery_state(limit).await?.swept_version;
        Ok(swept.map_or(is_retained, |swept| swept < commit.version))
    }
}

impl Tiers {
    /// Runs `call` on a ledger that has everything that Redis knows about the claim.
    pub(super) fn on_ledger<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        id: &ClaimId,
        limit: Instant,
        call: impl Fn(Ledger) -> F,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.on_guarded_ledger(id, false, limit, call)
    }

    /// `is_guarded` marks every write that leaves the claim unfinished. Even a renewal gives the row
    /// a new version, which would hide a lost completion from the comparison. It also marks a call
    /// that would report a grant as lost.
    pub(super) async fn on_guarded_ledger<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        id: &ClaimId,
        is_guarded: bool,
        limit: Instant,
        call: impl Fn(Ledger) -> F,
    ) -> Result<T, Failure> {
        let attempt = || async {
            let recovery = self.current_recovery(limit).await?;
            // Boxed, so that these rare steps do not enlarge the future of every request.
            if !self.is_imported() {
                let adopt = Box::pin(self.adopt(id, limit));
                Box::pin(self.while_importing(adopt)).await.transpose()?;
            }
            let is_compared = recovery.state().is_scanned()
                || Box::pin(self.check_claim(&recovery, id, limit)).await?;
            if is_guarded && self.ledger.standbys().is_some() && !recovery.identity.is_standby {
                Box::pin(self.require_verified(&recovery, id, is_compared, limit)).await?;
            }
            call(recovery.ledger.clone()).await
        };
        let mut result = attempt().await;
        while result.as_ref().is_err_and(Failure::is_ledger_changed) {
            // The call may have committed on the previous server before its connection broke.
            let identified = Box::pin(self.ledger.identify(limit)).await;
            identified.map_err(Failure::in_doubt)?;
            result = attempt().await.map_err(Failure::in_doubt);
        }
        result
    }

    /// Waits until [`Tiers::follow_ledger`] has handled the last change of identity.
    async fn current_recovery(&self, limit: Instant) -> Result<Arc<Recovery>, Failure> {
        let current = |recovery: &Option<Arc<Recovery>>| {
            let identity = self.ledger.identity();
            recovery.clone().filter(|it| Some(it.identity) == identity)
        };
        if let Some(recovery) = current(&self.recovery.borrow()) {
            return Ok(recovery);
        }
        if self.ledger.identity().is_none() {
            Box::pin(self.ledger.identify(limit)).await?;
        }
        let mut recoveries = self.recovery.subscribe();
        let handled = recoveries.wait_for(|recovery| current(recovery).is_some());
        let handled = tokio::time::timeout_at(limit.into(), handled).await;
        let recovery = handled.ok().and_then(|recovery| recovery.ok()?.clone());
        recovery.ok_or_else(|| unavailable("timed out identifying the ledger"))
    }

    /// Directs requests to an incarnation, and compares it with the cache.
    pub(super) async fn recover(&self, identity: Identity) {
        let previous = self.recovery.borrow().clone();
        let state = match previous {
            Some(it) if it.identity.id == identity.id && it.state() == State::Recovering => {
                State::Recovering
            }
            _ => State::Comparing,
        };
        let recovery = Arc::new(Recovery {
            identity,
            ledger: self.ledger.pinned_to(identity),
            last_write: self.last_write.lock().expect("mutex poisoned").clone(),
            last_write_checked: OnceCell::new(),
            state: watch::Sender::new(state),
            recovered_claims: AtomicU64::new(0),
            timeline: watch::Sender::new(None),
        });
        let is_startup = self.recovery.send_replace(Some(recovery.clone())).is_none();
        if !identity.is_standby {
            tokio::join!(
                self.compare(&recovery, is_startup),
                self.follow_timeline(&recovery)
            );
        }
    }

    async fn compare(&self, recovery: &Recovery, is_startup: bool) {
        let log = LogThrottle::new(1, STALLED_LOG_INTERVAL);
        let mut position = Position::first();
        while let Err(failure) = self.check_all(recovery, is_startup, &mut position).await {
            if recovery.has_loss() && log.admit().is_some() {
                tracing::warn!(
                    ?failure,
                    "ledger recovery from redis failed; retrying. It needs both stores, and the \
                     schema that `claimlock migrate` installs"
                );
            }
            // A cursor is not valid after Redis has restarted.
            if !matches!(
                failure,
                Failure::StoreUnavailable {
                    tier: Tier::Ledger,
                    ..
                }
            ) {
                position = Position::first();
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        recovery.advance(State::after_scan);
        if recovery.has_loss() {
            let claims = recovery.recovered_claims.load(Ordering::Relaxed);
            tracing::info!(claims, "ledger recovery from redis complete");
        }
    }

    /// Scans the cache from `position`, which it advances so that a retry continues there.
    async fn check_all(
        &self,
        recovery: &Recovery,
        is_startup: bool,
        position: &mut Position,
    ) -> Result<(), Failure> {
        let (incarnation, ledger) = (recovery.identity.incarnation, &recovery.ledger);
        self.ledger.pass_gate(self.step_deadline()).await?;
        self.check_last_write(recovery, self.step_deadline())
            .await?;
        let has_loss = self.is_loss_known(recovery, self.step_deadline()).await?;
        if has_loss
            && !ledger
                .recovery_state(self.step_deadline())
                .await?
                .is_pending
        {
            // Informs the other instances, even if Redis is unavailable. Fails without the grant.
            if let Err(failure) = ledger.begin_recovery(0, self.step_deadline()).await {
                tracing::debug!(?failure, "failed to record the loss in the ledger");
            }
        }
        // A running instance always scans, because it may have returned to a former primary.
        if is_startup
            && !has_loss
            && self
                .store
                .knows_ledger(incarnation, self.step_deadline())
                .await?
        {
            return Ok(());
        }
        while !position.is_end() {
            let page = self.store.scan_claim_ids(position, self.step_deadline());
            let (ids, next) = page.await?;
            let versions = ledger.versions(&ids, self.step_deadline()).await?;
            let check = |index: usize| self.check_scanned(recovery, &ids[index], versions[index]);
            stream::iter((0..ids.len()).map(Ok))
                .try_for_each_concurrent(CONCURRENCY, check)
                .await?;
            *position = next;
        }
        if recovery.has_loss() {
            ledger.finish_recovery(self.step_deadline()).await?;
        }
        if let Err(failure) = self
            .store
            .remember_ledger(incarnation, self.step_deadline())
            .await
        {
            tracing::debug!(?failure, "failed to record the ledger's check in redis");
        }
        Ok(())
    }

    async fn check_scanned(
        &self,
        recovery: &Recovery,
        id: &ClaimId,
        version: i64,
    ) -> Result<(), Failure> {
        let (ledger, limit) = (recovery.identity.id, self.step_deadline());
        match self.store.export_cached(ledger, id, version, limit).await {
            Ok(Some(cached)) => self.reconcile(recovery, id, cached, limit).await,
            // A Claim reports an invalid entry and overwrites it.
            Ok(None) | Err(Failure::Defect(_)) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Compares a request's key, and returns whether Redis responded. An unavailable Redis is an
    /// error only if commits are known to be lost.
    async fn check_claim(
        &self,
        recovery: &Recovery,
        id: &ClaimId,
        limit: Instant,
    ) -> Result<bool, Failure> {
        self.check_last_write(recovery, limit).await?;
        let export = |deadline| {
            self.store
                .export_cached(recovery.identity.id, id, 0, deadline)
        };
        let mut result = None;
        if self.store.seems_up() {
            result = Some(export(self.redis_deadline(limit)).await);
        }
        let is_unavailable = matches!(result, None | Some(Err(Failure::StoreUnavailable { .. })));
        if is_unavailable && self.is_loss_known(recovery, limit).await? {
            result = match export(limit).await {
                Err(failure @ Failure::StoreUnavailable { .. }) => return Err(failure),
                result => Some(result),
            };
        }
        match result {
            Some(Ok(Some(cached))) => self.reconcile(recovery, id, cached, limit).await?,
            None | Some(Err(Failure::StoreUnavailable { .. })) => return Ok(false),
            Some(_) => {}
        }
        Ok(true)
    }

    /// Whether this or another instance has found a loss.
    async fn is_loss_known(&self, recovery: &Recovery, limit: Instant) -> Result<bool, Failure> {
        if !recovery.has_loss() && recovery.ledger.recovery_state(limit).await?.is_pending {
            self.report_loss(recovery);
        }
        Ok(recovery.has_loss())
    }

    /// Writes a cache entry to the ledger if the ledger lost it.
    async fn reconcile(
        &self,
        recovery: &Recovery,
        id: &ClaimId,
        mut cached: Record,
        limit: Instant,
    ) -> Result<(), Failure> {
        // Count from the reply, so that a recovered lease never ends before the cached one.
        cached.as_of = Instant::now();
        let ledger = &recovery.ledger;
        let commit = Commit::new(id, &cached, ledger);
        if !recovery.is_lost(&commit, limit).await? {
            return Ok(());
        }
        self.report_loss(recovery);
        match recovery.recovered_claims.load(Ordering::Relaxed) {
            0 => ledger.begin_recovery(cached.version, limit).await?,
            _ => ledger.skip_versions(cached.version, limit).await?,
        }
        self.merge(ledger, id, &cached, limit).await?;
        recovery.recovered_claims.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Leaves the later of a Redis record and its ledger row in both tiers.
    pub(super) async fn merge(
        &self,
        ledger: &Ledger,
        id: &ClaimId,
        cached: &Record,
        limit: Instant,
    ) -> Result<(), Failure> {
        let row = match cached.version {
            0 => None,
            _ => ledger.get_record(id, limit).await?,
        };
        let record = if row.is_some_and(|row| row.supersedes(cached)) {
            ledger.bump_version(id, limit).await?;
            ledger.get_record(id, limit).await?
        } else {
            Some(ledger.adopt(id, cached, limit).await?)
        };
        if let Some(record) = record {
            self.mirror(id, &record, CacheSubscribers::default()).await;
        }
        Ok(())
    }

    pub(super) fn observe_write(&self, id: &ClaimId, record: &Record) {
        let mut last = self.last_write.lock().expect("mutex poisoned");
        if last
            .as_ref()
            .is_none_or(|last| last.version < record.version)
        {
            *last = Some(Commit::new(id, record, &self.ledger));
        }
    }

    pub(super) fn clear_last_write(&self) {
        *self.last_write.lock().expect("mutex poisoned") = None;
    }

    async fn check_last_write(&self, recovery: &Recovery, limit: Instant) -> Result<(), Failure> {
        let (Some(last), false) = (&recovery.last_write, recovery.identity.is_standby) else {
            return Ok(());
        };
        let check = || async {
            if recovery.is_lost(last, limit).await? {
                self.report_loss(recovery);
            }
            Ok(())
        };
        let checked = recovery.last_write_checked.get_or_try_init(check);
        let checked = tokio::time::timeout_at(limit.into(), checked).await;
        checked
            .map_err(|_| unavailable("timed out checking for lost commits"))?
            .copied()
    }

    fn report_loss(&self, recovery: &Recovery) {
        // A standby may still catch up before it is promoted.
        if recovery.identity.is_standby || recovery.has_loss() {
            return;
        }
        self.record_loss(recovery.identity.incarnation);
        if !recovery.advance(State::after_loss) {
            return;
        }
        self.clear_last_write();
        self.ledger.count_data_loss();
        tracing::error!(
            "the ledger lost commits, as after a failover to a lagging standby. Recovering the \
             claims that redis has; others can be granted again. Do not flush redis; see \
             docs/ledger.md"
        );
    }
}

pub(super) fn unavailable(cause: &str) -> Failure {
    Failure::StoreUnavailable {
        tier: Tier::Ledger,
        retry_after: RETRY_DELAY,
        cause: Cause::new(cause),
    }
}
