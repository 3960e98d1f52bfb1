//! The outcomes of claim and lock calls as one type, with assertions.

use super::claims::LEASE;
use super::requests::to_millis;
use super::service::Coordination;
use claimlock_client::proto::*;
use std::time::Duration;
use tonic::Status;

/// The time that a slow machine may take between a call and the check of its result.
const SLACK: Duration = Duration::from_secs(10);

/// The outcome of any call on a claim or lock.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Claimed(Claimed),
    InFlight(InFlight),
    Replay(Replay),
    Mismatch {
        operation: String,
    },
    Uncertain(Uncertain),
    Renewed(Renewed),
    /// With the retention left, in milliseconds.
    Completed(u64),
    Abandoned,
    Acquired(LockAcquired),
    Held(LockHeld),
    Released(Released),
    RolledBack,
    Lost(LossReason),
}

/// The expected fields of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant<'a> {
    pub attempt: i64,
    pub already_held: bool,
    pub taken_over: bool,
    pub checkpoint: &'a [u8],
    pub lease: Duration,
}

/// The first grant of a key.
pub const FIRST: Grant<'_> = Grant {
    attempt: 1,
    already_held: false,
    taken_over: false,
    checkpoint: b"",
    lease: LEASE,
};

macro_rules! accessors {
    ($($name:ident: $variant:ident => $fields:ty,)*) => {$(
        #[track_caller]
        pub fn $name(self) -> $fields {
            match self {
                Self::$variant(fields) => fields,
                other => panic!("expected {}, got {other:?}", stringify!($variant)),
            }
        }
    )*};
}

impl Outcome {
    accessors! {
        claimed: Claimed => Claimed,
        in_flight: InFlight => InFlight,
        replay: Replay => Replay,
        uncertain: Uncertain => Uncertain,
        renewed: Renewed => Renewed,
        acquired: Acquired => LockAcquired,
        held: Held => LockHeld,
        released: Released => Released,
    }

    #[track_caller]
    pub fn expect_grant(self, expected: Grant<'_>) -> Claimed {
        let claimed = self.claimed();
        let got = Grant {
            attempt: claimed.attempt,
            already_held: claimed.already_held,
            taken_over: claimed.taken_over,
            checkpoint: &claimed.checkpoint,
            lease: expected.lease,
        };
        assert_eq!(got, expected);
        assert_about(to_millis(claimed.lease_left), expected.lease);
        assert!((1..1 << 53).contains(&claimed.fencing_token), "{claimed:?}");
        assert!((1..=256).contains(&claimed.receipt.len()), "{claimed:?}");
        claimed
    }

    #[track_caller]
    pub fn expect_in_flight(self, attempt: i64, holder: &str, lease: Duration) -> InFlight {
        let in_flight = self.in_flight();
        assert_eq!(in_flight.attempt, attempt);
        assert_eq!(in_flight.holder, holder);
        assert_about(to_millis(in_flight.lease_left), lease);
        let retry_after = to_millis(in_flight.retry_after);
        assert!((1..=1000).contains(&retry_after), "{in_flight:?}");
        assert!(in_flight.claimed_at.is_some(), "{in_flight:?}");
        in_flight
    }

    #[track_caller]
    pub fn expect_replay(
        self,
        response: Option<&StoredResponse>,
        attempt: i64,
        retention: Duration,
    ) -> Replay {
        let replay = self.replay();
        assert_eq!(replay.response.as_ref(), response);
        assert_eq!(replay.attempt, attempt);
        assert_about(to_millis(replay.retention_left), retention);
        assert!(replay.completed_at.is_some(), "{replay:?}");
        replay
    }

    #[track_caller]
    pub fn expect_uncertain(self, attempt: i64, holder: &str, checkpoint: &[u8]) -> Uncertain {
        let uncertain = self.uncertain();
        assert_eq!(uncertain.attempt, attempt);
        assert_eq!(uncertain.holder, holder);
        assert_eq!(uncertain.checkpoint, checkpoint);
        assert!(uncertain.since.is_some(), "{uncertain:?}");
        uncertain
    }

    #[track_caller]
    pub fn expect_renewed(self, fencing_token: i64, lease: Duration) {
        let renewed = self.renewed();
        assert_eq!(renewed.fencing_token, fencing_token);
        assert_about(to_millis(renewed.lease_left), lease);
    }

    #[track_caller]
    pub fn expect_completed(self, retention: Duration) {
        let Self::Completed(left) = self else {
            panic!("expected Completed, got {self:?}");
        };
        assert_about(left, retention);
    }

    #[track_caller]
    pub fn expect_mismatch(self, operation: &str) {
        let operation = operation.to_owned();
        assert_eq!(self, Self::Mismatch { operation });
    }
}

/// Asserts that a remaining time is at most `expected`, and at most [`SLACK`] less.
#[track_caller]
pub fn assert_about(millis: u64, expected: Duration) {
    let left = Duration::from_millis(millis);
    let least = expected.saturating_sub(SLACK);
    assert!(
        (least..=expected).contains(&left),
        "{left:?} is not about {expected:?}"
    );
}

/// Microseconds since the Unix epoch.
pub fn micros(timestamp: Option<prost_types::Timestamp>) -> i64 {
    let timestamp = timestamp.unwrap();
    timestamp.seconds * 1_000_000 + i64::from(timestamp.nanos) / 1000
}

/// The reason of a loss, which must also have a human-readable detail.
pub fn reason(lost: &Lost) -> LossReason {
    assert!(!lost.detail.is_empty(), "{lost:?}");
    lost.reason()
}

/// A request for a claim or lock.
pub trait Request {
    async fn send(self, client: Coordination) -> Result<Outcome, Status>;
}

macro_rules! requests {
    ($($request:ty, $method:ident, $response:ty, $module:ident { $($variant:ident($fields:pat) => $outcome:expr,)* })*) => {$(
        impl From<$response> for Outcome {
            fn from(response: $response) -> Self {
                match response.outcome.expect("an outcome") {
                    $($module::Outcome::$variant($fields) => $outcome,)*
                    $module::Outcome::Lost(lost) => Self::Lost(reason(&lost)),
                }
            }
        }

        impl Request for $request {
            async fn send(self, mut client: Coordination) -> Result<Outcome, Status> {
                let response = client.$method(self).await;
                super::saw(stringify!($method), response.map(|response| response.into_inner().into()))
            }
        }
    )*};
}

requests! {
    ClaimRequest, claim, ClaimResponse, claim_response {
        Claimed(claimed) => Self::Claimed(claimed),
        InFlight(in_flight) => Self::InFlight(in_flight),
        Replay(replay) => Self::Replay(replay),
        Mismatch(Mismatch { operation }) => Self::Mismatch { operation },
        Uncertain(uncertain) => Self::Uncertain(uncertain),
    }
    RenewClaimRequest, renew_claim, RenewClaimResponse, renew_claim_response {
        Renewed(renewed) => Self::Renewed(renewed),
    }
    CompleteRequest, complete, CompleteResponse, complete_response {
        Completed(completed) => Self::Completed(to_millis(completed.retention_left)),
    }
    AbandonRequest, abandon, AbandonResponse, abandon_response {
        Abandoned(_) => Self::Abandoned,
    }
    AcquireLockRequest, acquire_lock, AcquireLockResponse, acquire_lock_response {
        Acquired(acquired) => Self::Acquired(acquired),
        Held(held) => Self::Held(held),
    }
    RenewLockRequest, renew_lock, RenewLockResponse, renew_lock_response {
        Renewed(renewed) => Self::Renewed(renewed),
    }
    ReleaseLockRequest, release_lock, ReleaseLockResponse, release_lock_response {
        Released(released) => Self::Released(released),
    }
    TransferLockRequest, transfer_lock, TransferLockResponse, transfer_lock_response {
        Acquired(acquired) => Self::Acquired(acquired),
        RolledBack(_) => Self::RolledBack,
    }
}
