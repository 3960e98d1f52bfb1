//! The fields of a grant, and what carries over to the next one.

use super::*;

#[behaviour(claims)]
async fn attempts_count_per_record(f: &mut Fixture) {
    grant(f, claim("k", "a")).await;
    check(f, claim("k", "a"), FIRST.held()).await;
    check(f, abandon("k", "a", NONE), ABANDONED).await;
    check(f, claim("k", "b"), FIRST.attempt(2)).await;
    check(f, abandon("k", "b", UNKNOWN), ABANDONED).await;
    check(f, claim("k", "c"), TAKEOVER.attempt(3)).await;
    f.advance(LEASE);
    check(f, claim("k", "d"), TAKEOVER.attempt(4)).await;
    check(f, claim("k", "e"), in_flight(4, "d", LEASE)).await;
    check(f, complete("k", "d", b"done"), completed(RETENTION)).await;
    check(f, claim("k", "e"), replay(b"done", 4, RETENTION)).await;
    f.advance(RETENTION);
    grant(f, claim("k", "f")).await;
}

#[behaviour(claims)]
async fn fencing_tokens_always_increase(f: &mut Fixture) {
    let mut last = 0;
    let mut next = async |f: &Fixture, request: ClaimRequest| {
        let granted = f.call(request).await.claimed();
        assert!(granted.fencing_token > last, "{granted:?} after {last}");
        last = granted.fencing_token;
        granted
    };
    for (name, effect) in [("a", NONE), ("b", UNKNOWN)] {
        next(f, claim("k", name)).await;
        f.call(abandon("k", name, effect)).await;
    }
    next(f, claim("k", "c")).await;
    f.advance(LEASE);
    let takeover = next(f, claim("k", "d")).await;
    f.advance(LEASE);
    resolve(f, "k", &takeover, FORGET).await;
    next(f, claim("k", "e").retention(SECOND)).await;
    f.advance(LEASE + SECOND);
    next(f, claim("k", "f").retention(SECOND)).await;
    f.call(complete("k", "f", b"done")).await;
    f.advance(RETENTION + TOKEN_RETENTION);
    for name in ["g", "h", "i"] {
        next(f, claim("k", name)).await;
        f.lose_data().await;
    }
}

#[behaviour(claims)]
async fn server_generates_missing_token(f: &mut Fixture) {
    let mut request = claim("k", "a");
    request.claim_token.clear();
    let granted = grant(f, request).await;
    assert!((16..=64).contains(&granted.claim_token.len()));
    let mut completion = complete("k", "a", b"done");
    check(f, completion.clone(), LOST_TAKEN_OVER).await;
    completion.claim_token = granted.claim_token;
    check(f, completion, completed(RETENTION)).await;
}

#[behaviour(claims)]
async fn abandon_can_keep_checkpoint(f: &mut Fixture) {
    prepare(f, "dropped", State::Abandoned).await;
    let info = f.get_claim("dropped").await.unwrap();
    assert_eq!((info.operation.as_str(), info.checkpoint_bytes), ("", 0));

    prepare(f, "k", State::InFlight).await;
    check(f, abandon("k", "a", NONE).keep_checkpoint(true), ABANDONED).await;
    check(f, claim("k", "b"), FIRST.attempt(2).checkpoint(b"half")).await;
}

#[behaviour(claims)]
async fn abandon_cannot_hide_takeover(f: &mut Fixture) {
    prepare(f, "k", State::LeaseOver).await;
    let takeover = TAKEOVER.checkpoint(b"half");
    let first = check(f, claim("k", "b"), takeover).await.claimed();
    let retry = check(f, claim("k", "b"), takeover.held()).await.claimed();
    assert_eq!(retry.fencing_token, first.fencing_token);
    for (holder, next, attempt) in [("b", "c", 3), ("c", "d", 4)] {
        check(f, abandon("k", holder, NONE), ABANDONED).await;
        check(f, claim_with_body("k", next, b"other"), mismatch()).await;
        check(f, claim("k", next), takeover.attempt(attempt)).await;
    }
    check(f, complete("k", "d", b"done"), completed(RETENTION)).await;
    assert!(!f.get_claim("k").await.unwrap().taken_over);
}

#[behaviour(claims)]
async fn outcomes_carry_store_timestamps(f: &mut Fixture) {
    let start = f.now().await;
    grant(f, strict_claim("k", "a")).await;
    let claimed = start..=f.now().await;
    let other = f.call(claim("k", "b")).await.in_flight();
    assert!(claimed.contains(&micros(other.claimed_at)));

    // A late Abandon does not move `since` from the end of the lease.
    f.advance(HOUR);
    let since = f.call(claim("k", "b")).await.uncertain().since;
    assert!(claimed.contains(&(micros(since) - LEASE.as_micros() as i64)));
    check(f, abandon("k", "a", UNKNOWN), ABANDONED).await;
    assert_eq!(f.call(claim("k", "b")).await.uncertain().since, since);

    let start = f.now().await;
    f.call(complete("k", "a", b"done").retention(MINUTE)).await;
    let completed_at = f.call(claim("k", "b")).await.replay().completed_at;
    assert!((start..=f.now().await).contains(&micros(completed_at)));
    f.advance(MINUTE);
    let expired = f.call(claim("k", "a")).await.replay();
    assert_eq!(expired.completed_at, completed_at);

    grant(f, strict_claim("early", "a")).await;
    let start = f.now().await;
    check(f, abandon("early", "a", UNKNOWN), ABANDONED).await;
    let since = f.call(claim("early", "b")).await.uncertain().since;
    assert!((start..=f.now().await).contains(&micros(since)));
}
