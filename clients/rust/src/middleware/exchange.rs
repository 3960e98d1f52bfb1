//! One request, up to the decision whether its handler runs.

use super::buffer::Buffer;
use super::execution::Execution;
use super::host::Host;
use super::problem::{IN_FLIGHT, LOST, MISCONFIGURED, MISMATCH, Problem, UNAVAILABLE, UNCERTAIN};
use super::{
    Claimed, IdempotencyLayer, form, identity, redirect, stored, timeouts, uploads, webhook,
};
use crate::proto::claim_request::Request as Content;
use crate::proto::{LeaseOverPolicy, Replay};
use crate::{Attempt, Claim, Client, FailureKind, time};
use axum::body::{Body, Bytes};
use http::header::CONTENT_TYPE;
use http::{Request, Response, request};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

#[expect(
    clippy::large_enum_variant,
    reason = "short-lived; boxing would add an allocation"
)]
enum Decision {
    Execute(Execution, Body),
    /// Call the handler without a claim of this layer.
    Pass(Body),
    Replay(Response<Body>),
}

pub(super) async fn serve<E: 'static, F>(
    layer: Arc<IdempotencyLayer>,
    request: Request<Body>,
    next: impl FnOnce(Request<Body>) -> F,
    caller_gone: oneshot::Receiver<()>,
) -> Result<Response<Body>, E>
where
    F: Future<Output = Result<Response<Body>, E>>,
{
    let (mut head, body) = request.into_parts();
    match decide(&layer, &head, body).await {
        Ok(Decision::Execute(execution, body)) => {
            head.extensions.insert(execution.handle.clone());
            execution
                .run(&layer, next(Request::from_parts(head, body)), caller_gone)
                .await
        }
        Ok(Decision::Pass(body)) => next(Request::from_parts(head, body)).await,
        Ok(Decision::Replay(response)) => Ok(response),
        Err(problem) => {
            // The refusal of a nested layer must not be stored or make the key uncertain.
            if let Some(outer) = head.extensions.get::<Claimed>() {
                let mut state = outer.state();
                state.no_effect |= !state.possible_effect;
            }
            Ok(layer.refuse(problem))
        }
    }
}

async fn decide(
    layer: &IdempotencyLayer,
    head: &request::Parts,
    body: Body,
) -> Result<Decision, Problem> {
    let mut request = layer.template.clone();
    request.message.key = identity::key(&head.headers)?;
    request.message.operation = identity::operation(head);
    if let Some(scope) = &layer.scope {
        request.message.scope = identity::scope(scope(head))?;
    }
    if let Some(outer) = head.extensions.get::<Claimed>() {
        join(layer, outer, &request).await?;
        return Ok(Decision::Pass(body));
    }
    let body = uploads::read(layer, body).await?;
    // Reserved now, because it is too late to refuse a request once its work is done.
    uploads::evict(layer, layer.max_response, Duration::ZERO);
    let buffer = Buffer::new(&layer.memory, layer.max_response)?;

    let client = layer.client.in_trace_of(&head.headers);
    let host = layer.is_gateway.then(|| Host::of(&head.headers));
    let Some(attempt) = claim(layer, &client, head, host.as_ref(), &body, request).await? else {
        return Ok(Decision::Pass(body.into()));
    };
    let accepted = stored::accepted_encodings(&head.headers);
    match verdict(layer, attempt).await? {
        Verdict::Run(claim) => {
            let handle = Claimed::new(&claim);
            let execution = Execution {
                client,
                claim,
                handle,
                buffer,
                accepted,
                url: redirect::request_url(head),
                host,
            };
            Ok(Decision::Execute(execution, body.into()))
        }
        Verdict::Replay(replay) => {
            let response =
                stored::replay(layer, replay.response, &accepted, host.as_ref(), buffer).await;
            response.map(Decision::Replay)
        }
    }
}

#[expect(
    clippy::large_enum_variant,
    reason = "short-lived; boxing would add an allocation"
)]
pub(super) enum Verdict {
    Run(Claim),
    Replay(Replay),
}

pub(super) async fn verdict(
    layer: &IdempotencyLayer,
    attempt: Attempt,
) -> Result<Verdict, Problem> {
    match attempt {
        Attempt::Claimed(claim)
            if claim.valid_until() <= tokio::time::Instant::now().into_std() =>
        {
            let _ = claim
                .hand_off("the lease expired before the work started")
                .await;
            Err(UNAVAILABLE.caused_by("the lease expired before the work started"))
        }
        Attempt::Claimed(claim) => {
            layer.report("claimed", None);
            Ok(Verdict::Run(claim))
        }
        Attempt::Replay(replay) => Ok(Verdict::Replay(replay)),
        Attempt::InFlight(held) => Err(IN_FLIGHT.retry_after(time::from_wire(held.retry_after))),
        Attempt::Mismatch(_) => Err(MISMATCH),
        Attempt::Uncertain(_) => Err(UNCERTAIN),
        Attempt::Lost(loss) => Err(LOST.caused_by(loss)),
    }
}

/// Claims the key with the fingerprint of `body`. Returns `None` to fail open.
async fn claim(
    layer: &IdempotencyLayer,
    client: &Client,
    head: &request::Parts,
    host: Option<&Host>,
    body: &Bytes,
    mut request: crate::Request,
) -> Result<Option<Attempt>, Problem> {
    let content_type = head
        .headers
        .get(CONTENT_TYPE)
        .map_or(&[][..], |value| value.as_bytes());
    let form = form::digest(content_type, body).map(|digest| Content::Fingerprint(digest.into()));
    let is_form = form.is_some();
    request.message.request = form.or_else(|| Some(identity::content(content_type, body)));
    match begin(layer, client, &request).await? {
        Some(Attempt::Mismatch(first)) if first.operation != request.message.operation => {
            let redirect = redirect::find(client, &request.message).await?;
            Ok(Some(
                redirect.map_or(Attempt::Mismatch(first), Attempt::Replay),
            ))
        }
        Some(Attempt::Replay(first))
            if first
                .response
                .as_ref()
                .is_some_and(|it| Host::differs(host, it)) =>
        {
            let redirect = redirect::find(client, &request.message).await?;
            Ok(Some(Attempt::Replay(redirect.unwrap_or(first))))
        }
        // Release 0.1.0 compares a form's raw bytes. The key is in use, so this cannot fail open.
        Some(Attempt::Mismatch(_)) if is_form => {
            request.message.request = Some(identity::content(content_type, body));
            Ok(Some(client.begin(&request).await?))
        }
        attempt => Ok(attempt),
    }
}

/// Sends the claim, unless the server is known to be unavailable. Returns `None` to fail open.
pub(super) async fn begin(
    layer: &IdempotencyLayer,
    client: &Client,
    request: &crate::Request,
) -> Result<Option<Attempt>, Problem> {
    if layer.breaker.is_outage(client, &request.message).await {
        let cause = "the server is still unavailable";
        if !layer.fail_open {
            return Err(UNAVAILABLE.caused_by(cause));
        }
        layer.report(UNAVAILABLE.kind, Some(cause));
        layer.report("failed-open", None);
        return Ok(None);
    }
    let mut is_in_flight = false;
    let mut attempt = client.begin_with(request, |_| is_in_flight = true).await;
    // The retention of an unverified event is ours, so it must adapt to the server.
    if layer.webhook.is_some()
        && let Some(limit) = attempt.as_ref().err().and_then(webhook::retention_limit)
    {
        let request = request.clone().retention(limit);
        attempt = client.begin_with(&request, |_| is_in_flight = true).await;
    }
    layer.breaker.record(&attempt);
    match attempt {
        Err(failure) if layer.fail_open && !is_in_flight && may_fail_open(&failure) => {
            let problem = Problem::from(failure);
            layer.report(problem.kind, problem.cause.as_deref());
            layer.report("failed-open", None);
            Ok(None)
        }
        attempt => Ok(Some(attempt?)),
    }
}

/// Excludes the failures that a caller can provoke, or that show that the key is in use.
fn may_fail_open(failure: &crate::Failure) -> bool {
    use FailureKind as Kind;
    !failure.is_overload()
        && !matches!(
            failure.kind,
            Kind::Invalid | Kind::Quota | Kind::ResponseLost | Kind::SealingKeyGone | Kind::Defect
        )
}

/// Applies a nested layer's stricter settings to the outer layer's claim.
async fn join(
    layer: &IdempotencyLayer,
    outer: &Claimed,
    inner: &crate::Request,
) -> Result<(), Problem> {
    let (held, inner) = (outer.message(), &inner.message);
    if (&held.scope, &held.key) != (&inner.scope, &inner.key) {
        // The outer layer replays first, so it could send one user's response to another.
        return Err(MISCONFIGURED.caused_by("nested idempotency layers must use the same scope"));
    }
    outer.state().fail_closed |= !layer.fail_open;
    outer.state().custom_statuses |= layer.store_status.is_some() || layer.free_status.is_some();
    if inner.on_lease_over() == LeaseOverPolicy::MarkUncertain {
        outer.state().mark_uncertain = true;
        // The policy must be stored before the work starts, so that it survives a crash.
        if !timeouts::forbid_takeover(&layer.client, outer.claim()).await? {
            return Err(LOST);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn shed_call_does_not_fail_open() {
        let client = Client::connect_lazily("http://127.0.0.1:1").expect("a valid endpoint");
        let (limiter, now) = (&client.shared.limiter, tokio::time::Instant::now());
        limiter.start(now, true).expect("no limit").on_overload(now);
        let _slots = [(); 8].map(|()| limiter.start(now, true));
        let layer =
            IdempotencyLayer::shared(client.clone(), crate::Policy::TakeOver).fail_open(true);
        // The second request would find the breaker open.
        for key in ["a", "b"] {
            let request = crate::Request::new(key).on_lease_over(crate::Policy::TakeOver);
            let result = begin(&layer, &layer.client, &request).await;
            assert!(result.is_err_and(|problem| problem.kind == UNAVAILABLE.kind));
        }
        assert_eq!(now.elapsed(), Duration::ZERO, "it waited for a slot");
    }
}
