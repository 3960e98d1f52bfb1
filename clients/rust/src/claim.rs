//! Claiming an idempotency key, and the guard that holds the claim.

use crate::backoff::{Backoff, MAX_BACKOFF};
use crate::effects::EffectError;
use crate::effects::progress::{Progress, Unresolved};
use crate::failure::{Failure, FailureKind};
use crate::internal::proto::claim_response::Outcome;
use crate::internal::proto::lease_ref::Kind;
use crate::internal::proto::{self, AbandonEffect};
use crate::internal::transcode;
use crate::keep_alive::{EndOnClose, StreamLease};
use crate::lease::{LeaseTerms, OnExpiry, RenewalHandle};
use crate::lease_events::{Loss, Renewal};
use crate::pending_grant::{DEFAULT_LEASE, PendingGrant, WaitBudget, is_stale};
use crate::request::{Completion, Effect, Request, Response};
use crate::{Client, time};
use sha2::{Digest as _, Sha256};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// The outcome of [`Client::begin`].
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "short-lived; boxing would add an allocation to the common case"
)]
pub enum Attempt {
    /// The claim was granted. Do the work, then complete or abandon it.
    Claimed(Claim),
    /// Another caller holds the claim.
    InFlight(crate::proto::InFlight),
    /// The work was already completed.
    Replay(crate::proto::Replay),
    /// The key was used with a different request.
    Mismatch(crate::proto::Mismatch),
    /// A previous holder may have done the work. An operator must resolve the claim.
    Uncertain(crate::proto::Uncertain),
    /// The caller-supplied token is spent.
    Lost(Loss),
}

impl Client {
    /// Claims a key. A granted [`Claim`] is renewed in the background until it is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out. Any undelivered grant is abandoned in the
    /// background, unless [`Request::token`] was set.
    pub async fn begin(&self, request: &Request) -> Result<Attempt, Failure> {
        self.begin_with(request, |_| {}).await
    }

    /// Like [`Client::begin`], but calls `on_wait` before each wait for an in-flight claim.
    ///
    /// # Errors
    ///
    /// See [`Client::begin`].
    pub async fn begin_with(
        &self,
        request: &Request,
        mut on_wait: impl FnMut(&crate::proto::InFlight) + Send,
    ) -> Result<Attempt, Failure> {
        let mut message = request.message.clone();
        if message.holder.is_empty() {
            message.holder = crate::internal::default_holder();
        }
        let is_generated_token = message.claim_token.is_empty();
        if is_generated_token {
            message.claim_token = crate::new_token();
        }
        let abandoning = abandon(self.clone(), rollback_request(&message));
        let mut pending = PendingGrant::new(self, is_generated_token, abandoning);
        let mut wait = WaitBudget::for_claim(request.wait);
        let mut first = None;
        loop {
            message.wait = wait.next_wait();
            let sent = Instant::now();
            let is_new_work = request.wait.is_zero() && first.is_none();
            let client = self.with_load_shedding(self.sheds_load && is_new_work);
            let result = client.rpc().claim(message.clone()).await;
            let Some(response) = pending.record(result, &wait, is_new_work, first.is_some())?
            else {
                wait.pause(None).await;
                continue;
            };
            let attempt = match response.outcome {
                Some(Outcome::Claimed(claimed))
                    if first.is_none()
                        && is_stale(sent, Duration::ZERO, time::from_wire(claimed.lease_left)) =>
                {
                    first = Some(claimed);
                    continue;
                }
                Some(Outcome::Claimed(mut claimed)) => {
                    pending.disarm();
                    // If the lease expired before the request was resent, this is a new grant.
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
                Some(Outcome::InFlight(in_flight)) if !wait.is_exhausted() => {
                    first = None;
                    on_wait(&transcode(&in_flight));
                    wait.pause(in_flight.retry_after).await;
                    continue;
                }
                Some(Outcome::InFlight(in_flight)) => Attempt::InFlight(transcode(&in_flight)),
                Some(Outcome::Replay(replay)) => Attempt::Replay(transcode(&replay)),
                Some(Outcome::Mismatch(mismatch)) => Attempt::Mismatch(transcode(&mismatch)),
                Some(Outcome::Uncertain(uncertain)) => Attempt::Uncertain(transcode(&uncertain)),
                Some(Outcome::Lost(lost)) => Attempt::Lost(lost.into()),
                None => return Err(Failure::unknown_outcome("Claim")),
            };
            pending.disarm();
            return Ok(attempt);
        }
    }
}

/// Builds the request that abandons an undelivered grant, whose work never started.
fn rollback_request(claim: &proto::ClaimRequest) -> proto::AbandonRequest {
    let mut message = proto::AbandonRequest {
        tenant: claim.tenant.clone(),
        scope: claim.scope.clone(),
        key: claim.key.clone(),
        claim_token: claim.claim_token.clone(),
        keep_checkpoint: true,
        reason: "caller cancelled before the grant was delivered".to_owned(),
        ..Default::default()
    };
    message.set_effect(AbandonEffect::None);
    message
}

async fn abandon(client: Client, message: proto::AbandonRequest) {
    if let Err(failure) = client.rpc().abandon(message).await {
        tracing::debug!(%failure, "failed to abandon claim");
    }
}

/// Retries Complete until `deadline`, and returns whether the server gave an outcome. Failures are
/// logged because the caller is gone.
async fn complete(client: Client, mut message: proto::CompleteRequest, deadline: Instant) -> bool {
    use proto::complete_response::Outcome;
    let without_response = proto::CompleteRequest {
        response: None,
        retention: None,
        response_retention: None,
        ..message.clone()
    };
    let mut backoff = Backoff::default();
    loop {
        let failure = match client
            .rpc()
            .complete(message.clone())
            .await
            .map(|it| it.outcome)
        {
            Ok(Some(Outcome::Completed(_))) => return true,
            Ok(Some(Outcome::Lost(lost))) => {
                let loss = lost.detail;
                tracing::warn!(loss, "work finished, but its claim was lost");
                return true;
            }
            Ok(None) => Failure::unknown_outcome("Complete"),
            Err(failure) => failure,
        };
        // Retrying a rejected response is futile. Complete without it to prevent re-execution.
        if failure.kind == FailureKind::Invalid && message != without_response {
            message.clone_from(&without_response);
            continue;
        }
        let left = deadline.saturating_duration_since(Instant::now());
        match backoff.next(failure.retry_after, left, MAX_BACKOFF) {
            Some(pause) if failure.kind != FailureKind::Invalid => tokio::time::sleep(pause).await,
            _ => {
                tracing::warn!(%failure, "work finished, but storing its result failed");
                return false;
            }
        }
    }
}

/// The request with which the holder ends a claim.
#[derive(Debug)]
enum FinalRequest {
    Complete(proto::CompleteRequest),
    Abandon(proto::AbandonRequest),
}

/// A held claim.
///
/// Dropping an unfinished claim abandons it in the background with [`Effect::Unknown`]. If
/// completing or abandoning it was interrupted, or completing it failed, that request is retried in
/// the background instead, so that a known result is not discarded.
#[derive(Debug)]
pub struct Claim {
    client: Client,
    message: proto::ClaimRequest,
    pub(crate) granted: proto::Claimed,
    renewer: Option<RenewalHandle>,
    checkpoints: Arc<AtomicI64>,
    progress: Arc<Mutex<Progress>>,
    /// Set before it is first sent, so that `Drop` can resend it.
    final_request: Option<FinalRequest>,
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
        let terms = LeaseTerms {
            lease: message
                .lease
                .map_or(DEFAULT_LEASE, |lease| time::from_wire(Some(lease))),
            until: time::later(sent, time::from_wire(granted.lease_left)),
            on_expiry: OnExpiry::KeepRenewing,
            renew_immediately: end_on_close,
        };
        let kind = Kind::Claim(proto::ClaimRef {
            scope: message.scope.clone(),
            key: message.key.clone(),
            claim_token: granted.claim_token.clone(),
        });
        let end_on_close = end_on_close.then_some(EndOnClose {
            delay: Duration::ZERO,
        });
        let stream_lease =
            StreamLease::new(client, &message.tenant, kind, message.lease, end_on_close);
        let renewal = proto::RenewClaimRequest {
            tenant: message.tenant.clone(),
            scope: message.scope.clone(),
            key: message.key.clone(),
            claim_token: granted.claim_token.clone(),
            lease: message.lease,
            ..Default::default()
        };
        let renewing = client.clone();
        let renewer = RenewalHandle::start(terms, stream_lease, move |deadline| {
            let client = renewing.with_deadline(deadline);
            let renewal = renewal.clone();
            async move { parse_renewal(client.rpc().renew_claim(renewal).await?) }
        });
        // The token may have saved checkpoints earlier, so start above their sequence numbers.
        let checkpoints = if granted.already_held {
            time::unix_millis()
        } else {
            0
        };
        Self {
            client: client.clone(),
            message,
            granted,
            progress: Arc::new(Mutex::new(Progress::new(renewer.view()))),
            renewer: Some(renewer),
            checkpoints: Arc::new(AtomicI64::new(checkpoints)),
            final_request: None,
            is_settled: false,
        }
    }

    /// A copy that neither renews nor ends the claim.
    #[cfg(feature = "tower")]
    pub(crate) fn view(&self) -> Self {
        Self {
            client: self.client.clone(),
            message: self.message.clone(),
            granted: self.granted.clone(),
            renewer: None,
            checkpoints: self.checkpoints.clone(),
            progress: self.progress.clone(),
            final_request: None,
            is_settled: true,
        }
    }

    /// The request that was granted, with its token.
    #[cfg(any(feature = "effects", feature = "tower"))]
    pub(crate) fn message(&self) -> &proto::ClaimRequest {
        &self.message
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("mutex poisoned")
    }

    /// See [`Progress::end`]. Every way to complete or abandon the claim goes through this.
    pub(crate) fn end_steps(&self) -> Option<Unresolved> {
        self.progress().end()
    }

    /// The error of a `once` or `call_once` step, if this attempt does not know whether it has
    /// happened. The claim then cannot be completed, and is abandoned with [`Effect::Unknown`]
    /// whichever effect is given. A mismatch before any work uses [`Effect::None`] instead.
    #[must_use]
    pub fn unresolved_step(&self) -> Option<EffectError> {
        Some(self.progress().unresolved()?.error().clone())
    }

    /// The claim token.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.granted.claim_token
    }

    /// The fencing token, which is higher than that of every earlier grant of the key.
    #[must_use]
    pub fn fencing_token(&self) -> i64 {
        self.granted.fencing_token
    }

    /// The attempt number, starting at 1.
    #[must_use]
    pub fn attempt(&self) -> i64 {
        self.granted.attempt
    }

    /// Whether the token already held the claim. Either the request was retried, or another caller
    /// uses the same token and may also be doing the work.
    #[must_use]
    pub fn already_held(&self) -> bool {
        self.granted.already_held
    }

    /// Whether an earlier holder may have had an effect.
    #[must_use]
    pub fn taken_over(&self) -> bool {
        self.granted.taken_over
    }

    /// The checkpoint saved by an earlier attempt; empty if there is none.
    #[must_use]
    pub fn checkpoint(&self) -> &[u8] {
        &self.granted.checkpoint
    }

    /// The earliest time at which the lease can expire if it is not renewed again. It can be lost sooner in other ways,
    /// which [`Self::lost`] reports.
    #[must_use]
    pub fn valid_until(&self) -> std::time::Instant {
        self.renewer
            .as_ref()
            .map_or_else(Instant::now, RenewalHandle::until)
            .into_std()
    }

    /// Waits until the claim is lost. After [`LossReason::NotRenewed`], the claim can still be
    /// renewed or completed if no other caller has taken it over.
    ///
    /// [`LossReason::NotRenewed`]: crate::LossReason::NotRenewed
    pub async fn lost(&self) -> Loss {
        match &self.renewer {
            Some(renewer) => renewer.lost().await,
            None => std::future::pending().await,
        }
    }

    /// Like [`Claim::lost`], but does not borrow the claim, so it can be spawned. Losses after the
    /// claim is dropped are not reported.
    pub fn lost_owned(&self) -> impl Future<Output = Loss> + Send + use<> {
        let lost = self.renewer.as_ref().map(RenewalHandle::lost_owned);
        async move {
            match lost {
                Some(lost) => lost.await,
                None => std::future::pending().await,
            }
        }
    }

    /// Waits until the server confirms that the claim is lost. Stays pending while the server is
    /// unreachable, because the claim can be completed until it is taken over.
    pub async fn lost_for_good(&self) -> Loss {
        match &self.renewer {
            Some(renewer) => renewer.lost_for_good().await,
            None => std::future::pending().await,
        }
    }

    /// Derives an idempotency key (64 hex digits) for a downstream service, such as a payment
    /// provider. It is the same for every attempt of this claim and differs for each `name`.
    ///
    /// It differs between a client whose tenant is unset and one that sets `default`, although they
    /// share claims, so a takeover between them can repeat the effect. Use [`Self::reference`] in
    /// new code.
    #[must_use]
    pub fn downstream_key(&self, name: &str) -> String {
        self.progress().mark_worked();
        let parts = [
            "claimlock-downstream-1",
            &self.client.shared.tenant,
            &self.message.scope,
            &self.message.key,
            name,
        ];
        hash(&parts.map(str::as_bytes))
    }

    /// Derives the ID (32 hex digits) to send to a provider. It is the same for every attempt of
    /// this claim, in every client, and differs for each `name`.
    ///
    /// # Errors
    ///
    /// Fails if the server is older than 0.4.0.
    pub fn reference(&self, name: &str) -> Result<String, EffectError> {
        self.progress().mark_worked();
        self.derive_reference(name)
    }

    pub(crate) fn derive_reference(&self, name: &str) -> Result<String, EffectError> {
        let identity = self.granted.identity();
        if identity.is_empty() || self.granted.request_digest().is_empty() {
            return Err(EffectError::old_server());
        }
        Ok(hash(&[b"claimlock-reference-1", identity, name.as_bytes()])[..32].to_owned())
    }

    /// Saves up to 64 KiB of progress for a later attempt to resume from.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out.
    pub async fn save_checkpoint(&self, checkpoint: Vec<u8>) -> Result<Result<(), Loss>, Failure> {
        self.progress().mark_worked();
        let sequence = self.checkpoints.fetch_add(1, Ordering::Relaxed) + 1;
        let response = self.client.rpc().renew_claim(proto::RenewClaimRequest {
            tenant: self.message.tenant.clone(),
            scope: self.message.scope.clone(),
            key: self.message.key.clone(),
            claim_token: self.granted.claim_token.clone(),
            lease: self.message.lease,
            checkpoint: Some(checkpoint.into()),
            checkpoint_sequence: sequence,
        });
        Ok(match parse_renewal(response.await?)? {
            Renewal::Renewed { .. } => Ok(()),
            Renewal::Lost(loss) => Err(loss),
        })
    }

    /// Completes the claim and stores the response, if any. `response_retention` makes the response
    /// expire earlier than the key.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out. The claim is then still renewed, and can be
    /// completed again or abandoned. If it is dropped instead, completion is retried in the
    /// background, without the response if the server rejects it as invalid.
    ///
    /// If a step is [unresolved](Self::unresolved_step), this abandons the claim instead, and fails
    /// with the [`Failure::reason`] `STEP_UNRESOLVED`. Do not send the response to the caller then.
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

    /// Like [`Claim::complete`], with all options.
    ///
    /// # Errors
    ///
    /// See [`Claim::complete`].
    pub async fn complete_with(
        &mut self,
        completion: Completion,
    ) -> Result<Result<(), Loss>, Failure> {
        use proto::complete_response::Outcome;
        if let Some(unresolved) = self.end_steps() {
            if !self.is_settled {
                let message = self.abandon_request(unresolved.effect, Unresolved::REASON);
                abandon(self.client.clone(), message).await;
                self.mark_settled();
            }
            return Err(unresolved.to_failure());
        }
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
        self.final_request = Some(FinalRequest::Complete(message.clone()));
        let outcome = match self.client.rpc().complete(message).await?.outcome {
            Some(Outcome::Completed(_)) => Ok(()),
            Some(Outcome::Lost(lost)) => Err(lost.into()),
            None => return Err(Failure::unknown_outcome("Complete")),
        };
        self.mark_settled();
        Ok(outcome)
    }

    /// Abandons the claim. [`Effect::None`] lets the next caller do the work. [`Effect::Unknown`]
    /// is treated like an expired lease.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out.
    pub async fn abandon(self, effect: Effect, reason: &str) -> Result<Result<(), Loss>, Failure> {
        let message = self.abandon_request(effect, reason);
        self.send_abandon(message).await
    }

    /// Abandons the claim with [`Effect::None`], but keeps its fingerprint and checkpoint so that
    /// the next attempt can resume. Use it when work stops cleanly partway through.
    ///
    /// # Errors
    ///
    /// See [`Claim::abandon`].
    pub async fn hand_off(self, reason: &str) -> Result<Result<(), Loss>, Failure> {
        let mut message = self.abandon_request(Effect::None, reason);
        message.keep_checkpoint |= self.unresolved_step().is_none();
        self.send_abandon(message).await
    }

    async fn send_abandon(
        mut self,
        message: proto::AbandonRequest,
    ) -> Result<Result<(), Loss>, Failure> {
        use proto::abandon_response::Outcome;
        self.final_request = Some(FinalRequest::Abandon(message.clone()));
        let response = self.client.rpc().abandon(message).await;
        // Stop renewing even if the request failed.
        self.mark_settled();
        match response?.outcome {
            Some(Outcome::Abandoned(_)) => Ok(Ok(())),
            Some(Outcome::Lost(lost)) => Ok(Err(lost.into())),
            None => Err(Failure::unknown_outcome("Abandon")),
        }
    }

    /// Stops renewing without abandoning, so the claim stays held until its lease expires. Use it
    /// when the work is done but its result could not be stored.
    pub fn leave(mut self) {
        self.mark_settled();
    }

    fn abandon_request(&self, effect: Effect, reason: &str) -> proto::AbandonRequest {
        let mut message = proto::AbandonRequest {
            tenant: self.message.tenant.clone(),
            scope: self.message.scope.clone(),
            key: self.message.key.clone(),
            claim_token: self.granted.claim_token.clone(),
            reason: reason.to_owned(),
            ..Default::default()
        };
        let required = self.end_steps().map(|unresolved| unresolved.effect);
        // A mismatch must not erase an earlier attempt's progress.
        message.keep_checkpoint = required == Some(Effect::None) && !self.checkpoint().is_empty();
        message.set_effect(match required.unwrap_or(effect) {
            Effect::None => AbandonEffect::None,
            Effect::Unknown => AbandonEffect::Unknown,
        });
        message
    }

    /// Retries for one lease or the call timeout, whichever is longer. Renewal continues meanwhile,
    /// because a takeover would run the work again.
    fn complete_in_background(
        &mut self,
        message: proto::CompleteRequest,
        on_failure: impl FnOnce() + Send + 'static,
    ) {
        let lease = self.message.lease;
        let lease = lease.map_or(DEFAULT_LEASE, |lease| time::from_wire(Some(lease)));
        let deadline = time::later(Instant::now(), lease.max(self.client.call_timeout));
        let completing = complete(self.client.clone(), message, deadline);
        let renewer = self.renewer.take();
        self.client.in_background(async move {
            if !completing.await {
                on_failure();
            }
            drop(renewer);
        });
    }

    /// Like dropping the claim after a failed Complete, but reports if the retries fail too.
    #[cfg(feature = "tower")]
    pub(crate) fn keep_completing(&mut self, on_failure: impl FnOnce() + Send + 'static) {
        if let Some(FinalRequest::Complete(message)) = self.final_request.take() {
            self.complete_in_background(message, on_failure);
            self.mark_settled();
        }
    }

    fn mark_settled(&mut self) {
        self.is_settled = true;
        self.renewer = None;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.is_settled {
            return;
        }
        let message = match self.final_request.take() {
            Some(FinalRequest::Complete(message)) => {
                return self.complete_in_background(message, || {});
            }
            Some(FinalRequest::Abandon(message)) => message,
            None => {
                self.abandon_request(Effect::Unknown, "holder stopped before completing the work")
            }
        };
        let abandoning = abandon(self.client.clone(), message);
        self.client.in_background(abandoning);
    }
}

fn hash(parts: &[&[u8]]) -> String {
    let mut digest = Sha256::new();
    for part in parts {
        // Length prefixes keep the boundaries between parts unambiguous.
        let length = u64::try_from(part.len()).expect("usize fits in u64");
        digest.update(length.to_be_bytes());
        digest.update(part);
    }
    hex(&digest.finalize())
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse_renewal(response: proto::RenewClaimResponse) -> Result<Renewal, Failure> {
    use proto::renew_claim_response::Outcome;
    let (renewed, lost) = match response.outcome {
        Some(Outcome::Renewed(renewed)) => (Some(renewed), None),
        Some(Outcome::Lost(lost)) => (None, Some(lost)),
        None => (None, None),
    };
    Renewal::from_outcome(renewed, lost).ok_or_else(|| Failure::unknown_outcome("RenewClaim"))
}
