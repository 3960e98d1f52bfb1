//! The method table: the role, priority and quota of every RPC.
//!
//! A handler does not compile unless its request has a row, and a test in `server` compares the
//! table with the served descriptors. Metric labels and span names come from those descriptors.

use crate::access::Caller;
use claimlock_client::proto;
use claimlock_domain::permit::Role;

/// What the connection and the middleware know about a method before its messages are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Method {
    pub(super) priority: Priority,
    /// The client streams its requests, and may be idle indefinitely.
    pub(super) is_stream: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    Normal,
    /// Renews or finishes granted work, so it may exceed the memory limit and a Pipeline's
    /// capacity. Rejecting it would make another client repeat the work.
    High,
}

/// How a request is charged to its tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quota {
    Exempt,
    /// Starts new work.
    Work {
        waits: bool,
    },
    Read,
    /// A read of every tenant that the caller may read, unless the request also names one.
    ReadAll,
    /// Affects every tenant, so the credential must cover them all, and none is charged.
    AllTenants,
}

/// A unary request, with the columns of its row.
pub(super) trait Policy {
    /// The role that this caller needs.
    fn role(&self, caller: &Caller) -> Role;
    fn priority(&self) -> Priority;
    fn quota(&self) -> Quota;
    fn tenant(&mut self) -> &mut String;
}

/// Defines [`Method::at`], and [`Policy`] for each request. `$request` names it in the columns.
macro_rules! methods {
    (
        |$request:ident, $caller:ident|
        $($service:literal {
            $($name:ident($message:ident): $role:expr, $priority:ident, $quota:expr;)*
        })*
        streams { $($path:literal: $stream_priority:ident;)* }
    ) => {
        impl Method {
            /// The row of a request path.
            pub(super) fn at(path: &str) -> Option<Self> {
                let (priority, is_stream) = match path {
                    $($(concat!("/", $service, "/", stringify!($name)) => {
                        (Priority::$priority, false)
                    })*)*
                    $(concat!("/", $path) => (Priority::$stream_priority, true),)*
                    _ => return None,
                };
                Some(Self { priority, is_stream })
            }
        }

        $($(
            #[allow(unused_variables, reason = "most columns are constant")]
            impl Policy for proto::$message {
                fn role(&self, $caller: &Caller) -> Role {
                    let $request = self;
                    $role
                }

                fn priority(&self) -> Priority {
                    Priority::$priority
                }

                fn quota(&self) -> Quota {
                    let $request = self;
                    $quota
                }

                fn tenant(&mut self) -> &mut String {
                    &mut self.tenant
                }
            }
        )*)*
    };
}

methods! {
    |request, caller|
    "claimlock.v1.CoordinationService" {
        Claim(ClaimRequest): Role::Claim, Normal, work(request.wait);
        RenewClaim(RenewClaimRequest): Role::Claim, High, Quota::Exempt;
        Complete(CompleteRequest): Role::Claim, High, Quota::Exempt;
        Abandon(AbandonRequest): Role::Claim, High, Quota::Exempt;
        AcquireLock(AcquireLockRequest): Role::Lock, Normal, work(request.wait);
        RenewLock(RenewLockRequest): Role::Lock, High, Quota::Exempt;
        ReleaseLock(ReleaseLockRequest): Role::Lock, High, Quota::Exempt;
        TransferLock(TransferLockRequest): Role::Lock, High, Quota::Exempt;
        WatchLock(WatchLockRequest):
            if caller.permit().has(Role::Read).is_ok() { Role::Read } else { Role::Lock }, Normal,
            if waits(request.wait) { work(request.wait) } else { Quota::Read };
    }
    "claimlock.v1.AdminService" {
        GetClaim(GetClaimRequest): Role::Read, Normal, Quota::Read;
        ListClaims(ListClaimsRequest): Role::Read, Normal, list(request.all_tenants);
        ResolveClaim(ResolveClaimRequest): Role::Resolve, Normal, Quota::Exempt;
        InspectClaim(InspectClaimRequest):
            if request.with_checkpoint { Role::Resolve } else { Role::Read }, Normal, Quota::Read;
        ListUncertainClaims(ListUncertainClaimsRequest): Role::Read, Normal, list(request.all_tenants);
        ResolveInspectedClaim(ResolveInspectedClaimRequest): Role::Resolve, Normal, Quota::Exempt;
        EndClaim(EndClaimRequest): Role::Resolve, Normal, Quota::Exempt;
        GetLock(GetLockRequest): Role::Read, Normal, Quota::Read;
        ListLocks(ListLocksRequest): Role::Read, Normal, list(request.all_tenants);
        ListLockWaiters(ListLockWaitersRequest): Role::Read, Normal, Quota::Read;
        GetCredential(GetCredentialRequest): Role::Read, Normal, Quota::ReadAll;
        ForceReleaseLock(ForceReleaseLockRequest): Role::Admin, Normal, Quota::Exempt;
    }
    "claimlock.v1.DataLossService" {
        ListDataLosses(ListDataLossesRequest): Role::Read, Normal, Quota::ReadAll;
        AcknowledgeDataLoss(AcknowledgeDataLossRequest): Role::Admin, Normal, Quota::AllTenants;
    }
    // A Pipeline message follows its unary row, and a KeepAlive message needs its `lease_role`.
    streams {
        "claimlock.v1.CoordinationService/KeepAlive": High;
        "claimlock.v1.CoordinationService/Pipeline": High;
        "grpc.reflection.v1.ServerReflection/ServerReflectionInfo": Normal;
        "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Normal;
    }
}

pub(super) fn lease_role(lease: &proto::LeaseRef) -> Role {
    match lease.kind {
        Some(proto::lease_ref::Kind::Claim(_)) => Role::Claim,
        Some(proto::lease_ref::Kind::Lock(_)) | None => Role::Lock,
    }
}

/// Whether a request's `wait` field is positive.
pub(super) fn waits(wait: Option<prost_types::Duration>) -> bool {
    wait.is_some_and(|wait| wait.seconds > 0 || wait.nanos > 0)
}

fn work(wait: Option<prost_types::Duration>) -> Quota {
    Quota::Work { waits: waits(wait) }
}

fn list(all_tenants: bool) -> Quota {
    match all_tenants {
        true => Quota::ReadAll,
        false => Quota::Read,
    }
}

/// What a service requires before its messages are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuthRequirement {
    /// No credential, because load balancers have none for their health checks.
    Public,
    /// The `read` role, for as long as the stream is open. Used for reflection.
    ReadRole,
    /// A valid credential. Each message is authorized separately.
    Authenticated,
}

impl AuthRequirement {
    /// The requirement of the method at `path`, which need not exist.
    pub(super) fn for_path(path: &str) -> Self {
        match path.strip_prefix("/grpc.") {
            Some(path) if path.starts_with("health.v1.Health/") => Self::Public,
            Some(path) if path.starts_with("reflection.") => Self::ReadRole,
            _ => Self::Authenticated,
        }
    }
}
