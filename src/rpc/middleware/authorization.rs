//! Enforces the roles and quotas of the method table.

use crate::access::Caller;
use crate::coordinator::{QuotaGuard, Quotas, RequestKind};
use crate::rpc::methods::{AuthRequirement, Policy, Quota};
use claimlock_common::trace;
use claimlock_domain::failure::Failure;
use claimlock_domain::permit::Role;

/// Returns the caller if it meets the requirement.
pub(super) fn check_requirement(
    caller: Caller,
    requirement: AuthRequirement,
) -> Result<Caller, Failure> {
    match requirement {
        AuthRequirement::Public => {}
        AuthRequirement::ReadRole => caller.has(Role::Read)?,
        AuthRequirement::Authenticated => caller.check_valid()?,
    }
    Ok(caller)
}

/// Checks the caller's role and tenant, and fills in the tenant if the request omits it. The
/// request then counts against the tenant's quota until the guard is dropped.
pub(in crate::rpc) fn admit(
    caller: &Caller,
    quotas: &Quotas,
    request: &mut impl Policy,
) -> Result<Option<QuotaGuard>, Failure> {
    let (role, quota, tenant) = (request.role(caller), request.quota(), request.tenant());
    if quota == Quota::AllTenants {
        caller.has(role)?;
        let is_allowed = caller.permit().is_for_all_tenants();
        return is_allowed.then_some(None).ok_or(Failure::TenantForbidden);
    }
    if quota == Quota::ReadAll && tenant.is_empty() {
        caller.has(role)?;
        // A credential that covers several tenants is charged itself.
        return match caller.permit().own() {
            Some(own) => quotas.enter(own.as_str(), RequestKind::Look),
            None => quotas.enter_cross_tenant_read(caller.credential().map_or("", AsRef::as_ref)),
        };
    }
    caller.admit(role, tenant)?;
    trace::note_tenant(tenant);
    match quota {
        Quota::Exempt | Quota::AllTenants => Ok(None),
        Quota::Work { waits } => quotas.enter(tenant, RequestKind::Work { waits }),
        Quota::Read | Quota::ReadAll => quotas.enter(tenant, RequestKind::Look),
    }
}
