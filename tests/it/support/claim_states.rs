//! Puts keys into each state of a claim.

use super::builders::*;
use super::claims::{LEASE, save, strict_claim};
use super::expect::*;
use super::redis::Dump;
use super::requests::{abandon, claim, complete, response};
use super::{Fixture, Outcome};
use claimlock_client::proto::resolve_claim_request::Resolution;
use claimlock_client::proto::{AbandonEffect, ClaimInfo, Claimed, EraseResponse, Forget};
use futures_util::future::join_all;
use std::time::Duration;

pub const NONE: AbandonEffect = AbandonEffect::None;
pub const UNKNOWN: AbandonEffect = AbandonEffect::Unknown;
pub const FORGET: Resolution = Resolution::Forget(Forget {});
pub const ERASE: Resolution = Resolution::EraseResponse(EraseResponse {});

/// The retention of a prepared claim. Its tokens are retained for longer.
pub const KEPT: Duration = Duration::from_secs(300);

pub fn complete_manually() -> Resolution {
    Resolution::Complete(response(b"manual"))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Absent,
    InFlight,
    /// The lease expired under TAKE_OVER.
    LeaseOver,
    /// The lease expired under MARK_UNCERTAIN.
    Uncertain,
    /// Abandoned with effect UNKNOWN under TAKE_OVER.
    Failed,
    /// Abandoned with effect UNKNOWN under MARK_UNCERTAIN.
    FailedStrict,
    /// Abandoned with effect NONE.
    Abandoned,
    Completed,
    /// Completed by an operator after the lease expired.
    Resolved,
    /// Forgotten by an operator after the lease expired.
    Forgotten,
    /// The retention has ended, but the record still has its tokens.
    ExpiredInFlight,
    ExpiredFailed,
    ExpiredAbandoned,
    ExpiredCompleted,
}

/// Grants a key to token `a`, saves the checkpoint `half`, and moves on to `state`. May advance the clock.
pub async fn prepare(f: &mut Fixture, key: &str, state: State) -> Claimed {
    prepare_all(f, &[key.to_owned()], state).await.remove(0)
}

pub async fn prepare_all(f: &mut Fixture, keys: &[String], state: State) -> Vec<Claimed> {
    use State::*;
    let grants = join_all(keys.iter().map(|key| run_holder(f, key, state))).await;
    match state {
        LeaseOver | Uncertain | Resolved | Forgotten => f.advance(LEASE),
        ExpiredInFlight => f.advance(LEASE + KEPT),
        ExpiredFailed | ExpiredAbandoned | ExpiredCompleted => f.advance(KEPT),
        _ => {}
    }
    for (key, grant) in keys.iter().zip(&grants) {
        match state {
            Resolved => resolve(f, key, grant, complete_manually()).await,
            Forgotten => resolve(f, key, grant, FORGET).await,
            _ => None,
        };
    }
    grants
}

async fn run_holder(f: &Fixture, key: &str, state: State) -> Claimed {
    use State::*;
    let request = match state {
        Absent => return Claimed::default(),
        Uncertain | FailedStrict => strict_claim(key, "a"),
        _ => claim(key, "a"),
    };
    let granted = grant(f, request.retention(KEPT)).await;
    let checkpoint = save(key, "a", b"half", 1);
    let saved = check(f, checkpoint, Outcome::renewed).await;
    match state {
        Failed | FailedStrict | ExpiredFailed => {
            check(f, abandon(key, "a", UNKNOWN), ABANDONED).await
        }
        Abandoned | ExpiredAbandoned => check(f, abandon(key, "a", NONE), ABANDONED).await,
        Completed | ExpiredCompleted => {
            check(f, complete(key, "a", b"done"), completed(KEPT)).await
        }
        _ => saved,
    };
    granted
}

/// Asserts that an operator's resolution is applied, and returns the resulting claim.
pub async fn resolve(f: &Fixture, key: &str, of: &Claimed, how: Resolution) -> Option<ClaimInfo> {
    let response = f.resolve(key, of.fencing_token, how).await;
    assert!(response.resolved, "{key}: {response:?}");
    response.claim
}

/// Clears the fields that count down, so that two reads of a claim can be compared.
pub fn without_countdowns(claim: ClaimInfo) -> ClaimInfo {
    ClaimInfo {
        lease_left: None,
        retention_left: None,
        ..claim
    }
}

/// The claim records and responses in Redis, without the index that background tasks maintain.
pub async fn records(f: &Fixture) -> Dump {
    let mut dump = f.redis.dump().await;
    dump.retain(|key, _| !key.starts_with(b"cl:u"));
    dump
}
