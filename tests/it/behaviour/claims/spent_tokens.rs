//! Spent tokens: late calls with them change nothing, and a record retains a bounded number of them.

use super::*;
use futures_util::future::join_all;

const SPENT: [(&str, Outcome); 4] = [
    ("abandoned", LOST_RELEASED),
    ("taken-over", LOST_TAKEN_OVER),
    ("failed", LOST_RELEASED),
    ("forced", LOST_FORCED),
];

/// Spends the tokens of [`SPENT`] and leaves the key absent. Returns their grants.
async fn spend_tokens(f: &mut Fixture, key: &str) -> Vec<Claimed> {
    let mut grants = Vec::new();
    for (name, _) in SPENT {
        grants.push(f.call(claim(key, name)).await.claimed());
        match name {
            "abandoned" => drop(f.call(abandon(key, name, NONE)).await),
            "failed" => drop(f.call(abandon(key, name, UNKNOWN)).await),
            _ => f.advance(LEASE),
        }
    }
    resolve(f, key, &grants[3], FORGET).await;
    grants
}

/// Asserts that every call with this token is lost, except a retry of the Abandon that spent it.
async fn assert_spent(f: &Fixture, key: &str, name: &str, lost: Outcome) {
    check(f, claim(key, name).lease(HOUR), lost.clone()).await;
    check(f, save(key, name, b"late", 0).lease(HOUR), lost.clone()).await;
    check(f, complete(key, name, b"late"), lost.clone()).await;
    let abandoned = if lost == LOST_RELEASED {
        ABANDONED
    } else {
        lost
    };
    for effect in [NONE, UNKNOWN] {
        let request = abandon(key, name, effect).keep_checkpoint(true);
        check(f, request, abandoned.clone()).await;
    }
}

#[behaviour(claims)]
async fn lost_in_every_open_state(f: &mut Fixture) {
    for (key, request) in [("k", claim("k", "a")), ("s", strict_claim("s", "a"))] {
        let grants = spend_tokens(f, key).await;
        let all_are_spent = async |f: &Fixture| {
            let before = records(f).await;
            let tokens = SPENT.into_iter().zip(&grants);
            join_all(tokens.map(async |((name, lost), old)| {
                let late = complete(key, name, b"late").receipt(&old.receipt);
                check(f, late, lost.clone()).await;
                assert_spent(f, key, name, lost).await;
            }))
            .await;
            assert_eq!(records(f).await, before);
        };
        all_are_spent(f).await;
        grant(f, request).await;
        all_are_spent(f).await;
        f.advance(LEASE);
        all_are_spent(f).await;
        check(f, abandon(key, "a", UNKNOWN), ABANDONED).await;
        all_are_spent(f).await;
        if key == "k" {
            check(f, claim(key, "b"), TAKEOVER).await;
            check(f, abandon(key, "b", NONE), ABANDONED).await;
            all_are_spent(f).await;
        }
    }
}

#[behaviour(claims)]
async fn replay_once_completed(f: &mut Fixture) {
    let grants = spend_tokens(f, "k").await;
    grant(f, claim("k", "a")).await;
    check(f, complete("k", "a", b"done"), completed(RETENTION)).await;
    let before = records(f).await;
    for ((name, lost), old) in SPENT.into_iter().zip(grants) {
        check(f, claim("k", name), replay(b"done", 1, RETENTION)).await;
        check(f, renew_claim("k", name), LOST_COMPLETED).await;
        // The response is equal, but another token stored it.
        let late = complete("k", name, b"done");
        check(f, late.clone(), LOST_COMPLETED).await;
        check(f, late.receipt(&old.receipt), LOST_COMPLETED).await;
        let abandoned = if lost == LOST_RELEASED {
            ABANDONED
        } else {
            LOST_COMPLETED
        };
        check(f, abandon("k", name, NONE), abandoned).await;
    }
    assert_eq!(records(f).await, before);
}

/// An Abandon can overtake its own Claim, which must then not be granted.
#[behaviour(claims)]
async fn abandon_spends_unknown_token(f: &mut Fixture) {
    for (state, lost, next) in [
        (State::Absent, LOST_RELEASED, Some(FIRST)),
        (State::Abandoned, LOST_RELEASED, Some(FIRST.attempt(2))),
        (State::ExpiredInFlight, LOST_RELEASED, Some(FIRST)),
        (State::InFlight, LOST_TAKEN_OVER, None),
        (
            State::Failed,
            LOST_TAKEN_OVER,
            Some(TAKEOVER.checkpoint(b"half")),
        ),
    ] {
        let key = &format!("{state:?}");
        prepare(f, key, state).await;
        for effect in [NONE, UNKNOWN] {
            let name = effect.as_str_name();
            f.call(abandon(key, name, effect)).await;
            assert_spent(f, key, name, lost.clone()).await;
        }
        match next {
            Some(next) => check(f, claim(key, "b"), next).await,
            None => check(f, abandon(key, "a", NONE), ABANDONED).await,
        };
        assert_spent(f, key, NONE.as_str_name(), lost).await;
    }

    prepare(f, "k", State::Completed).await;
    check(f, abandon("k", "b", NONE), LOST_COMPLETED).await;
    check(f, claim("k", "b"), replay(b"done", 1, KEPT)).await;
    f.advance(KEPT);
    assert_spent(f, "k", "b", LOST_COMPLETED).await;
    grant(f, claim("k", "c")).await;
}

#[behaviour(claims)]
async fn holder_of_expired_record(f: &mut Fixture) {
    for (state, lost) in [
        (State::ExpiredInFlight, LOST_TAKEN_OVER),
        (State::ExpiredFailed, LOST_RELEASED),
        (State::ExpiredAbandoned, LOST_RELEASED),
        (State::Forgotten, LOST_FORCED),
        (State::ExpiredCompleted, LOST_COMPLETED),
    ] {
        let key = &format!("{state:?}");
        prepare(f, key, state).await;
        grant(f, claim(key, "b")).await;
        // Unknown tokens are counted separately, so they do not evict it.
        let unknown = (0..16).map(|i| abandon(key, &format!("new-{i}"), NONE));
        join_all(unknown.map(|request| check(f, request, LOST_TAKEN_OVER))).await;
        assert_spent(f, key, "a", lost).await;
    }

    // Until the next grant, its own Abandon spends it like any unknown token.
    prepare(f, "k", State::ExpiredInFlight).await;
    check(f, abandon("k", "a", UNKNOWN), ABANDONED).await;
    check(f, claim("k", "a"), LOST_RELEASED).await;
}

#[behaviour(claims)]
async fn complete_retry_outlives_record(f: &mut Fixture) {
    prepare(f, "k", State::ExpiredCompleted).await;
    let retry = complete("k", "a", b"done");
    check(f, complete("k", "a", b"other"), LOST_COMPLETED).await;
    grant(f, claim("k", "b")).await;
    check(f, retry.clone(), Outcome::Completed(0)).await;
    check(f, complete("k", "b", b"again"), completed(RETENTION)).await;
    check(f, claim("k", "a"), replay(b"again", 1, RETENTION)).await;
    check(f, retry, Outcome::Completed(0)).await;
    check(f, complete("k", "a", b"again"), LOST_COMPLETED).await;
}

#[behaviour(claims)]
async fn forgotten_after_token_retention(f: &mut Fixture) {
    grant(f, claim("k", "a")).await;
    check(f, abandon("k", "a", NONE), ABANDONED).await;
    f.advance(TOKEN_RETENTION - MINUTE);
    check(f, claim("k", "a"), LOST_RELEASED).await;
    f.advance(MINUTE);
    check(f, renew_claim("k", "a"), LOST_NOT_FOUND).await;
    check(f, complete("k", "a", b"done"), LOST_NOT_FOUND).await;
    check(f, claim("k", "a"), FIRST.attempt(2)).await;

    // It counts from the takeover, not from the end of the lease.
    f.advance(HOUR);
    let takeover = TAKEOVER.attempt(3).lease(HOUR);
    check(f, claim("k", "b").lease(HOUR), takeover).await;
    f.advance(TOKEN_RETENTION - MINUTE);
    check(f, claim("k", "a"), LOST_TAKEN_OVER).await;
    f.advance(MINUTE);
    let left = HOUR - TOKEN_RETENTION;
    check(f, claim("k", "a"), in_flight(3, "b", left)).await;
}

#[behaviour(claims)]
async fn forced_token_outlives_record(f: &mut Fixture) {
    for state in [State::Resolved, State::Forgotten] {
        let key = &format!("{state:?}");
        prepare(f, key, state).await;
        f.advance(TOKEN_RETENTION - MINUTE);
        assert_eq!(f.get_claim(key).await, None);
        assert_spent(f, key, "a", LOST_FORCED).await;
        f.advance(MINUTE);
        grant(f, claim(key, "a")).await;
    }
}

#[behaviour(claims)]
async fn sixteen_of_each_kind_retained(f: &mut Fixture) {
    let (held, new) = (|i| format!("held-{i}"), |i| format!("new-{i}"));
    for i in 0..17 {
        check(f, claim("k", &held(i)), FIRST.attempt(i + 1)).await;
        check(f, abandon("k", &held(i), NONE), ABANDONED).await;
    }
    for i in 0..17 {
        check(f, abandon("k", &new(i), NONE), ABANDONED).await;
    }
    for i in 1..17 {
        check(f, claim("k", &held(i)), LOST_RELEASED).await;
        check(f, claim("k", &new(i)), LOST_RELEASED).await;
    }
    check(f, claim("k", &held(0)), FIRST.attempt(18)).await;
    check(f, claim("k", &new(0)), in_flight(18, "held-0", LEASE)).await;
}

#[behaviour(claims)]
async fn takeovers_do_not_grow_record(f: &mut Fixture) {
    let mut sizes = vec![];
    for i in 10..50 {
        f.call(claim("k", &format!("holder-{i}"))).await.claimed();
        sizes.extend(f.strings().await.values().map(Vec::len));
        f.advance(LEASE);
    }
    // Once the token list is full, only integers may take another byte.
    assert!(sizes[39] <= sizes[20] + 16, "{sizes:?}");
}
