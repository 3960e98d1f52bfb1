//! Deduplicates webhook deliveries by their event ID, for `claimlock gateway`.
//!
//! Only the handler verifies a delivery, so until it returns 2xx, the delivery may be a forgery and
//! must leave nothing behind that affects the real event.

use super::buffer::Buffer;
use super::claimed::State;
use super::exchange::{self, Verdict};
use super::execution::{abandon, abandon_unresolved, fill, resume, subject};
use super::identity::{self, HASHED_SCOPE, MAX_NAME, hex_digest};
use super::problem::{EVENT_ID_MISSING, LOST, MISCONFIGURED, NOT_STORED, Problem};
use super::{Claimed, IdempotencyLayer, stored, uploads};
use crate::internal::is_placeholder;
use crate::{Claim, Completion, Failure, Policy, proto};
use axum::body::{Body, Bytes};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, request};
use std::sync::Arc;
use std::time::Duration;

/// Applies until the event is accepted, so that forged IDs soon leave the store.
const UNVERIFIED_RETENTION: Duration = Duration::from_secs(600);
const HASHED_ID: &str = "sha256:";
/// A header of the stored response, which no version replays. As a fingerprint, the digest would
/// make the server refuse a redelivery whose body has changed.
const BODY_DIGEST: &str = "claimlock-delivery-sha256";

type EventId = dyn Fn(&HeaderMap, &[u8]) -> Option<String> + Send + Sync;

#[derive(Clone)]
pub(super) struct Webhook {
    event_id: Arc<EventId>,
    retention: Duration,
}

impl IdempotencyLayer {
    /// Takes keys from `event_id`, and keeps those of accepted events for `retention`.
    #[doc(hidden)]
    pub fn webhook(
        mut self,
        retention: Duration,
        event_id: impl Fn(&HeaderMap, &[u8]) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        let event_id = Arc::new(event_id);
        self.webhook = Some(Webhook {
            event_id,
            retention,
        });
        self.on_lease_over(Policy::TakeOver)
            .retention(retention.min(UNVERIFIED_RETENTION))
    }
}

impl Webhook {
    pub(super) async fn serve<E, F>(
        self,
        layer: Arc<IdempotencyLayer>,
        request: Request<Body>,
        next: impl FnOnce(Request<Body>) -> F,
    ) -> Result<Response<Body>, E>
    where
        F: Future<Output = Result<Response<Body>, E>>,
    {
        let (mut head, body) = request.into_parts();
        let (claim, body) = match self.claim(&layer, &head, body).await {
            Ok((Some(Verdict::Run(claim)), body)) => (claim, body),
            Ok((Some(Verdict::Replay(first)), _)) => return Ok(replay(&layer, first)),
            Ok((None, body)) => return next(Request::from_parts(head, body.into())).await,
            Err(problem) => return Ok(layer.refuse(problem)),
        };
        let digest = hex_digest(&body);
        let handle = Claimed::new(&claim);
        head.extensions.insert(handle.clone());
        let result = match next(Request::from_parts(head, body.into())).await {
            Ok(response) if response.status().is_success() => {
                let whole = receive(&layer, response).await;
                Ok(whole.unwrap_or_else(|problem| layer.refuse(problem)))
            }
            result => result,
        };
        let mut state = *handle.state();
        // A slow forgery must not make the event uncertain.
        state.timed_out = false;
        let status = result.as_ref().ok().map(|it| it.status().as_u16());
        if let Some(unresolved) = claim.end_steps() {
            let problem = abandon_unresolved(&layer, claim, state, &unresolved).await;
            return match status {
                None | Some(500..) if unresolved.keeps_failure() => result,
                _ => Ok(layer.refuse(problem)),
            };
        }
        match status {
            Some(status @ 200..300) => self.complete(&layer, claim, status, &digest).await,
            Some(status) => {
                let no_effect = state.no_effect || status < 500 && !state.possible_effect;
                let state = State { no_effect, ..state };
                abandon(&layer, claim, state, &format!("status {status}")).await;
            }
            None => abandon(&layer, claim, state, "the handler failed").await,
        }
        result
    }

    /// Reads the body first, so that a slow sender holds no claim. Without a verdict, the delivery
    /// runs unprotected.
    async fn claim(
        &self,
        layer: &IdempotencyLayer,
        head: &request::Parts,
        body: Body,
    ) -> Result<(Option<Verdict>, Bytes), Problem> {
        let body = uploads::read(layer, body).await?;
        let id = (self.event_id)(&head.headers, &body);
        let Some(id) = id.filter(|id| !is_placeholder(id)) else {
            let cause = "a delivery has no event ID; check the route's event-id option";
            if layer.key_required {
                return Err(EVENT_ID_MISSING.caused_by(cause));
            }
            layer.report(EVENT_ID_MISSING.kind, Some(cause));
            return Ok((None, body));
        };
        let mut request = layer.template.clone();
        let is_plain = id.len() <= MAX_NAME && id.bytes().all(|byte| byte.is_ascii_graphic());
        request.message.key = match is_plain && !id.starts_with(HASHED_ID) {
            true => id,
            false => format!("{HASHED_ID}{}", hex_digest(&id)),
        };
        request.message.scope = scope(head);
        // The URL of a webhook often holds a secret.
        request.message.operation = "webhook".to_owned();
        let client = layer.client.in_trace_of(&head.headers);
        let Some(attempt) = exchange::begin(layer, &client, &request).await? else {
            return Ok((None, body));
        };
        let verdict = exchange::verdict(layer, attempt).await?;
        if matches!(&verdict, Verdict::Replay(first) if body_differs(first, &body)) {
            let subject = subject(layer, &request.message.scope, &request.message.key);
            let cause = format!(
                "the body differs from the first with this event ID (subject {subject}); \
                 if they are distinct events, correct the route's event-id option"
            );
            layer.report("event-body-differs", Some(&cause));
        }
        Ok((Some(verdict), body))
    }

    /// The sender receives the 2xx even if this fails, because an error would cause a redelivery.
    async fn complete(
        &self,
        layer: &IdempotencyLayer,
        mut claim: Claim,
        status: u16,
        digest: &str,
    ) {
        let mut response =
            crate::Response::new(status.into(), Vec::new()).header(BODY_DIGEST, digest);
        let mut retention = self.retention;
        loop {
            let completion = Completion {
                response: Some(response.clone()),
                retention: Some(retention),
                ..Completion::default()
            };
            match claim.complete_with(completion).await {
                Ok(Ok(())) => return,
                Ok(Err(loss)) => return layer.report(LOST.kind, Some(&loss.to_string())),
                // The server's limit for headers can be zero.
                Err(failure) if failure.reason == "TOO_LARGE" && !response.headers.is_empty() => {
                    response.headers.clear();
                }
                Err(failure)
                    if let Some(limit) = retention_limit(&failure)
                        && limit < retention =>
                {
                    let cause = format!(
                        "event IDs expire earlier than the route's retention: {failure}; raise \
                         the server's max-retention, or lower the route's retention="
                    );
                    layer.report(MISCONFIGURED.kind, Some(&cause));
                    retention = limit;
                }
                Err(failure) => return layer.report(NOT_STORED.kind, Some(&failure.to_string())),
            }
        }
    }
}

/// The maximum that the server named when it refused a retention. Only the message has it.
pub(super) fn retention_limit(failure: &Failure) -> Option<Duration> {
    let (_, range) = failure.message.split_once("retention must be 1 s to ")?;
    Some(Duration::from_secs(range.split(' ').next()?.parse().ok()?))
}

/// False without a digest, as for an event that version 0.3.0 or an operator stored.
fn body_differs(first: &proto::Replay, body: &[u8]) -> bool {
    let mut headers = first.response.iter().flat_map(|it| &it.headers);
    headers.any(|it| it.name == BODY_DIGEST && it.value != hex_digest(body).as_bytes())
}

/// Waits for the body, because a receiver can send its status and then crash.
async fn receive(
    layer: &IdempotencyLayer,
    response: Response<Body>,
) -> Result<Response<Body>, Problem> {
    let ((head, body), mut buffer) = (response.into_parts(), Buffer::new(&layer.memory, 0)?);
    let overflow = fill(&mut buffer, body, layer.max_response).await?;
    let body = resume(&layer.client, buffer.freeze(), overflow);
    Ok(Response::from_parts(head, body))
}

/// Covers everything that commonly selects a receiver, so that one receiver's 2xx cannot suppress
/// another's event. No user has this scope, because an ID with this prefix is hashed again.
fn scope(head: &request::Parts) -> String {
    let mut receiver = format!("{} {}", head.method, identity::target(head));
    for name in ["host", "x-forwarded-host"] {
        for host in head.headers.get_all(name) {
            let host = host.as_bytes().to_ascii_lowercase();
            receiver += &format!("\n{name}: {}", host.escape_ascii());
        }
    }
    format!("{HASHED_SCOPE}webhook:{}", hex_digest(&receiver))
}

/// Only the status is replayed, because a replay is not authenticated.
fn replay(layer: &IdempotencyLayer, first: proto::Replay) -> Response<Body> {
    layer.report("replayed", None);
    let status = first
        .response
        .and_then(|it| StatusCode::from_u16(it.status.try_into().ok()?).ok());
    let mut response = Response::default();
    *response.status_mut() = status.filter(StatusCode::is_success).unwrap_or_default();
    response
        .headers_mut()
        .insert(stored::REPLAYED, HeaderValue::from_static("true"));
    response
}
