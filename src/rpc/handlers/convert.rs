//! Conversions between protobuf messages and domain types.

pub(in crate::rpc) mod admin;
pub(in crate::rpc) mod claims;
pub(in crate::rpc) mod data_loss;
pub(in crate::rpc) mod inspected;
pub(in crate::rpc) mod leases;
pub(in crate::rpc) mod locks;
pub(in crate::rpc) mod pipeline;

use claimlock_client::proto;
use claimlock_domain::duration::Timestamp;
use claimlock_domain::failure::{InvalidValue, Violations};
use claimlock_domain::lease::{LossReason, RenewOutcome};
use claimlock_domain::limits::Limits;
use claimlock_domain::quota::Quota;
use claimlock_domain::response::StoredResponse;
use std::time::Duration;

/// Parses a non-negative duration.
pub(super) fn duration(duration: prost_types::Duration) -> Result<Duration, InvalidValue> {
    let refused = || {
        InvalidValue::invalid("a duration must not be negative, and its nanos must be below 10^9")
    };
    let seconds = u64::try_from(duration.seconds).map_err(|_| refused())?;
    match u32::try_from(duration.nanos) {
        Ok(nanos) if nanos < 1_000_000_000 => Ok(Duration::new(seconds, nanos)),
        _ => Err(refused()),
    }
}

fn optional<T>(
    field: Option<prost_types::Duration>,
    parse: impl FnOnce(Duration) -> Result<T, InvalidValue>,
) -> Result<Option<T>, InvalidValue> {
    field.map(|set| parse(duration(set)?)).transpose()
}

fn zero_if_unset<T>(
    field: Option<prost_types::Duration>,
    parse: impl FnOnce(Duration) -> Result<T, InvalidValue>,
) -> Result<T, InvalidValue> {
    parse(field.map_or(Ok(Duration::ZERO), duration)?)
}

/// Checks a lease against the tenant's maximum.
fn within_quota(lease: Duration, quota: &Quota) -> Result<Duration, InvalidValue> {
    if lease <= quota.max_lease {
        return Ok(lease);
    }
    Err(InvalidValue::invalid(format!(
        "lease must be at most {} s for this tenant",
        quota.max_lease.as_secs()
    )))
}

/// Parses an enum field, rejecting unknown values.
fn parse_enum<E: TryFrom<i32>>(number: i32, what: &str) -> Result<E, InvalidValue> {
    E::try_from(number)
        .map_err(|_| InvalidValue::invalid(format!("{what} has unknown value {number}")))
}

fn to_duration(duration: Duration) -> Option<prost_types::Duration> {
    prost_types::Duration::try_from(duration).ok()
}

fn to_timestamp(Timestamp(micros): Timestamp) -> prost_types::Timestamp {
    prost_types::Timestamp {
        seconds: micros.div_euclid(1_000_000),
        nanos: i32::try_from(micros.rem_euclid(1_000_000) * 1000).expect("below 10^9"),
    }
}

fn stored_response(
    violations: &mut Violations,
    field: &str,
    response: proto::StoredResponse,
    limits: &Limits,
    max_body: usize,
) -> Option<StoredResponse> {
    let headers = response
        .headers
        .into_iter()
        .map(|h| (h.name, h.value.to_vec()));
    StoredResponse::parse(
        violations,
        field,
        response.status,
        headers.collect(),
        response.body.to_vec(),
        limits,
        max_body,
    )
}

fn to_stored_response(response: StoredResponse) -> proto::StoredResponse {
    let (status, headers, body) = response.into_parts();
    let headers = headers.into_iter().map(|(name, value)| proto::Header {
        name,
        value: value.into(),
    });
    proto::StoredResponse {
        status,
        headers: headers.collect(),
        body: body.into(),
    }
}

fn to_lost(reason: LossReason) -> proto::Lost {
    use proto::LossReason as Reason;
    let (reason, detail) = match reason {
        LossReason::NotFound => (
            Reason::NotFound,
            "no claim or lock found for this name and token",
        ),
        LossReason::TakenOver => (Reason::TakenOver, "taken over by another holder"),
        LossReason::Released => (
            Reason::Released,
            "already released or abandoned with this token",
        ),
        LossReason::Forced => (Reason::Forced, "revoked by an operator"),
        LossReason::Completed => (Reason::Completed, "the claim is completed"),
        LossReason::LeaseOver => (Reason::LeaseOver, "the lock's lease expired"),
        LossReason::Adopted => (Reason::Adopted, "the lock was adopted by another holder"),
    };
    proto::Lost {
        reason: reason.into(),
        detail: detail.to_owned(),
        completed_by_holder: None,
    }
}

/// Maps a renewal result to the outcome type of a response message.
fn renewed_or_lost<O>(
    outcome: RenewOutcome,
    renewed: impl FnOnce(proto::Renewed) -> O,
    lost: impl FnOnce(proto::Lost) -> O,
) -> Option<O> {
    Some(match outcome {
        RenewOutcome::Renewed {
            lease_left,
            fencing_token,
        } => renewed(proto::Renewed {
            lease_left: to_duration(lease_left),
            fencing_token,
        }),
        RenewOutcome::Lost(reason) => lost(to_lost(reason)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_duration_is_refused() {
        let of = |seconds, nanos| duration(prost_types::Duration { seconds, nanos });
        assert_eq!(of(1, 5), Ok(Duration::new(1, 5)));
        assert!(of(-1, 0).is_err());
        assert!(of(0, -1).is_err());
        assert!(of(0, 1_000_000_000).is_err());
    }

    #[test]
    fn a_timestamp_keeps_its_microseconds() {
        let timestamp = to_timestamp(Timestamp(1_764_513_600_123_456));
        assert_eq!(
            (timestamp.seconds, timestamp.nanos),
            (1_764_513_600, 123_456_000)
        );
    }
}
