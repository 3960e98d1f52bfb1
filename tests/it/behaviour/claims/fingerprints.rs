//! Reusing a key for a different request is a mismatch, which takes precedence over every other outcome.

use super::*;
use crate::support::pipeline::Pipeline;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use claim_request::Request::{Body, Fingerprint, JsonBody};

/// The requests are strict, to show that a mismatch does not tighten the policy either.
async fn assert_mismatch(f: &Fixture, key: &str) {
    let before = records(f).await;
    for name in ["a", "spent", "new"] {
        let mut other_body = strict_claim(key, name);
        other_body.request = Some(Body("other".into()));
        check(f, other_body, mismatch()).await;
        let other_operation = strict_claim(key, name).operation("POST /v1/refunds");
        check(f, other_operation, mismatch()).await;
    }
    assert_eq!(records(f).await, before, "{key}");
}

#[behaviour(claims)]
async fn mismatch_by_state(f: &mut Fixture) {
    use State::*;
    for state in [
        InFlight,
        LeaseOver,
        Uncertain,
        Failed,
        FailedStrict,
        Completed,
    ] {
        let key = &format!("{state:?}");
        check(f, abandon(key, "spent", NONE), ABANDONED).await;
        prepare(f, key, state).await;
        assert_mismatch(f, key).await;
    }
    for state in [Forgotten, ExpiredInFlight, ExpiredFailed, ExpiredCompleted] {
        let key = &format!("{state:?}");
        prepare(f, key, state).await;
        grant(f, claim_with_body(key, "b", b"other")).await;
        check(f, claim(key, "a"), mismatch()).await;
    }
}

#[behaviour(claims)]
async fn kept_by_abandon_with_checkpoint(f: &mut Fixture) {
    grant(f, claim("k", "a")).await;
    check(f, abandon("k", "a", NONE).keep_checkpoint(true), ABANDONED).await;
    assert_mismatch(f, "k").await;
    check(f, claim("k", "b"), FIRST.attempt(2)).await;
    check(f, abandon("k", "b", NONE), ABANDONED).await;
    check(f, claim_with_body("k", "c", b"other"), FIRST.attempt(3)).await;
    check(f, claim("k", "d"), mismatch()).await;
}

fn json_claim(key: &str, name: &str, body: String) -> ClaimRequest {
    ClaimRequest {
        request: Some(JsonBody(body.into())),
        ..claim(key, name)
    }
}

#[behaviour(claims)]
async fn kind_is_part_of_fingerprint(f: &mut Fixture) {
    let body = r#"{"a":1,"b":2}"#;
    grant(f, json_claim("k", "a", body.into())).await;
    let reordered = json_claim("k", "b", r#"{ "b": 2.0, "a": 1 }"#.into());
    check(f, reordered, in_flight(1, "a", LEASE)).await;
    for request in [
        Some(JsonBody(r#"{"a":1,"b":3}"#.into())),
        Some(Body(body.into())),
        Some(Fingerprint(body.into())),
        None,
    ] {
        let mut other = claim("k", "b");
        other.request = request;
        check(f, other, mismatch()).await;
    }
}

#[behaviour(claims)]
async fn long_numbers_compare_exactly(f: &mut Fixture) {
    // The padded bodies are parsed on a blocking thread.
    for padding in [String::new(), " ".repeat(20_000)] {
        for (first, other) in [
            ("1.000000000000000001", "1.000000000000000099"),
            ("1", "1.000000000000000001"),
            ("1.000000000000000099", "1"),
            ("1234567890123456789", "1234567890123456788"),
        ] {
            let key = &format!("{first}/{}", padding.len());
            grant(f, json_claim(key, "a", format!(r#"{{"n":{first},"x":2}}"#))).await;
            let retry = |n| json_claim(key, "b", format!(r#"{{"x":2,{padding}"n":{n}}}"#));
            check(f, retry(other), mismatch()).await;
            check(f, complete(key, "a", b"done"), completed(RETENTION)).await;
            check(f, retry(other), mismatch()).await;
            check(f, retry(first), replay(b"done", 1, RETENTION)).await;
        }
    }
}

#[tokio::test]
async fn large_json_is_bounded_and_nonblocking() {
    const MAX_GROWTH_KIB: usize = 64 * 1024;
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &["--store-timeout", "60s"]).await;
    program.wait_until_ready().await;
    let peak_kib = || -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", program.pid())).unwrap();
        let (_, peak) = status.split_once("VmHWM:").unwrap();
        peak.split_whitespace().next().unwrap().parse().unwrap()
    };
    let stream = Pipeline::open(&program.coordination().await).await;
    stream.call(claim("small", "a")).await.claimed();
    let before = peak_kib();

    let body = format!("[{}]", [r#"{"x":1}"#].repeat(500_000).join(","));
    let large = stream.send(json_claim("large", "a", body));
    let overtaking = stream.call(acquire("r", "a")).await.acquired();
    let large = large.outcome().await.claimed();
    // Fencing tokens come from the Redis clock, so they show which was granted first.
    assert!(overtaking.fencing_token < large.fencing_token);
    let growth = peak_kib() - before;
    assert!(growth < MAX_GROWTH_KIB, "{growth} KiB");
}
