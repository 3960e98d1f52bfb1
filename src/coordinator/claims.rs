//! Claim operations: claim (with optional waiting), renew, complete and abandon.

use super::claim_store::{ClaimStore, boxed};
use super::claim_waits::ClaimWaits;
use super::cleanup::{Grant, Undo, UndoTarget};
use super::report::{Report, Subject};
use super::{CallTime, Coordinator, GrantName, LedgerHolder};
use claimlock_common::trace;
use claimlock_common::trace::Holder;
use claimlock_domain::claim::{
    Abandon, AbandonOutcome, Claim, ClaimOutcome, Complete, CompleteOutcome, RenewClaim,
};
use claimlock_domain::failure::{Cause, Failure, Tier};
use claimlock_domain::lease::{LossReason, RenewOutcome};
use claimlock_domain::name::ClaimId;
use claimlock_domain::token::{ClaimToken, Nonce};
use futures_util::future::BoxFuture;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::SemaphorePermit;
use tokio_util::sync::CancellationToken;

const OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const OUTAGE_RETRY_AFTER: Duration = Duration::from_millis(500);

/// Backpressure from a client that multiplexes requests and may read responses slowly.
pub(crate) trait ResponseCapacity: Debug + Send + Sync {
    /// Reserves capacity for a response of any size while the store is queried; `None` if there is
    /// no capacity now.
    fn room(&self) -> Option<SemaphorePermit<'_>>;

    /// Waits for capacity and reserves it.
    fn room_to_come(&self) -> BoxFuture<'_, SemaphorePermit<'_>>;
}

// With a ledger, an operation writes to PostgreSQL and then to Redis. It runs to completion even if
// the client disconnects between the two.
impl Coordinator {
    /// Claims a key, optionally waiting for an in-flight claim to end. A new grant comes with a
    /// [`Grant`] guard, which must be kept until the response is delivered. A waiting request
    /// reserves `capacity`, if given, before it queries the store.
    pub(crate) async fn claim(
        &self,
        claim: Arc<Claim>,
        time: CallTime,
        capacity: Option<Arc<dyn ResponseCapacity>>,
    ) -> Result<(ClaimOutcome, Option<Grant>), Failure> {
        let nonce = Nonce::new();
        let mut blocks_for = Duration::from_millis(claim.lease.millis().get());
        if self.claims.tiers().is_some() && claim.marks_uncertain() {
            blocks_for += Duration::from_millis(claim.retention.millis().get());
        }
        let undo = Undo {
            target: UndoTarget::Claim(claim.clone()),
            nonce: nonce.clone(),
            client_deadline: time.client_deadline(),
            until: time.limit + blocks_for,
        };
        let report = Report::begin(
            &self.metrics,
            self.claims.encryptor(),
            "claim",
            Subject::Claim(&claim.id),
        );
        let cancel = (claim.wait.millis().get() > 0).then(CancellationToken::new);
        let _cancel_on_drop = cancel.clone().map(CancellationToken::drop_guard);
        let task = ClaimTask {
            claims: self.claims.clone(),
            waits: self.claim_waits.clone(),
            claim: claim.clone(),
            nonce,
            time,
            cancel,
            capacity,
            refuses_after_loss: self.refuses_after_loss,
        };
        let name = grant_name(&claim.id, &claim.token);
        let call = self.holders.requester(name).scope(task.run());
        let mut result = self
            .cleanups
            .run_with_rollback(undo, call, |outcome| {
                matches!(outcome, ClaimOutcome::Claimed(claimed) if !claimed.already_held)
            })
            .await;
        // Clients compare it with their own, to tell another body from another URL.
        if let Ok((ClaimOutcome::Mismatch { operation }, _)) = &mut result
            && self.claims.encryptor().is_operation_of(&claim, operation)
        {
            claim.operation.as_str().clone_into(operation);
        }
        report.end(result.as_ref().map(|(outcome, _)| outcome));
        if let Ok((ClaimOutcome::Claimed(claimed), _)) = &result {
            self.holders.insert(name);
            trace::note_grant((&claim.id, &claim.token), claimed.fencing_token);
            self.stuck
                .granted(&claim.id, claimed.fencing_token, claimed.lease_left);
        }
        if let Ok((ClaimOutcome::Replay(replay), _)) = &result {
            trace::note_holders(&[Holder::new(replay.origin.clone(), String::new())]);
        }
        result
    }

    /// Extends the lease on a claim.
    pub(crate) async fn renew_claim(
        &self,
        renewal: RenewClaim,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let report = Report::begin(
            &self.metrics,
            self.claims.encryptor(),
            "renew_claim",
            Subject::Claim(&renewal.id),
        );
        let result = if self.claims.tiers().is_some() {
            let (claims, renewal) = (self.claims.clone(), renewal.clone());
            let renewing = async move { claims.renew_claim(&renewal, None, limit).await };
            self.cleanups.run_to_completion(renewing).await
        } else {
            self.claims.renew_claim(&renewal, None, limit).await
        };
        self.stuck.renewed(&renewal.id, &result);
        report.end_for((&renewal.id, &renewal.token), result.as_ref());
        result
    }

    /// Stores the result of the work.
    pub(crate) async fn complete(
        &self,
        completion: Complete,
        limit: Instant,
    ) -> Result<CompleteOutcome, Failure> {
        let report = Report::begin(
            &self.metrics,
            self.claims.encryptor(),
            "complete",
            Subject::Claim(&completion.id),
        );
        let refuses = self.refuses_after_loss;
        let result = if self.claims.tiers().is_some() {
            let (claims, completion) = (self.claims.clone(), completion.clone());
            let completing =
                async move { check_and_complete(&claims, &completion, refuses, limit).await };
            self.cleanups.run_to_completion(completing).await
        } else {
            check_and_complete(&self.claims, &completion, refuses, limit).await
        };
        report.end_for((&completion.id, &completion.token), result.as_ref());
        if result.is_ok() {
            trace::forget_grant((&completion.id, &completion.token));
            self.holders
                .remove(grant_name(&completion.id, &completion.token));
        }
        if let Ok(CompleteOutcome::Completed { by_receipt, .. }) = result {
            self.stuck.ended(&completion.id);
            if by_receipt {
                self.quotas.charge(&completion.id.tenant);
            }
        }
        result
    }

    /// Waits until a health check finds a store unavailable that claims need.
    pub(crate) async fn claims_outage(&self) -> Failure {
        let tier = loop {
            if self.claims.tiers().is_some_and(|it| !it.ledger.seems_up()) {
                break Tier::Ledger;
            }
            if !self.claims.redis().seems_up() && !*self.can_do_without_redis().borrow() {
                break Tier::Redis;
            }
            tokio::time::sleep(OUTAGE_POLL_INTERVAL).await;
        };
        Failure::StoreUnavailable {
            tier,
            retry_after: OUTAGE_RETRY_AFTER,
            cause: Cause::new("the last health check failed"),
        }
    }

    /// `None` without a ledger.
    pub(crate) fn ledger_holder(&self, id: &ClaimId, token: &ClaimToken) -> Option<LedgerHolder> {
        Some(LedgerHolder {
            tiers: self.claims.tiers()?.clone(),
            id: id.clone(),
            token: token.clone(),
        })
    }

    /// Abandons a claim.
    pub(crate) async fn abandon(
        &self,
        abandonment: Abandon,
        limit: Instant,
    ) -> Result<AbandonOutcome, Failure> {
        let report = Report::begin(
            &self.metrics,
            self.claims.encryptor(),
            "abandon",
            Subject::Claim(&abandonment.id),
        );
        let skipped = match self.refuses_after_loss {
            true => boxed(|| self.claims.skip_abandon(&abandonment, limit)).await,
            false => Ok(None),
        };
        let result = if let Some(result) = skipped.transpose() {
            result
        } else if self.claims.tiers().is_some() {
            let (claims, abandonment) = (self.claims.clone(), abandonment.clone());
            let abandoning = async move { claims.abandon(&abandonment, limit).await };
            self.cleanups.run_to_completion(abandoning).await
        } else {
            self.claims.abandon(&abandonment, limit).await
        };
        report.end_for((&abandonment.id, &abandonment.token), result.as_ref());
        if result.is_ok() {
            trace::forget_grant((&abandonment.id, &abandonment.token));
            self.holders
                .remove(grant_name(&abandonment.id, &abandonment.token));
        }
        result
    }
}

fn grant_name<'a>(id: &'a ClaimId, token: &'a ClaimToken) -> GrantName<'a> {
    [id.tenant.as_str(), id.key.as_str(), token.as_str()]
}

async fn check_and_complete(
    claims: &ClaimStore,
    completion: &Complete,
    refuses_after_loss: bool,
    limit: Instant,
) -> Result<CompleteOutcome, Failure> {
    if let Some(receipt) = &completion.receipt {
        let highest = claims.highest_fencing_token(limit).await?;
        receipt
            .check_against(highest)
            .map_err(|refused| Failure::field("receipt", refused))?;
    }
    match claims.complete(completion, limit).await? {
        CompleteOutcome::Lost(LossReason::TakenOver)
            if refuses_after_loss && completion.receipt.is_some() =>
        {
            boxed(|| claims.complete_after_rollback(completion, limit)).await
        }
        outcome => Ok(outcome),
    }
}

/// A claim request. It runs to completion if the client disconnects, and its grant is then rolled
/// back.
struct ClaimTask {
    claims: ClaimStore,
    waits: ClaimWaits,
    claim: Arc<Claim>,
    nonce: Nonce,
    time: CallTime,
    /// Cancelled when the client disconnects. Only set for requests that may wait.
    cancel: Option<CancellationToken>,
    capacity: Option<Arc<dyn ResponseCapacity>>,
    refuses_after_loss: bool,
}

impl ClaimTask {
    async fn run(self) -> Result<ClaimOutcome, Failure> {
        match &self.cancel {
            Some(cancel) => Box::pin(self.wait(cancel)).await,
            None => self.attempt(false, self.time.limit).await,
        }
    }

    async fn attempt(&self, subscribe: bool, limit: Instant) -> Result<ClaimOutcome, Failure> {
        let (claims, claim, nonce) = (&self.claims, &self.claim, &self.nonce);
        match self.refuses_after_loss {
            true => {
                claims
                    .claim_unless_lost(claim, nonce, subscribe, limit)
                    .await
            }
            false => claims.claim(claim, nonce, subscribe, limit).await,
        }
    }

    /// Attempts are boxed, so that an idle waiter holds no memory for them.
    async fn wait(&self, cancel: &CancellationToken) -> Result<ClaimOutcome, Failure> {
        if let Some(result) = self.wait_for_end(cancel).await {
            return result;
        }
        let _permit = match &self.capacity {
            Some(capacity) => {
                self.reserve_capacity(&**capacity, cancel, self.time.limit)
                    .await?
            }
            None => None,
        };
        Box::pin(self.attempt(false, self.time.limit)).await
    }

    /// Retries until the outcome is not in-flight. Returns `None` if the wait times out.
    async fn wait_for_end(
        &self,
        cancel: &CancellationToken,
    ) -> Option<Result<ClaimOutcome, Failure>> {
        let wait = Duration::from_millis(self.claim.wait.millis().get());
        let started = Instant::now();
        let wait_until = self.time.wait_until(started, wait);
        let enter = || self.waits.enter(&self.claim.id, &self.claim.token);
        // Register first: a wake-up can arrive before the in-flight reply.
        let mut waiting = enter();
        let mut is_in_doubt = false;
        loop {
            let mut permit = None;
            if let Some(capacity) = &self.capacity {
                permit = capacity.room();
                if permit.is_none() {
                    // Deregister while blocked, so that another waiter can become the leader.
                    drop(waiting);
                    permit = match self.reserve_capacity(&**capacity, cancel, wait_until).await {
                        Ok(Some(permit)) => Some(permit),
                        Ok(None) => return None,
                        Err(failure) => return Some(Err(failure)),
                    };
                    waiting = enter();
                }
            }
            let limit = (Instant::now() + self.claims.timeout()).min(self.time.limit);
            let result = Box::pin(self.attempt(true, limit)).await;
            is_in_doubt |= result.as_ref().is_err_and(Failure::is_in_doubt);
            match result {
                // The lease may have expired while an application's transaction is still open.
                Ok(ClaimOutcome::InFlight(in_flight)) => {
                    trace::note_wait(started, waiting.ahead);
                    waiting.refused(in_flight.lease_left.max(in_flight.retry_after));
                }
                // A request that is already waiting keeps waiting through an outage.
                Err(ref failure @ Failure::StoreUnavailable { .. })
                    if waiting.was_refused() && !failure.is_data_loss() =>
                {
                    waiting.store_unavailable()
                }
                // Retry at once: the admission queue provides the backoff.
                Err(failure) if failure.is_overload() => waiting.wake(),
                mut result => {
                    if is_in_doubt {
                        result = result.map_err(Failure::in_doubt);
                    }
                    waiting.finish(&result);
                    return Some(result);
                }
            }
            drop(permit);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return Some(Err(Failure::Cancelled)),
                () = self.time.drain.cancelled() => return Some(Err(Failure::Draining)),
                () = tokio::time::sleep_until(wait_until.into()) => return None,
                () = waiting.woken() => {}
            }
        }
    }

    /// Waits for response capacity. Returns `None` if there is none by `until`.
    async fn reserve_capacity<'a>(
        &self,
        capacity: &'a dyn ResponseCapacity,
        cancel: &CancellationToken,
        until: Instant,
    ) -> Result<Option<SemaphorePermit<'a>>, Failure> {
        tokio::select! {
            biased;
            () = cancel.cancelled() => Err(Failure::Cancelled),
            () = self.time.drain.cancelled() => Err(Failure::Draining),
            permit = capacity.room_to_come() => Ok(Some(permit)),
            () = tokio::time::sleep_until(until.into()) => Ok(None),
        }
    }
}
