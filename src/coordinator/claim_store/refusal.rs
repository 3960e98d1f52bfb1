//! `--refuse-claims-after-data-loss`: no new grant while a loss of claims is unacknowledged.

use super::ClaimStore;
use crate::coordinator::data_loss::halfway_to;
use crate::ledger::Gate;
use claimlock_domain::claim::{
    Abandon, AbandonOutcome, Claim, ClaimOutcome, ClaimState, Complete, CompleteOutcome, RenewClaim,
};
use claimlock_domain::failure::{Cause, CauseKind, Failure, Tier};
use claimlock_domain::lease::{LossReason, RenewOutcome};
use claimlock_domain::name::ClaimId;
use claimlock_domain::token::Nonce;
use std::time::{Duration, Instant};

const RETRY_AFTER: Duration = Duration::from_millis(500);
const ROLLBACK_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl ClaimStore {
    /// Like `claim`, but only a surviving record can decide the outcome after a loss.
    pub(in crate::coordinator) async fn claim_unless_lost(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        subscribe: bool,
        limit: Instant,
    ) -> Result<ClaimOutcome, Failure> {
        self.wait_for_records(limit).await?;
        // Until a grant is rolled back, which can fail, the key's real holder cannot complete.
        if let (Self::Redis(store), false) = (self, self.is_refusing()) {
            // A replay needs no marker, and a grant is checked again.
            drop(store.detect_loss_of(&claim.id, halfway_to(limit)).await);
        }
        if self.is_refusing() {
            use ClaimState::{Completed, InFlight, Uncertain};
            let found = self.get_claim(&claim.id, halfway_to(limit)).await;
            let state = found.ok().flatten().map(|claim| claim.state);
            if !matches!(state, Some(Completed | InFlight | Uncertain)) {
                return Err(self.failure(CauseKind::DataLoss));
            }
        }
        let outcome = match self.claim(claim, nonce, subscribe, limit).await {
            Err(Failure::StoreUnavailable { .. }) if self.is_refusing() => {
                return Err(self.failure(CauseKind::DataLoss).in_doubt());
            }
            result => result?,
        };
        // Only a check after the grant shows that no loss preceded it.
        if matches!(&outcome, ClaimOutcome::Claimed(claimed) if !claimed.already_held)
            && let Err(failure) = self.require_no_loss(&claim.id, limit).await
        {
            let undo = self.undo_claim(&claim.id, &claim.token, nonce, halfway_to(limit));
            return Err(match undo.await {
                Ok(()) => failure,
                Err(_) => failure.in_doubt(),
            });
        }
        Ok(outcome)
    }

    /// Follows a Complete with a receipt that found another holder. After a loss, that may be a
    /// refused Claim whose grant is about to be rolled back.
    pub(in crate::coordinator) async fn complete_after_rollback(
        &self,
        completion: &Complete,
        limit: Instant,
    ) -> Result<CompleteOutcome, Failure> {
        const TAKEN_OVER: CompleteOutcome = CompleteOutcome::Lost(LossReason::TakenOver);
        match self.require_no_loss(&completion.id, limit).await {
            Err(failure) if failure.is_data_loss() => {}
            // A full Redis may be unable to store a marker.
            _ => return Ok(TAKEN_OVER),
        }
        while Instant::now() + ROLLBACK_POLL_INTERVAL < limit {
            // A grant that took the claim over is a later attempt.
            let claim = self.get_claim(&completion.id, limit).await?;
            let is_final =
                claim.is_some_and(|it| it.attempt > 1 || it.state != ClaimState::InFlight);
            match self.complete(completion, limit).await? {
                TAKEN_OVER if !is_final => tokio::time::sleep(ROLLBACK_POLL_INTERVAL).await,
                outcome => return Ok(outcome),
            }
        }
        Err(self.failure(CauseKind::Other))
    }

    /// The outcome of an Abandon that must not be stored, because claims are refused and its token
    /// holds nothing. Clients abandon a refused Claim, and a stored token voids the key's receipts.
    pub(in crate::coordinator) async fn skip_abandon(
        &self,
        abandonment: &Abandon,
        limit: Instant,
    ) -> Result<Option<AbandonOutcome>, Failure> {
        let checked = self
            .require_no_loss(&abandonment.id, halfway_to(limit))
            .await;
        if !checked.is_err_and(|failure| failure.is_data_loss()) {
            return Ok(None);
        }
        // Only a renewal tests a token without storing it.
        let renewal = RenewClaim {
            id: abandonment.id.clone(),
            token: abandonment.token.clone(),
            lease: None,
            checkpoint: None,
        };
        Ok(match self.renew_claim(&renewal, None, limit).await? {
            RenewOutcome::Lost(LossReason::NotFound) => Some(AbandonOutcome::Abandoned),
            RenewOutcome::Lost(reason @ LossReason::TakenOver) => {
                Some(AbandonOutcome::Lost(reason))
            }
            _ => None,
        })
    }

    async fn require_no_loss(&self, id: &ClaimId, limit: Instant) -> Result<(), Failure> {
        let mut checked = self.wait_for_records(limit).await;
        if let Self::Redis(store) = self {
            checked = checked.and(store.detect_loss_of(id, limit).await);
        }
        match self.is_refusing() {
            true => Err(self.failure(CauseKind::DataLoss)),
            false => checked,
        }
    }

    fn is_refusing(&self) -> bool {
        let gate = self
            .tiers()
            .map(|tiers| *tiers.ledger.watch_gate().borrow());
        gate == Some(Gate::Refused) || self.redis().losses.borrow().has_lost_claims()
    }

    /// Waits until the stored records are known, and whether the ledger was replaced or restored.
    pub(super) async fn wait_for_records(&self, limit: Instant) -> Result<(), Failure> {
        if self.is_refusing() {
            return Ok(());
        }
        let wait = async {
            let mut known = self.redis().losses.subscribe();
            drop(known.wait_for(|known| known.is_loaded).await);
            if let Some(tiers) = self.tiers() {
                tiers.wait_until_checked().await;
            }
        };
        let waited = tokio::time::timeout_at(limit.into(), wait).await;
        waited.map_err(|_| self.failure(CauseKind::Other))
    }

    fn failure(&self, kind: CauseKind) -> Failure {
        // The check of a new ledger waits for Redis.
        let tiers = (self.tiers()).filter(|it| it.store.seems_up() || !it.ledger.seems_up());
        Failure::StoreUnavailable {
            tier: tiers.map_or(Tier::Redis, |_| Tier::Ledger),
            retry_after: RETRY_AFTER,
            cause: Cause::of_kind(kind, "cannot rule out a data loss"),
        }
    }
}
