//! Claim messages.

use super::{
    optional, parse_enum, proto, renewed_or_lost, stored_response, to_duration, to_lost,
    to_stored_response, to_timestamp, within_quota, zero_if_unset,
};
use claimlock_domain::claim::{
    Abandon, AbandonEffect, AbandonOutcome, Checkpoint, Claim, ClaimOutcome, Complete,
    CompleteOutcome, LeaseOverPolicy, RenewClaim,
};
use claimlock_domain::duration::{ClaimLease, ClaimWait, Retention};
use claimlock_domain::failure::{Failure, InvalidValue, Violations};
use claimlock_domain::fingerprint::{Content, Fingerprint};
use claimlock_domain::lease::RenewOutcome;
use claimlock_domain::limits::{Limits, MAX_CHECKPOINT};
use claimlock_domain::name::{
    AbandonReason, ClaimId, Holder, IdempotencyKey, Operation, Scope, Tenant,
};
use claimlock_domain::receipt::Receipt;
use claimlock_domain::token::ClaimToken;

pub(super) fn claim_id(
    violations: &mut Violations,
    tenant: String,
    scope: String,
    key: String,
) -> Option<ClaimId> {
    let tenant = violations.check("tenant", Tenant::or_default(tenant));
    let scope = violations.check("scope", Scope::parse(scope));
    let key = violations.check("key", IdempotencyKey::parse(key));
    Some(ClaimId {
        tenant: tenant?,
        scope: scope?,
        key: key?,
    })
}

pub(in crate::rpc) fn claim(
    request: proto::ClaimRequest,
    limits: &Limits,
) -> Result<Claim, Failure> {
    let mut violations = Violations::default();
    let id = claim_id(&mut violations, request.tenant, request.scope, request.key);
    let token = violations.check("claim_token", ClaimToken::or_new(request.claim_token));
    let operation = violations.check("operation", Operation::parse(request.operation));
    let fingerprint = {
        use proto::claim_request::Request;
        let content = match &request.request {
            None => Content::None,
            Some(Request::Fingerprint(digest)) => Content::Digest(digest),
            Some(Request::Body(body)) => Content::Raw(body),
            Some(Request::JsonBody(body)) => Content::Json(body),
        };
        // Report an invalid fingerprint even if the operation is also invalid.
        let operation = operation.clone().unwrap_or_else(Operation::unnamed);
        violations.check("fingerprint", Fingerprint::of(&operation, content))
    };
    let holder = violations.check("holder", Holder::parse(request.holder));
    let quota = limits.quotas.of(id.as_ref().map(|id| &id.tenant));
    let lease = violations.check(
        "lease",
        optional(request.lease, |lease| {
            ClaimLease::parse(within_quota(lease, quota)?)
        }),
    );
    let max_retention = max_retention(id.as_ref(), limits);
    let retention = violations.check("retention", retention(request.retention, max_retention));
    let wait = violations.check("wait", zero_if_unset(request.wait, ClaimWait::parse));
    let policy = violations.check("on_lease_over", policy(request.on_lease_over));
    let parts = || {
        Some(Claim {
            id: id?,
            token: token?,
            operation: operation?,
            fingerprint: fingerprint?,
            holder: holder?,
            lease: lease?.unwrap_or_default(),
            retention: retention?.unwrap_or_else(|| Retention::default_within(max_retention)),
            on_lease_over: policy?,
            wait: wait?.at_most(quota.max_wait),
        })
    };
    violations.finish(parts())
}

/// The tenant's maximum retention, or the default maximum if the claim ID is invalid.
pub(super) fn max_retention(id: Option<&ClaimId>, limits: &Limits) -> Retention {
    match id {
        Some(id) => limits.max_retention.of(&id.tenant),
        None => limits.max_retention.of_all(),
    }
}

fn retention(
    field: Option<prost_types::Duration>,
    largest: Retention,
) -> Result<Option<Retention>, InvalidValue> {
    optional(field, |duration| Retention::parse(duration, largest))
}

fn policy(number: i32) -> Result<Option<LeaseOverPolicy>, InvalidValue> {
    use proto::LeaseOverPolicy as Policy;
    Ok(match parse_enum(number, "on_lease_over")? {
        Policy::Unspecified => None,
        Policy::TakeOver => Some(LeaseOverPolicy::TakeOver),
        Policy::MarkUncertain => Some(LeaseOverPolicy::MarkUncertain),
    })
}

pub(in crate::rpc) fn claim_response(claim: &Claim, outcome: ClaimOutcome) -> proto::ClaimResponse {
    use proto::claim_response::Outcome;
    let outcome = match outcome {
        ClaimOutcome::Claimed(claimed) => Outcome::Claimed(proto::Claimed {
            claim_token: claimed.token.as_str().to_owned(),
            fencing_token: claimed.fencing_token,
            attempt: claimed.attempt,
            lease_left: to_duration(claimed.lease_left),
            already_held: claimed.already_held,
            taken_over: claimed.taken_over,
            checkpoint: claimed.checkpoint.into(),
            receipt: claimed.receipt.into(),
            identity: Some(claim.id.identity().to_vec().into()),
            request_digest: Some(claim.fingerprint.digest().to_vec().into()),
        }),
        ClaimOutcome::InFlight(in_flight) => Outcome::InFlight(proto::InFlight {
            retry_after: to_duration(in_flight.retry_after),
            lease_left: to_duration(in_flight.lease_left),
            attempt: in_flight.attempt,
            claimed_at: Some(to_timestamp(in_flight.claimed_at)),
            holder: in_flight.holder,
        }),
        ClaimOutcome::Replay(replay) => Outcome::Replay(proto::Replay {
            response: replay.response.map(to_stored_response),
            completed_at: Some(to_timestamp(replay.completed_at)),
            retention_left: to_duration(replay.retention_left),
            attempt: replay.attempt,
        }),
        ClaimOutcome::Mismatch { operation } => Outcome::Mismatch(proto::Mismatch { operation }),
        ClaimOutcome::Uncertain(uncertain) => Outcome::Uncertain(proto::Uncertain {
            since: Some(to_timestamp(uncertain.since)),
            attempt: uncertain.attempt,
            checkpoint: uncertain.checkpoint.into(),
            holder: uncertain.holder,
        }),
        ClaimOutcome::Lost(reason) => Outcome::Lost(to_lost(reason)),
    };
    proto::ClaimResponse {
        outcome: Some(outcome),
    }
}

pub(in crate::rpc) fn renew_claim(
    request: proto::RenewClaimRequest,
) -> Result<RenewClaim, Failure> {
    let mut violations = Violations::default();
    let id = claim_id(&mut violations, request.tenant, request.scope, request.key);
    let token = violations.check("claim_token", ClaimToken::parse(request.claim_token));
    let lease = violations.check("lease", optional(request.lease, ClaimLease::parse));
    let checkpoint = violations.check(
        "checkpoint",
        match request.checkpoint {
            Some(bytes) if bytes.len() > MAX_CHECKPOINT => Err(InvalidValue::too_large(format!(
                "checkpoint must be at most {MAX_CHECKPOINT} bytes"
            ))),
            checkpoint => Ok(checkpoint),
        },
    );
    let sequence = violations.check(
        "checkpoint_sequence",
        u64::try_from(request.checkpoint_sequence)
            .ok()
            .filter(|sequence| *sequence < 1 << 53)
            .ok_or_else(|| InvalidValue::invalid("checkpoint_sequence must be 0 to 2^53 - 1")),
    );
    let parts = || {
        let (checkpoint, sequence) = (checkpoint?, sequence?);
        Some(RenewClaim {
            id: id?,
            token: token?,
            lease: lease?,
            checkpoint: checkpoint.map(|bytes| Checkpoint {
                bytes: bytes.to_vec(),
                sequence,
            }),
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn renew_response(outcome: RenewOutcome) -> proto::RenewClaimResponse {
    use proto::renew_claim_response::Outcome;
    proto::RenewClaimResponse {
        outcome: renewed_or_lost(outcome, Outcome::Renewed, Outcome::Lost),
    }
}

pub(in crate::rpc) fn complete(
    request: proto::CompleteRequest,
    limits: &Limits,
) -> Result<Complete, Failure> {
    let mut violations = Violations::default();
    let id = claim_id(&mut violations, request.tenant, request.scope, request.key);
    let token = violations.check("claim_token", ClaimToken::parse(request.claim_token));
    let quota = limits.quotas.of(id.as_ref().map(|id| &id.tenant));
    let max_body = quota.max_response_body;
    let max_body = max_body.unwrap_or(limits.max_response_body);
    let response = match request.response {
        Some(response) => {
            stored_response(&mut violations, "response", response, limits, max_body).map(Some)
        }
        None => Some(None),
    };
    let max_retention = max_retention(id.as_ref(), limits);
    let retention = violations.check("retention", retention(request.retention, max_retention));
    let of_responses = id
        .as_ref()
        .and_then(|id| limits.max_retention.of_responses(&id.tenant));
    let response_retention = violations.check(
        "response_retention",
        optional(request.response_retention, |duration| {
            Retention::parse_of_response(duration, of_responses.unwrap_or(max_retention))
        }),
    );
    let receipt = match (&id, &token) {
        (Some(id), Some(token)) => violations.check(
            "receipt",
            receipt(&request.receipt, id, token, max_retention),
        ),
        // Validating a receipt requires a valid ID and token.
        _ => None,
    };
    let parts = || {
        Some(Complete {
            id: id?,
            token: token?,
            response: response?,
            retention: retention?,
            response_retention: response_retention?.or(of_responses),
            receipt: receipt?,
        })
    };
    violations.finish(parts())
}

fn receipt(
    bytes: &[u8],
    id: &ClaimId,
    token: &ClaimToken,
    largest: Retention,
) -> Result<Option<Receipt>, InvalidValue> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Receipt::parse(bytes, id, token, largest).map(Some)
}

pub(in crate::rpc) fn complete_response(outcome: CompleteOutcome) -> proto::CompleteResponse {
    use proto::complete_response::Outcome;
    proto::CompleteResponse {
        outcome: Some(match outcome {
            CompleteOutcome::Completed { retention_left, .. } => {
                Outcome::Completed(proto::Completed {
                    retention_left: to_duration(retention_left),
                })
            }
            CompleteOutcome::Lost(reason) => Outcome::Lost(to_lost(reason)),
        }),
    }
}

pub(in crate::rpc) fn abandon(request: proto::AbandonRequest) -> Result<Abandon, Failure> {
    let mut violations = Violations::default();
    let id = claim_id(&mut violations, request.tenant, request.scope, request.key);
    let token = violations.check("claim_token", ClaimToken::parse(request.claim_token));
    let effect = violations.check("effect", effect(request.effect));
    let reason = violations.check("reason", AbandonReason::parse(request.reason));
    let parts = || {
        Some(Abandon {
            id: id?,
            token: token?,
            effect: effect?,
            keep_checkpoint: request.keep_checkpoint,
            reason: reason?,
        })
    };
    violations.finish(parts())
}

fn effect(number: i32) -> Result<AbandonEffect, InvalidValue> {
    use proto::AbandonEffect as Effect;
    Ok(match parse_enum(number, "effect")? {
        Effect::Unspecified | Effect::None => AbandonEffect::None,
        Effect::Unknown => AbandonEffect::Unknown,
    })
}

pub(in crate::rpc) fn abandon_response(outcome: AbandonOutcome) -> proto::AbandonResponse {
    use proto::abandon_response::Outcome;
    proto::AbandonResponse {
        outcome: Some(match outcome {
            AbandonOutcome::Abandoned => Outcome::Abandoned(proto::Abandoned {}),
            AbandonOutcome::Lost(reason) => Outcome::Lost(to_lost(reason)),
        }),
    }
}
