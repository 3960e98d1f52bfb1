//! GetClaim returns every field of a claim in each state.

use super::*;
use crate::support::outcome::{assert_about, micros};

/// Reads a claim, and clears the fields that depend on the time.
async fn timeless(f: &Fixture, key: &str) -> ClaimInfo {
    ClaimInfo {
        claimed_at: None,
        renewed_at: None,
        completed_at: None,
        ..without_countdowns(f.get_claim(key).await.unwrap())
    }
}

/// A claim as [`prepare`] grants it.
fn prepared(key: &str, state: ClaimState, grant: &Claimed) -> ClaimInfo {
    ClaimInfo {
        tenant: "default".to_owned(),
        key: key.to_owned(),
        operation: "POST /v1/charges".to_owned(),
        state: state.into(),
        attempt: 1,
        fencing_token: grant.fencing_token,
        holder: "holder a".to_owned(),
        on_lease_over: LeaseOverPolicy::TakeOver.into(),
        checkpoint_bytes: 4,
        ..ClaimInfo::default()
    }
}

#[behaviour(claims)]
async fn fields_by_state(f: &mut Fixture) {
    for (state, shown, lease_left) in [
        (State::InFlight, ClaimState::InFlight, Some(LEASE)),
        (
            State::LeaseOver,
            ClaimState::LeaseOver,
            Some(Duration::ZERO),
        ),
        (
            State::Uncertain,
            ClaimState::Uncertain,
            Some(Duration::ZERO),
        ),
        (State::Completed, ClaimState::Completed, None),
    ] {
        let key = &format!("{state:?}");
        let mut expected = prepared(key, shown, &prepare(f, key, state).await);
        if state == State::Uncertain {
            expected.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
        } else if state == State::Completed {
            expected.checkpoint_bytes = 0;
            (expected.response_status, expected.response_bytes) = (201, 4);
        }
        let before = records(f).await;
        assert_eq!(timeless(f, key).await, expected);
        let info = f.get_claim(key).await.unwrap();
        assert_eq!(info.completed_at.is_some(), state == State::Completed);
        match lease_left {
            Some(left) => assert_about(to_millis(info.lease_left), left),
            None => assert_eq!(info.lease_left, None),
        }
        assert!(!format!("{info:?}").contains(&token("a")));
        assert_eq!(records(f).await, before);
    }
}

#[behaviour(claims)]
async fn abandoned_claim_has_first_reason(f: &mut Fixture) {
    const REASON: &str = "upstream said 503 \u{2014} \"later\"";
    for (key, effect, state) in [
        ("lax none", NONE, ClaimState::Abandoned),
        ("strict none", NONE, ClaimState::Abandoned),
        ("lax unknown", UNKNOWN, ClaimState::LeaseOver),
        ("strict unknown", UNKNOWN, ClaimState::Uncertain),
    ] {
        let mut expected = prepared(key, state, &prepare(f, key, State::InFlight).await);
        expected.abandon_reason = REASON.to_owned();
        if key.starts_with("strict") {
            f.call(strict_claim(key, "a")).await.claimed();
            expected.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
        }
        for reason in [REASON, "retry"] {
            let request = abandon(key, "a", effect).keep_checkpoint(true);
            check(f, request.reason(reason), ABANDONED).await;
        }
        assert_eq!(timeless(f, key).await, expected);
        let info = f.get_claim(key).await.unwrap();
        assert_eq!((info.lease_left, info.completed_at), (None, None), "{key}");
    }
}

#[behaviour(claims)]
async fn follows_latest_attempt(f: &mut Fixture) {
    prepare(f, "k", State::LeaseOver).await;
    let start = f.now().await;
    let second = f.call(claim("k", "b")).await.claimed();
    let granted = f.get_claim("k").await.unwrap();
    assert!((start..=f.now().await).contains(&micros(granted.claimed_at)));
    assert_eq!(granted.renewed_at, granted.claimed_at);
    let mut expected = prepared("k", ClaimState::InFlight, &second);
    (expected.attempt, expected.taken_over) = (2, true);
    expected.holder = "holder b".to_owned();
    assert_eq!(timeless(f, "k").await, expected);

    f.call(renew_claim("k", "b").lease(HOUR)).await.renewed();
    let renewed = f.get_claim("k").await.unwrap();
    assert_eq!(renewed.claimed_at, granted.claimed_at);
    assert!(micros(renewed.renewed_at) > micros(granted.renewed_at));
    assert_about(to_millis(renewed.lease_left), HOUR);
    assert_about(to_millis(renewed.retention_left), HOUR + RETENTION);

    let start = f.now().await;
    f.call(complete("k", "b", b"").response(None)).await;
    let done = f.get_claim("k").await.unwrap();
    assert!((start..=f.now().await).contains(&micros(done.completed_at)));
    assert_eq!(done.claimed_at, granted.claimed_at);
    expected.set_state(ClaimState::Completed);
    (expected.checkpoint_bytes, expected.taken_over) = (0, false);
    assert_eq!(timeless(f, "k").await, expected);
}
