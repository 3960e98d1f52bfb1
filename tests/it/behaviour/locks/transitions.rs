//! The lock state table: the outcome of each call in each state, and the state that it leaves.

use super::{DELAY, HOLD, LEASE, assert_left, names};
use crate::support::builders::*;
use crate::support::failures::{error_details, invalid};
use crate::support::outcome::Request;
use crate::support::requests::{acquire, millis, release, token};
use crate::support::{Backend, Fixture, Outcome, behaviour};
use claimlock_client::proto::{AcquireLockRequest, LockInfo, LockMode, LossReason};
use futures_util::future::join_all;
use std::time::Duration;
use {Cell::*, LockMode::*, Step::*};

/// A state is the sequence of steps that leads to it. Token "h" acts, unless the step says otherwise.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Take,
    TakeDelay,
    TakeHold,
    TakeBoth,
    Release,
    Force,
    EndLease,
    EndDelay,
    OtherTakes,
    OtherReleases,
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Acquire,
    AcquireInOtherMode,
    Renew,
    Release,
    /// "New" is a token that the lock has never seen.
    NewAcquires,
    NewShares,
    NewRenews,
    NewReleases,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cell {
    Granted,
    AlreadyHeld,
    HeldBy(&'static [&'static str]),
    Renewed,
    Freed,
    /// Released, but taken until `hold_at_least` ends.
    Holding,
    Lost(LossReason),
    BadMode,
}

const BY_NOBODY: Cell = HeldBy(&[]);
const BY_H: Cell = HeldBy(&["holder h"]);
const BY_OTHER: Cell = HeldBy(&["holder other"]);
const UNKNOWN: Cell = Lost(LossReason::NotFound);
const RELEASED: Cell = Lost(LossReason::Released);
const FORCED: Cell = Lost(LossReason::Forced);
const OVER: Cell = Lost(LossReason::LeaseOver);
const TAKEN: Cell = Lost(LossReason::TakenOver);

const COLUMNS: [Call; 6] = [
    Call::Acquire,
    Call::AcquireInOtherMode,
    Call::Renew,
    Call::Release,
    Call::NewAcquires,
    Call::NewShares,
];

/// These calls have the same outcome in every state.
const CONSTANT: [(Call, Cell); 2] = [(Call::NewRenews, UNKNOWN), (Call::NewReleases, UNKNOWN)];

#[rustfmt::skip]
const TABLE: [(LockMode, &[Step], [Cell; 6]); 23] = [
    //                                                         Acquire      other mode Renew    Release   new takes  new shares
    (Exclusive, &[],                                          [Granted,     Granted,  UNKNOWN,  UNKNOWN,  Granted,   Granted]),
    (Exclusive, &[Take],                                      [AlreadyHeld, BadMode,  Renewed,  Freed,    BY_H,      BY_H]),
    (Exclusive, &[TakeDelay],                                 [AlreadyHeld, BadMode,  Renewed,  Freed,    BY_H,      BY_H]),
    (Exclusive, &[TakeHold],                                  [AlreadyHeld, BadMode,  Renewed,  Holding,  BY_H,      BY_H]),
    (Shared,    &[Take],                                      [AlreadyHeld, BadMode,  Renewed,  Freed,    BY_H,      Granted]),
    (Exclusive, &[Take, Release],                             [RELEASED,    RELEASED, RELEASED, Freed,    Granted,   Granted]),
    (Exclusive, &[Take, Release, OtherTakes],                 [RELEASED,    RELEASED, RELEASED, Freed,    BY_OTHER,  BY_OTHER]),
    (Exclusive, &[Release],                                   [RELEASED,    RELEASED, RELEASED, UNKNOWN,  Granted,   Granted]),
    (Exclusive, &[OtherTakes, Release],                       [RELEASED,    RELEASED, RELEASED, UNKNOWN,  BY_OTHER,  BY_OTHER]),
    (Exclusive, &[TakeBoth, Force],                           [FORCED,      FORCED,   FORCED,   FORCED,   Granted,   Granted]),
    (Exclusive, &[Take, Force, OtherTakes],                   [FORCED,      FORCED,   FORCED,   FORCED,   BY_OTHER,  BY_OTHER]),
    (Exclusive, &[Take, EndLease],                            [OVER,        OVER,     OVER,     OVER,     Granted,   Granted]),
    (Exclusive, &[Take, EndLease, OtherTakes],                [TAKEN,       TAKEN,    TAKEN,    TAKEN,    BY_OTHER,  BY_OTHER]),
    (Exclusive, &[Take, EndLease, OtherTakes, OtherReleases], [TAKEN,       TAKEN,    TAKEN,    TAKEN,    Granted,   Granted]),
    (Exclusive, &[TakeDelay, EndLease],                       [OVER,        OVER,     OVER,     Freed,    BY_NOBODY, BY_NOBODY]),
    (Shared,    &[TakeDelay, EndLease],                       [OVER,        OVER,     OVER,     Freed,    BY_NOBODY, Granted]),
    (Exclusive, &[TakeDelay, EndLease, Release],              [RELEASED,    RELEASED, RELEASED, Freed,    Granted,   Granted]),
    (Exclusive, &[TakeDelay, EndLease, Force],                [FORCED,      FORCED,   FORCED,   FORCED,   Granted,   Granted]),
    (Exclusive, &[TakeHold, Release],                         [RELEASED,    RELEASED, RELEASED, Holding,  BY_NOBODY, BY_NOBODY]),
    (Shared,    &[TakeHold, Release],                         [RELEASED,    RELEASED, RELEASED, Holding,  BY_NOBODY, Granted]),
    (Exclusive, &[TakeHold, EndLease],                        [OVER,        OVER,     OVER,     OVER,     BY_NOBODY, BY_NOBODY]),
    (Exclusive, &[TakeBoth, EndLease],                        [OVER,        OVER,     OVER,     Holding,  BY_NOBODY, BY_NOBODY]),
    (Exclusive, &[TakeBoth, EndLease, EndDelay],              [OVER,        OVER,     OVER,     OVER,     BY_NOBODY, BY_NOBODY]),
];

#[behaviour(locks)]
async fn table(f: &mut Fixture) {
    for (mode, steps, outcomes) in TABLE {
        if mode == Shared && f.backend == Backend::Quorum {
            continue;
        }
        let cells = COLUMNS.into_iter().zip(outcomes).chain(CONSTANT);
        let mut cases = Vec::from_iter(cells.map(|(call, expected)| Case {
            resource: format!("{mode:?} {steps:?} {call:?}"),
            mode,
            call,
            expected,
            fence: 0,
        }));
        let mut elapsed = Duration::ZERO;
        for &step in steps {
            if let EndLease | EndDelay = step {
                let time = if step == EndLease { LEASE } else { DELAY };
                f.elapse(time).await;
                elapsed += time;
            }
            join_all(cases.iter_mut().map(|case| case.prepare(f, step))).await;
        }
        join_all(cases.iter().map(|case| case.check(f, HOLD - elapsed))).await;
    }
}

/// One cell of the table, on a resource of its own.
struct Case {
    resource: String,
    mode: LockMode,
    call: Call,
    expected: Cell,
    /// The fencing token of "h", or 0.
    fence: i64,
}

impl Case {
    fn request(&self, name: &str, mode: LockMode) -> AcquireLockRequest {
        AcquireLockRequest {
            mode: mode.into(),
            ..acquire(&self.resource, name).lease(LEASE)
        }
    }

    async fn prepare(&mut self, f: &Fixture, step: Step) {
        let (r, take) = (&self.resource, self.request("h", self.mode));
        let take = match step {
            Take => take,
            TakeDelay => take.lock_delay(DELAY),
            TakeHold => take.hold_at_least(HOLD),
            TakeBoth => take.lock_delay(DELAY).hold_at_least(HOLD),
            _ => {
                match step {
                    Release => _ = f.call(release(r, "h")).await,
                    Force => _ = f.force_release(r, 0).await,
                    OtherTakes => _ = f.call(self.request("other", Exclusive)).await.acquired(),
                    OtherReleases => _ = f.call(release(r, "other")).await.released(),
                    _ => {}
                }
                return;
            }
        };
        self.fence = f.call(take).await.acquired().fencing_token;
    }

    /// Returns `None` if the mode was rejected.
    async fn call(&self, f: &Fixture) -> Option<Outcome> {
        let r = &self.resource;
        let request = match self.call {
            Call::Acquire => self.request("h", self.mode),
            Call::AcquireInOtherMode if self.mode == Shared => self.request("h", Exclusive),
            Call::AcquireInOtherMode => self.request("h", Shared),
            Call::NewAcquires => self.request("new", Exclusive),
            Call::NewShares => self.request("new", Shared),
            Call::Renew => return Some(f.call(renew_for(r, "h", LEASE)).await),
            Call::NewRenews => return Some(f.call(renew_for(r, "new", LEASE)).await),
            Call::Release => return Some(f.call(release(r, "h")).await),
            Call::NewReleases => return Some(f.call(release(r, "new")).await),
        };
        let bad_mode = invalid("INVALID_FIELD", &["mode"]);
        let result = request.send(f.client()).await;
        (result.inspect_err(|status| assert_eq!(error_details(status), bad_mode, "{r}"))).ok()
    }

    async fn check(&self, f: &Fixture, hold_left: Duration) {
        let r = &self.resource;
        let expected = match (f.backend, self.call) {
            (Backend::Quorum, Call::AcquireInOtherMode | Call::NewShares) => BadMode,
            _ => self.expected,
        };
        let before = grants(f.get_lock(r).await);
        let outcome = self.call(f).await;
        let after = grants(f.get_lock(r).await);

        match (expected, outcome) {
            (Granted, Some(Outcome::Acquired(grant))) if !grant.already_held => {
                assert!(grant.fencing_token > self.fence, "{r}");
                assert_left(grant.lease_left, LEASE);
                let (holders, last_fence) = after.unwrap();
                assert!(holders.iter().any(|h| h.1 == grant.fencing_token), "{r}");
                return assert_eq!(last_fence, grant.fencing_token, "{r}");
            }
            (AlreadyHeld, Some(Outcome::Acquired(grant))) if grant.already_held => {
                assert_eq!(grant.fencing_token, self.fence, "{r}");
                assert_eq!(grant.lock_token, token("h"), "{r}");
                assert_left(grant.lease_left, LEASE);
            }
            (HeldBy(holders), Some(Outcome::Held(held))) => {
                assert_eq!(names(&held.holders), holders, "{r}");
                assert_eq!(held.queue_length, 0, "{r}");
                assert_eq!(held.retry_after, millis(1000), "{r}");
            }
            (Renewed, Some(outcome)) => outcome.expect_renewed(self.fence, LEASE),
            (Freed, Some(Outcome::Released(released))) => {
                assert_eq!(released.free_in, millis(0), "{r}");
                let of_other = before.filter(|(_, last_fence)| *last_fence != self.fence);
                return assert_eq!(after, of_other, "{r}");
            }
            (Holding, Some(Outcome::Released(released))) => {
                assert_left(released.free_in, hold_left);
                return assert_eq!(after, Some((vec![], self.fence)), "{r}");
            }
            (Lost(reason), Some(Outcome::Lost(actual))) => assert_eq!(actual, reason, "{r}"),
            (BadMode, None) => {}
            (_, outcome) => panic!("{r}: expected {expected:?}, got {outcome:?}"),
        }
        assert_eq!(after, before, "{r}");
    }
}

/// The holders with their fencing tokens, and the lock's last fencing token.
fn grants(lock: Option<LockInfo>) -> Option<(Vec<(String, i64)>, i64)> {
    let lock = lock?;
    let holders = lock.holders.into_iter();
    let holders = holders.map(|info| (info.holder, info.fencing_token));
    Some((holders.collect(), lock.fencing_token))
}
