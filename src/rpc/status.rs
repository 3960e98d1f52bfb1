//! Maps failures to gRPC statuses. No other module does this.

use claimlock_client::proto::{CallError, InvalidField, InvalidFields};
use claimlock_common::log_throttle::LogThrottle;
use claimlock_common::trace;
use claimlock_common::trace::REFUSALS;
use claimlock_domain::failure::{Cause, CauseKind, Failure, FieldViolation, InvalidValue, Tier};
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use uuid::Uuid;

const DOMAIN: &str = "claimlock";
/// A key in the metadata of `ErrorInfo`.
const NOT_EXECUTED: &str = "not_executed";
pub(super) const DRAINING: &str = "DRAINING";
const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// Returns the status for the client. Internal causes go only to the log.
pub(super) fn from_failure(failure: Failure) -> Status {
    match failure {
        Failure::Invalid(violations) => invalid(&violations),
        Failure::StoreUnavailable {
            tier,
            retry_after,
            cause,
        } => store_unavailable(tier, retry_after, &cause),
        // It has this code and no retry delay for the same reason as `data_loss`.
        Failure::StoreMayEvict => status(
            Code::ResourceExhausted,
            "new grants are refused because Redis may evict them, and would then grant them again; \
             set its maxmemory-policy to noeviction",
            "STORE_MAY_EVICT",
            None,
        ),
        Failure::DeadlineExceeded => deadline_exceeded(),
        Failure::Draining => draining(),
        Failure::Cancelled => status(Code::Cancelled, "request cancelled", "CANCELLED", None),
        Failure::ResponseLost => {
            tracing::error!(
                subject = trace::current_subject(),
                trace_id = trace::current_id(),
                span_id = trace::current_span_id(),
                "stored response lost before its retention ended"
            );
            trace::note_logged();
            status(
                Code::Unavailable,
                "claim is completed, but its stored response was lost before its retention ended",
                "RESPONSE_LOST",
                None,
            )
        }
        Failure::SealingKeyGone => {
            tracing::error!(
                subject = trace::current_subject(),
                trace_id = trace::current_id(),
                span_id = trace::current_span_id(),
                "claim is encrypted with a key that is not in the sealing keys file"
            );
            trace::note_logged();
            status(
                Code::Unavailable,
                "claim is encrypted with a key that this server does not have",
                "SEALING_KEY_GONE",
                None,
            )
        }
        // gRPC maps HTTP/2's INADEQUATE_SECURITY to this code.
        Failure::TlsRequired => status(
            Code::PermissionDenied,
            "TLS required: connect with https://",
            "TLS_REQUIRED",
            None,
        ),
        Failure::CredentialInvalid => status(
            Code::Unauthenticated,
            "authentication failed: credential is missing, invalid, expired or revoked",
            "CREDENTIAL_INVALID",
            None,
        ),
        Failure::TenantForbidden => status(
            Code::PermissionDenied,
            "permission denied: credential has no access to this tenant",
            "TENANT_FORBIDDEN",
            None,
        ),
        Failure::RoleRequired(role) => status(
            Code::PermissionDenied,
            &format!(
                "permission denied: credential lacks the role {}",
                role.word()
            ),
            "ROLE_REQUIRED",
            None,
        ),
        Failure::QuotaExceeded { quota, retry_after } => quota_exceeded(quota, retry_after),
        Failure::Defect(cause) => {
            let id = Uuid::new_v4();
            tracing::error!(
                %id,
                cause = cause.for_log(),
                subject = trace::current_subject(),
                trace_id = trace::current_id(),
                span_id = trace::current_span_id(),
                "internal error"
            );
            trace::note_logged();
            status(
                Code::Internal,
                &format!("internal error; search the server log for {id}"),
                "INTERNAL",
                None,
            )
        }
    }
}

/// Limits a log line that comes in floods, to enough lines to identify the source.
pub(super) const fn flood_throttle() -> LogThrottle {
    LogThrottle::new(20, Duration::from_secs(10))
}

/// Marks an error as having had no effect, so that clients send no rollback.
pub(super) fn not_executed(status: &Status) -> Status {
    let mut details = status.get_error_details();
    if let Some(mut info) = details.error_info().cloned() {
        info.metadata
            .insert(NOT_EXECUTED.to_owned(), "true".to_owned());
        details.set_error_info(info.reason, info.domain, info.metadata);
    }
    let message = format!("{}; the request was not executed", status.message());
    with_pushback(status.code(), &message, details)
}

fn store_unavailable(tier: Tier, retry_after: Duration, cause: &Cause) -> Status {
    static LOG_LIMIT: LogThrottle = flood_throttle();
    const TIMEOUT: &str = " or timed out";
    let (message, detail, reason) = match (cause.kind(), tier) {
        (CauseKind::DataLoss, _) => return data_loss(cause.for_log()),
        (CauseKind::Paused, _) => (
            "new grants are paused",
            " while the servers check the store for lost data, as after a restart or failover",
            "OVERLOADED",
        ),
        (CauseKind::NotReplicated, _) => ("replication failed", TIMEOUT, "NOT_REPLICATED"),
        (CauseKind::Full, _) => (
            "store is full",
            ": it has reached maxmemory",
            "STORE_UNAVAILABLE",
        ),
        (CauseKind::Overloaded, Tier::Redis) => (
            "server overloaded",
            ": too many requests for the store",
            "OVERLOADED",
        ),
        (CauseKind::Overloaded, Tier::Ledger) => (
            "server overloaded",
            ": too many requests for the ledger",
            "OVERLOADED",
        ),
        (CauseKind::Unconfirmed, _) => (
            "ledger unavailable",
            ": it has replaced another, which an operator must confirm",
            "LEDGER_UNAVAILABLE",
        ),
        (CauseKind::Other, Tier::Redis) => ("store unavailable", TIMEOUT, "STORE_UNAVAILABLE"),
        (CauseKind::Other, Tier::Ledger) | (CauseKind::LedgerChanged, _) => {
            ("ledger unavailable", TIMEOUT, "LEDGER_UNAVAILABLE")
        }
    };
    if let Some(left_out) = LOG_LIMIT.admit() {
        tracing::warn!(
            target: REFUSALS,
            cause = cause.for_log(),
            subject = trace::current_subject(),
            trace_id = trace::current_id(),
            span_id = trace::current_span_id(),
            left_out = (left_out > 0).then_some(left_out),
            "{message}"
        );
    }
    trace::note_logged();
    let text = format!("{message}{detail}; retry with the same token");
    status(Code::Unavailable, &text, reason, Some(retry_after))
}

/// Released clients fail open on most codes, including DATA_LOSS and FAILED_PRECONDITION. With a
/// retry delay they would retry until a timeout, on which they fail open too.
fn data_loss(explanation: &str) -> Status {
    status(
        Code::ResourceExhausted,
        &format!("new claims are refused after a data loss: {explanation}"),
        "DATA_LOSS_UNACKNOWLEDGED",
        None,
    )
}

fn quota_exceeded(quota: &str, retry_after: Duration) -> Status {
    const REASON: &str = "QUOTA_EXCEEDED";
    trace::note_refused(REASON, || quota.to_owned());
    let text = format!("tenant quota exceeded: {quota}");
    let mut details = ErrorDetails::with_error_info(REASON, DOMAIN, HashMap::new());
    details.set_retry_info(Some(retry_after));
    details.add_quota_failure_violation("tenant", &text);
    with_pushback(Code::ResourceExhausted, &text, details)
}

fn invalid(violations: &[FieldViolation]) -> Status {
    let too_large = violations
        .iter()
        .any(|violation| violation.refused.too_large);
    let reason = if too_large {
        "TOO_LARGE"
    } else {
        "INVALID_FIELD"
    };
    trace::note_refused(reason, || {
        let fields: Vec<&str> = violations.iter().map(|v| v.field.as_ref()).collect();
        fields.join(" ")
    });
    let mut details = ErrorDetails::with_error_info(reason, DOMAIN, HashMap::new());
    for violation in violations {
        details.add_bad_request_violation(violation.field.as_ref(), &violation.refused.why);
    }
    let all: Vec<&str> = violations.iter().map(|v| v.refused.why.as_str()).collect();
    Status::with_error_details(Code::InvalidArgument, all.join("; "), details)
}

fn status(
    code: Code,
    message: &str,
    reason: &'static str,
    retry_after: Option<Duration>,
) -> Status {
    trace::note_refused(reason, String::new);
    let mut details = ErrorDetails::with_error_info(reason, DOMAIN, HashMap::new());
    if let Some(retry_after) = retry_after {
        details.set_retry_info(Some(retry_after));
    }
    with_pushback(code, message, details)
}

/// Builds a status that repeats its retry delay for gRPC's built-in retries (gRFC A6), which do not
/// read `RetryInfo`. `UNAVAILABLE` without a delay is permanent, and a negative value says so.
fn with_pushback(code: Code, message: &str, details: ErrorDetails) -> Status {
    let millis = match details.retry_info().and_then(|retry| retry.retry_delay) {
        Some(delay) => {
            Some(i32::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX))
        }
        None => (code == Code::Unavailable).then_some(-1),
    };
    let mut status = Status::with_error_details(code, message, details);
    if let Some(millis) = millis {
        status.metadata_mut().insert(PUSHBACK, millis.into());
    }
    status
}

pub(super) fn deadline_exceeded() -> Status {
    status(
        Code::DeadlineExceeded,
        "deadline exceeded; retry with the same token to get the result",
        "DEADLINE_EXCEEDED",
        None,
    )
}

/// Whether response headers or trailers carry the status of [`draining`].
pub(super) fn is_draining(headers: &HeaderMap) -> bool {
    let info = Status::from_header_map(headers).and_then(|status| status.get_details_error_info());
    info.is_some_and(|info| info.reason == DRAINING)
}

/// The call is rotated, or the connection or the whole server is shutting down.
pub(super) fn draining() -> Status {
    status(
        Code::Unavailable,
        "connection is draining; reconnect and retry",
        DRAINING,
        Some(Duration::from_millis(100)),
    )
}

/// The request or its response exceeds the memory limit.
pub(super) fn overloaded() -> Status {
    status(
        Code::Unavailable,
        "server overloaded: request memory limit reached; retry with the same token",
        "OVERLOADED",
        Some(Duration::from_millis(500)),
    )
}

/// New work is rejected on arrival.
pub(super) fn shed() -> Status {
    static STATUS: LazyLock<Status> = LazyLock::new(|| {
        let message = "server overloaded; retry with the same token";
        let delay = Some(Duration::from_millis(500));
        not_executed(&status(Code::Unavailable, message, "OVERLOADED", delay))
    });
    trace::note_refused("OVERLOADED", String::new);
    STATUS.clone()
}

/// An operator's action was refused because its audit line could not be written.
pub(super) fn audit_log_unavailable() -> Status {
    not_executed(&status(
        Code::Unavailable,
        "cannot write the audit log: check the reader or disk behind the server's stderr, or use \
         another instance",
        "AUDIT_LOG_UNAVAILABLE",
        Some(Duration::from_secs(1)),
    ))
}

/// The token's signing key is unknown and the issuer's keys could not be refreshed.
pub(super) fn jwks_unavailable() -> Status {
    status(
        Code::Unavailable,
        "cannot verify the token: the issuer's signing keys are unavailable; retry later",
        "JWKS_UNAVAILABLE",
        Some(Duration::from_secs(1)),
    )
}

/// The request body was not received in time.
pub(super) fn receive_timeout() -> Status {
    status(
        Code::DeadlineExceeded,
        "request not fully received within 30 s; it was not executed",
        "DEADLINE_EXCEEDED",
        None,
    )
}

/// Encodes a status as trailers, for a response whose headers have been sent.
pub(super) fn trailers<T>(status: &Status) -> Frame<T> {
    let mut trailers = HeaderMap::new();
    match status.add_header(&mut trailers) {
        Ok(()) => Frame::trailers(trailers),
        // Only server-generated ASCII messages reach this function.
        Err(status) => unreachable!("{status}"),
    }
}

/// Translates a codec error for a malformed or oversized message. Returns `None` for other errors,
/// such as a client disconnect.
pub(super) fn from_codec_error(status: &Status) -> Option<Status> {
    match status.code() {
        // A status with details comes from the request body limits and needs no translation.
        _ if !status.details().is_empty() => Some(status.clone()),
        Code::OutOfRange => Some(too_large_message()),
        Code::Internal => {
            tracing::debug!(?status, "failed to decode a message");
            Some(malformed_message(status.message()))
        }
        _ => None,
    }
}

/// Converts a status to the error of a single stream message.
pub(super) fn call_error(status: &Status) -> CallError {
    let details = status.get_error_details();
    let retry_after = details.retry_info().and_then(|retry| retry.retry_delay);
    let invalid_fields = details.bad_request().map(|request| {
        let fields = request.field_violations.iter().map(|it| InvalidField {
            field: it.field.clone(),
            description: it.description.clone(),
        });
        let fields = fields.collect();
        InvalidFields { fields }
    });
    CallError {
        invalid_fields,
        code: status.code().into(),
        message: status.message().to_owned(),
        reason: details
            .error_info()
            .map(|info| info.reason.clone())
            .unwrap_or_default(),
        retry_after: retry_after.and_then(|after| after.try_into().ok()),
        not_executed: details
            .error_info()
            .and_then(|info| info.metadata.get(NOT_EXECUTED)?.parse().ok()),
    }
}

/// A request that breaks the rules of the HTTP API.
pub(super) fn http_refusal(http_status: StatusCode, why: &str) -> Status {
    let (code, reason) = match http_status {
        StatusCode::BAD_REQUEST => (Code::InvalidArgument, "INVALID_FIELD"),
        StatusCode::FORBIDDEN => (Code::PermissionDenied, "ORIGIN_FORBIDDEN"),
        _ => (Code::Unimplemented, "UNSUPPORTED_REQUEST"),
    };
    status(code, why, reason, None)
}

pub(super) fn invalid_gzip() -> Status {
    status(
        Code::InvalidArgument,
        "message could not be decompressed: invalid gzip",
        "INVALID_FIELD",
        None,
    )
}

pub(super) fn too_large_message() -> Status {
    status(
        Code::InvalidArgument,
        "message exceeds the server's size limit",
        "TOO_LARGE",
        None,
    )
}

/// The status for an undecodable message. `why` is the codec's error text.
pub(super) fn malformed_message(why: &str) -> Status {
    if let Some(field) = undecodable_field(why) {
        let what = if why.contains("UTF-8") {
            "must be UTF-8"
        } else {
            "could not be decoded: invalid protobuf"
        };
        let refused = InvalidValue::invalid(format!("{field} {what}"));
        let field = field.into();
        return invalid(&[FieldViolation { field, refused }]);
    }
    status(
        Code::InvalidArgument,
        "message could not be decoded: invalid protobuf",
        "INVALID_FIELD",
        None,
    )
}

/// Extracts the field path from a prost decode error, which lists `Message.field` names innermost
/// first and contains no field values.
fn undecodable_field(why: &str) -> Option<String> {
    let mut rest = why.strip_prefix("failed to decode Protobuf message: ")?;
    let mut fields = Vec::new();
    while let Some((step, after)) = rest.split_once(": ")
        && let Some((message, field)) = step.split_once('.')
        && is_name(message)
        && is_name(field)
    {
        fields.push(field);
        rest = after;
    }
    fields.reverse();
    (!fields.is_empty()).then(|| fields.join("."))
}

fn is_name(text: &str) -> bool {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    !text.is_empty() && text.bytes().all(is_name_byte)
}

#[cfg(test)]
mod tests {
    use super::*;
    use claimlock_domain::permit::Role;

    const SECRET: &str = "redis://user:secret@db.internal:6379 SELECT 1";

    #[test]
    fn pipeline_error_reports_not_executed() {
        assert_eq!(call_error(&overloaded()).not_executed, None);
        let error = call_error(&not_executed(&overloaded()));
        assert_eq!(
            (error.not_executed, &*error.reason),
            (Some(true), "OVERLOADED")
        );
        assert!(error.retry_after.is_some());
    }

    #[test]
    fn codes_and_reasons() {
        let violation = |too_large| {
            let why = "lease must be 1 ms to 1 h".to_owned();
            Failure::field("lease", InvalidValue { why, too_large })
        };
        let unavailable = |tier| Failure::StoreUnavailable {
            tier,
            retry_after: Duration::from_millis(500),
            cause: Cause::new(SECRET),
        };
        let cases = [
            (
                violation(false),
                Code::InvalidArgument,
                "INVALID_FIELD",
                false,
            ),
            (violation(true), Code::InvalidArgument, "TOO_LARGE", false),
            (
                unavailable(Tier::Redis),
                Code::Unavailable,
                "STORE_UNAVAILABLE",
                true,
            ),
            (
                unavailable(Tier::Ledger),
                Code::Unavailable,
                "LEDGER_UNAVAILABLE",
                true,
            ),
            (
                Failure::TlsRequired,
                Code::PermissionDenied,
                "TLS_REQUIRED",
                false,
            ),
            (
                Failure::CredentialInvalid,
                Code::Unauthenticated,
                "CREDENTIAL_INVALID",
                false,
            ),
            (
                Failure::TenantForbidden,
                Code::PermissionDenied,
                "TENANT_FORBIDDEN",
                false,
            ),
            (
                Failure::RoleRequired(Role::Resolve),
                Code::PermissionDenied,
                "ROLE_REQUIRED",
                false,
            ),
            (
                Failure::QuotaExceeded {
                    quota: "calls per second",
                    retry_after: Duration::from_millis(5),
                },
                Code::ResourceExhausted,
                "QUOTA_EXCEEDED",
                true,
            ),
            (
                Failure::SealingKeyGone,
                Code::Unavailable,
                "SEALING_KEY_GONE",
                false,
            ),
            (
                Failure::DeadlineExceeded,
                Code::DeadlineExceeded,
                "DEADLINE_EXCEEDED",
                false,
            ),
            (
                Failure::ResponseLost,
                Code::Unavailable,
                "RESPONSE_LOST",
                false,
            ),
            (
                Failure::Defect(Cause::new(SECRET)),
                Code::Internal,
                "INTERNAL",
                false,
            ),
            (Failure::Cancelled, Code::Cancelled, "CANCELLED", false),
        ];
        for (failure, code, reason, retries) in cases {
            let status = from_failure(failure);
            assert_eq!(status.code(), code, "{reason}");
            let details = status.get_error_details();
            let info = details
                .error_info()
                .expect("every failure has an ErrorInfo");
            assert_eq!(
                (info.reason.as_str(), info.domain.as_str()),
                (reason, "claimlock")
            );
            assert_eq!(details.retry_info().is_some(), retries, "{reason}");
            for text in [status.message().to_owned(), format!("{details:?}")] {
                assert!(
                    !text.contains("secret") && !text.contains("SELECT"),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn drained_call_has_a_retry_delay() {
        let status = draining();
        let details = status.get_error_details();
        let reason = details.error_info().map(|info| info.reason.as_str());
        assert_eq!(
            (status.code(), reason),
            (Code::Unavailable, Some("DRAINING"))
        );
        // Long enough for a load balancer to react, short enough for a waiter to keep its queue
        // position.
        let pause = details.retry_info().and_then(|retry| retry.retry_delay);
        assert_eq!(pause, Some(Duration::from_millis(100)));
    }

    #[test]
    fn pushback_matches_the_retry_delay() {
        for (status, expected) in [
            (draining(), Some("100")),
            (overloaded(), Some("500")),
            (quota_exceeded("q", Duration::from_micros(1001)), Some("2")),
            (
                quota_exceeded("q", Duration::from_secs(1 << 32)),
                Some("2147483647"),
            ),
            (from_failure(Failure::ResponseLost), Some("-1")),
            (from_failure(Failure::SealingKeyGone), Some("-1")),
            (deadline_exceeded(), None),
        ] {
            let trailers = trailers::<()>(&status).into_trailers().expect("trailers");
            let pushback = trailers.get(PUSHBACK).and_then(|value| value.to_str().ok());
            assert_eq!(pushback, expected, "{status:?}");
        }
    }

    #[test]
    fn every_bad_field_is_named() {
        let violation = |field: &'static str| FieldViolation {
            field: field.into(),
            refused: InvalidValue::invalid(format!("{field} is wrong")),
        };
        let status = from_failure(Failure::Invalid(vec![violation("key"), violation("lease")]));
        let details = status.get_error_details();
        let fields: Vec<&str> = details
            .bad_request()
            .expect("a BadRequest")
            .field_violations
            .iter()
            .map(|v| v.field.as_str())
            .collect();
        assert_eq!(fields, ["key", "lease"]);
    }
}
