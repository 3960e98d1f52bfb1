//! Claims.

use super::claim_waits::ClaimWaits;
use super::cleanup::{Grant, Undo, What};
use super::report::{Report, Subject};
use super::tiers::Tiers;
use super::{CallTime, Coordinator};
use crate::domain::claim::{
    Abandon, AbandonOutcome, Claim, ClaimOutcome, Complete, CompleteOutcome, RenewClaim,
};
use crate::domain::failure::Failure;
use crate::domain::lease::RenewOutcome;
use crate::domain::token::Nonce;
use crate::trace::{self, Origin};
use futures_util::future::BoxFuture;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::SemaphorePermit;
use tokio_util::sync::CancellationToken;

/// Who is told what many calls come to, and may not take it as fast as it comes.
pub trait ResponseCapacity: Debug + Send + Sync {
    /// Room for an answer of any size, for as long as it is asked for; none where there is none now.
    fn room(&self) -> Option<SemaphorePermit<'_>>;

    /// The same as soon as there is some.
    fn room_to_come(&self) -> BoxFuture<'_, SemaphorePermit<'_>>;
}

// What takes two steps, the ledger and its copy, runs to its end even where its caller goes away between them.
impl Coordinator {
    /// Claims a key before the work it stands for is done, at once or after waiting for a claim in flight to end. A new
    /// grant comes with a [`Grant`], to be kept until its caller has heard of it. One that waits asks only when its listener,
    /// if it has one, has room for the answer.
    pub async fn claim(
        &self,
        claim: Claim,
        time: CallTime,
        listener: Option<Arc<dyn ResponseCapacity>>,
    ) -> Result<(ClaimOutcome, Option<Grant>), Failure> {
        let nonce = Nonce::new();
        let lease = Duration::from_millis(claim.lease.millis().get());
        let undo = Undo {
            what: What::Claim(claim.id.clone(), claim.token.clone()),
            nonce: nonce.clone(),
            given_up_at: time.given_up_at(),
            until: time.limit + lease,
        };
        let claim = Arc::new(claim);
        let report = Report::begin(
            &self.metrics,
            self.tiers.sealer(),
            "claim",
            Subject::Claim(&claim.id),
        );
        let gone = (claim.wait.millis().get() > 0).then(CancellationToken::new);
        let _gone = gone.clone().map(CancellationToken::drop_guard);
        let claiming = Claiming {
            tiers: self.tiers.clone(),
            waits: self.claim_waits.clone(),
            claim: claim.clone(),
            nonce,
            time,
            gone,
            listener,
        };
        let call = claiming.run();
        let result = self
            .cleanups
            .outlive_caller(undo, call, |outcome| {
                matches!(outcome, ClaimOutcome::Claimed(claimed) if !claimed.already_held)
            })
            .await;
        report.end(result.as_ref().map(|(outcome, _)| outcome));
        if let Ok((ClaimOutcome::Replay(replay), _)) = &result {
            trace::link(&Origin::of_bytes(replay.origin.clone()));
        }
        result
    }

    /// Extends the lease on a claim.
    pub async fn renew_claim(
        &self,
        renewal: RenewClaim,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let report = Report::begin(
            &self.metrics,
            self.tiers.sealer(),
            "renew_claim",
            Subject::Claim(&renewal.id),
        );
        let result = if self.tiers.has_ledger() {
            let (tiers, renewal) = (self.tiers.clone(), renewal.clone());
            let renewing = async move { tiers.renew_claim(&renewal, None, limit).await };
            self.cleanups.run_to_end(renewing).await
        } else {
            self.tiers.renew_claim(&renewal, None, limit).await
        };
        report.end(result.as_ref());
        result
    }

    /// Stores the result of the work.
    pub async fn complete(
        &self,
        completion: Complete,
        limit: Instant,
    ) -> Result<CompleteOutcome, Failure> {
        let report = Report::begin(
            &self.metrics,
            self.tiers.sealer(),
            "complete",
            Subject::Claim(&completion.id),
        );
        let result = if self.tiers.has_ledger() {
            let (tiers, completion) = (self.tiers.clone(), completion.clone());
            let completing = async move { check_and_complete(&tiers, &completion, limit).await };
            self.cleanups.run_to_end(completing).await
        } else {
            check_and_complete(&self.tiers, &completion, limit).await
        };
        report.end(result.as_ref());
        if let Ok(CompleteOutcome::Completed {
            by_receipt: true, ..
        }) = result
        {
            self.quotas.charge(&completion.id.tenant);
        }
        result
    }

    /// Gives a claim up.
    pub async fn abandon(
        &self,
        abandonment: Abandon,
        limit: Instant,
    ) -> Result<AbandonOutcome, Failure> {
        let report = Report::begin(
            &self.metrics,
            self.tiers.sealer(),
            "abandon",
            Subject::Claim(&abandonment.id),
        );
        let result = if self.tiers.has_ledger() {
            let (tiers, abandonment) = (self.tiers.clone(), abandonment.clone());
            let abandoning = async move { tiers.abandon(&abandonment, limit).await };
            self.cleanups.run_to_end(abandoning).await
        } else {
            self.tiers.abandon(&abandonment, limit).await
        };
        report.end(result.as_ref());
        result
    }
}

async fn check_and_complete(
    tiers: &Tiers,
    completion: &Complete,
    limit: Instant,
) -> Result<CompleteOutcome, Failure> {
    if let Some(receipt) = &completion.receipt {
        let highest = tiers.highest_fencing_token(limit).await?;
        receipt
            .check_against(highest)
            .map_err(|refused| Failure::field("receipt", refused))?;
    }
    tiers.complete(completion, limit).await
}

/// One call, which runs to its end even where its caller goes away: what it got is taken back then.
struct Claiming {
    tiers: Tiers,
    waits: ClaimWaits,
    claim: Arc<Claim>,
    nonce: Nonce,
    time: CallTime,
    /// Cancelled when the caller went away, of one that waits.
    gone: Option<CancellationToken>,
    listener: Option<Arc<dyn ResponseCapacity>>,
}

impl Claiming {
    async fn run(self) -> Result<ClaimOutcome, Failure> {
        match &self.gone {
            Some(gone) => Box::pin(self.wait(gone)).await,
            None => self.attempt(false, self.time.limit).await,
        }
    }

    async fn attempt(&self, told_of_end: bool, limit: Instant) -> Result<ClaimOutcome, Failure> {
        self.tiers
            .claim(&self.claim, &self.nonce, told_of_end, limit)
            .await
    }

    async fn wait(&self, gone: &CancellationToken) -> Result<ClaimOutcome, Failure> {
        if let Some(result) = self.wait_for_end(gone).await {
            return result;
        }
        let _room = match &self.listener {
            Some(listener) => self.room(&**listener, gone, self.time.limit).await?,
            None => None,
        };
        self.attempt(false, self.time.limit).await
    }

    /// Tries until something else than a claim in flight is the answer; none where the wait is over before.
    async fn wait_for_end(
        &self,
        gone: &CancellationToken,
    ) -> Option<Result<ClaimOutcome, Failure>> {
        let wait = Duration::from_millis(self.claim.wait.millis().get());
        let wait_until = self.time.wait_until(Instant::now(), wait);
        let enter = || self.waits.enter(&self.claim.id, &self.claim.token);
        // A wake-up may overtake the answer that says that there is something to wait for.
        let mut waiting = enter();
        loop {
            let mut room = None;
            if let Some(listener) = &self.listener {
                room = listener.room();
                if room.is_none() {
                    // Of those that wait for the key another one is to ask for all meanwhile.
                    drop(waiting);
                    room = match self.room(&**listener, gone, wait_until).await {
                        Ok(Some(room)) => Some(room),
                        Ok(None) => return None,
                        Err(failure) => return Some(Err(failure)),
                    };
                    waiting = enter();
                }
            }
            let limit = (Instant::now() + self.tiers.timeout()).min(self.time.limit);
            match self.attempt(true, limit).await {
                // Its lease may be over, and an application's transaction yet to say what came of it.
                Ok(ClaimOutcome::InFlight(in_flight)) => {
                    waiting.refused(in_flight.lease_left.max(in_flight.retry_after));
                }
                // Whoever waits already goes on for as long as it wants to.
                Err(Failure::StoreUnavailable { .. }) if waiting.was_refused() => waiting.unheard(),
                result => {
                    waiting.answered(&result);
                    return Some(result);
                }
            }
            drop(room);
            tokio::select! {
                biased;
                () = gone.cancelled() => return Some(Err(Failure::Cancelled)),
                () = self.time.drain.cancelled() => return Some(Err(Failure::Draining)),
                () = waiting.called() => {}
                () = tokio::time::sleep_until(wait_until.into()) => return None,
            }
        }
    }

    /// What its listener has room for, as soon as that is so; none where it is not by then.
    async fn room<'a>(
        &self,
        listener: &'a dyn ResponseCapacity,
        gone: &CancellationToken,
        until: Instant,
    ) -> Result<Option<SemaphorePermit<'a>>, Failure> {
        tokio::select! {
            biased;
            () = gone.cancelled() => Err(Failure::Cancelled),
            () = self.time.drain.cancelled() => Err(Failure::Draining),
            room = listener.room_to_come() => Ok(Some(room)),
            () = tokio::time::sleep_until(until.into()) => Ok(None),
        }
    }
}
