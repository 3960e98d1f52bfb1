//! Calls an RPC by name, with JSON messages.

use claimlock_client::{Client, Failure, json};
use serde_json::Value;

#[derive(Debug)]
pub enum CallError {
    /// The RPC does not exist, or the request does not match its schema.
    InvalidRequest(String),
    Failed(Failure),
}

macro_rules! calls {
    ($($name:ident $method:ident;)+) => {
        /// Calls an RPC, such as `RenewClaim`.
        pub async fn call(client: &Client, name: &str, request: &Value) -> Result<Value, CallError> {
            match name {
                $(stringify!($name) => {
                    let request = json::from_value(concat!(stringify!($name), "Request"), request);
                    let request = request.map_err(|error| CallError::InvalidRequest(error.to_string()))?;
                    let response = client.$method(request).await.map_err(CallError::Failed)?;
                    Ok(json::to_value(concat!(stringify!($name), "Response"), &response))
                })+
                _ => Err(CallError::InvalidRequest(format!("unknown RPC {name}"))),
            }
        }
    };
}

calls! {
    Claim claim;
    RenewClaim renew_claim;
    Complete complete;
    Abandon abandon;
    AcquireLock acquire_lock;
    RenewLock renew_lock;
    ReleaseLock release_lock;
    TransferLock transfer_lock;
    GetClaim get_claim;
    ListClaims list_claims;
    ResolveClaim resolve_claim;
    InspectClaim inspect_claim;
    ListUncertainClaims list_uncertain_claims;
    ResolveInspectedClaim resolve_inspected_claim;
    EndClaim end_claim;
    GetLock get_lock;
    ListLocks list_locks;
    ForceReleaseLock force_release_lock;
}
