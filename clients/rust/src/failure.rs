//! RPC errors and their classification.

use crate::escape::escaped;
use crate::proto;
use crate::time::{from_wire, to_wire};
use std::collections::HashMap;
use std::error::Error as _;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

const DOMAIN: &str = "claimlock";
const TOO_LARGE: &str = "TOO_LARGE";
pub(crate) const UNKNOWN_OUTCOME: &str = "UNKNOWN_OUTCOME";
const OVERLOADED: &str = "OVERLOADED";
const SHED: &str =
    "server overloaded: the client's concurrency limit was reached; the request was not sent";
/// A key in the metadata of `ErrorInfo`.
const NOT_EXECUTED: &str = "not_executed";
const QUOTA_EXCEEDED: &str = "QUOTA_EXCEEDED";
/// The error reason for an unknown, expired or revoked credential.
pub(crate) const CREDENTIAL_INVALID: &str = "CREDENTIAL_INVALID";
pub(crate) const PROXY_ERROR: &str = "proxy returned HTTP";
const CLIENT_CERT_HINT: &str = " (the server may require a different client certificate)";

/// The category of a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The request is malformed or too large ([`Failure::reason`] `TOO_LARGE`). It had no effect.
    Invalid,
    /// The credential is missing or invalid. The request had no effect.
    Unauthenticated,
    /// The credential lacks permission for this tenant or method. The request had no effect.
    Forbidden,
    /// A quota was exceeded and did not recover before the deadline. The request had no effect.
    Quota,
    /// The server or its store was unavailable until the deadline. The outcome is unknown.
    Unavailable,
    /// The claim is completed, but its response was lost before it expired. Retrying does not help;
    /// an operator must resolve it.
    ResponseLost,
    /// The server lacks the encryption key for this claim, so nothing was granted. Retrying does
    /// not help until the key is restored.
    SealingKeyGone,
    /// The request timed out. The outcome is unknown.
    DeadlineExceeded,
    /// The server does not support the method, because it is older than this client.
    Unimplemented,
    /// The endpoint is not a gRPC server. It may be the HTTP port or a misconfigured proxy.
    NotGrpc,
    /// An internal error in the server or client. The outcome is unknown.
    Defect,
}

/// A failed RPC. Expected outcomes, such as a held lock, are not failures.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}{}", .endpoint.as_ref().map(|endpoint| format!("{endpoint}: ")).unwrap_or_default(), escaped(.message))]
pub struct Failure {
    /// The category.
    pub kind: FailureKind,
    /// A human-readable description.
    pub message: String,
    /// `google.rpc.ErrorInfo.reason`, such as `STORE_UNAVAILABLE`; empty if there was none.
    pub reason: String,
    /// The retry delay suggested by the server.
    pub retry_after: Option<Duration>,
    /// The endpoint, set if the server was unreachable or did not respond.
    pub endpoint: Option<String>,
    /// The underlying gRPC status.
    #[source]
    pub status: Status,
    pub(crate) earlier_attempt_may_have_applied: bool,
}

impl Failure {
    /// Whether the call, including all of its retries, certainly had no effect.
    #[must_use]
    pub fn nothing_happened(&self) -> bool {
        !self.earlier_attempt_may_have_applied
            && match self.kind {
                FailureKind::Invalid
                | FailureKind::Unauthenticated
                | FailureKind::Forbidden
                | FailureKind::Unimplemented => true,
                // Proxies also return RESOURCE_EXHAUSTED, without that guarantee.
                FailureKind::Quota => self.reason == QUOTA_EXCEEDED,
                _ => self.is_overload() && self.was_not_executed(),
            }
    }

    fn was_not_executed(&self) -> bool {
        let info = self.status.get_details_error_info();
        info.is_some_and(|info| {
            info.metadata
                .get(NOT_EXECUTED)
                .is_some_and(|value| value == "true")
        })
    }

    pub(crate) fn is_overload(&self) -> bool {
        self.reason == OVERLOADED
    }

    /// A call over the client's concurrency limit.
    pub(crate) fn shed() -> Self {
        Self::from(proto::CallError {
            not_executed: Some(true),
            ..overload(SHED)
        })
    }

    pub(crate) fn overloaded(message: &str) -> Self {
        Self::from(overload(message))
    }

    /// Quota errors are only retryable if the server suggested a delay.
    pub(crate) fn is_retryable(&self) -> bool {
        match self.kind {
            FailureKind::Unavailable => true,
            FailureKind::Quota => self.retry_after.is_some(),
            _ => false,
        }
    }

    /// The failure for a response to the RPC `call` whose outcome is unrecognized, and so must
    /// never be treated as a grant. Its reason is `UNKNOWN_OUTCOME`.
    #[must_use]
    pub fn unknown_outcome(call: &str) -> Self {
        let message =
            format!("unknown outcome in {call} response; the client may be older than the server");
        Self {
            reason: UNKNOWN_OUTCOME.to_owned(),
            ..Self::from(Status::internal(message))
        }
    }

    /// A request that exceeds the client's message size limit.
    pub(crate) fn too_large(size: usize) -> Self {
        let details = ErrorDetails::with_error_info(TOO_LARGE, DOMAIN, []);
        let message = format!("request too large: {size} bytes; store a reference instead");
        Self::from(Status::with_error_details(
            Code::InvalidArgument,
            message,
            details,
        ))
    }

    /// An `end_on_close` lease has no stream to be renewed on.
    pub(crate) fn stream_is_down() -> Self {
        Self::from(Status::unavailable("KeepAlive stream is disconnected"))
    }

    /// A client-side timeout.
    pub(crate) fn deadline_exceeded(endpoint: &str) -> Self {
        let status = Status::deadline_exceeded("request timed out");
        Self {
            endpoint: Some(endpoint.to_owned()),
            ..Self::from(status)
        }
    }

    /// The endpoint is the server's HTTP port, which serves only health checks over gRPC.
    pub(crate) fn probe_port(endpoint: &str) -> Self {
        let status = Status::unimplemented("this is the HTTP port; use the gRPC port");
        Self {
            kind: FailureKind::NotGrpc,
            endpoint: Some(endpoint.to_owned()),
            ..Self::from(status)
        }
    }

    /// Whether a server sent this error, rather than a proxy or the transport.
    pub(crate) fn is_from_server(&self) -> bool {
        !self.reason.is_empty()
    }

    /// Whether a server or a proxy sent it. Only a received status has metadata.
    pub(crate) fn is_response(&self) -> bool {
        self.is_from_server()
            || self.message.contains(PROXY_ERROR)
            || !self.status.metadata().is_empty()
    }

    /// Converts a status, adding the endpoint if the server was not reached.
    pub(crate) fn at(endpoint: &str, status: Status) -> Self {
        let is_unreachable = is_transport_error(&status) || is_not_grpc(&status);
        let mut failure = Self::from(status);
        if is_unreachable {
            failure.endpoint = Some(endpoint.to_owned());
            // TLS 1.3 rejects a client certificate after the client considers the handshake
            // complete, and the transport loses the alert.
            let is_tls = endpoint.starts_with("https:");
            if is_tls && failure.message.contains("connection closed") {
                failure.message.push_str(CLIENT_CERT_HINT);
            }
        }
        failure
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let details = status.get_error_details();
        let reason = details
            .error_info()
            .filter(|info| info.domain == DOMAIN)
            .map_or_else(String::new, |info| info.reason.clone());
        let retry_after = details.retry_info().and_then(|retry| retry.retry_delay);
        let kind = kind(&status, &reason);
        let message = if is_transport_error(&status) {
            with_causes(&status)
        } else if is_not_grpc(&status) {
            format!("endpoint is not a gRPC server: {}", status.message())
        } else if kind == FailureKind::Unimplemented && status.message().is_empty() {
            "the server does not have this RPC; upgrade it".to_owned()
        } else {
            status.message().to_owned()
        };
        Self {
            kind,
            message,
            reason,
            retry_after,
            endpoint: None,
            status,
            earlier_attempt_may_have_applied: false,
        }
    }
}

impl From<proto::Unavailable> for Failure {
    fn from(unavailable: proto::Unavailable) -> Self {
        Self {
            retry_after: Some(from_wire(unavailable.retry_after)),
            ..Self::from(Status::unavailable("store unavailable"))
        }
    }
}

impl From<proto::CallError> for Failure {
    fn from(error: proto::CallError) -> Self {
        let metadata = error
            .not_executed
            .map(|value| (NOT_EXECUTED.to_owned(), value.to_string()));
        let mut details =
            ErrorDetails::with_error_info(error.reason, DOMAIN, HashMap::from_iter(metadata));
        if error.retry_after.is_some() {
            details.set_retry_info(Some(from_wire(error.retry_after)));
        }
        for invalid in error.invalid_fields.into_iter().flat_map(|it| it.fields) {
            details.add_bad_request_violation(invalid.field, invalid.description);
        }
        let code = Code::from_i32(error.code);
        Self::from(Status::with_error_details(code, error.message, details))
    }
}

fn overload(message: &str) -> proto::CallError {
    proto::CallError {
        code: Code::Unavailable.into(),
        message: message.to_owned(),
        reason: OVERLOADED.to_owned(),
        retry_after: Some(to_wire(Duration::from_millis(500))),
        ..Default::default()
    }
}

fn kind(status: &Status, reason: &str) -> FailureKind {
    match status.code() {
        Code::InvalidArgument => FailureKind::Invalid,
        Code::Unauthenticated => FailureKind::Unauthenticated,
        Code::PermissionDenied => FailureKind::Forbidden,
        // HTTP/2 ENHANCE_YOUR_CALM closes a connection with requests in flight.
        Code::ResourceExhausted if is_transport_error(status) => FailureKind::Unavailable,
        Code::ResourceExhausted => FailureKind::Quota,
        Code::Unavailable if reason == "RESPONSE_LOST" => FailureKind::ResponseLost,
        Code::Unavailable if reason == "SEALING_KEY_GONE" => FailureKind::SealingKeyGone,
        Code::Unavailable => FailureKind::Unavailable,
        Code::DeadlineExceeded => FailureKind::DeadlineExceeded,
        _ if is_not_grpc(status) => FailureKind::NotGrpc,
        Code::Unimplemented => FailureKind::Unimplemented,
        // tonic uses these codes when a connection breaks during a request.
        Code::Unknown | Code::Internal | Code::Cancelled if is_transport_error(status) => {
            FailureKind::Unavailable
        }
        _ => FailureKind::Defect,
    }
}

/// A status that the transport created has a source. tonic reports a truncated response, as from a
/// proxy that timed out, only by its message.
fn is_transport_error(status: &Status) -> bool {
    let truncated = [
        "protocol error: missing grpc-status",
        "Unexpected EOF decoding",
    ];
    let is_truncated = |start| status.message().starts_with(start);
    status.source().is_some() || truncated.into_iter().any(is_truncated)
}

/// Matches tonic's error for an HTTP response without a gRPC status.
fn is_not_grpc(status: &Status) -> bool {
    status.message().starts_with("grpc-status header missing")
}

/// Appends the source chain, which has the useful part, such as "connection refused".
fn with_causes(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = status.source();
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
        source = error.source();
    }
    // rustls reports this when the peer responds in plaintext.
    if text.contains("InvalidContentType") {
        text.push_str(": endpoint does not use TLS; use http://");
    }
    crate::internal::tls::explain(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn only_server_quota_errors_are_definite() {
        let details = ErrorDetails::with_error_info(QUOTA_EXCEEDED, DOMAIN, []);
        let of_service = Status::with_error_details(Code::ResourceExhausted, "over it", details);
        let details = ErrorDetails::with_error_info(QUOTA_EXCEEDED, "proxy.example", []);
        let of_others = Status::with_error_details(Code::ResourceExhausted, "over it", details);
        let mut cut = Status::resource_exhausted("h2 protocol error");
        cut.set_source(Arc::new(std::io::Error::other("too_many_pings")));
        let actual = [of_service, of_others, cut].map(|status| {
            let failure = Failure::from(status);
            (failure.kind, failure.nothing_happened())
        });
        let expected = [
            (FailureKind::Quota, true),
            (FailureKind::Quota, false),
            (FailureKind::Unavailable, false),
        ];
        assert_eq!(actual, expected);
    }
}
