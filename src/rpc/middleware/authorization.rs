//! Which role each call and each request takes, and whose claims or locks it is about.

use crate::access::Caller;
use crate::domain::failure::Failure;
use crate::domain::permit::Role;
use crate::rpc::proto::lease_ref::Kind;
use crate::rpc::proto::{
    AbandonRequest, AcquireLockRequest, ClaimRequest, CompleteRequest, ForceReleaseLockRequest,
    GetClaimRequest, GetLockRequest, LeaseRef, ListClaimsRequest, ListLocksRequest,
    ReleaseLockRequest, RenewClaimRequest, RenewLockRequest, ResolveClaimRequest,
};

/// A request about what one tenant has.
pub(in crate::rpc) trait OfTenant {
    /// What it takes to ask it, and the tenant that it names.
    fn takes(&mut self) -> (Role, &mut String);
}

macro_rules! takes {
    ($($role:ident: $($request:ident),+;)+) => {$($(
        impl OfTenant for $request {
            fn takes(&mut self) -> (Role, &mut String) {
                (Role::$role, &mut self.tenant)
            }
        }
    )+)+};
}

takes! {
    Claim: ClaimRequest, RenewClaimRequest, CompleteRequest, AbandonRequest;
    Lock: AcquireLockRequest, RenewLockRequest, ReleaseLockRequest;
    Read: GetClaimRequest, GetLockRequest;
    Resolve: ResolveClaimRequest;
    Admin: ForceReleaseLockRequest;
}

/// A request for a list of what one tenant has, or all that its caller may read.
pub(in crate::rpc) trait Lists {
    /// The tenant that it names, unless it is for all. It may not be both, which is seen later.
    fn lists(&mut self) -> Option<&mut String>;
}

macro_rules! lists {
    ($($request:ident),+) => {$(
        impl Lists for $request {
            fn lists(&mut self) -> Option<&mut String> {
                (!self.all_tenants || !self.tenant.is_empty()).then_some(&mut self.tenant)
            }
        }
    )+};
}

lists! { ListClaimsRequest, ListLocksRequest }

impl OfTenant for LeaseRef {
    fn takes(&mut self) -> (Role, &mut String) {
        let role = match self.kind {
            Some(Kind::Claim(_)) => Role::Claim,
            Some(Kind::Lock(_)) | None => Role::Lock,
        };
        (role, &mut self.tenant)
    }
}

/// Lets a request through that its caller may ask, with its tenant filled in.
pub(in crate::rpc) fn admit(caller: &Caller, request: &mut impl OfTenant) -> Result<(), Failure> {
    let (role, tenant) = request.takes();
    caller.admit(role, tenant)
}

/// The same of one for a list.
pub(in crate::rpc) fn admit_list(caller: &Caller, request: &mut impl Lists) -> Result<(), Failure> {
    match request.lists() {
        Some(tenant) => caller.admit(Role::Read, tenant),
        None => caller.has(Role::Read),
    }
}
