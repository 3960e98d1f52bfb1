//! Errors for an unavailable Redis, and for lost or corrupt data.

use super::*;
use crate::support::calls::{KEY, RESOURCE, each_call};
use crate::support::claims::MINUTE;
use crate::support::logs::Logs;
use crate::support::outcome::Request as _;
use crate::support::redis::claim_redis_key;

const SHORT: Duration = Duration::from_millis(200);

#[track_caller]
fn assert_unavailable(mut error: ErrorDetails, context: &str) {
    assert!(error.retry_after.take() > Some(Duration::ZERO), "{context}");
    assert_eq!(
        error,
        plain(Code::Unavailable, "STORE_UNAVAILABLE"),
        "{context}"
    );
}

async fn assert_all_unavailable(server: &Service, deadline: Option<Duration>) {
    for (method, result) in call_all(&Clients::of(server).await, rpcs(), deadline).await {
        assert_unavailable(error_details(&result.unwrap_err()), method);
    }
}

#[tokio::test]
async fn redis_paused_down_or_never_reached() {
    let mut f = Fixture::with(Backend::Redis, store_timeout(SHORT)).await;
    f.redis.stop_process();
    // A longer deadline does not turn the error into DEADLINE_EXCEEDED.
    for deadline in [None, Some(MINUTE)] {
        assert_all_unavailable(&f.service, deadline).await;
    }
    f.redis.kill();
    assert_all_unavailable(&f.service, None).await;
    let never_connected = Service::at(&f.redis.url(), store_timeout(SHORT)).await;
    assert_all_unavailable(&never_connected, None).await;
}

#[tokio::test]
async fn network_faults() {
    let stores = Stores::start(Backend::Redis).await;
    let link = Proxy::start(Upstream::Unix(stores.redis.socket_path()));
    let server = Service::at(&link.redis_url(), store_timeout(SHORT)).await;
    for mode in [Mode::BlackHole, Mode::SwallowReplies, Mode::Cut] {
        server.wait_until_ready().await;
        link.set(mode).await;
        assert_all_unavailable(&server, None).await;
        link.set(Mode::Pass).await;
    }
    server.wait_until_ready().await;
}

/// INVALID_ARGUMENT would make the caller discard its result.
#[tokio::test]
async fn receipt_before_the_first_connection() {
    let mut f = Fixture::start(Backend::Redis).await;
    let mut request = complete("k", "a", b"done");
    request.receipt = f.call(claim("k", "a")).await.claimed().receipt;
    f.redis.kill();
    let server = Service::at(&f.redis.url(), store_timeout(Duration::from_millis(1500))).await;
    let client = server.coordination().await;
    let status = request.clone().send(client.clone()).await.unwrap_err();
    assert_unavailable(error_details(&status), "Complete");

    f.redis.restart().await;
    server.wait_until_ready().await;
    assert!(matches!(
        request.send(client).await,
        Ok(Outcome::Completed(_))
    ));
    f.finish().await;
}

#[tokio::test]
async fn redis_refuses_writes() {
    let f = Fixture::start(Backend::Redis).await;
    f.redis.run("CONFIG SET min-replicas-to-write 1").await;
    assert_unavailable(f.error(claim("k", "a")).await, "Claim");
    f.redis.run("CONFIG SET min-replicas-to-write 0").await;
    f.call(claim("k", "a")).await.claimed();
}

#[tokio::test]
async fn evicted_response_differs_from_expired() {
    let mut f = Fixture::start(Backend::Redis).await;
    let completion = |key| CompleteRequest {
        response_retention: proto_duration(MINUTE),
        ..complete(key, "a", b"personal")
    };
    for key in ["evicted", "expired"] {
        f.call(claim(key, "a")).await.claimed();
        f.call(completion(key)).await;
    }
    assert!(f.evict(&format!("{}:r", claim_redis_key("evicted"))).await);
    let before = f.redis.dump().await;
    for name in ["a", "b"] {
        let error = f.error(claim("evicted", name)).await;
        assert_eq!(error, plain(Code::Unavailable, "RESPONSE_LOST"));
    }
    assert_eq!(f.redis.dump().await, before);
    assert!(matches!(
        f.call(completion("evicted")).await,
        Outcome::Completed(_)
    ));

    for expected in [Some(response(b"personal")), None] {
        let replay = f.call(claim("expired", "b")).await.replay();
        assert_eq!((replay.response, replay.attempt), (expected, 1));
        f.advance(MINUTE);
    }
    f.finish().await;
}

/// Asserts that each call fails with INTERNAL, and with an ID that finds the cause in the log.
async fn assert_all_internal(corruption: &[String]) {
    let f = Fixture::start(Backend::Redis).await;
    for command in corruption {
        f.redis.run(command).await;
    }
    let (before, logs) = (f.redis.dump().await, Logs::capture());
    let results = each_call(&Clients::of(&f.service).await, None).await;
    let lines = logs.of("claimlock::rpc::status");
    for (method, result) in results {
        let status = result.unwrap_err();
        assert_eq!(
            error_details(&status),
            plain(Code::Internal, "INTERNAL"),
            "{method}"
        );
        let is_named =
            |id: &str| uuid::Uuid::parse_str(id).is_ok() && status.message().contains(id);
        let line = lines
            .iter()
            .find(|line| line["id"].as_str().is_some_and(is_named));
        let line = line.unwrap_or_else(|| panic!("{status:?} is not in {lines:?}"));
        assert_eq!(line["level"], "ERROR");
        assert_ne!(line["cause"].as_str().unwrap(), "", "{line}");
    }
    assert_eq!(f.redis.dump().await, before);
}

#[tokio::test]
async fn keys_of_the_wrong_type() {
    let lock =
        ["h", "e", "m", "s", "q"].map(|part| format!("SET cl:l:{{default/{RESOURCE}}}:{part} x"));
    let claim = [format!("HSET {} state x", claim_redis_key(KEY))];
    assert_all_internal(&[&lock[..], &claim].concat()).await;
}

#[tokio::test]
async fn corrupt_records() {
    let (lock, token) = (format!("cl:l:{{default/{RESOURCE}}}"), token("a"));
    assert_all_internal(&[
        format!("SET {} corrupt", claim_redis_key(KEY)),
        format!("HSET {lock}:h {token} corrupt"),
        format!("ZADD {lock}:e 9e15 {token}"),
        format!("SET {lock}:q corrupt"),
    ])
    .await;
}
