//! If claims of one key disagree, the stricter policy applies, and after a takeover the longer retention.

use super::*;
use LeaseOverPolicy::{MarkUncertain, TakeOver};

async fn policy(f: &Fixture, key: &str) -> LeaseOverPolicy {
    f.get_claim(key).await.unwrap().on_lease_over()
}

fn unset(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        on_lease_over: LeaseOverPolicy::Unspecified.into(),
        ..claim(key, name)
    }
}

#[behaviour(claims)]
async fn unset_marks_a_new_claim_uncertain(f: &mut Fixture) {
    grant(f, claim("expired", "old")).await;
    f.advance(LEASE + RETENTION);
    for key in ["new", "expired"] {
        check(f, unset(key, "a"), FIRST).await;
        assert_eq!(policy(f, key).await, MarkUncertain);
        check(f, abandon(key, "a", AbandonEffect::Unspecified), ABANDONED).await;
        check(f, unset(key, "b"), FIRST.attempt(2)).await;
        f.advance(LEASE + RETENTION);
        for request in [unset(key, "c"), claim(key, "c")] {
            check(f, request, uncertain(2, "b", b"")).await;
        }
    }
}

#[behaviour(claims)]
async fn unset_keeps_a_stored_policy(f: &mut Fixture) {
    grant(f, claim("k", "a")).await;
    check(f, unset("k", "a"), FIRST.held()).await;
    check(f, unset("k", "b"), in_flight(1, "a", LEASE)).await;
    f.advance(LEASE);
    check(f, unset("k", "b"), TAKEOVER).await;
    check(f, abandon("k", "b", NONE), ABANDONED).await;
    check(f, unset("k", "c"), TAKEOVER.attempt(3)).await;
    assert_eq!(policy(f, "k").await, TakeOver);
}

#[behaviour(claims)]
async fn any_claim_can_tighten(f: &mut Fixture) {
    for (state, name) in [
        (State::InFlight, "a"),
        (State::InFlight, "b"),
        (State::LeaseOver, "b"),
        (State::Failed, "a"),
        (State::Failed, "b"),
    ] {
        let key = &format!("{state:?} {name}");
        prepare(f, key, state).await;
        assert_eq!(policy(f, key).await, TakeOver);
        for request in [strict_claim(key, name), claim(key, name)] {
            match (state, name) {
                (State::InFlight, "a") => check(f, request, FIRST.held().checkpoint(b"half")).await,
                (State::InFlight, _) => check(f, request, in_flight(1, "a", LEASE)).await,
                (_, "a") => check(f, request, LOST_RELEASED).await,
                _ => check(f, request, uncertain(1, "a", b"half")).await,
            };
            assert_eq!(policy(f, key).await, MarkUncertain, "{key}");
        }
        f.advance(LEASE);
        check(f, claim(key, "c"), uncertain(1, "a", b"half")).await;
    }
}

#[behaviour(claims)]
async fn stays_strict_after_takeover(f: &mut Fixture) {
    for (key, is_tightened_in_flight) in [("before", true), ("after", false)] {
        grant(f, claim(key, "a")).await;
        f.advance(LEASE);
        check(f, claim(key, "b"), TAKEOVER).await;
        let mut third = strict_claim(key, "c");
        if is_tightened_in_flight {
            check(f, third, in_flight(2, "b", LEASE)).await;
            third = claim(key, "c");
        }
        check(f, abandon(key, "b", NONE), ABANDONED).await;
        check(f, third, TAKEOVER.attempt(3)).await;
        f.advance(LEASE);
        check(f, claim(key, "d"), uncertain(3, "c", b"")).await;
    }
}

#[behaviour(claims)]
async fn reset_by_abandon_without_effect(f: &mut Fixture) {
    for (key, keep) in [("plain", false), ("kept", true)] {
        grant(f, strict_claim(key, "a")).await;
        check(f, abandon(key, "a", NONE).keep_checkpoint(keep), ABANDONED).await;
        check(f, claim(key, "b").retention(HOUR), FIRST.attempt(2)).await;
        assert_eq!(policy(f, key).await, TakeOver);
    }
    f.advance(LEASE);
    check(f, claim("plain", "c"), TAKEOVER.attempt(3)).await;
    check(f, complete("kept", "b", b"done"), completed(HOUR)).await;
}

#[behaviour(claims)]
async fn takeover_keeps_longer_retention(f: &mut Fixture) {
    for (key, first, second) in [("longer", HOUR, 2 * HOUR), ("shorter", 2 * HOUR, HOUR)] {
        grant(f, claim(key, "a").retention(first)).await;
        f.advance(LEASE);
        check(f, claim(key, "b").retention(second), TAKEOVER).await;
        check(f, abandon(key, "b", NONE), ABANDONED).await;
        check(f, claim(key, "c").retention(MINUTE), TAKEOVER.attempt(3)).await;
        check(f, complete(key, "c", b"done"), completed(2 * HOUR)).await;
        check(f, claim(key, "d"), replay(b"done", 3, 2 * HOUR)).await;
    }
}

#[behaviour(claims)]
async fn retry_does_not_change_retention(f: &mut Fixture) {
    for (key, other) in [("longer", 2 * HOUR), ("shorter", MINUTE)] {
        grant(f, claim(key, "a").retention(HOUR)).await;
        check(f, claim(key, "a").retention(other), FIRST.held()).await;
        check(f, claim(key, "b").retention(other), Outcome::in_flight).await;
        check(f, complete(key, "a", b"done"), completed(HOUR)).await;
    }
}
