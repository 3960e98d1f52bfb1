//! `AdminService` messages.

use super::locks::{to_holder, to_i32};
use super::{claims, locks, parse_enum, proto, stored_response, to_duration, to_timestamp};
use claimlock_common::trace::TraceId;
use claimlock_domain::claim::{
    ClaimInfo, ClaimState, EndClaim, LeaseOverPolicy, ListClaims, Resolution, ResolveClaim,
    Resolved,
};
use claimlock_domain::failure::{Failure, InvalidValue, Violations};
use claimlock_domain::limits::Limits;
use claimlock_domain::lock::{ForceReleaseLock, ForceReleased, ListLocks, LockInfo};
use claimlock_domain::name::{ClaimId, LockId, OperatorReason, Prefix, Tenant};
use claimlock_domain::page::{OLDEST_PAGE_TOKEN, Page, Position};
use claimlock_domain::permit::{Permit, Role, TenantFilter};
use std::collections::HashMap;

const DEFAULT_PAGE_SIZE: usize = 50;
const MAX_PAGE_SIZE: i32 = 1000;

pub(in crate::rpc) fn claim_id(request: proto::GetClaimRequest) -> Result<ClaimId, Failure> {
    let mut violations = Violations::default();
    let id = claims::claim_id(&mut violations, request.tenant, request.scope, request.key);
    violations.finish(id)
}

pub(in crate::rpc) fn get_claim_response(claim: Option<ClaimInfo>) -> proto::GetClaimResponse {
    proto::GetClaimResponse {
        claim: claim.map(to_claim_info),
    }
}

/// Selects one tenant, or all tenants that the caller may read.
fn tenant_filter(
    tenant: String,
    all_tenants: bool,
    permit: &Permit,
) -> Result<TenantFilter, InvalidValue> {
    match (all_tenants, tenant.is_empty()) {
        (true, true) => Ok(permit.tenants()),
        (true, false) => Err(InvalidValue::invalid(
            "tenant must be empty with all_tenants",
        )),
        (false, _) => Tenant::or_default(tenant).map(TenantFilter::One),
    }
}

fn page_size(number: i32) -> Result<usize, InvalidValue> {
    match number {
        0 => Ok(DEFAULT_PAGE_SIZE),
        1..=MAX_PAGE_SIZE => Ok(usize::try_from(number).unwrap_or(DEFAULT_PAGE_SIZE)),
        _ => Err(InvalidValue::invalid(format!(
            "page_size must be 0 to {MAX_PAGE_SIZE}"
        ))),
    }
}

/// Whether this is [`OLDEST_PAGE_TOKEN`]. If so, clears it, because it is not a position.
pub(in crate::rpc) fn take_oldest(page_token: &mut String) -> bool {
    let is_oldest = page_token == OLDEST_PAGE_TOKEN;
    if is_oldest {
        page_token.clear();
    }
    is_oldest
}

pub(in crate::rpc) fn list_claims(
    request: proto::ListClaimsRequest,
    permit: &Permit,
) -> Result<ListClaims, Failure> {
    let mut violations = Violations::default();
    let whose = tenant_filter(request.tenant, request.all_tenants, permit);
    let whose = violations.check("tenant", whose);
    let prefix = violations.check("key_prefix", Prefix::parse(request.key_prefix));
    let state = violations.check("state", listed_state(request.state));
    let page_size = violations.check("page_size", page_size(request.page_size));
    let start = violations.check("page_token", Position::parse(&request.page_token));
    let parts = || {
        Some(ListClaims {
            whose: whose?,
            prefix: prefix?,
            state: state?,
            page_size: page_size?,
            start: start?,
        })
    };
    violations.finish(parts())
}

fn listed_state(number: i32) -> Result<Option<ClaimState>, InvalidValue> {
    use proto::ClaimState as State;
    Ok(match parse_enum(number, "state")? {
        State::Unspecified => None,
        State::InFlight => Some(ClaimState::InFlight),
        State::LeaseOver => Some(ClaimState::LeaseOver),
        State::Uncertain => Some(ClaimState::Uncertain),
        State::Completed => Some(ClaimState::Completed),
        State::Abandoned => Some(ClaimState::Abandoned),
    })
}

pub(in crate::rpc) fn list_claims_response(page: Page<ClaimInfo>) -> proto::ListClaimsResponse {
    proto::ListClaimsResponse {
        claims: page.items.into_iter().map(to_claim_info).collect(),
        next_page_token: page.next_page_token,
    }
}

pub(super) fn to_claim_info(claim: ClaimInfo) -> proto::ClaimInfo {
    let state = match claim.state {
        ClaimState::InFlight => proto::ClaimState::InFlight,
        ClaimState::LeaseOver => proto::ClaimState::LeaseOver,
        ClaimState::Uncertain => proto::ClaimState::Uncertain,
        ClaimState::Completed => proto::ClaimState::Completed,
        ClaimState::Abandoned => proto::ClaimState::Abandoned,
    };
    let policy = match claim.on_lease_over {
        LeaseOverPolicy::TakeOver => proto::LeaseOverPolicy::TakeOver,
        LeaseOverPolicy::MarkUncertain => proto::LeaseOverPolicy::MarkUncertain,
    };
    proto::ClaimInfo {
        tenant: claim.id.tenant.as_str().to_owned(),
        scope: claim.id.scope.as_str().to_owned(),
        key: claim.id.key.as_str().to_owned(),
        operation: claim.operation,
        state: state.into(),
        attempt: claim.attempt,
        fencing_token: claim.fencing_token,
        holder: claim.holder,
        on_lease_over: policy.into(),
        claimed_at: claim.claimed_at.map(to_timestamp),
        renewed_at: claim.renewed_at.map(to_timestamp),
        completed_at: claim.completed_at.map(to_timestamp),
        lease_left: claim.lease_left.and_then(to_duration),
        retention_left: to_duration(claim.retention_left),
        response_status: claim.response_status,
        response_bytes: claim.response_bytes,
        checkpoint_bytes: claim.checkpoint_bytes,
        taken_over: claim.taken_over,
        abandon_reason: claim.abandon_reason,
        ended_by_operator: claim.ended_by_operator.then_some(true),
        trace_id: claim.trace_id,
    }
}

fn positive_fencing_token(fencing_token: i64) -> Result<i64, InvalidValue> {
    if fencing_token > 0 {
        return Ok(fencing_token);
    }
    Err(InvalidValue::invalid(
        "fencing_token must be the claim's current fencing token",
    ))
}

pub(in crate::rpc) fn resolve_claim(
    request: proto::ResolveClaimRequest,
    limits: &Limits,
) -> Result<ResolveClaim, Failure> {
    use proto::resolve_claim_request::Resolution as Requested;
    let mut violations = Violations::default();
    let id = claims::claim_id(&mut violations, request.tenant, request.scope, request.key);
    let fencing_token = violations.check(
        "fencing_token",
        positive_fencing_token(request.fencing_token),
    );
    let reason = violations.check("reason", OperatorReason::parse(request.reason));
    let resolution = match request.resolution {
        None => violations.check(
            "resolution",
            Err(InvalidValue::invalid(
                "one of complete, forget and erase_response must be set",
            )),
        ),
        Some(Requested::Complete(response)) => stored_response(
            &mut violations,
            "complete",
            response,
            limits,
            limits.max_response_body,
        )
        .map(Resolution::Complete),
        Some(Requested::Forget(_)) => Some(Resolution::Forget),
        Some(Requested::EraseResponse(_)) => Some(Resolution::EraseResponse),
    };
    let parts = || {
        let id = id?;
        Some(ResolveClaim {
            response_retention: limits.max_retention.of_responses(&id.tenant),
            id,
            fencing_token: fencing_token?,
            reason: reason?,
            resolution: resolution?,
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn resolve_claim_response(resolved: Resolved) -> proto::ResolveClaimResponse {
    proto::ResolveClaimResponse {
        resolved: resolved.resolved,
        claim: resolved.after.map(to_claim_info),
    }
}

pub(in crate::rpc) fn end_claim(request: proto::EndClaimRequest) -> Result<EndClaim, Failure> {
    let mut violations = Violations::default();
    let id = claims::claim_id(&mut violations, request.tenant, request.scope, request.key);
    let fencing_token = positive_fencing_token(request.fencing_token);
    let fencing_token = violations.check("fencing_token", fencing_token);
    let reason = violations.check("reason", OperatorReason::parse(request.reason));
    let parts = || {
        Some(EndClaim {
            id: id?,
            fencing_token: fencing_token?,
            reason: reason?,
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn end_claim_response(ended: Resolved) -> proto::EndClaimResponse {
    proto::EndClaimResponse {
        ended: ended.resolved,
        claim: ended.after.map(to_claim_info),
    }
}

pub(in crate::rpc) fn lock_id(request: proto::GetLockRequest) -> Result<LockId, Failure> {
    let mut violations = Violations::default();
    let id = locks::lock_id(&mut violations, request.tenant, request.resource);
    violations.finish(id)
}

pub(in crate::rpc) fn credential(
    request: proto::GetCredentialRequest,
    permit: &Permit,
) -> Result<proto::GetCredentialResponse, Failure> {
    Tenant::or_default(request.tenant).map_err(|invalid| Failure::field("tenant", invalid))?;
    let roles = Role::ALL.iter().filter(|role| permit.has(**role).is_ok());
    let roles = roles.map(|role| role.word().to_owned()).collect();
    Ok(proto::GetCredentialResponse { roles })
}

pub(in crate::rpc) fn get_lock_response(
    lock: Option<(LockInfo, HashMap<i64, TraceId>)>,
) -> proto::GetLockResponse {
    let lock = lock.map(|(lock, traces)| {
        let mut lock = to_lock_info(lock);
        for holder in &mut lock.holders {
            holder.trace_id = traces.get(&holder.fencing_token).map(TraceId::to_string);
        }
        lock
    });
    proto::GetLockResponse { lock }
}

pub(in crate::rpc) fn list_locks(
    request: proto::ListLocksRequest,
    permit: &Permit,
) -> Result<ListLocks, Failure> {
    let mut violations = Violations::default();
    let whose = tenant_filter(request.tenant, request.all_tenants, permit);
    let whose = violations.check("tenant", whose);
    let prefix = violations.check("resource_prefix", Prefix::parse(request.resource_prefix));
    let page_size = violations.check("page_size", page_size(request.page_size));
    let start = violations.check("page_token", Position::parse(&request.page_token));
    let parts = || {
        Some(ListLocks {
            whose: whose?,
            prefix: prefix?,
            page_size: page_size?,
            start: start?,
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn list_locks_response(page: Page<LockInfo>) -> proto::ListLocksResponse {
    proto::ListLocksResponse {
        locks: page.items.into_iter().map(to_lock_info).collect(),
        next_page_token: page.next_page_token,
    }
}

fn to_lock_info(lock: LockInfo) -> proto::LockInfo {
    proto::LockInfo {
        tenant: lock.id.tenant.as_str().to_owned(),
        resource: lock.id.resource.as_str().to_owned(),
        holders: lock.holders.into_iter().map(to_holder).collect(),
        queue_length: to_i32(lock.queue_length),
        fencing_token: lock.fencing_token,
        free_in: to_duration(lock.free_in),
    }
}

pub(in crate::rpc) fn force_release_lock(
    request: proto::ForceReleaseLockRequest,
) -> Result<ForceReleaseLock, Failure> {
    let mut violations = Violations::default();
    let id = locks::lock_id(&mut violations, request.tenant, request.resource);
    let fencing_token = violations.check(
        "fencing_token",
        match request.fencing_token {
            0.. => Ok(request.fencing_token),
            _ => Err(InvalidValue::invalid(
                "fencing_token must be a holder's fencing token, or 0 for all holders",
            )),
        },
    );
    let reason = violations.check("reason", OperatorReason::parse(request.reason));
    let parts = || {
        Some(ForceReleaseLock {
            id: id?,
            fencing_token: fencing_token?,
            reason: reason?,
        })
    };
    violations.finish(parts())
}

pub(in crate::rpc) fn force_release_response(
    released: ForceReleased,
) -> proto::ForceReleaseLockResponse {
    proto::ForceReleaseLockResponse {
        released_holders: to_i32(released.released_holders),
    }
}
