//! The `AdminService` messages that carry an etag.

use super::admin::{list_claims, to_claim_info};
use super::{claims, duration, proto, stored_response, to_duration, to_timestamp};
use claimlock_domain::claim::{ClaimState, ListClaims, Resolution, Resolved};
use claimlock_domain::duration::Retention;
use claimlock_domain::failure::{Failure, InvalidValue, Violations};
use claimlock_domain::limits::Limits;
use claimlock_domain::name::{ClaimId, OperatorReason};
use claimlock_domain::page::Page;
use claimlock_domain::permit::Permit;
use claimlock_domain::uncertain::{Action, Change, Condition, Inspected};

/// Keys per page if the index is not used.
const SCAN_PAGE_SIZE: i32 = 500;
const MAX_ETAG_BYTES: usize = 64;

pub(in crate::rpc) fn claim_id(request: proto::InspectClaimRequest) -> Result<ClaimId, Failure> {
    let mut violations = Violations::default();
    let id = claims::claim_id(&mut violations, request.tenant, request.scope, request.key);
    violations.finish(id)
}

pub(in crate::rpc) fn inspect_response(
    mut claim: Option<Inspected>,
) -> proto::InspectClaimResponse {
    let checkpoint = claim.as_mut().map(|c| std::mem::take(&mut c.checkpoint));
    proto::InspectClaimResponse {
        claim: claim.map(to_inspected),
        checkpoint: checkpoint.unwrap_or_default().into(),
    }
}

pub(in crate::rpc) fn list(
    request: proto::ListUncertainClaimsRequest,
    permit: &Permit,
) -> Result<ListClaims, Failure> {
    let request = proto::ListClaimsRequest {
        tenant: request.tenant,
        all_tenants: request.all_tenants,
        key_prefix: request.key_prefix,
        state: proto::ClaimState::Uncertain.into(),
        page_size: match request.page_size {
            0 => SCAN_PAGE_SIZE,
            size => size,
        },
        page_token: request.page_token,
    };
    list_claims(request, permit)
}

pub(in crate::rpc) fn list_response(page: Page<Inspected>) -> proto::ListUncertainClaimsResponse {
    proto::ListUncertainClaimsResponse {
        claims: page.items.into_iter().map(to_inspected).collect(),
        next_page_token: page.next_page_token,
    }
}

fn to_inspected(claim: Inspected) -> proto::InspectedClaim {
    let has_ended = matches!(
        claim.info.state,
        ClaimState::Uncertain | ClaimState::LeaseOver
    );
    let late_change = if claim.is_completed_by_operator() {
        proto::LateChange::ByOperator
    } else if claim.is_late {
        proto::LateChange::ByHolder
    } else {
        proto::LateChange::Unspecified
    };
    proto::InspectedClaim {
        claim: Some(to_claim_info(claim.info)),
        etag: claim.etag,
        lease_ended_at: has_ended.then(|| to_timestamp(claim.lease_end)),
        lease_ended_ago: to_duration(claim.lease_ended_ago).filter(|_| has_ended),
        late_change: late_change.into(),
    }
}

fn etag(etag: String) -> Result<String, InvalidValue> {
    let is_valid = (1..=MAX_ETAG_BYTES).contains(&etag.len())
        && etag.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_valid.then_some(etag).ok_or_else(|| {
        InvalidValue::invalid("etag must come from InspectClaim or ListUncertainClaims")
    })
}

pub(in crate::rpc) fn change(
    request: proto::ResolveInspectedClaimRequest,
    limits: &Limits,
) -> Result<Change, Failure> {
    use proto::resolve_inspected_claim_request::Resolution as Requested;
    let mut violations = Violations::default();
    let id = claims::claim_id(&mut violations, request.tenant, request.scope, request.key);
    let etag = violations.check("etag", etag(request.etag));
    let reason = violations.check("reason", OperatorReason::parse(request.reason));
    let action = match request.resolution {
        None => {
            let why = "one of complete, forget, erase_response and extend must be set";
            violations.check("resolution", Err(InvalidValue::invalid(why)))
        }
        Some(Requested::Complete(response)) => {
            let max_body = limits.max_response_body;
            let response = stored_response(&mut violations, "complete", response, limits, max_body);
            response.map(Resolution::Complete).map(Action::Resolve)
        }
        Some(Requested::Forget(_)) => Some(Action::Resolve(Resolution::Forget)),
        Some(Requested::EraseResponse(_)) => Some(Action::Resolve(Resolution::EraseResponse)),
        Some(Requested::Extend(time)) => {
            let largest = claims::max_retention(id.as_ref(), limits);
            let retention = duration(time).and_then(|time| Retention::parse(time, largest));
            violations.check("extend", retention).map(Action::Extend)
        }
    };
    let parts = || {
        let id = id?;
        Some(Change {
            response_retention: limits.max_retention.of_responses(&id.tenant),
            id,
            condition: Condition::Etag(etag?),
            action: action?,
            reason: reason?,
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn change_response(resolved: Resolved) -> proto::ResolveInspectedClaimResponse {
    proto::ResolveInspectedClaimResponse {
        resolved: resolved.resolved,
        claim: resolved.after.map(to_claim_info),
    }
}
