//! Chainable setters for requests: `claim("k", "a").lease(HOUR).tenant("acme")`.

use super::requests::{proto_duration, renew_lock};
use claimlock_client::proto::*;
use prost::bytes::Bytes;
use std::convert::identity;
use std::time::Duration;

pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

macro_rules! setters {
    ($($name:ident: $field:ident($value:ty) = $convert:expr, $($request:ty),+;)*) => {$(
        pub trait $name {
            fn $field(self, value: $value) -> Self;
        }

        $(impl $name for $request {
            fn $field(mut self, value: $value) -> Self {
                self.$field = $convert(value);
                self
            }
        })+
    )*};
}

setters! {
    SetLease: lease(Duration) = proto_duration, ClaimRequest, RenewClaimRequest, AcquireLockRequest, RenewLockRequest,
        TransferLockRequest;
    SetWait: wait(Duration) = proto_duration, ClaimRequest, AcquireLockRequest;
    SetHoldAtLeast: hold_at_least(Duration) = proto_duration, AcquireLockRequest;
    SetLockDelay: lock_delay(Duration) = proto_duration, AcquireLockRequest;
    SetDefaultLockDelay: default_lock_delay(Duration) = proto_duration, AcquireLockRequest, TransferLockRequest;
    SetRetention: retention(Duration) = proto_duration, ClaimRequest, CompleteRequest;
    SetResponseRetention: response_retention(Duration) = proto_duration, CompleteRequest;
    SetResponse: response(Option<StoredResponse>) = identity, CompleteRequest;
    SetReceipt: receipt(&Bytes) = Bytes::clone, CompleteRequest;
    SetOperation: operation(&str) = str::to_owned, ClaimRequest;
    SetKeepCheckpoint: keep_checkpoint(bool) = identity, AbandonRequest;
    SetReason: reason(&str) = str::to_owned, AbandonRequest, ResolveClaimRequest, EndClaimRequest,
        ForceReleaseLockRequest;
    SetTenant: tenant(&str) = str::to_owned, ClaimRequest, CompleteRequest, AcquireLockRequest, GetClaimRequest,
        GetLockRequest, ResolveClaimRequest, ListClaimsRequest, ListLocksRequest;
    SetScope: scope(&str) = str::to_owned, ClaimRequest, CompleteRequest, GetClaimRequest, ResolveClaimRequest;
    SetAllTenants: all_tenants(bool) = identity, ListClaimsRequest, ListLocksRequest;
}

pub fn renew_for(resource: &str, name: &str, lease: Duration) -> RenewLockRequest {
    renew_lock(resource, name).lease(lease)
}
