//! Expected outcomes of claim calls: `check(f, claim("k", "b"), in_flight(1, "a", LEASE)).await`.

use super::outcome::{FIRST, Grant, Request};
use super::requests::response;
use super::{Fixture, Outcome};
use claimlock_client::proto::{ClaimRequest, Claimed, LossReason};
use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

pub const ABANDONED: Outcome = Outcome::Abandoned;
pub const LOST_NOT_FOUND: Outcome = Outcome::Lost(LossReason::NotFound);
pub const LOST_TAKEN_OVER: Outcome = Outcome::Lost(LossReason::TakenOver);
pub const LOST_RELEASED: Outcome = Outcome::Lost(LossReason::Released);
pub const LOST_COMPLETED: Outcome = Outcome::Lost(LossReason::Completed);
pub const LOST_FORCED: Outcome = Outcome::Lost(LossReason::Forced);

/// The second grant of a key, after an attempt that may have had an effect.
pub const TAKEOVER: Grant<'_> = Grant {
    attempt: 2,
    taken_over: true,
    ..FIRST
};

impl<'a> Grant<'a> {
    pub fn attempt(self, attempt: i64) -> Self {
        Self { attempt, ..self }
    }

    pub fn checkpoint(self, checkpoint: &'a [u8]) -> Self {
        Self { checkpoint, ..self }
    }

    pub fn lease(self, lease: Duration) -> Self {
        Self { lease, ..self }
    }

    /// The same grant, as returned to its holder's retry.
    pub fn held(mut self) -> Self {
        self.already_held = true;
        self
    }
}

pub trait Expectation {
    fn verify(self, outcome: Outcome);
}

impl Expectation for Outcome {
    fn verify(self, outcome: Outcome) {
        assert_eq!(outcome, self);
    }
}

impl Expectation for Grant<'_> {
    fn verify(self, outcome: Outcome) {
        outcome.expect_grant(self);
    }
}

impl<T, F: FnOnce(Outcome) -> T> Expectation for F {
    fn verify(self, outcome: Outcome) {
        self(outcome);
    }
}

pub fn in_flight(attempt: i64, name: &str, lease: Duration) -> impl Expectation {
    move |got: Outcome| got.expect_in_flight(attempt, &format!("holder {name}"), lease)
}

pub fn uncertain(attempt: i64, name: &str, checkpoint: &[u8]) -> impl Expectation {
    move |got: Outcome| got.expect_uncertain(attempt, &format!("holder {name}"), checkpoint)
}

pub fn replay(body: &[u8], attempt: i64, retention: Duration) -> impl Expectation {
    move |got: Outcome| got.expect_replay(Some(&response(body)), attempt, retention)
}

/// A replay without a response.
pub fn bare_replay(attempt: i64, retention: Duration) -> impl Expectation {
    move |got: Outcome| got.expect_replay(None, attempt, retention)
}

pub fn renewed(grant: &Claimed, lease: Duration) -> impl Expectation {
    move |got: Outcome| got.expect_renewed(grant.fencing_token, lease)
}

pub fn completed(retention: Duration) -> impl Expectation {
    move |got: Outcome| got.expect_completed(retention)
}

/// A mismatch with a claim that has the default operation.
pub fn mismatch() -> impl Expectation {
    |got: Outcome| got.expect_mismatch("POST /v1/charges")
}

/// Makes a call and asserts its outcome. A failure names the caller's line and the request.
#[track_caller]
pub fn check(
    f: &Fixture,
    request: impl Request + Clone + Debug,
    expected: impl Expectation,
) -> impl Future<Output = Outcome> {
    let context = Context(Location::caller(), request.clone());
    Box::pin(async move {
        let _context = context;
        let outcome = f.call(request).await;
        expected.verify(outcome.clone());
        outcome
    })
}

/// Asserts that a claim gets the key's first grant.
#[track_caller]
pub fn grant(f: &Fixture, request: ClaimRequest) -> impl Future<Output = Claimed> {
    let lease = request.lease.map(|lease| lease.try_into().unwrap());
    let outcome = check(f, request, FIRST.lease(lease.unwrap_or(FIRST.lease)));
    async { outcome.await.claimed() }
}

struct Context<R: Debug>(&'static Location<'static>, R);

impl<R: Debug> Drop for Context<R> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("at {}: {:.400}", self.0, format!("{:?}", self.1));
        }
    }
}
