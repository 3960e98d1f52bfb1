//! Runs the handler, and completes or abandons its claim before the caller sees the response.

use super::buffer::{Buffer, next_chunk};
use super::claimed::State;
use super::host::Host;
use super::problem::{
    IN_FLIGHT, LOST, MISMATCH, NOT_STORED, Problem, RESPONSE_GONE, UPSTREAM_FAILED,
};
use super::{Claimed, IdempotencyLayer, identity, redirect, stored, timeouts};
use crate::effects::progress::Unresolved;
use crate::effects::{EffectError, RETRY_AFTER};
use crate::internal::headers::remove_if;
use crate::proto;
use crate::{Attempt, Claim, Client, Effect, Failure, FailureKind, Loss, Policy};
use axum::body::{Body, Bytes};
use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};
use http::{Response, response};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

/// How long the rest of an oversized response is still read after its caller has disconnected.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Execution {
    pub(super) client: Client,
    pub(super) claim: Claim,
    pub(super) handle: Claimed,
    /// Reserved for the response.
    pub(super) buffer: Buffer,
    /// The request's `Accept-Encoding`.
    pub(super) accepted: Vec<String>,
    pub(super) url: String,
    pub(super) host: Option<Host>,
}

/// The result of completing a claim.
enum Completion {
    Stored,
    /// Another attempt completed the key first.
    Superseded(crate::proto::Replay),
    Lost(Loss),
    /// The client keeps trying in the background.
    Pending(Failure),
}

impl Execution {
    pub(super) async fn run<E: 'static>(
        self,
        layer: &IdempotencyLayer,
        handler: impl Future<Output = Result<Response<Body>, E>>,
        caller_gone: oneshot::Receiver<()>,
    ) -> Result<Response<Body>, E> {
        let Self {
            client,
            mut claim,
            handle,
            mut buffer,
            accepted,
            url,
            host,
        } = self;
        let host = host.as_ref();
        let work = AssertUnwindSafe(async {
            let (head, body) = handler.await?.into_parts();
            Ok((head, fill(&mut buffer, body, layer.max_response).await))
        });
        let expire_if_overdue = async {
            let _ = caller_gone.await;
            tokio::time::sleep(layer.late_response_timeout).await;
            Box::pin(timeouts::retry_forbid_takeover(&client, &claim)).await;
            // Unlike abandoning, this still lets a late response complete the claim.
            claim.stop_renewing();
            handle.state().mark_uncertain = true;
            let state = *handle.state();
            report_unknown(layer, &claim, state, "the handler is overdue");
            std::future::pending().await
        };
        let result = tokio::select! {
            result = work.catch_unwind() => result,
            never = expire_if_overdue => never,
        };
        if handle.state().nested_calls > 0
            || matches!(&result, Ok(Err(error)) if timeouts::is_timeout(error))
        {
            handle.set_possible_effect();
            handle.set_timed_out();
        }
        let state = *handle.state();
        if let Some(unresolved) = claim.end_steps() {
            let problem = abandon_unresolved(layer, claim, state, &unresolved).await;
            return match unresolved.keeps_failure().then_some(result) {
                Some(Ok(Ok((head, Ok(overflow))))) if head.status.is_server_error() => {
                    let body = resume(&client, buffer.freeze(), overflow);
                    Ok(Response::from_parts(head, body))
                }
                Some(Ok(Err(error))) => Err(error),
                Some(Err(panic)) => resume_unwind(panic),
                _ => Ok(layer.refuse(problem)),
            };
        }
        let frees = |head: &_| abandonment(layer, state, &url, head) == Some(true);
        let (head, overflow) = match result {
            Ok(Ok((head, Ok(overflow)))) => (head, overflow),
            // A server that refuses an upload without reading it resets the connection.
            Ok(Ok((mut head, Err(_)))) if frees(&head) => {
                remove_if(&mut head.headers, |name| name.starts_with("content-"));
                buffer.clear();
                (head, None)
            }
            Ok(Ok((_, Err(problem)))) => {
                abandon(layer, claim, state, "the response was cut off").await;
                return Ok(layer.refuse(problem));
            }
            Ok(Err(error)) => {
                let reason = state.failure.unwrap_or("the handler failed");
                abandon(layer, claim, state, reason).await;
                return Err(error);
            }
            Err(panic) => {
                abandon(layer, claim, state, "the handler panicked").await;
                resume_unwind(panic)
            }
        };
        let start = buffer.freeze();

        if let Some(no_effect) = abandonment(layer, state, &url, &head) {
            let reason = format!("status {}", head.status.as_u16());
            abandon(layer, claim, State { no_effect, ..state }, &reason).await;
            if no_effect && matches!(head.status.as_u16(), 307 | 308) {
                let retention = layer.response_retention;
                redirect::store(&client, handle.message(), &url, host, &head, retention).await;
            }
            return Ok(Response::from_parts(head, resume(&client, start, overflow)));
        }
        let record = stored::record(layer, &head, overflow.is_none().then_some(&start));
        let record = record.map(|record| Host::mark(host, record));
        let is_oversized = overflow.is_some();
        let body = resume(&client, start, overflow);
        let problem = match complete(layer, &client, claim, state, record).await {
            Completion::Stored => return Ok(Response::from_parts(head, body)),
            Completion::Pending(failure) if layer.fail_open && !state.fail_closed => {
                layer.report(NOT_STORED.kind, Some(&failure.to_string()));
                return Ok(Response::from_parts(head, body));
            }
            // Like the other languages' middleware, which has sent the status by now.
            Completion::Pending(failure) if is_oversized => {
                layer.report(NOT_STORED.kind, Some(&failure.to_string()));
                let aborted = stream::iter([Err::<Bytes, _>(failure)]);
                return Ok(Response::from_parts(head, Body::from_stream(aborted)));
            }
            Completion::Pending(failure) => NOT_STORED.caused_by(failure),
            Completion::Lost(loss) => LOST.caused_by(loss),
            Completion::Superseded(replay) => {
                drop(body);
                layer.report(LOST.kind, Some("another attempt completed the key first"));
                let replaying = async {
                    let buffer = Buffer::new(&layer.memory, 0)?;
                    stored::replay(layer, replay.response, &accepted, host, buffer).await
                };
                return Ok(replaying
                    .await
                    .unwrap_or_else(|problem| layer.refuse(problem)));
            }
        };
        Ok(layer.refuse(problem))
    }
}

/// Buffers up to `limit` bytes. If there are more, returns the chunk that did not fit and the rest.
pub(super) async fn fill(
    buffer: &mut Buffer,
    mut body: Body,
    limit: usize,
) -> Result<Option<(Bytes, Body)>, Problem> {
    while let Some(chunk) = next_chunk(&mut body).await {
        let chunk = chunk.map_err(|error| UPSTREAM_FAILED.caused_by(error))?;
        if buffer.len() + chunk.len() > limit || buffer.push(&chunk).is_err() {
            return Ok(Some((chunk, body)));
        }
    }
    Ok(None)
}

/// Reassembles a body after [`fill`]. The rest is read even if the caller disconnects, because the
/// handler may still be working.
pub(super) fn resume(client: &Client, start: Bytes, overflow: Option<(Bytes, Body)>) -> Body {
    let Some((chunk, mut rest)) = overflow else {
        return start.into();
    };
    let (sender, receiver) = mpsc::channel(1);
    client.in_background(async move {
        let forwarding = async {
            while let Some(chunk) = next_chunk(&mut rest).await {
                let is_error = chunk.is_err();
                let _ = sender.send(chunk).await;
                if is_error {
                    break;
                }
            }
        };
        tokio::select! {
            () = forwarding => {}
            () = sender.closed().then(|()| tokio::time::sleep(DISCARD_TIMEOUT)) => {}
        }
    });
    Body::from_stream(stream::iter([Ok(start), Ok(chunk)]).chain(ReceiverStream::new(receiver)))
}

/// Returns `None` if the response is to be stored, and otherwise whether the attempt had no effect.
fn abandonment(
    layer: &IdempotencyLayer,
    state: State,
    url: &str,
    head: &response::Parts,
) -> Option<bool> {
    let (status, code) = (head.status, head.status.as_u16());
    let has_defaults =
        layer.frees_defaults || layer.store_status.is_none() && layer.free_status.is_none();
    let is_refusal = match &layer.free_status {
        _ if state.custom_statuses => false,
        Some(select) if IdempotencyLayer::can_free(code) && select(status) => true,
        _ => has_defaults && (matches!(code, 401 | 429) || redirect::is_routing(url, head)),
    };
    if is_refusal && !state.possible_effect || state.no_effect && code >= 400 {
        return Some(true);
    }
    let is_stored = match &layer.store_status {
        Some(select) => select(status),
        None => (200..500).contains(&code) && !matches!(code, 408 | 409 | 425 | 429),
    };
    (!is_stored).then_some(state.no_effect)
}

/// After a timeout, this makes the key uncertain under either policy.
pub(super) async fn abandon(
    layer: &IdempotencyLayer,
    claim: Claim,
    mut state: State,
    reason: &str,
) {
    if state.timed_out && !state.no_effect {
        state.mark_uncertain = true;
        if timeouts::forbid_takeover(&layer.client, &claim)
            .await
            .is_err()
        {
            let (client, layer, reason) = (&layer.client, layer.clone(), reason.to_owned());
            return client.in_background(async move {
                timeouts::retry_forbid_takeover(&layer.client, &claim).await;
                send_abandon(&layer, claim, state, &reason).await;
            });
        }
    }
    send_abandon(layer, claim, state, reason).await;
}

/// If this fails, the lease expires and the policy applies.
async fn send_abandon(layer: &IdempotencyLayer, claim: Claim, state: State, reason: &str) {
    let view = claim.view();
    let result = match (state.no_effect, state.has_checkpoint) {
        (true, true) => claim.hand_off(reason).await,
        (true, false) => claim.abandon(Effect::None, reason).await,
        (false, _) => claim.abandon(Effect::Unknown, reason).await,
    };
    match result {
        Ok(Ok(())) if !state.no_effect => report_unknown(layer, &view, state, reason),
        Ok(_) => {}
        Err(failure) => {
            tracing::debug!(%failure, "failed to abandon claim");
            report_unknown(
                layer,
                &view,
                state,
                &format!("{reason}, and Abandon failed"),
            );
        }
    }
}

/// Returns the problem that replaces the handler's response.
pub(super) async fn abandon_unresolved(
    layer: &IdempotencyLayer,
    claim: Claim,
    mut state: State,
    unresolved: &Unresolved,
) -> Problem {
    for error in unresolved.errors.iter().filter(|error| error.is_pending()) {
        layer.report("call-pending", Some(&error.to_string()));
    }
    state.no_effect = unresolved.effect == Effect::None;
    abandon(layer, claim, state, Unresolved::REASON).await;
    match unresolved.error() {
        EffectError::Mismatch => MISMATCH,
        error if error.is_pending() => IN_FLIGHT.retry_after(RETRY_AFTER),
        error => IN_FLIGHT.retry_after(RETRY_AFTER).caused_by(error),
    }
}

/// Logs and counts a claim that ends without a result, if that blocks its key. Like the server's
/// logs, this identifies the key by the hash that `claimlock log-hash` prints.
fn report_unknown(layer: &IdempotencyLayer, claim: &Claim, state: State, reason: &str) {
    let message = claim.request();
    if state.mark_uncertain || message.on_lease_over() == proto::LeaseOverPolicy::MarkUncertain {
        let subject = subject(layer, &message.scope, &message.key);
        let (outcome, fencing_token) = ("left-uncertain", claim.fencing_token());
        tracing::warn!(
            outcome,
            subject,
            fencing_token,
            reason,
            "key left uncertain; retries get 409 until it is resolved"
        );
        layer.report(outcome, None);
    }
}

async fn complete(
    layer: &IdempotencyLayer,
    client: &Client,
    mut claim: Claim,
    state: State,
    record: Option<crate::Response>,
) -> Completion {
    let loss = match store(layer, &mut claim, state, record.clone()).await {
        Completion::Lost(loss) => loss,
        completion => return completion,
    };
    let mut again = crate::Request {
        message: claim.request().clone(),
        ..Default::default()
    };
    if state.mark_uncertain {
        again = again.on_lease_over(Policy::MarkUncertain);
    }
    match client.with_load_shedding(false).begin(&again).await {
        // The server had no record of the key, so there is no competing result.
        Ok(Attempt::Claimed(mut claim)) => store(layer, &mut claim, state, record).await,
        Ok(Attempt::Replay(replay)) => Completion::Superseded(replay),
        _ => Completion::Lost(loss),
    }
}

async fn store(
    layer: &IdempotencyLayer,
    claim: &mut Claim,
    state: State,
    record: Option<crate::Response>,
) -> Completion {
    let retention = layer.response_retention.filter(|_| record.is_some());
    let retry = retention
        .filter(|r| !r.is_zero())
        .and_then(|_| record.clone());
    let mut result = claim.complete(record, retention).await;
    if retry.is_some() && matches!(&result, Err(failure) if failure.kind == FailureKind::Invalid) {
        // The retention may be above the server's maximum. The key's own is then shorter.
        result = claim.complete(retry, None).await;
    }
    if let Err(failure) = &result
        && failure.kind == FailureKind::Invalid
    {
        // The server rejected the response. Complete without it to prevent re-execution.
        layer.report(RESPONSE_GONE.kind, Some(&failure.to_string()));
        result = claim.complete(None, None).await;
    }
    match result {
        Ok(Ok(())) => Completion::Stored,
        Ok(Err(loss)) => Completion::Lost(loss),
        Err(failure) => {
            let (layer, view) = (layer.clone(), claim.view());
            claim.keep_completing(move || report_unknown(&layer, &view, state, "Complete failed"));
            Completion::Pending(failure)
        }
    }
}

/// The hash that identifies a key in logs, as `claimlock log-hash` prints it.
pub(super) fn subject(layer: &IdempotencyLayer, scope: &str, key: &str) -> String {
    let tenant = match layer.client.shared.tenant.as_str() {
        "" => "default",
        tenant => tenant,
    };
    identity::hex_digest(&[tenant, scope, key].join("\0"))[..16].to_owned()
}
