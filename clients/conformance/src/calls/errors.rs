//! The names of failures and loss reasons in the driver protocol.

use claimlock_client::{Failure, FailureKind, LossReason};
use serde_json::{Value, json};

pub fn failure(failure: &Failure) -> Value {
    let kind = match failure.kind {
        FailureKind::Invalid => "INVALID",
        FailureKind::Unauthenticated => "UNAUTHENTICATED",
        FailureKind::Forbidden => "FORBIDDEN",
        FailureKind::Quota => "QUOTA",
        FailureKind::Unavailable => "UNAVAILABLE",
        FailureKind::ResponseLost => "RESPONSE_LOST",
        FailureKind::SealingKeyGone => "SEALING_KEY_GONE",
        FailureKind::DeadlineExceeded => "DEADLINE_EXCEEDED",
        FailureKind::Unimplemented => "UNIMPLEMENTED",
        FailureKind::NotGrpc | FailureKind::Defect => "DEFECT",
    };
    let mut error = json!({
        "kind": kind,
        "reason": failure.reason,
        "message": failure.to_string(),
    });
    if let Some(after) = failure.retry_after {
        error["retryAfterMs"] = json!(after.as_millis());
    }
    error
}

pub fn reason(reason: LossReason) -> &'static str {
    match reason {
        LossReason::NotFound => "NOT_FOUND",
        LossReason::TakenOver => "TAKEN_OVER",
        LossReason::Released => "RELEASED",
        LossReason::Forced => "FORCED",
        LossReason::Completed => "COMPLETED",
        LossReason::LeaseOver => "LEASE_OVER",
        LossReason::Adopted => "ADOPTED",
        LossReason::NotRenewed => "NOT_RENEWED",
        LossReason::Unknown => "UNKNOWN",
    }
}
