//! The low-level RPC methods, with deadlines and retries.

use crate::backoff::{RetrySchedule, attempt_deadline};
use crate::credential::{TRACE_HEADERS, TraceHeaders};
use crate::failure::{Failure, FailureKind};
use crate::limiter::{Limiter, Slot};
use crate::proto;
use crate::proto::admin_service_client::AdminServiceClient;
use crate::proto::coordination_service_client::CoordinationServiceClient;
use crate::proto::data_loss_service_client::DataLossServiceClient;
use crate::proto::pipeline_request::Call;
use crate::proto::pipeline_response::Result as Outcome;
use crate::transport::{Channel, MAX_MESSAGE};
use crate::{Client, time};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const NO_RESPONSE: &str = "server overloaded: no response; retry with the same token";

/// The result of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// Whether the server is ready to handle requests.
    pub serving: bool,
    /// The server's version, if reported.
    pub version: Option<String>,
}

/// The implementation of a [`Client`]'s RPC methods, which can report whether a request was sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rpc<'a> {
    pub(crate) client: &'a Client,
    /// Set before the first attempt, and after any wait for a slot.
    pub(crate) was_sent: Option<&'a AtomicBool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Grant,
    Renewal,
    Other,
}

/// Defines one method per RPC. An empty tenant in the request is replaced with the client's.
macro_rules! calls {
    ($($(#[$doc:meta])* $method:ident($request:ident) -> $response:ident at $service:ident $(or $call:ident)? $(+ $wait:ident)?;)+) => {
        impl Client {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                ///
                /// Fails if the request is rejected, or does not succeed before its deadline.
                pub async fn $method(&self, request: proto::$request) -> Result<proto::$response, Failure> {
                    self.rpc().$method(request).await
                }
            )+
        }

        impl Rpc<'_> {
            $(
                #[doc = concat!("Sends a `", stringify!($request), "`.")]
                pub(crate) async fn $method(self, mut request: proto::$request) -> Result<proto::$response, Failure> {
                    let client = self.client;
                    if request.tenant.is_empty() {
                        request.tenant.clone_from(&client.shared.tenant);
                    }
                    let waits = Duration::ZERO $(+ time::from_wire(request.$wait))?;
                    let set_wait = |_request: &mut proto::$request, _left: Duration| {
                        $(_request.$wait = (!_left.is_zero()).then(|| time::to_wire(_left));)?
                    };
                    // Admin calls have no token, so repeating a slow one could hit the next holder.
                    let has_token = stringify!($service) == "CoordinationServiceClient";
                    let purpose = match stringify!($method) {
                        "claim" | "acquire_lock" => Purpose::Grant,
                        "renew_claim" | "renew_lock" => Purpose::Renewal,
                        _ => Purpose::Other,
                    };
                    client.call(waits, has_token, purpose, request, set_wait, |deadline, bypass, request| async move {
                        if let Some(was_sent) = self.was_sent {
                            was_sent.store(true, Ordering::Relaxed);
                        }
                        let _wait = Duration::ZERO $(+ time::from_wire(request.$wait))?;
                        let service = stringify!($service).trim_end_matches("Client");
                        let (span, trace) = client.start_span(service, stringify!($request).trim_end_matches("Request"));
                        $(let started = Instant::now();
                        if bypass.is_none() && let Some(response) = client.call_pipelined(deadline, &trace, || Call::$call(request.clone())).await {
                            return match span.end(response)? {
                                Outcome::$call(response) => Ok(response),
                                _ => Err(Failure::unknown_outcome(stringify!($method))),
                            };
                        }
                        // Deduct any time spent waiting on the pipeline.
                        let mut request = request;
                        if client.shared.pipeline.is_some() && !_wait.is_zero() {
                            set_wait(&mut request, _wait.saturating_sub(started.elapsed()));
                        })?
                        let response = client.call_unary(deadline, _wait, bypass, trace, request, |channel, request| async move {
                            let mut stub = $service::new(channel)
                                .max_decoding_message_size(MAX_MESSAGE)
                                .max_encoding_message_size(MAX_MESSAGE);
                            stub.$method(request).await
                        });
                        span.end(response.await).map(Response::into_inner)
                    })
                    .await
                }
            )+
        }
    };
}

calls! {
    /// Claims a key.
    claim(ClaimRequest) -> ClaimResponse at CoordinationServiceClient or Claim + wait;
    /// Extends the lease on a claim.
    renew_claim(RenewClaimRequest) -> RenewClaimResponse at CoordinationServiceClient or RenewClaim;
    /// Stores the result of the work.
    complete(CompleteRequest) -> CompleteResponse at CoordinationServiceClient or Complete;
    /// Abandons a claim.
    abandon(AbandonRequest) -> AbandonResponse at CoordinationServiceClient or Abandon;
    /// Acquires a lock.
    acquire_lock(AcquireLockRequest) -> AcquireLockResponse at CoordinationServiceClient or AcquireLock + wait;
    /// Extends the lease on a lock.
    renew_lock(RenewLockRequest) -> RenewLockResponse at CoordinationServiceClient or RenewLock;
    /// Releases a lock.
    release_lock(ReleaseLockRequest) -> ReleaseLockResponse at CoordinationServiceClient or ReleaseLock;
    /// Moves a held lock to a new token.
    transfer_lock(TransferLockRequest) -> TransferLockResponse at CoordinationServiceClient;
    /// Returns a lock's exclusive holder, optionally waiting for it to change.
    watch_lock(WatchLockRequest) -> WatchLockResponse at CoordinationServiceClient + wait;
    /// Inspects a claim (admin API).
    get_claim(GetClaimRequest) -> GetClaimResponse at AdminServiceClient;
    /// Lists one page of claims (admin API).
    list_claims(ListClaimsRequest) -> ListClaimsResponse at AdminServiceClient;
    /// Resolves a claim that has no active holder (admin API).
    resolve_claim(ResolveClaimRequest) -> ResolveClaimResponse at AdminServiceClient;
    /// Returns a claim with its etag (admin API).
    inspect_claim(InspectClaimRequest) -> InspectClaimResponse at AdminServiceClient;
    /// Lists one page of uncertain claims with their etags (admin API).
    list_uncertain_claims(ListUncertainClaimsRequest) -> ListUncertainClaimsResponse at AdminServiceClient;
    /// Resolves or extends a claim if its etag still matches (admin API).
    resolve_inspected_claim(ResolveInspectedClaimRequest) -> ResolveInspectedClaimResponse at AdminServiceClient;
    /// Ends a running claim (admin API).
    end_claim(EndClaimRequest) -> EndClaimResponse at AdminServiceClient;
    /// Inspects a lock (admin API).
    get_lock(GetLockRequest) -> GetLockResponse at AdminServiceClient;
    /// Lists one page of locks (admin API).
    list_locks(ListLocksRequest) -> ListLocksResponse at AdminServiceClient;
    /// Lists the first waiters of a lock (admin API).
    list_lock_waiters(ListLockWaitersRequest) -> ListLockWaitersResponse at AdminServiceClient;
    /// Returns the roles of the client's credential (admin API).
    get_credential(GetCredentialRequest) -> GetCredentialResponse at AdminServiceClient;
    /// Forcibly releases a lock (admin API).
    force_release_lock(ForceReleaseLockRequest) -> ForceReleaseLockResponse at AdminServiceClient;
    /// Lists the recorded data losses (admin API).
    list_data_losses(ListDataLossesRequest) -> ListDataLossesResponse at DataLossServiceClient;
    /// Acknowledges a recorded data loss (admin API).
    acknowledge_data_loss(AcknowledgeDataLossRequest) -> AcknowledgeDataLossResponse at DataLossServiceClient;
}

impl Client {
    pub(crate) fn rpc(&self) -> Rpc<'_> {
        Rpc {
            client: self,
            was_sent: None,
        }
    }

    /// Returns the server's readiness and version.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable.
    pub async fn health(&self) -> Result<Health, Failure> {
        Ok(self.health_with_metadata().await?.0)
    }

    /// For `claimlock doctor`.
    #[doc(hidden)]
    pub async fn health_with_metadata(&self) -> Result<(Health, MetadataMap), Failure> {
        let deadline = time::later(Instant::now(), self.call_timeout);
        let request = HealthCheckRequest::default();
        let response = self.call_unary(
            deadline,
            Duration::ZERO,
            None,
            self.trace_headers(),
            request,
            |channel, request| async move { HealthClient::new(channel).check(request).await },
        );
        let response = (response.await).map_err(|it| self.shared.mention_ignored_variables(it))?;
        if response.metadata().contains_key("claimlock-probe-port") {
            return Err(Failure::probe_port(self.endpoint()));
        }
        let version = response.metadata().get("claimlock-version");
        let health = Health {
            version: version.and_then(|version| Some(version.to_str().ok()?.to_owned())),
            serving: response.get_ref().status() == ServingStatus::Serving,
        };
        Ok((health, response.into_parts().0))
    }

    /// Retries until a response arrives, or the server has been unavailable or the tenant over
    /// quota for the call timeout. `waits` extends the deadline, and each retry requests only the
    /// remaining wait.
    async fn call<M: prost::Message + Clone, A, S>(
        &self,
        waits: Duration,
        times_out_attempts: bool,
        purpose: Purpose,
        mut message: M,
        set_wait: impl Fn(&mut M, Duration),
        try_once: impl Fn(Instant, Option<Channel>, M) -> S,
    ) -> Result<A, Failure>
    where
        S: Future<Output = Result<A, Failure>>,
    {
        let size = message.encoded_len();
        if size > MAX_MESSAGE {
            return Err(Failure::too_large(size));
        }
        let waits_until = time::later(Instant::now(), waits);
        let deadline = time::later(waits_until, self.call_timeout);
        let mut retries = RetrySchedule::new(self.call_timeout, deadline, !waits.is_zero());
        let (mut earlier, mut may_have_applied) = (None, false);
        let (may_grant, renews) = (purpose == Purpose::Grant, purpose == Purpose::Renewal);
        let _tracked = (!renews).then(|| self.shared.channels.track_call());
        let is_new_work = may_grant && waits.is_zero();
        let limiter = (is_new_work && self.sheds_load).then_some(&self.shared.limiter);
        let mut first_slot = match limiter {
            Some(_) => Some(self.admit(deadline).await.ok_or_else(Failure::shed)?),
            None => None,
        };
        let started = Instant::now();
        // Calls and pings that queue in an overloaded connection time out without a rejection.
        let explain = |failure: Failure| {
            let no_response = failure.kind == FailureKind::DeadlineExceeded
                || (failure.kind == FailureKind::Unavailable && !failure.is_from_server());
            match may_grant && no_response && self.shared.limiter.is_active() {
                true => Failure::overloaded(NO_RESPONSE),
                false => failure,
            }
        };
        loop {
            let tried = Instant::now();
            let slot = first_slot.take().or_else(|| limiter?.start(tried, false));
            let credential = self.shared.credential_generation();
            let limit = match waits.is_zero() && times_out_attempts {
                true => attempt_deadline(started, tried, deadline, size),
                false => deadline,
            };
            let bypass = renews.then(|| self.shared.channels.bypass()).flatten();
            let result = try_once(limit, bypass.clone(), message.clone()).await;
            let result = result.map_err(|failure| self.shared.mention_ignored_variables(failure));
            let is_overload = result.as_ref().is_err_and(Failure::is_overload);
            let is_timeout = matches!(&result, Err(it) if it.kind == FailureKind::DeadlineExceeded);
            match slot {
                Some(slot) if result.is_ok() => slot.on_response(Instant::now()),
                Some(slot) if is_overload => slot.on_overload(Instant::now()),
                Some(slot) if is_timeout => slot.on_timeout(Instant::now()),
                slot => drop(slot),
            }
            match result {
                Ok(response) => return Ok(response),
                Err(mut failure) if failure.is_retryable() => {
                    // Once a waiter has reached anything, it outlasts every outage.
                    let is_expected = match self.waits_through_outages {
                        true => failure.is_response() || retries.has_contact(),
                        false => failure.reason == "DRAINING",
                    };
                    if failure.kind == FailureKind::Unavailable && is_expected {
                        let delay = failure.retry_after.unwrap_or_default();
                        retries.record_contact(time::later(Instant::now(), delay));
                    }
                    let pause = retries.pause(tried, Instant::now(), failure.retry_after);
                    let has_budget =
                        || self.retries && (!is_overload || limiter.is_none_or(Limiter::may_retry));
                    let Some(pause) = pause.filter(|_| has_budget()) else {
                        failure.earlier_attempt_may_have_applied = may_have_applied;
                        return Err(explain(failure));
                    };
                    tracing::debug!(%failure, ?pause, "retrying request");
                    // A quota rejection has no effect, so it need not be remembered.
                    if failure.kind == FailureKind::Unavailable {
                        may_have_applied |= !failure.nothing_happened();
                        earlier = Some(failure);
                    }
                    tokio::time::sleep(pause).await;
                }
                // The request had no effect. Retry with the rotated credential.
                Err(failure)
                    if failure.kind == FailureKind::Unauthenticated
                        && self.shared.is_credential_rotated_since(credential) => {}
                Err(failure) if failure.kind == FailureKind::DeadlineExceeded => {
                    if !failure.is_from_server() {
                        match bypass {
                            Some(channel) => channel.retire(tried),
                            // The connection is merely busy, and replacing it would add load.
                            None if self.shared.limiter.is_active() => {}
                            None => self.shared.replace_silent(tried),
                        }
                    }
                    // An earlier attempt's error is more informative than the timeout.
                    let mut failure = earlier.take().unwrap_or(failure);
                    may_have_applied = true;
                    failure.earlier_attempt_may_have_applied = true;
                    // A proxy may report a timeout at once, so keep the backoff.
                    let pause = retries.pause(tried, Instant::now(), None);
                    let has_budget = || self.retries && limiter.is_none_or(Limiter::may_retry);
                    let Some(pause) = pause.filter(|_| limit < deadline && has_budget()) else {
                        return Err(explain(failure));
                    };
                    earlier = Some(failure);
                    tokio::time::sleep(pause).await;
                }
                Err(mut failure) => {
                    failure.earlier_attempt_may_have_applied = may_have_applied;
                    return Err(failure);
                }
            }
            if !waits.is_zero() {
                let left = waits_until.saturating_duration_since(Instant::now());
                set_wait(&mut message, left);
            }
        }
    }

    /// Returns a slot for new work, or `None` to shed it.
    async fn admit(&self, deadline: Instant) -> Option<Slot<'_>> {
        let limiter = &self.shared.limiter;
        match self.waits_for_slot {
            true => limiter.wait(deadline).await,
            false => limiter.start(Instant::now(), true),
        }
    }

    /// Makes one attempt over the pipeline. Returns `None` if a unary RPC must be used instead.
    async fn call_pipelined(
        &self,
        deadline: Instant,
        trace: &TraceHeaders,
        call: impl FnOnce() -> Call,
    ) -> Option<Result<Outcome, Failure>> {
        let pipeline = self.shared.pipeline.as_ref()?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let pending = pipeline.call(timeout, call(), trace.clone());
        let response = match tokio::time::timeout_at(deadline, pending).await {
            Ok(response) => response?,
            Err(_) => return Some(Err(Failure::deadline_exceeded(self.endpoint()))),
        };
        Some(match response {
            Ok(Outcome::Error(error)) => Err(error.into()),
            Ok(outcome) => Ok(outcome),
            Err(status) => Err(Failure::at(self.endpoint(), status)),
        })
    }

    async fn call_unary<M, A, S>(
        &self,
        deadline: Instant,
        wait: Duration,
        bypass: Option<Channel>,
        trace: TraceHeaders,
        message: M,
        send: impl Fn(Channel, Request<M>) -> S,
    ) -> Result<Response<A>, Failure>
    where
        S: Future<Output = Result<Response<A>, Status>>,
    {
        let mut request = Request::new(message);
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        self.shared.metadata.apply(request.metadata_mut());
        for (name, value) in TRACE_HEADERS.into_iter().zip(trace) {
            if let Some(value) = value {
                request.metadata_mut().insert(name, value);
            }
        }
        // Holding the `Arc` reserves a slot on that connection until the response arrives.
        let blocking_channel = (!wait.is_zero()).then(|| self.shared.channels.blocking_channel());
        let channel = match &blocking_channel {
            Some(channel) => Channel::clone(channel),
            None => bypass.unwrap_or_else(|| self.shared.channel()),
        };
        match tokio::time::timeout_at(deadline, send(channel, request)).await {
            Ok(Ok(response)) => Ok(response),
            // Some servers and proxies report an expired deadline as a cancellation.
            Ok(Err(status)) if status.code() != Code::Cancelled || Instant::now() < deadline => {
                Err(Failure::at(self.endpoint(), status))
            }
            _ => Err(Failure::deadline_exceeded(self.endpoint())),
        }
    }
}
