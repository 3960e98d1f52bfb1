//! How long a record is retained.

use super::*;

const LONG: Duration = Duration::from_secs(2 * 3600);

/// Asserts that the key expires after `left`, and is then free for any request.
async fn assert_expires_in(f: &mut Fixture, key: &str, left: Duration) {
    let info = f.get_claim(key).await.unwrap();
    assert_about(to_millis(info.retention_left), left);
    f.advance(left - MINUTE);
    assert!(f.get_claim(key).await.is_some(), "{key}");
    f.advance(MINUTE);
    assert_eq!(f.get_claim(key).await, None, "{key}");
    grant(f, claim_with_body(key, "later", b"other")).await;
}

#[behaviour(claims)]
async fn retention_by_state(f: &mut Fixture) {
    for (state, left) in [
        (State::InFlight, LEASE + KEPT),
        (State::LeaseOver, KEPT),
        (State::Failed, KEPT),
        (State::Abandoned, KEPT),
        (State::Completed, KEPT),
        (State::Uncertain, MAX_RETENTION),
        (State::FailedStrict, MAX_RETENTION),
    ] {
        let key = &format!("{state:?}");
        prepare(f, key, state).await;
        assert_expires_in(f, key, left).await;
    }
}

#[behaviour(claims)]
async fn renewal_and_retry_postpone_expiry(f: &mut Fixture) {
    let first = grant(f, claim("k", "a").retention(LONG)).await;
    for _ in 0..2 {
        f.advance(LONG - MINUTE);
        check(f, renew_claim("k", "a"), renewed(&first, LEASE)).await;
        f.advance(LONG - MINUTE);
        check(f, claim("k", "a"), FIRST.held()).await;
    }
    assert_expires_in(f, "k", LEASE + LONG).await;
}

#[behaviour(claims)]
async fn retention_starts_at_completion(f: &mut Fixture) {
    for (key, own) in [
        ("default", None),
        ("longer", Some(2 * LONG)),
        ("shorter", Some(HOUR)),
    ] {
        grant(f, claim(key, "a").retention(LONG)).await;
        f.advance(HOUR);
        let mut completion = complete(key, "a", b"done");
        completion.retention = own.and_then(proto_duration);
        check(f, completion, completed(own.unwrap_or(LONG))).await;
        assert_expires_in(f, key, own.unwrap_or(LONG)).await;
    }
}

#[behaviour(claims)]
async fn max_retention_only_while_uncertain(f: &mut Fixture) {
    prepare(f, "completed", State::Uncertain).await;
    check(f, complete("completed", "a", b"done"), completed(KEPT)).await;
    assert_expires_in(f, "completed", KEPT).await;

    prepare(f, "abandoned", State::Uncertain).await;
    check(f, abandon("abandoned", "a", NONE), ABANDONED).await;
    assert_expires_in(f, "abandoned", KEPT).await;

    prepare(f, "tightened", State::InFlight).await;
    f.call(strict_claim("tightened", "b")).await.in_flight();
    assert_expires_in(f, "tightened", LEASE + MAX_RETENTION).await;

    // The effect of the first attempt is still unknown.
    prepare(f, "k", State::LeaseOver).await;
    f.call(claim("k", "b")).await.claimed();
    f.call(strict_claim("k", "c")).await.in_flight();
    check(f, abandon("k", "b", NONE), ABANDONED).await;
    assert_expires_in(f, "k", MAX_RETENTION).await;
}

#[behaviour(claims)]
async fn next_record_inherits_nothing(f: &mut Fixture) {
    prepare(f, "k", State::LeaseOver).await;
    f.call(claim("k", "b").retention(KEPT)).await.claimed();
    f.call(save("k", "b", b"by b", 5)).await.renewed();
    f.advance(LEASE + KEPT);

    grant(f, claim("k", "c").retention(SECOND)).await;
    f.call(save("k", "c", b"by c", 1)).await.renewed();
    check(f, claim("k", "c"), FIRST.held().checkpoint(b"by c")).await;
    check(f, complete("k", "c", b"done"), completed(SECOND)).await;
}

#[behaviour(claims)]
async fn deleted_after_token_retention(f: &mut Fixture) {
    let states = [
        State::InFlight,
        State::Completed,
        State::Failed,
        State::Abandoned,
    ];
    for state in states {
        prepare(f, &format!("{state:?}"), state).await;
    }
    f.advance(LEASE + TOKEN_RETENTION - MINUTE);
    assert_eq!(f.strings().await.len(), 4);
    let retry = complete("Completed", "a", b"done");
    check(f, retry, Outcome::Completed(0)).await;
    f.advance(MINUTE);
    assert!(f.strings().await.is_empty());
    for state in states {
        grant(f, claim(&format!("{state:?}"), "a")).await;
    }
}

#[behaviour(claims)]
async fn retentions_are_configurable(backend: Backend) {
    let settings = Config {
        memory: MINUTE,
        max_retention: HOUR,
        ..patient()
    };
    let mut f = Fixture::with(backend, settings).await;
    // The maximum also caps the default retention.
    for request in [
        strict_claim("k", "a").retention(MINUTE),
        claim("default", "a"),
    ] {
        grant(&f, request.clone()).await;
        let info = f.get_claim(&request.key).await.unwrap();
        assert_about(to_millis(info.retention_left), LEASE + HOUR);
    }
    check(&f, abandon("k", "a", NONE), ABANDONED).await;
    check(&f, claim("k", "a"), LOST_RELEASED).await;
    f.advance(MINUTE);
    grant(&f, claim("k", "a")).await;
    f.finish().await;
}
