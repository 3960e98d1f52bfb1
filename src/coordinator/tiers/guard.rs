//! Detects an empty ledger that has replaced the one Redis was used with. It would grant every key
//! again. The result is derived from the two stores, so a restart does not change it.

use super::import::RETRY_DELAY;
use super::{FOREIGN_ENTRY_LOG_INTERVAL, MAX_EPOCH, Tiers};
use crate::domain::failure::Failure;
use crate::domain::name::ClaimId;
use crate::domain::page::Position;
use crate::ledger::{Gate, Ledger};
use futures_util::future::try_join_all;
use std::time::Duration;

/// How often the ID from the ledger's last health check is read. This causes no I/O.
const ID_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Bounds the memory for the responses that come with the records.
const CONCURRENCY: usize = 50;

impl Tiers {
    /// Opens the gate and imports, unless the ledger is a replacement. Starts again whenever the
    /// ledger's ID changes, which includes a confirmation. Never returns.
    pub(super) async fn guard(&self) {
        let mut id = next_id(&self.ledger, None).await;
        let mut has_served = false;
        loop {
            let serve_or_refuse = async {
                if self.is_replacement(id, has_served).await {
                    self.ledger.set_gate(Gate::Refused);
                    loop {
                        let advice = self.ledger.replacement_advice();
                        tracing::error!("refusing claims: {advice}");
                        tokio::time::sleep(FOREIGN_ENTRY_LOG_INTERVAL).await;
                    }
                }
                has_served = true;
                *self.lost_before.lock().await = None;
                self.ledger.set_gate(Gate::Open);
                self.import_with_retry().await;
                std::future::pending().await
            };
            id = tokio::select! {
                id = next_id(&self.ledger, Some(id)) => id,
                never = serve_or_refuse => never,
            };
            self.ledger.set_gate(Gate::Checking);
            self.is_imported.send_replace(false);
        }
    }

    /// Only logs what [`Tiers::guard`] would refuse at startup.
    pub(super) async fn report_replacement(&self) {
        let id = next_id(&self.ledger, None).await;
        if self.is_replacement(id, false).await {
            let advice = self.ledger.replacement_advice();
            tracing::error!("completed claims may be granted again: {advice}");
        }
    }

    /// `has_served` means that this instance has used a ledger with another ID.
    async fn is_replacement(&self, id: i64, has_served: bool) -> bool {
        loop {
            match self.check_ledger(id, has_served).await {
                Ok(is_replacement) => return is_replacement,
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

/// Waits until the ledger has an ID other than `known`.
async fn next_id(ledger: &Ledger, known: Option<i64>) -> i64 {
    loop {
        match ledger.id() {
            Some(id) if Some(id) != known => return id,
            _ => tokio::time::sleep(ID_POLL_INTERVAL).await,
        }
    }
}
