//! No new grant while a loss of claims is unacknowledged, or Redis is being checked for one.

use super::{ClaimStore, boxed};
use crate::admission::Requester;
use crate::coordinator::data_loss::halfway_to;
use crate::ledger::Gate;
use crate::store::PauseCount;
use claimlock_domain::claim::{
    Abandon, AbandonOutcome, Claim, ClaimOutcome, ClaimState, Complete, CompleteOutcome, RenewClaim,
};
use claimlock_domain::data_loss::{self, FAILOVER};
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
        loop {
            let since = self.redis().pause_count();
            if !self.knows_records() || self.may_grant(&claim.id, since).is_err() {
                boxed(|| self.admit(&claim.id, limit)).await?;
            }
            let failure = match self.claim(claim, nonce, subscribe, limit).await {
                // A retry may find a grant that followed the loss and could not be rolled back.
                Ok(ClaimOutcome::Claimed(claimed))
                    if !(claimed.already_held
                        && (self.tiers().is_some() || Requester::is_holder()))
                        && let Err(failure) = self.may_grant(&claim.id, since) =>
                {
                    failure.in_doubt()
                }
                Err(failure) if failure.is_paused() => failure,
                Err(failure) if failure.is_data_loss() => return Err(self.refusal()),
                Err(Failure::StoreUnavailable { .. }) if self.is_refusing() => {
                    return Err(self.refusal().in_doubt());
                }
                result => return result,
            };
            boxed(|| self.withdraw(claim, nonce, failure, limit)).await?;
        }
    }

    /// Fails unless a grant that the store made since then can be delivered.
    fn may_grant(&self, id: &ClaimId, since: PauseCount) -> Result<(), Failure> {
        // A pause ends only after the losses are known, so it is checked first.
        let no_pause = self.redis().require_no_claim_pause(id, since);
        match self.is_refusing() {
            true => Err(self.refusal()),
            false => no_pause,
        }
    }

    /// Lets a call through if its key has a record, or once it may be granted. Until a grant is
    /// rolled back, which can fail, the key's real holder cannot complete.
    async fn admit(&self, id: &ClaimId, limit: Instant) -> Result<(), Failure> {
        use ClaimState::{Completed, InFlight, Uncertain};
        self.wait_for_records(limit).await?;
        let may_grant = || self.may_grant(id, self.redis().pause_count());
        if may_grant().is_ok() {
            return Ok(());
        }
        let found = self.get_claim(id, halfway_to(limit)).await;
        let state = found.ok().flatten().map(|claim| claim.state);
        if matches!(state, Some(Completed | InFlight | Uncertain)) {
            return Ok(());
        }
        if !self.is_refusing() {
            drop(self.redis().wait_out_claim_pause(id, limit).await);
        }
        may_grant()
    }

    /// Rolls back a grant that `failure` keeps from being delivered. Succeeds if the call can retry.
    async fn withdraw(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        failure: Failure,
        limit: Instant,
    ) -> Result<(), Failure> {
        let undo = self.undo_claim(&claim.id, &claim.token, nonce, halfway_to(limit));
        let may_remain = failure.is_in_doubt() && undo.await.is_err();
        match self.is_refusing() {
            true if may_remain => Err(self.refusal().in_doubt()),
            false if may_remain => Err(failure),
            true if failure.is_data_loss() => Err(self.refusal()),
            // The key may have a record.
            true => Ok(()),
            false => self.redis().wait_out_claim_pause(&claim.id, limit).await,
        }
    }

    /// Follows a Complete with a receipt that found another holder. After a loss, that may be a
    /// refused Claim whose grant is about to be rolled back.
    pub(in crate::coordinator) async fn complete_after_rollback(
        &self,
        completion: &Complete,
        limit: Instant,
    ) -> Result<CompleteOutcome, Failure> {
        const TAKEN_OVER: CompleteOutcome = CompleteOutcome::Lost(LossReason::TakenOver);
        drop(self.wait_for_records(limit).await);
        // Another instance may have noticed a flush first.
        if let Self::Redis(store) = self {
            store
                .detect_loss_of(&completion.id, halfway_to(limit))
                .await;
        }
        if (self.may_grant(&completion.id, self.redis().pause_count())).is_ok() {
            return Ok(TAKEN_OVER);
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
        Err(self.undecided())
    }

    /// The outcome of an Abandon that must not be stored, because claims are refused and its token
    /// holds nothing. Clients abandon a refused Claim, and a stored token voids the key's receipts.
    pub(in crate::coordinator) async fn skip_abandon(
        &self,
        abandonment: &Abandon,
        limit: Instant,
    ) -> Result<Option<AbandonOutcome>, Failure> {
        drop(self.wait_for_records(halfway_to(limit)).await);
        if !self.is_refusing() {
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

    fn gate(&self) -> Option<Gate> {
        Some(*self.tiers()?.ledger.watch_gate().borrow())
    }

    fn is_ledger_replaced(&self) -> bool {
        self.gate() == Some(Gate::Refused)
    }

    fn is_refusing(&self) -> bool {
        self.is_ledger_replaced() || self.redis().losses.borrow().has_lost_claims()
    }

    /// Whether [`ClaimStore::wait_for_records`] is known to return at once.
    fn knows_records(&self) -> bool {
        self.tiers().is_none() && self.redis().losses.borrow().is_loaded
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
        waited.map_err(|_| self.undecided())
    }

    /// Says what happened, and what ends the refusal.
    fn refusal(&self) -> Failure {
        let losses = self.redis().losses.borrow();
        let loss = losses.open().find(|loss| loss.stops_claims());
        let loss = loss.or_else(|| losses.open().find(|loss| loss.kind() == FAILOVER));
        let explanation = match loss {
            Some(loss) if !self.is_ledger_replaced() => format!(
                "{}. Check for duplicate work as docs/backup.md describes, then run claimlock \
                 data-loss acknowledge {} --reason TEXT",
                data_loss::describe(loss.kind()),
                loss.id
            ),
            None if !self.is_ledger_replaced() => "see claimlock data-loss ls".to_owned(),
            _ => "the ledger is empty and has replaced another. Correct --ledger-url or, if the \
                  old ledger is gone, run SELECT claimlock.restored() in the new one and \
                  claimlock data-loss acknowledge; see docs/backup.md"
                .to_owned(),
        };
        self.failure(CauseKind::DataLoss, &explanation)
    }

    fn undecided(&self) -> Failure {
        self.failure(CauseKind::Other, "cannot rule out a data loss")
    }

    fn failure(&self, kind: CauseKind, text: &str) -> Failure {
        // The check of a new ledger waits for Redis.
        let tiers = (self.tiers()).filter(|it| it.store.seems_up() || !it.ledger.seems_up());
        Failure::StoreUnavailable {
            tier: tiers.map_or(Tier::Redis, |_| Tier::Ledger),
            retry_after: RETRY_AFTER,
            cause: Cause::of_kind(kind, text),
        }
    }
}
