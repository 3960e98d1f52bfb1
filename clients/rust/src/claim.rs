//! Claims: asking for one, and holding it while the work is done.

use crate::pending_grant::{DEFAULT_LEASE, GiveUp, Waiting, is_stale};
use crate::call::{LONGEST_PAUSE, Pauses};
use crate::failure::{Failure, FailureKind};
use crate::keep_alive::{EndOnClose, OnStream};
use crate::lease::{AfterItsTime, KeptAlive, Loss, Renewal, Terms};
use crate::proto::claim_response::Outcome;
use crate::proto::lease_ref::Kind;
use crate::proto::{self, AbandonEffect};
use crate::request::{Completion, Request, Response};
use crate::{Client, Effect, time};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// What asking for a claim came to.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "one at a time, and what is granted is the case to be quick in"
)]
pub enum Attempt {
    /// It is this caller's to do: do it, then complete or abandon the claim.
    Claimed(Claim),
    /// Somebody else does it.
    InFlight(proto::InFlight),
    /// It is done.
    Replay(proto::Replay),
    /// The key was used for another request.
    Mismatch(proto::Mismatch),
    /// Somebody fell silent who may have done it: an operator decides.
    Uncertain(proto::Uncertain),
    /// The token that was given is spent.
    Lost(Loss),
}

impl Client {
    /// Asks for a claim. One that is granted is renewed in the background for as long as the value lives.
    ///
    /// # Errors
    ///
    /// Where it could not be answered in time, or is refused. Whatever may have been granted is given back in the
    /// background.
    pub async fn begin(&self, request: &Request) -> Result<Attempt, Failure> {
        self.begin_with(request, |_| {}).await
    }

    /// The same, telling what it waits for, each time that it is answered.
    ///
    /// # Errors
    ///
    /// As [`Client::begin`].
    pub async fn begin_with(
        &self,
        request: &Request,
        mut waiting: impl FnMut(&proto::InFlight) + Send,
    ) -> Result<Attempt, Failure> {
        let mut message = request.message.clone();
        let is_token_ours = message.claim_token.is_empty();
        if is_token_ours {
            message.claim_token = crate::new_token();
        }
        let abandoning = abandon(self.clone(), unheard(&message));
        let give_up = GiveUp::armed(self, is_token_ours, abandoning);
        let mut wait = Waiting::for_at_most(request.wait);
        let mut first = None;
        loop {
            message.wait = wait.of_a_call();
            let sent = Instant::now();
            let answer = match self.claim(message.clone()).await {
                Ok(answer) => answer,
                Err(failure) => return Err(give_up.after(failure, first.is_some())),
            };
            let attempt = match answer.outcome {
                Some(Outcome::Claimed(claimed))
                    if first.is_none()
                        && is_stale(sent, Duration::ZERO, time::from_wire(claimed.lease_left)) =>
                {
                    first = Some(claimed);
                    continue;
                }
                Some(Outcome::Claimed(mut claimed)) => {
                    give_up.disarm();
                    // Where its lease was over when it was asked again, this is another grant.
                    let is_same =
                        |first: &proto::Claimed| first.fencing_token == claimed.fencing_token;
                    if let Some(first) = first.filter(is_same) {
                        let lease_left = claimed.lease_left.take();
                        claimed = proto::Claimed {
                            lease_left,
                            ..first
                        };
                    }
                    return Ok(Attempt::Claimed(Claim::new(
                        self,
                        message,
                        request.end_on_close,
                        claimed,
                        sent,
                    )));
                }
                Some(Outcome::InFlight(in_flight)) if !wait.is_over() => {
                    first = None;
                    waiting(&in_flight);
                    wait.pause(in_flight.retry_after).await;
                    continue;
                }
                Some(Outcome::InFlight(in_flight)) => Attempt::InFlight(in_flight),
                Some(Outcome::Replay(replay)) => Attempt::Replay(replay),
                Some(Outcome::Mismatch(mismatch)) => Attempt::Mismatch(mismatch),
                Some(Outcome::Uncertain(uncertain)) => Attempt::Uncertain(uncertain),
                Some(Outcome::Lost(lost)) => Attempt::Lost(lost.into()),
                None => return Err(Failure::unknown_outcome("Claim")),
            };
            give_up.disarm();
            return Ok(attempt);
        }
    }
}

/// Gives up what may have been granted by this claim; its work was not started.
fn unheard(claim: &proto::ClaimRequest) -> proto::AbandonRequest {
    let mut message = proto::AbandonRequest {
        tenant: claim.tenant.clone(),
        scope: claim.scope.clone(),
        key: claim.key.clone(),
        claim_token: claim.claim_token.clone(),
        keep_checkpoint: true,
        reason: "its caller gave up before it heard of the claim".to_owned(),
        ..Default::default()
    };
    message.set_effect(AbandonEffect::None);
    message
}

async fn abandon(client: Client, message: proto::AbandonRequest) {
    if let Err(failure) = client.abandon(message).await {
        tracing::debug!(%failure, "a claim could not be abandoned");
    }
}

/// Stores the result of work whose caller went away, trying until then: nobody else hears what becomes of it.
async fn complete(client: Client, mut message: proto::CompleteRequest, limit: Instant) {
    use proto::complete_response::Outcome;
    let without_response = proto::CompleteRequest {
        response: None,
        retention: None,
        response_retention: None,
        ..message.clone()
    };
    let mut pauses = Pauses::default();
    loop {
        let failure = match client.complete(message.clone()).await.map(|it| it.outcome) {
            Ok(Some(Outcome::Completed(_))) => return,
            Ok(Some(Outcome::Lost(lost))) => {
                let loss = lost.detail;
                return tracing::warn!(loss, "work is done, but its claim was lost");
            }
            Ok(None) => Failure::unknown_outcome("Complete"),
            Err(failure) => failure,
        };
        // One that is refused never will be stored: at least nobody is to do the work again.
        if failure.kind == FailureKind::Invalid && message != without_response {
            message.clone_from(&without_response);
            continue;
        }
        let left = limit.saturating_duration_since(Instant::now());
        match pauses.next(failure.retry_after, left, LONGEST_PAUSE) {
            Some(pause) if failure.kind != FailureKind::Invalid => tokio::time::sleep(pause).await,
            _ => return tracing::warn!(%failure, "work is done, but its result is not stored"),
        }
    }
}

/// How a claim is to end, by the word of its holder.
#[derive(Debug)]
enum Ending {
    Complete(proto::CompleteRequest),
    Abandon(proto::AbandonRequest),
}

/// A claim that is held. Dropped before it is completed or abandoned, it is abandoned in the background with an unknown
/// effect. Dropped while one of them is under way, or after it failed, that goes on in the background: a result that is known
/// is never given up.
#[derive(Debug)]
pub struct Claim {
    client: Client,
    message: proto::ClaimRequest,
    granted: proto::Claimed,
    kept: Option<KeptAlive>,
    checkpoints: Arc<AtomicI64>,
    /// Known from when it is first told to the service.
    ending: Option<Ending>,
    is_settled: bool,
}

impl Claim {
    fn new(
        client: &Client,
        message: proto::ClaimRequest,
        end_on_close: bool,
        granted: proto::Claimed,
        sent: Instant,
    ) -> Self {
        let terms = Terms {
            lease: message
                .lease
                .map_or(DEFAULT_LEASE, |lease| time::from_wire(Some(lease))),
            until: time::later(sent, time::from_wire(granted.lease_left)),
            after_its_time: AfterItsTime::GoOn,
            at_once: end_on_close,
        };
        let kind = Kind::Claim(proto::ClaimRef {
            scope: message.scope.clone(),
            key: message.key.clone(),
            claim_token: granted.claim_token.clone(),
        });
        let end_on_close = end_on_close.then_some(EndOnClose {
            delay: Duration::ZERO,
        });
        let on_stream = OnStream::new(client, &message.tenant, kind, message.lease, end_on_close);
        let renewal = proto::RenewClaimRequest {
            tenant: message.tenant.clone(),
            scope: message.scope.clone(),
            key: message.key.clone(),
            claim_token: granted.claim_token.clone(),
            lease: message.lease,
            ..Default::default()
        };
        let renewing = client.clone();
        let kept = KeptAlive::start(terms, on_stream, move |limit| {
            let client = renewing.until(limit);
            let renewal = renewal.clone();
            async move { renewal_of(client.renew_claim(renewal).await?) }
        });
        // Where its token held it before, checkpoints may have been saved that are not counted here: these come after them.
        let checkpoints = if granted.already_held {
            time::since_the_epoch()
        } else {
            0
        };
        Self {
            client: client.clone(),
            message,
            granted,
            kept: Some(kept),
            checkpoints: Arc::new(AtomicI64::new(checkpoints)),
            ending: None,
            is_settled: false,
        }
    }

    /// The token that holds it.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.granted.claim_token
    }

    /// Higher than that of every earlier grant of the key.
    #[must_use]
    pub fn fencing_token(&self) -> i64 {
        self.granted.fencing_token
    }

    /// 1 for the first grant of the key.
    #[must_use]
    pub fn attempt(&self) -> i64 {
        self.granted.attempt
    }

    /// Whether its token held it already: a call was repeated, or somebody else uses the same token and may do the work too.
    #[must_use]
    pub fn already_held(&self) -> bool {
        self.granted.already_held
    }

    /// Whether an earlier holder may have had an effect.
    #[must_use]
    pub fn taken_over(&self) -> bool {
        self.granted.taken_over
    }

    /// What an earlier attempt saved; empty if nothing.
    #[must_use]
    pub fn checkpoint(&self) -> &[u8] {
        &self.granted.checkpoint
    }

    /// The earliest time at which the lease can expire if it is not renewed again. It can be lost sooner in other ways,
    /// which [`Self::lost`] reports.
    #[must_use]
    pub fn valid_until(&self) -> std::time::Instant {
        self.kept
            .as_ref()
            .map_or_else(Instant::now, KeptAlive::until)
            .into_std()
    }

    /// Waits until the claim is lost. After [`LossReason::NotRenewed`] it may come back, if nobody took it meanwhile;
    /// completing it tells.
    ///
    /// [`LossReason::NotRenewed`]: crate::LossReason::NotRenewed
    pub async fn lost(&self) -> Loss {
        match &self.kept {
            Some(kept) => kept.lost().await,
            None => std::future::pending().await,
        }
    }

    /// As [`Claim::lost`], for a task of its own, which may outlive this value: after its end nothing is told any more.
    pub fn lost_owned(&self) -> impl Future<Output = Loss> + Send + use<> {
        let told = self.kept.as_ref().map(KeptAlive::lost_owned);
        async move {
            match told {
                Some(told) => told.await,
                None => std::future::pending().await,
            }
        }
    }

    /// Waits until the service says that the claim is lost: taken over, completed or taken away. Where the service cannot
    /// be heard this does not end, as the claim can still be completed while nobody took it.
    pub async fn lost_for_good(&self) -> Loss {
        match &self.kept {
            Some(kept) => kept.lost_for_good().await,
            None => std::future::pending().await,
        }
    }

    /// A key for a service that the work calls, such as a payment provider: the same for all attempts of this claim's key, so
    /// that the provider too does it once, and another for each `name`. 64 hexadecimal digits.
    #[must_use]
    pub fn downstream_key(&self, name: &str) -> String {
        let parts = [
            "claimlock-downstream-1",
            &self.client.shared.tenant,
            &self.message.scope,
            &self.message.key,
            name,
        ];
        let mut digest = Sha256::new();
        for part in parts {
            // With their lengths, or the end of one could be the beginning of the next.
            let length = u64::try_from(part.len()).expect("a length fits");
            digest.update(length.to_be_bytes());
            digest.update(part);
        }
        let digits = digest.finalize();
        digits.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Saves how far the work has come, for the next attempt should this one fall silent. At most 64 KiB.
    ///
    /// # Errors
    ///
    /// Where it could not be answered in time, or is refused.
    pub async fn save_checkpoint(&self, checkpoint: Vec<u8>) -> Result<Result<(), Loss>, Failure> {
        let sequence = self.checkpoints.fetch_add(1, Ordering::Relaxed) + 1;
        let answer = self.client.renew_claim(proto::RenewClaimRequest {
            tenant: self.message.tenant.clone(),
            scope: self.message.scope.clone(),
            key: self.message.key.clone(),
            claim_token: self.granted.claim_token.clone(),
            lease: self.message.lease,
            checkpoint: Some(checkpoint.into()),
            checkpoint_sequence: sequence,
        });
        Ok(match renewal_of(answer.await?)? {
            Renewal::Renewed { .. } => Ok(()),
            Renewal::Lost(loss) => Err(loss),
        })
    }

    /// Stores the result of the work; none stores that it is done. The response itself is kept for `response_retention`,
    /// where that is given and less than the key's retention.
    ///
    /// # Errors
    ///
    /// Where it could not be answered in time, or is refused: then the claim is still held and can be completed again, or
    /// abandoned. The lease goes on being renewed meanwhile. Where it is dropped instead, the result goes on being stored in
    /// the background, and one that was refused is left out.
    pub async fn complete(
        &mut self,
        response: Option<Response>,
        response_retention: Option<Duration>,
    ) -> Result<Result<(), Loss>, Failure> {
        self.complete_with(Completion {
            response,
            response_retention,
            ..Completion::default()
        })
        .await
    }

    /// The same, saying more.
    ///
    /// # Errors
    ///
    /// As [`Claim::complete`].
    pub async fn complete_with(
        &mut self,
        completion: Completion,
    ) -> Result<Result<(), Loss>, Failure> {
        use proto::complete_response::Outcome;
        let message = proto::CompleteRequest {
            tenant: self.message.tenant.clone(),
            scope: self.message.scope.clone(),
            key: self.message.key.clone(),
            claim_token: self.granted.claim_token.clone(),
            response: completion.response.map(Into::into),
            retention: completion.retention.map(time::to_wire),
            response_retention: completion.response_retention.map(time::to_wire),
            receipt: self.granted.receipt.clone(),
        };
        self.ending = Some(Ending::Complete(message.clone()));
        let outcome = match self.client.complete(message).await?.outcome {
            Some(Outcome::Completed(_)) => Ok(()),
            Some(Outcome::Lost(lost)) => Err(lost.into()),
            None => return Err(Failure::unknown_outcome("Complete")),
        };
        self.settled();
        Ok(outcome)
    }

    /// Gives the claim up. With [`Effect::None`] the next claim may do the work; with [`Effect::Unknown`] it is as if the
    /// lease had ended now.
    ///
    /// # Errors
    ///
    /// Where it could not be answered in time, or is refused.
    pub async fn abandon(self, effect: Effect, reason: &str) -> Result<Result<(), Loss>, Failure> {
        let message = self.abandonment(effect, reason);
        self.abandoned_by(message).await
    }

    /// The same with [`Effect::None`], where the next claim is to bring the same request and to find the checkpoint that was
    /// saved. For work that stops in the middle in good order.
    ///
    /// # Errors
    ///
    /// As [`Claim::abandon`].
    pub async fn hand_on(self, reason: &str) -> Result<Result<(), Loss>, Failure> {
        let message = proto::AbandonRequest {
            keep_checkpoint: true,
            ..self.abandonment(Effect::None, reason)
        };
        self.abandoned_by(message).await
    }

    async fn abandoned_by(
        mut self,
        message: proto::AbandonRequest,
    ) -> Result<Result<(), Loss>, Failure> {
        use proto::abandon_response::Outcome;
        self.ending = Some(Ending::Abandon(message.clone()));
        let answer = self.client.abandon(message).await;
        // Whatever became of it: this token is not to do the work any more.
        self.settled();
        match answer?.outcome {
            Some(Outcome::Abandoned(_)) => Ok(Ok(())),
            Some(Outcome::Lost(lost)) => Ok(Err(lost.into())),
            None => Err(Failure::unknown_outcome("Abandon")),
        }
    }

    /// Lets go of the claim without a word: it stands until its lease ends. For work that was done, and whose result could
    /// not be stored.
    pub fn leave(mut self) {
        self.settled();
    }

    fn abandonment(&self, effect: Effect, reason: &str) -> proto::AbandonRequest {
        let mut message = proto::AbandonRequest {
            tenant: self.message.tenant.clone(),
            scope: self.message.scope.clone(),
            key: self.message.key.clone(),
            claim_token: self.granted.claim_token.clone(),
            reason: reason.to_owned(),
            ..Default::default()
        };
        message.set_effect(match effect {
            Effect::None => AbandonEffect::None,
            Effect::Unknown => AbandonEffect::Unknown,
        });
        message
    }

    /// For as long as the claim would stand by itself, and renewed meanwhile: whoever is granted it next does the work again.
    fn complete_in_background(&mut self, message: proto::CompleteRequest) {
        let lease = self.message.lease;
        let lease = lease.map_or(DEFAULT_LEASE, |lease| time::from_wire(Some(lease)));
        let limit = time::later(Instant::now(), lease.max(self.client.call_timeout));
        let completing = complete(self.client.clone(), message, limit);
        let kept = self.kept.take();
        self.client.in_background(async move {
            completing.await;
            drop(kept);
        });
    }

    fn settled(&mut self) {
        self.is_settled = true;
        self.kept = None;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.is_settled {
            return;
        }
        let message = match self.ending.take() {
            Some(Ending::Complete(message)) => return self.complete_in_background(message),
            Some(Ending::Abandon(message)) => message,
            None => self.abandonment(Effect::Unknown, "its holder gave up in mid-work"),
        };
        let abandoning = abandon(self.client.clone(), message);
        self.client.in_background(abandoning);
    }
}

fn renewal_of(response: proto::RenewClaimResponse) -> Result<Renewal, Failure> {
    use proto::renew_claim_response::Outcome;
    let (renewed, lost) = match response.outcome {
        Some(Outcome::Renewed(renewed)) => (Some(renewed), None),
        Some(Outcome::Lost(lost)) => (None, Some(lost)),
        None => (None, None),
    };
    Renewal::of(renewed, lost).ok_or_else(|| Failure::unknown_outcome("RenewClaim"))
}
