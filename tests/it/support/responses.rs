//! Extracts the expected outcome from the result of a raw gRPC call.

use claimlock_client::proto::*;
use tonic::{Code, Response, Status};
use tonic_types::StatusExt;

pub type CallResult<T> = Result<Response<T>, Status>;

macro_rules! expected {
    ($($name:ident: $response:ty, $outcome:path => $fields:ty;)*) => {$(
        #[track_caller]
        pub fn $name(result: CallResult<$response>) -> $fields {
            match result.map(|response| response.into_inner().outcome) {
                Ok(Some($outcome(fields))) => fields,
                other => panic!("expected {}, got {other:?}", stringify!($name)),
            }
        }
    )*};
}

expected! {
    claimed: ClaimResponse, claim_response::Outcome::Claimed => Claimed;
    in_flight: ClaimResponse, claim_response::Outcome::InFlight => InFlight;
    replay: ClaimResponse, claim_response::Outcome::Replay => Replay;
    acquired: AcquireLockResponse, acquire_lock_response::Outcome::Acquired => LockAcquired;
    held: AcquireLockResponse, acquire_lock_response::Outcome::Held => LockHeld;
    released: ReleaseLockResponse, release_lock_response::Outcome::Released => Released;
}

/// Asserts the status that callers get while Redis is unavailable.
#[track_caller]
pub fn assert_store_unavailable(status: &Status) {
    assert_unavailable(status, "STORE_UNAVAILABLE");
}

/// Asserts UNAVAILABLE with this reason and a retry delay.
#[track_caller]
pub fn assert_unavailable(status: &Status, reason: &str) {
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let details = status.get_error_details();
    let info = details.error_info().expect("an ErrorInfo");
    assert_eq!(
        (info.reason.as_str(), info.domain.as_str()),
        (reason, "claimlock")
    );
    let retry = details.retry_info().expect("a RetryInfo");
    assert!(retry.retry_delay.is_some_and(|delay| !delay.is_zero()));
}
