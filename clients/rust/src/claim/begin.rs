//! Claims an idempotency key.

use super::settle::abandon;
use crate::pending_grant::{PendingGrant, WaitBudget, is_stale};
use crate::proto::claim_response::Outcome;
use crate::proto::{self, AbandonEffect};
use crate::request::without_credentials;
use crate::{Claim, Client, Failure, Loss, Request, time};
use std::time::Duration;
use tokio::time::Instant;

/// The outcome of [`Client::begin`].
#[derive(Debug)]
#[must_use = "the claim may have been refused, and dropping a granted one abandons it"]
#[expect(
    clippy::large_enum_variant,
    reason = "short-lived; boxing would add an allocation to the common case"
)]
pub enum Attempt {
    /// The claim was granted. Do the work, then complete or abandon it.
    Claimed(Claim),
    /// Another caller holds the claim.
    InFlight(proto::InFlight),
    /// The work was already completed.
    Replay(proto::Replay),
    /// The key was used with a different request.
    Mismatch(proto::Mismatch),
    /// A previous holder may have done the work. An operator must resolve the claim.
    Uncertain(proto::Uncertain),
    /// The caller-supplied token is spent.
    Lost(Loss),
}

impl Client {
    /// Claims a key. A granted [`Claim`] is renewed in the background until it is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the request has no policy, is rejected or times out. Any undelivered grant is
    /// abandoned in the background, unless [`Request::token`] was set.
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
        mut on_wait: impl FnMut(&proto::InFlight) + Send,
    ) -> Result<Attempt, Failure> {
        request.check()?;
        let mut message = request.message.clone();
        if message.holder.is_empty() {
            message.holder = crate::internal::default_holder();
        }
        let is_generated_token = message.claim_token.is_empty();
        if is_generated_token {
            message.claim_token = self.new_token();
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
            let result = pending.rpc(&client).claim(message.clone()).await;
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
                    on_wait(&in_flight);
                    wait.pause(in_flight.retry_after).await;
                    continue;
                }
                Some(Outcome::InFlight(in_flight)) => Attempt::InFlight(in_flight),
                Some(Outcome::Replay(mut replay)) => {
                    if !request.replays_credentials {
                        replay.response = replay.response.map(without_credentials);
                    }
                    Attempt::Replay(replay)
                }
                Some(Outcome::Mismatch(mismatch)) => Attempt::Mismatch(mismatch),
                Some(Outcome::Uncertain(uncertain)) => Attempt::Uncertain(uncertain),
                Some(Outcome::Lost(lost)) => Attempt::Lost(lost.into()),
                None => return Err(Failure::unknown_outcome("Claim")),
            };
            pending.disarm();
            return Ok(attempt);
        }
    }
}

impl Claim {
    /// Frees the key in the background, as if it had never been granted. Use it only if the work
    /// has not started.
    pub fn roll_back(&self) {
        self.lease_handle().leave();
        let abandoning = abandon(self.client.clone(), rollback_request(&self.message));
        self.client.in_background(abandoning);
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
