//! Authorization: the role that each request requires, and the tenant it applies to.

use crate::access::Caller;
use crate::domain::failure::Failure;
use crate::domain::permit::Role;
use crate::rpc::proto::lease_ref::Kind;
use crate::rpc::proto::{
    AbandonRequest, AcquireLockRequest, ClaimRequest, CompleteRequest, ForceReleaseLockRequest,
    GetClaimRequest, GetLockRequest, InspectClaimRequest, LeaseRef, ListClaimsRequest,
    ListLocksRequest, ListUncertainClaimsRequest, ReleaseLockRequest, RenewClaimRequest,
    RenewLockRequest, ResolveClaimRequest, ResolveInspectedClaimRequest,
};

/// A request that applies to one tenant.
pub(in crate::rpc) trait TenantRequest {
    /// Returns the required role and the request's tenant field.
    fn role_and_tenant(&mut self) -> (Role, &mut String);
}

macro_rules! role_and_tenant {
    ($($role:ident: $($request:ident),+;)+) => {$($(
        impl TenantRequest for $request {
            fn role_and_tenant(&mut self) -> (Role, &mut String) {
                (Role::$role, &mut self.tenant)
            }
        }
    )+)+};
}

role_and_tenant! {
    Claim: ClaimRequest, RenewClaimRequest, CompleteRequest, AbandonRequest;
    Lock: AcquireLockRequest, RenewLockRequest, ReleaseLockRequest;
    Read: GetClaimRequest, GetLockRequest;
    Resolve: ResolveClaimRequest, ResolveInspectedClaimRequest;
    Admin: ForceReleaseLockRequest;
}

/// A request that lists one tenant, or all tenants that the caller may read.
pub(in crate::rpc) trait ListRequest {
    /// The tenant field, or `None` for all tenants. Parsing later rejects a request that sets both.
    fn listed_tenant(&mut self) -> Option<&mut String>;
}

macro_rules! listed_tenant {
    ($($request:ident),+) => {$(
        impl ListRequest for $request {
            fn listed_tenant(&mut self) -> Option<&mut String> {
                (!self.all_tenants || !self.tenant.is_empty()).then_some(&mut self.tenant)
            }
        }
    )+};
}

listed_tenant! { ListClaimsRequest, ListLocksRequest, ListUncertainClaimsRequest }

impl TenantRequest for InspectClaimRequest {
    fn role_and_tenant(&mut self) -> (Role, &mut String) {
        let role = if self.with_checkpoint {
            Role::Resolve
        } else {
            Role::Read
        };
        (role, &mut self.tenant)
    }
}

impl TenantRequest for LeaseRef {
    fn role_and_tenant(&mut self) -> (Role, &mut String) {
        let role = match self.kind {
            Some(Kind::Claim(_)) => Role::Claim,
            Some(Kind::Lock(_)) | None => Role::Lock,
        };
        (role, &mut self.tenant)
    }
}

/// Checks the caller's role and tenant, and fills in the tenant if the request omits it.
pub(in crate::rpc) fn authorize(
    caller: &Caller,
    request: &mut impl TenantRequest,
) -> Result<(), Failure> {
    let (role, tenant) = request.role_and_tenant();
    caller.admit(role, tenant)
}

/// Like [`authorize`], for list requests.
pub(in crate::rpc) fn authorize_list(
    caller: &Caller,
    request: &mut impl ListRequest,
) -> Result<(), Failure> {
    match request.listed_tenant() {
        Some(tenant) => caller.admit(Role::Read, tenant),
        None => caller.has(Role::Read),
    }
}
