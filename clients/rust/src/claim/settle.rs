//! Completes or abandons a claim, in the background if its guard is dropped.

use crate::backoff::{Backoff, MAX_BACKOFF};
use crate::effects::progress::Unresolved;
use crate::pending_grant::DEFAULT_LEASE;
use crate::proto::{self, AbandonEffect};
use crate::request::without_credentials;
use crate::{Claim, Client, Completion, Effect, Failure, FailureKind, Loss, Response, time};
use std::time::Duration;
use tokio::time::Instant;

/// How long a failed Complete is retried, as in the other languages' clients.
const RETRY_FOR: Duration = Duration::from_secs(600);

/// The request with which the holder ends a claim.
#[derive(Debug)]
pub(super) enum FinalRequest {
    Complete(proto::CompleteRequest),
    Abandon(proto::AbandonRequest),
}

impl Claim {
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
            response: completion.response.map(|it| without_credentials(it.into())),
            retention: completion.retention.map(time::to_wire),
            response_retention: completion.response_retention.map(time::to_wire),
            receipt: self.granted.receipt.clone(),
        };
        self.final_request = Some(FinalRequest::Complete(message.clone()));
        let may_have_stored = std::mem::replace(&mut self.may_have_stored, true);
        let result = self.client.rpc().complete(message).await;
        if result.as_ref().is_err_and(Failure::nothing_happened) {
            self.may_have_stored = may_have_stored;
        }
        let outcome = match result?.outcome {
            Some(Outcome::Completed(_)) => Ok(()),
            Some(Outcome::Lost(lost)) if lost.completed_by_holder() && !may_have_stored => Ok(()),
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

    /// Retries for [`RETRY_FOR`], or for one lease or the call timeout if that is longer. Renewal
    /// continues meanwhile, because a takeover would run the work again.
    ///
    /// `on_overdue` does not wait for the last retry: an outage blocks the key after one lease, and
    /// the process may exit before the retries end.
    fn complete_in_background(
        &mut self,
        message: proto::CompleteRequest,
        on_overdue: impl FnOnce() + Send + 'static,
    ) {
        let lease = self.message.lease;
        let lease = lease.map_or(DEFAULT_LEASE, |lease| time::from_wire(Some(lease)));
        let overdue = time::later(Instant::now(), lease.max(self.client.call_timeout));
        let deadline = overdue.max(Instant::now() + RETRY_FOR);
        let mut completing = Box::pin(complete(self.client.clone(), message, deadline));
        let renewer = self.renewer.take();
        self.client.in_background(async move {
            let in_time = tokio::time::timeout_at(overdue, &mut completing).await;
            if !matches!(in_time, Ok(true)) {
                on_overdue();
            }
            if in_time.is_err() {
                completing.await;
            }
            drop(renewer);
        });
    }

    /// Like dropping the claim after a failed Complete, but reports if retries fail for a lease.
    #[cfg(feature = "tower")]
    pub(crate) fn keep_completing(&mut self, on_overdue: impl FnOnce() + Send + 'static) {
        if let Some(FinalRequest::Complete(message)) = self.final_request.take() {
            self.complete_in_background(message, on_overdue);
            self.mark_settled();
        }
    }

    /// Lets the lease expire. The claim can still be completed until it is taken over or resolved.
    pub(crate) fn stop_renewing(&mut self) {
        self.renewer = None;
    }

    fn mark_settled(&mut self) {
        self.is_settled = true;
        self.stop_renewing();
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
            None if (self.renewer.as_ref()).is_some_and(|it| it.stop.is_cancelled()) => return,
            None => {
                self.abandon_request(Effect::Unknown, "holder stopped before completing the work")
            }
        };
        let abandoning = abandon(self.client.clone(), message);
        self.client.in_background(abandoning);
    }
}

pub(super) async fn abandon(client: Client, message: proto::AbandonRequest) {
    if let Err(failure) = client.rpc().abandon(message).await {
        tracing::debug!(%failure, "failed to abandon claim");
    }
}

/// Returns whether the server gave an outcome. Failures are logged because the caller is gone.
async fn complete(client: Client, message: proto::CompleteRequest, deadline: Instant) -> bool {
    let retry_for = deadline.saturating_duration_since(Instant::now());
    let result = client.complete_with_retries(message, retry_for).await;
    match &result {
        Ok(Ok(())) => {}
        Ok(Err(loss)) => {
            tracing::warn!(loss = loss.detail, "work finished, but its claim was lost")
        }
        Err(failure) => tracing::warn!(%failure, "work finished, but storing its result failed"),
    }
    result.is_ok()
}

impl Client {
    /// Like [`Client::complete`], but retries after any failure for `retry_for`. If the server
    /// rejects the response, completes the claim without it, so that the work does not run again.
    ///
    /// # Errors
    ///
    /// Returns the last failure if the server gave no outcome in time.
    pub async fn complete_with_retries(
        &self,
        mut message: proto::CompleteRequest,
        retry_for: Duration,
    ) -> Result<Result<(), Loss>, Failure> {
        use proto::complete_response::Outcome;
        let deadline = time::later(Instant::now(), retry_for);
        let without_response = proto::CompleteRequest {
            response: None,
            retention: None,
            response_retention: None,
            ..message.clone()
        };
        let mut backoff = Backoff::default();
        loop {
            let failure = match self.complete(message.clone()).await.map(|it| it.outcome) {
                Ok(Some(Outcome::Completed(_))) => return Ok(Ok(())),
                Ok(Some(Outcome::Lost(lost))) if lost.completed_by_holder() => return Ok(Ok(())),
                Ok(Some(Outcome::Lost(lost))) => return Ok(Err(lost.into())),
                Ok(None) => Failure::unknown_outcome("Complete"),
                Err(failure) => failure,
            };
            let is_rejected = failure.kind == FailureKind::Invalid;
            if is_rejected && message != without_response {
                tracing::error!(%failure, "a result was rejected; completing without it");
                message.clone_from(&without_response);
                continue;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            match backoff.next(failure.retry_after, left, MAX_BACKOFF) {
                Some(pause) if !is_rejected => tokio::time::sleep(pause).await,
                _ => return Err(failure),
            }
        }
    }
}
