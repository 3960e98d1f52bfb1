//! The claim state table of docs/concepts/claims.md. The server checks the fingerprint and spent tokens first; see their modules.

use self::{Call::*, Returns::*, Token::*};
use crate::support::builders::*;
use crate::support::claim_states::{State::*, *};
use crate::support::claims::LEASE;
use crate::support::expect::*;
use crate::support::outcome::{FIRST, assert_about};
use crate::support::requests::*;
use crate::support::{Fixture, Outcome, behaviour};
use claimlock_client::proto::{ClaimInfo, ClaimState, Claimed};
use futures_util::future::join_all;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Token {
    /// The token of the key's latest grant.
    Holder,
    /// A token that the key has not seen.
    New,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Call {
    Claim,
    Renew,
    /// With the response that the holder stored, if it did.
    Complete,
    AbandonNone,
    AbandonUnknown,
}

#[derive(Clone, Debug)]
enum Returns {
    /// A new grant, with a greater fencing token and no checkpoint.
    Attempt(i64),
    /// A second grant with `taken_over` and the checkpoint.
    Takeover,
    /// The holder's grant, with a new lease.
    AlreadyHeld,
    IsInFlight,
    IsUncertain,
    Replay(&'static [u8]),
    /// A replay without a response or any retention left.
    ExpiredReplay,
    Renewed,
    /// `completed`, with this retention left.
    Stored(Duration),
    Just(Outcome),
}

/// In these states, with this token, these calls return this, and lead to this state (`None`: no change).
type Row = (
    &'static [State],
    Token,
    &'static [Call],
    Returns,
    Option<State>,
);

/// The holder has neither completed nor abandoned the claim.
const HELD: &[State] = &[InFlight, LeaseOver, Uncertain];
const FAILED: &[State] = &[Failed, FailedStrict];
const DONE: &[State] = &[Completed, Resolved];
const RELEASED: &[State] = &[Abandoned, ExpiredAbandoned, ExpiredFailed];
/// GetClaim finds nothing.
const GONE: &[State] = &[
    Absent,
    Forgotten,
    ExpiredInFlight,
    ExpiredFailed,
    ExpiredAbandoned,
    ExpiredCompleted,
];

const ABANDON: &[Call] = &[AbandonNone, AbandonUnknown];
const ALL_BUT_CLAIM: &[Call] = &[Renew, Complete, AbandonNone, AbandonUnknown];
const ALL: &[Call] = &[Claim, Renew, Complete, AbandonNone, AbandonUnknown];

#[rustfmt::skip]
const TABLE: &[Row] = &[
    (GONE,                       New,    &[Claim],                  Attempt(1),             Some(InFlight)),
    (GONE,                       New,    &[Renew, Complete],        Just(LOST_NOT_FOUND),   None),
    (GONE,                       New,    ABANDON,                   Just(ABANDONED),        None),

    (HELD,                       Holder, &[Claim],                  AlreadyHeld,            Some(InFlight)),
    (HELD,                       Holder, &[Renew],                  Renewed,                Some(InFlight)),
    (HELD,                       Holder, &[Complete],               Stored(KEPT),           Some(Completed)),
    (HELD,                       Holder, &[AbandonNone],            Just(ABANDONED),        Some(Abandoned)),
    (&[InFlight, LeaseOver],     Holder, &[AbandonUnknown],         Just(ABANDONED),        Some(Failed)),
    (&[Uncertain],               Holder, &[AbandonUnknown],         Just(ABANDONED),        Some(FailedStrict)),
    (&[InFlight],                New,    &[Claim],                  IsInFlight,             None),
    (&[LeaseOver, Failed],       New,    &[Claim],                  Takeover,               Some(InFlight)),
    (&[Uncertain, FailedStrict], New,    &[Claim],                  IsUncertain,            None),
    (HELD,                       New,    ALL_BUT_CLAIM,             Just(LOST_TAKEN_OVER),  None),

    (FAILED,                     Holder, &[Claim, Renew],           Just(LOST_RELEASED),    None),
    (FAILED,                     Holder, &[Complete],               Stored(KEPT),           Some(Completed)),
    (FAILED,                     Holder, ABANDON,                   Just(ABANDONED),        None),
    (FAILED,                     New,    ALL_BUT_CLAIM,             Just(LOST_TAKEN_OVER),  None),

    (RELEASED,                   Holder, &[Claim, Renew, Complete], Just(LOST_RELEASED),    None),
    (RELEASED,                   Holder, ABANDON,                   Just(ABANDONED),        None),
    (&[Abandoned],               New,    &[Claim],                  Attempt(2),             Some(InFlight)),
    (&[Abandoned],               New,    &[Renew, Complete],        Just(LOST_NOT_FOUND),   None),
    (&[Abandoned],               New,    ABANDON,                   Just(ABANDONED),        None),

    (&[Completed],               Holder, &[Claim],                  Replay(b"done"),        None),
    (&[Completed],               Holder, &[Complete],               Stored(KEPT),           None),
    (&[Completed],               New,    &[Claim],                  Replay(b"done"),        None),
    (&[Resolved],                Holder, &[Claim],                  Replay(b"manual"),      None),
    (&[Resolved],                Holder, &[Complete],               Just(LOST_COMPLETED),   None),
    (&[Resolved],                New,    &[Claim],                  Replay(b"manual"),      None),
    (DONE,                       Holder, &[Renew],                  Just(LOST_COMPLETED),   None),
    (DONE,                       Holder, ABANDON,                   Just(LOST_COMPLETED),   None),
    (DONE,                       New,    ALL_BUT_CLAIM,             Just(LOST_COMPLETED),   None),

    (&[Forgotten],               Holder, ALL,                       Just(LOST_FORCED),      None),

    (&[ExpiredInFlight],         Holder, &[Claim],                  Attempt(1),             Some(InFlight)),
    (&[ExpiredInFlight],         Holder, &[Renew, Complete],        Just(LOST_NOT_FOUND),   None),
    (&[ExpiredInFlight],         Holder, ABANDON,                   Just(ABANDONED),        None),
    (&[ExpiredCompleted],        Holder, &[Claim],                  ExpiredReplay,          None),
    (&[ExpiredCompleted],        Holder, &[Complete],               Stored(Duration::ZERO), None),
    (&[ExpiredCompleted],        Holder, &[Renew],                  Just(LOST_COMPLETED),   None),
    (&[ExpiredCompleted],        Holder, ABANDON,                   Just(LOST_COMPLETED),   None),
];

#[behaviour(claims)]
async fn live_record(f: &mut Fixture) {
    for state in [HELD, FAILED, &[Abandoned], DONE].concat() {
        check_state(f, state).await;
    }
}

#[behaviour(claims)]
async fn absent_or_expired_record(f: &mut Fixture) {
    for &state in GONE {
        check_state(f, state).await;
    }
}

struct Cell {
    token: Token,
    call: Call,
    returns: Returns,
    next: Option<State>,
}

impl Cell {
    /// Panics unless exactly one row applies, so the table is complete and unambiguous.
    fn find(state: State, token: Token, call: Call) -> Self {
        let applies =
            |row: &&Row| row.0.contains(&state) && row.1 == token && row.2.contains(&call);
        let rows = Vec::from_iter(TABLE.iter().filter(applies));
        assert_eq!(rows.len(), 1, "{state:?}, {token:?}, {call:?}");
        let (.., returns, next) = rows[0].clone();
        Self {
            token,
            call,
            returns,
            next,
        }
    }

    /// Abandon spends an unknown token even if the claim does not change.
    fn is_read_only(&self, state: State) -> bool {
        let is_unknown = self.token == New || state == ExpiredInFlight;
        self.next.is_none() && !(is_unknown && ABANDON.contains(&self.call))
    }
}

async fn check_state(f: &mut Fixture, state: State) {
    let tokens: &[Token] = if state == Absent {
        &[New]
    } else {
        &[Holder, New]
    };
    let cells = tokens
        .iter()
        .flat_map(|&token| ALL.iter().map(move |&call| Cell::find(state, token, call)));
    let (reads, writes): (Vec<_>, Vec<_>) = cells.partition(|cell| cell.is_read_only(state));

    // The reads share a key. Each write has its own, named after it.
    let shared = format!("{state:?}");
    let own = |cell: &Cell| format!("{state:?} {:?} {:?}", cell.token, cell.call);
    let keys = Vec::from_iter(writes.iter().map(own).chain([shared.clone()]));
    let grants = prepare_all(f, &keys, state).await;

    let before = records(f).await;
    let first = &grants[writes.len()];
    join_all(reads.iter().map(|cell| check_cell(f, &shared, first, cell))).await;
    assert_eq!(records(f).await, before, "{state:?}");

    let writes = writes.iter().zip(&keys).zip(&grants);
    join_all(writes.map(|((cell, key), first)| check_cell(f, key, first, cell))).await;
}

async fn check_cell(f: &Fixture, key: &str, first: &Claimed, cell: &Cell) {
    let before = f.get_claim(key).await.map(without_countdowns);
    let name = if cell.token == Holder { "a" } else { "b" };
    let returns = |outcome| verify(outcome, cell.returns.clone(), name, first);
    match cell.call {
        Claim => check(f, claim(key, name), returns).await,
        Renew => check(f, renew_claim(key, name), returns).await,
        Complete => check(f, complete(key, name, b"done"), returns).await,
        AbandonNone => check(f, abandon(key, name, NONE), returns).await,
        AbandonUnknown => check(f, abandon(key, name, UNKNOWN), returns).await,
    };
    let after = f.get_claim(key).await;
    match cell.next {
        None => assert_eq!(after.map(without_countdowns), before, "{key}"),
        Some(next) => check_next(f, after.unwrap(), name, next).await,
    }
}

fn verify(outcome: Outcome, returns: Returns, name: &str, first: &Claimed) {
    let expected = match returns {
        Attempt(attempt) => FIRST.attempt(attempt),
        Takeover => TAKEOVER.checkpoint(b"half"),
        AlreadyHeld => FIRST.checkpoint(b"half").held(),
        IsInFlight => return in_flight(1, "a", LEASE).verify(outcome),
        IsUncertain => return uncertain(1, "a", b"half").verify(outcome),
        Replay(body) => return replay(body, 1, KEPT).verify(outcome),
        ExpiredReplay => return bare_replay(1, Duration::ZERO).verify(outcome),
        Renewed => return renewed(first, LEASE).verify(outcome),
        Stored(retention) => return completed(retention).verify(outcome),
        Just(expected) => return expected.verify(outcome),
    };
    let granted = outcome.expect_grant(expected);
    assert_eq!(granted.claim_token, token(name));
    if expected.already_held {
        assert_eq!(granted.fencing_token, first.fencing_token);
    } else {
        assert!(granted.fencing_token > first.fencing_token);
    }
}

/// Asserts the new state as an operator sees it, and as the next caller does.
async fn check_next(f: &Fixture, info: ClaimInfo, name: &str, next: State) {
    let probe = claim(&info.key, "next").retention(KEPT);
    let (state, _) = match next {
        InFlight => {
            assert_about(to_millis(info.lease_left), LEASE);
            let expected = in_flight(info.attempt, name, LEASE);
            (ClaimState::InFlight, check(f, probe, expected).await)
        }
        Failed => {
            let expected = TAKEOVER.checkpoint(b"half");
            (ClaimState::LeaseOver, check(f, probe, expected).await)
        }
        FailedStrict => {
            let expected = uncertain(1, name, b"half");
            (ClaimState::Uncertain, check(f, probe, expected).await)
        }
        Abandoned => {
            let expected = FIRST.attempt(2);
            (ClaimState::Abandoned, check(f, probe, expected).await)
        }
        Completed => {
            let expected = replay(b"done", 1, KEPT);
            (ClaimState::Completed, check(f, probe, expected).await)
        }
        other => panic!("no call leads to {other:?}"),
    };
    assert_eq!(info.state(), state, "{info:?}");
    assert_eq!(info.lease_left.is_some(), next == InFlight, "{info:?}");
}
