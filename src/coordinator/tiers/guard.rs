//! Reacts when the ledger's identity changes, and detects a ledger that has replaced the one Redis was
//! used with. An empty one would grant every key again, and a copy those since it was made. The result
//! is derived from the two stores, so a restart does not change it.

use super::import::RETRY_DELAY;
use super::{FOREIGN_ENTRY_LOG_INTERVAL, MAX_EPOCH, Tiers};
use crate::ledger::{Gate, Identity};
use claimlock_common::log_throttle::LogThrottle;
use claimlock_domain::data_loss::LEDGER;
use claimlock_domain::failure::Failure;
use claimlock_domain::name::ClaimId;
use claimlock_domain::page::Position;
use futures_util::future::try_join_all;
use std::future::pending;
use std::time::Instant;
use tokio::sync::watch;

/// Bounds the memory for the responses that come with the records.
const CONCURRENCY: usize = 50;

impl Tiers {
    /// Admits each new ledger ID, which includes a confirmation, and recovers each new incarnation.
    /// Never returns.
    pub(super) async fn follow_ledger(&self) {
        let mut identities = self.ledger.watch_identity();
        identities.mark_changed();
        let mut identity = next(&mut identities).await;
        let mut has_served = false;
        loop {
            let admitted = identity;
            let recover_until_replaced = async {
                while identity.id == admitted.id {
                    identity = run_until(self.recover(identity), next(&mut identities)).await;
                }
            };
            run_until(
                self.admit(admitted, &mut has_served),
                recover_until_replaced,
            )
            .await;
            self.record_loss(identity.id);
            if self.ledger.requires_confirmation() {
                self.ledger.set_gate(Gate::Checking);
            }
            self.is_imported.send_replace(false);
            self.clear_last_write();
        }
    }

    /// Opens the gate and imports, unless the ledger is a replacement that needs a confirmation.
    async fn admit(&self, ledger: Identity, has_served: &mut bool) {
        // Before the import, which erases the evidence that the restore is recent.
        if ledger.lost_before > 0 && self.needs_import().await {
            let losses = &self.store.losses;
            losses.send_modify(|known| known.add_once(LEDGER, &ledger.id.to_be_bytes()));
        }
        // Not after a restore or a replacement, which must be reported even if Redis is unavailable.
        if ledger.lost_before == 0 && !*has_served && self.needs_import().await {
            self.wait_for_instances_without_ledger().await;
        }
        let advice = self.ledger.replacement_advice();
        let had_served = *has_served;
        if !self.ledger.requires_confirmation() {
            *has_served = true;
            let report = async {
                if self.is_replacement(ledger.id, had_served).await || self.is_copy(ledger).await {
                    tracing::error!("completed claims may be granted again: {advice}");
                }
            };
            tokio::join!(report, self.import_with_retry(ledger.lost_before));
            return;
        }
        if !self.is_replacement(ledger.id, had_served).await {
            // A ledger that is in use must serve without Redis, so the check may have to finish later.
            let deadline = Instant::now() + self.store.short_timeout();
            let result = self.check_copy(ledger, deadline).await.ok();
            if result != Some(true) {
                *has_served = true;
                self.ledger.set_gate(Gate::Open);
                let is_copy = async { result.is_none() && self.is_copy(ledger).await };
                if !tokio::join!(is_copy, self.import_with_retry(ledger.lost_before)).0 {
                    return;
                }
            }
        }
        self.ledger.set_gate(Gate::Refused);
        loop {
            tracing::error!("refusing claims: {advice}");
            tokio::time::sleep(FOREIGN_ENTRY_LOG_INTERVAL).await;
        }
    }

    /// `evidence` is the ID or incarnation of the ledger that lacks the data.
    pub(super) fn record_loss(&self, evidence: i64) {
        let losses = &self.store.losses;
        losses.send_if_modified(|known| known.add(LEDGER, &evidence.to_be_bytes()));
    }

    /// Waits until any replacement or restore of the current ledger has been recorded.
    pub(in crate::coordinator) async fn wait_until_checked(&self) {
        let is_current = |id: &Option<i64>| id.is_some() && *id == self.ledger.id();
        drop(self.checked_id.subscribe().wait_for(is_current).await);
    }

    /// Those instances would grant the same keys in Redis, and the import would miss them.
    async fn wait_for_instances_without_ledger(&self) {
        let log = LogThrottle::new(1, FOREIGN_ENTRY_LOG_INTERVAL);
        loop {
            let check = self.store.has_instance_without_ledger(self.step_deadline());
            match check.await {
                Ok(false) => return,
                Ok(true) if log.admit().is_some() => tracing::warn!(
                    "waiting for instances without a ledger to stop, because they would grant the \
                     same keys; stop all that use this redis database"
                ),
                Ok(true) => {}
                Err(failure) => tracing::debug!(?failure, "check for instances failed; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn needs_import(&self) -> bool {
        loop {
            match self.ledger.imported(self.step_deadline()).await {
                Ok(is_imported) => return !is_imported,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// `has_served` means that this instance has used a ledger with another ID.
    async fn is_replacement(&self, id: i64, has_served: bool) -> bool {
        loop {
            match self.check_ledger(id, has_served).await {
                Ok(is_replacement) => {
                    if is_replacement {
                        self.record_loss(id);
                    }
                    self.checked_id.send_replace(Some(id));
                    return is_replacement;
                }
                Err(failure) => tracing::debug!(?failure, "ledger check failed; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn check_ledger(&self, id: i64, has_served: bool) -> Result<bool, Failure> {
        let history = self.ledger.history(self.step_deadline()).await?;
        // Requests may have stored rows before a health check saw the new ID.
        if has_served && history.is_new {
            return Ok(true);
        }
        if !history.is_unused || self.store.knows_ledger(id, self.step_deadline()).await? {
            return Ok(false);
        }
        let mut position = Position::first();
        while !position.is_end() {
            let page = self.store.scan_claim_ids(&position, self.step_deadline());
            let (claims, next) = page.await?;
            let mut has_cache_entry = false;
            for claims in claims.chunks(CONCURRENCY) {
                let checks = claims.iter().map(|claim| self.is_cache_entry(claim));
                has_cache_entry |= try_join_all(checks).await?.contains(&true);
            }
            // An entry may be this ledger's, if another instance has begun to use it meanwhile.
            let is_unused = self.ledger.history(self.step_deadline()).await?.is_unused;
            if has_cache_entry || !is_unused {
                return Ok(is_unused);
            }
            position = next;
        }
        // Another deployment may share this Redis before this one stores its first claim.
        if let Err(failure) = self.store.remember_ledger(id, self.step_deadline()).await {
            tracing::debug!(?failure, "failed to record the ledger in redis");
        }
        Ok(false)
    }

    async fn is_copy(&self, ledger: Identity) -> bool {
        loop {
            match self.check_copy(ledger, self.step_deadline()).await {
                Ok(is_copy) => return is_copy,
                Err(failure) => tracing::debug!(?failure, "check for a copy failed; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Whether the ledger is a copy of the one that Redis was used with, such as a dump that was
    /// restored into a new database. If so, this records a loss.
    async fn check_copy(&self, ledger: Identity, deadline: Instant) -> Result<bool, Failure> {
        let (store, id) = (&self.store, ledger.id);
        // A copy that was still unused, as from a template, has passed `check_ledger`.
        let is_copy = !store.is_first_ledger(ledger.lineage, id, deadline).await?
            && !store.knows_ledger(id, deadline).await?;
        if is_copy {
            self.record_loss(id);
        }
        Ok(is_copy)
    }

    /// Whether Redis has the claim from some ledger. Entries of 0.1.0 do not say which.
    async fn is_cache_entry(&self, id: &ClaimId) -> Result<bool, Failure> {
        let any_version = MAX_EPOCH;
        let export = self
            .store
            .export_claim(id, any_version, self.step_deadline());
        match export.await {
            Ok(record) => Ok(record.is_some_and(|record| record.version > 0)),
            // The import reports invalid records.
            Err(Failure::Defect(_)) => Ok(false),
            Err(failure) => Err(failure),
        }
    }
}

/// Waits for the identity to change.
async fn next(identities: &mut watch::Receiver<Option<Identity>>) -> Identity {
    while identities.changed().await.is_ok() {
        if let Some(identity) = *identities.borrow_and_update() {
            return identity;
        }
    }
    pending().await
}

/// Waits for `event`, and cancels `work` if it has not finished by then.
async fn run_until<T>(work: impl Future<Output = ()>, event: impl Future<Output = T>) -> T {
    let mut event = std::pin::pin!(event);
    tokio::select! {
        result = &mut event => result,
        () = work => event.await,
    }
}
