//! Error responses in the format of RFC 9457. `docs/problems.md` lists them.

use crate::{Failure, FailureKind};
use axum::body::Body;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};
use std::time::Duration;

/// An error that the middleware sends to the caller.
#[derive(Clone, Debug)]
pub struct Problem {
    /// The last segment of the problem type, such as `in-flight`.
    pub kind: &'static str,
    /// The HTTP status.
    pub status: StatusCode,
    /// A short summary.
    pub title: &'static str,
    /// What happened and what the caller should do.
    pub detail: &'static str,
    retry_after: Option<Duration>,
    /// For the log only.
    pub(super) cause: Option<String>,
}

#[rustfmt::skip]
mod kinds {
    use super::{Problem, StatusCode as Status};

    pub const KEY_MISSING: Problem = Problem::new("key-missing", Status::BAD_REQUEST, "Idempotency key missing",
        "An idempotency key is required. Send a unique value, such as a UUID, and reuse it when you retry the request.");
    pub const KEY_MALFORMED: Problem = Problem::new("key-malformed", Status::BAD_REQUEST, "Idempotency key malformed",
        "Send the key once, as 1 to 255 printable ASCII characters. Quote it if it has spaces, quotes, commas, semicolons or backslashes.");
    pub const EVENT_ID_MISSING: Problem = Problem::new("event-id-missing", Status::BAD_REQUEST, "Event ID missing",
        "The request does not have the event ID by which this endpoint recognizes redeliveries.");
    pub const BODY_TOO_LARGE: Problem = Problem::new("body-too-large", Status::PAYLOAD_TOO_LARGE, "Request body too large",
        "The body exceeds the limit for idempotent requests.");
    pub const BODY_CUT_OFF: Problem = Problem::new("body-cut-off", Status::BAD_REQUEST, "Request body cut off",
        "The body ended before it was complete.");
    pub const BODY_TIMEOUT: Problem = Problem::new("body-timeout", Status::REQUEST_TIMEOUT, "Request body too slow",
        "The body did not arrive in time. Retry with the same key.").retryable();
    pub const MISMATCH: Problem = Problem::new("mismatch", Status::UNPROCESSABLE_ENTITY, "Idempotency key used for another request",
        "This key was used for a different request. Use a new key for each new request.");
    pub const IN_FLIGHT: Problem = Problem::new("in-flight", Status::CONFLICT, "Request in progress",
        "A request with this key is in progress. Retry with the same key.").retryable();
    pub const UNCERTAIN: Problem = Problem::new("uncertain", Status::CONFLICT, "Outcome of an earlier request unknown",
        "The outcome of an earlier request with this key is unknown and must be resolved by an operator. Do not retry with a new key.");
    pub const RESPONSE_GONE: Problem = Problem::new("response-gone", Status::CONFLICT, "Response no longer kept",
        "The request with this key was processed, but its response is no longer available.");
    pub const OTHER_HOST: Problem = Problem::new("other-host", Status::CONFLICT, "Request processed on another host",
        "The request with this key was processed on another host name, and only that host returns its response. Retry there; do not use a new key, which would repeat the work.");
    pub const LOST: Problem = Problem::new("lost", Status::CONFLICT, "Claim lost",
        "Another attempt took over the request before its result was stored. Retry with the same key.").retryable();
    pub const NOT_STORED: Problem = Problem::new("not-stored", Status::SERVICE_UNAVAILABLE, "Result not stored yet",
        "The request was processed, but its result is not stored yet. Retry with the same key.").retryable();
    pub const UNAVAILABLE: Problem = Problem::new("unavailable", Status::SERVICE_UNAVAILABLE, "Idempotency cannot be checked",
        "The idempotency check is temporarily unavailable. Retry with the same key.").retryable();
    pub const OVERLOADED: Problem = Problem::new("overloaded", Status::SERVICE_UNAVAILABLE, "Server overloaded",
        "The memory limit for idempotent requests is reached. Retry with the same key.").retryable();
    pub const QUOTA: Problem = Problem::new("quota", Status::TOO_MANY_REQUESTS, "Quota exceeded",
        "Too many requests with idempotency keys. Retry later with the same key.").retryable();
    /// Shares the kind of [`QUOTA`], which callers match on.
    pub const DATA_LOSS: Problem = Problem::new("quota", Status::TOO_MANY_REQUESTS, "Quota exceeded",
        "New requests are refused until an operator acknowledges a data loss (DATA_LOSS_UNACKNOWLEDGED). Retry later with the same key.").retryable();
    pub const MISCONFIGURED: Problem = Problem::new("misconfigured", Status::INTERNAL_SERVER_ERROR, "Idempotency misconfigured",
        "The server is misconfigured and cannot check idempotency keys.");
    pub const UPSTREAM_FAILED: Problem = Problem::new("upstream-failed", Status::BAD_GATEWAY, "Application failed",
        "The application did not send a complete response. The request may have taken effect, so do not retry with a new key.");
}
pub(super) use kinds::*;

impl Problem {
    // The hidden items are for `claimlock gateway`.
    #[doc(hidden)]
    pub const UPSTREAM_FAILED: Self = UPSTREAM_FAILED;
    #[doc(hidden)]
    pub const BODY_CUT_OFF: Self = BODY_CUT_OFF;

    #[doc(hidden)]
    #[must_use]
    pub const fn new(
        kind: &'static str,
        status: StatusCode,
        title: &'static str,
        detail: &'static str,
    ) -> Self {
        Self {
            kind,
            status,
            title,
            detail,
            retry_after: None,
            cause: None,
        }
    }

    /// Adds `Retry-After`.
    #[doc(hidden)]
    #[must_use]
    pub const fn retryable(self) -> Self {
        self.retry_after(Duration::ZERO)
    }

    pub(super) const fn retry_after(mut self, delay: Duration) -> Self {
        self.retry_after = Some(delay);
        self
    }

    pub(super) fn caused_by(mut self, cause: impl ToString) -> Self {
        self.cause = Some(cause.to_string());
        self
    }

    /// Renders the problem as `application/problem+json`.
    #[must_use]
    pub fn to_response(&self) -> Response<Body> {
        let body = json!({
            "type": format!("https://claimlock.io/problems/{}", self.kind),
            "title": self.title,
            "status": self.status.as_u16(),
            "detail": self.detail,
        });
        self.response_with("application/problem+json", &body)
    }

    pub(super) fn response_with(&self, content_type: &'static str, body: &Value) -> Response<Body> {
        let mut response = Response::new(Body::from(body.to_string()));
        *response.status_mut() = self.status;
        // Lets the gateway distinguish this error from the upstream's.
        response.extensions_mut().insert(self.clone());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        if let Some(delay) = self.retry_after {
            let seconds = delay.as_secs() + u64::from(delay.subsec_nanos() > 0);
            headers.insert(RETRY_AFTER, seconds.max(1).into());
        }
        response
    }
}

/// Maps a failed Claim call.
impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        use FailureKind as Kind;
        let delay = failure.retry_after.unwrap_or_default();
        let problem = match failure.kind {
            Kind::ResponseLost => RESPONSE_GONE,
            Kind::Quota if failure.reason == "DATA_LOSS_UNACKNOWLEDGED" => DATA_LOSS,
            Kind::Quota => QUOTA.retry_after(delay),
            Kind::Unavailable | Kind::DeadlineExceeded | Kind::Defect => {
                UNAVAILABLE.retry_after(delay)
            }
            Kind::Invalid
            | Kind::SealingKeyGone
            | Kind::Unauthenticated
            | Kind::Forbidden
            | Kind::Unimplemented
            | Kind::NotGrpc => MISCONFIGURED,
        };
        problem.caused_by(failure)
    }
}
