//! Imports existing claims from Redis into a new ledger. Until the import finishes, a claim may
//! exist only in Redis, so nothing is granted without checking Redis.

use super::Tiers;
use crate::faults;
use claimlock_domain::failure::{Failure, Tier};
use claimlock_domain::name::ClaimId;
use claimlock_domain::page::Position;
use futures_util::{TryStreamExt as _, stream};
use rand::seq::SliceRandom as _;
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// Retry delay if a tier is unavailable.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Kept low to leave most ledger connections free for requests.
pub(super) const CONCURRENCY: usize = 4;

impl Tiers {
    /// Imports, recovers and refreshes claims whenever a tier needs it, until the returned handle is
    /// dropped. Every instance does so independently; importing a claim again is a no-op.
    pub(in crate::coordinator) fn synchronize(&self) -> AbortOnDropHandle<()> {
        let tiers = self.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::join!(tiers.follow_ledger(), tiers.refresh_entries());
        }))
    }

    /// Runs a step that needs Redis, and gives up soon after the import has finished. An outage of
    /// Redis would otherwise use up the deadline of a request that the ledger can now serve.
    pub(super) async fn while_importing<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let imported = async {
            drop(self.is_imported.subscribe().wait_for(|done| *done).await);
            tokio::time::sleep(self.store.short_timeout()).await;
        };
        tokio::select! {
            result = step => Some(result),
            () = imported => None,
        }
    }

    pub(super) async fn import_with_retry(&self, lost_before: i64) {
        while let Err(failure) = self.import_all(lost_before).await {
            tracing::debug!(?failure, "ledger import from redis failed; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        faults::point("import.before-done").await;
        self.is_imported.send_replace(true);
    }

    async fn import_all(&self, lost_before: i64) -> Result<(), Failure> {
        if self.ledger.imported(self.step_deadline()).await? {
            return Ok(());
        }
        let mut position = Position::first();
        let mut known = 0_u64;
        while !position.is_end() {
            let (mut ids, next) = self
                .store
                .scan_claim_ids(&position, self.step_deadline())
                .await?;
            // Reduces contention between instances that start together.
            ids.shuffle(&mut rand::rng());
            stream::iter(ids.iter().map(Ok))
                .try_for_each_concurrent(CONCURRENCY, |id| self.import_one(id))
                .await?;
            known += ids.len() as u64;
            position = next;
        }
        self.ledger
            .finish_import(Some(lost_before), self.step_deadline())
            .await?;
        tracing::info!(claims = known, "ledger import from redis complete");
        Ok(())
    }

    async fn import_one(&self, id: &ClaimId) -> Result<(), Failure> {
        loop {
            match self.adopt(id, self.step_deadline()).await {
                // Skip this claim so that it does not block the import. It stays in Redis, where
                // requests for its key still find it.
                Err(Failure::Defect(cause)) => {
                    tracing::error!(
                        cause = cause.for_log(),
                        "ledger import skipped an invalid claim in redis"
                    );
                    return Ok(());
                }
                // Retry here to avoid restarting the scan.
                Err(Failure::StoreUnavailable {
                    tier: Tier::Ledger, ..
                }) => tokio::time::sleep(RETRY_DELAY).await,
                imported => return imported,
            }
        }
    }

    /// Imports one claim.
    pub(super) async fn adopt(&self, id: &ClaimId, limit: Instant) -> Result<(), Failure> {
        // First, because a confirmation changes `lost_before`.
        self.ledger.pass_gate(limit).await?;
        let lost_before = self.ledger.identity().map_or(0, |it| it.lost_before);
        // Check twice: an instance without a ledger may have completed the claim meanwhile.
        for _ in 0..2 {
            let Some(known) = self.store.export_claim(id, lost_before, limit).await? else {
                break;
            };
            self.merge(&self.ledger, id, &known, limit).await?;
            if known.version > 0 {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn step_deadline(&self) -> Instant {
        Instant::now() + self.timeout()
    }
}
