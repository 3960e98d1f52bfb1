//! Keeps each detected data loss on record until an operator acknowledges it. Every instance holds a
//! copy of the records, and writes them back if a store loses them too.

use super::claim_store::ClaimStore;
use super::loss_records::sync_data_losses;
use super::{Coordinator, Operator};
use crate::metrics::Metrics;
use claimlock_common::trace;
use claimlock_domain::audit;
use claimlock_domain::data_loss::DataLoss;
use claimlock_domain::failure::Failure;
use claimlock_domain::name::OperatorReason;
use std::time::{Duration, Instant};

const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Applies while claims depend on the records, or a loss is unacknowledged.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(500);
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Leaves time for what follows a step that may time out.
pub(super) fn halfway_to(limit: Instant) -> Instant {
    limit - limit.saturating_duration_since(Instant::now()) / 2
}

impl ClaimStore {
    pub(super) async fn sync_losses(
        &self,
        acknowledge: Option<&str>,
        limit: Instant,
    ) -> Result<Vec<DataLoss>, Failure> {
        let ledger = self.tiers().map(|tiers| &tiers.ledger);
        sync_data_losses(self.redis(), ledger, acknowledge, limit).await
    }

    /// Includes a loss of Redis that no health check has found yet, and one that cannot be stored.
    pub(super) async fn list_losses(&self, limit: Instant) -> Result<Vec<DataLoss>, Failure> {
        if self.redis().seems_up() {
            self.redis().detect_losses(halfway_to(limit)).await;
        }
        self.sync_losses(None, limit).await.or_else(|failure| {
            let known = Vec::from_iter(self.redis().losses.borrow().open().cloned());
            (!known.is_empty()).then_some(known).ok_or(failure)
        })
    }

    /// Returns `None` if the loss is unknown, and otherwise its record before the change.
    async fn acknowledge_loss(
        &self,
        id: &str,
        limit: Instant,
    ) -> Result<Option<DataLoss>, Failure> {
        self.sync_losses(None, limit).await?;
        let before = self.redis().losses.borrow().all();
        self.sync_losses(Some(id), limit).await?;
        Ok(before.into_iter().find(|loss| loss.id == id))
    }
}

/// Stores each new loss at once, follows the other instances, and reports the result. Never returns.
pub(super) async fn monitor(claims: ClaimStore, metrics: Metrics, refuses_claims: bool) {
    let mut known = claims.redis().losses.subscribe();
    let mut logged = Vec::new();
    loop {
        let limit = Instant::now() + claims.timeout();
        if let Err(failure) = claims.sync_losses(None, limit).await {
            tracing::debug!(?failure, "cannot read or write the records of data loss");
        }
        let open = Vec::from_iter(known.borrow().open().cloned());
        metrics.replication().set_unacknowledged_losses(open.len());
        for loss in open.iter().filter(|loss| !logged.contains(&loss.id)) {
            tracing::warn!(
                id = loss.id,
                store = loss.kind(),
                "a data loss is unacknowledged; run claimlock data-loss ls"
            );
        }
        logged = open.into_iter().map(|loss| loss.id).collect();
        let is_idle = logged.is_empty() && !refuses_claims;
        let pause = if is_idle {
            IDLE_INTERVAL
        } else {
            ACTIVE_INTERVAL
        };
        drop(tokio::time::timeout(pause, known.changed()).await);
    }
}

impl Coordinator {
    pub(crate) async fn list_data_losses(&self, limit: Instant) -> Result<Vec<DataLoss>, Failure> {
        self.claims.list_losses(limit).await
    }

    /// The last check before exit, because the next process will not know this one's markers.
    pub(crate) async fn save_data_losses(&self, limit: Instant) {
        if self.claims.redis().seems_up() {
            let limit = limit.min(Instant::now() + EXIT_TIMEOUT);
            drop(self.claims.list_losses(limit).await);
            self.claims.redis().leave(limit).await;
        }
    }

    /// Returns whether a loss has this ID.
    pub(crate) async fn acknowledge_data_loss(
        &self,
        operator: Operator,
        (id, reason): (String, OperatorReason),
        limit: Instant,
    ) -> Result<bool, Failure> {
        let claims = self.claims.clone();
        let acknowledging = async move {
            let result = claims.acknowledge_loss(&id, limit).await;
            let (done, action) = match &result {
                Ok(Some(before)) if !before.is_acknowledged => ("yes", "acknowledged"),
                Ok(_) => ("no", "tried to acknowledge"),
                Err(_) => ("unknown", "tried to acknowledge"),
            };
            tracing::info!(
                target: audit::TARGET,
                who = operator.0,
                what = "acknowledge_data_loss",
                id,
                why = reason.as_str(),
                done,
                trace_id = trace::current_id(),
                span_id = trace::current_span_id(),
                "an operator {action} a data loss"
            );
            result.map(|before| before.is_some())
        };
        self.cleanups.run_to_completion(acknowledging).await
    }
}
