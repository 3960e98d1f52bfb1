//! What is served, and what health reports, while Redis, the ledger or both are down.

use super::common::*;
use crate::support::calls::{Clients, each_call};
use crate::support::postgres;
use crate::support::responses::assert_store_unavailable;
use crate::support::service::{health, http_get, http_status};
use crate::support::stream::{Stream, detach, keep, lock_ref};
use tonic_health::pb::health_check_response::ServingStatus::{self, NotServing, Serving};

/// The defaults.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
const LEDGER_TIMEOUT: Duration = Duration::from_secs(2);

/// The overall, Redis and ledger statuses, and a part of `/readyz`.
type Health = ([ServingStatus; 3], &'static str);
const HEALTHY: Health = ([Serving; 3], "\r\n\r\nready\n");
const REDIS_DOWN: Health = ([Serving, NotServing, Serving], "redis");
const LEDGER_DOWN: Health = ([NotServing, Serving, NotServing], "ledger");
const BOTH_DOWN: Health = ([NotServing; 3], "ledger");

fn settings(url: &str, ledger_timeout: Duration) -> Config {
    Config {
        store_timeout: STORE_TIMEOUT,
        ..with_timeout(url, ledger_timeout)
    }
}

/// Starts a fixture with a finished import and the completed key `done`.
async fn start(url: &str, ledger_timeout: Duration) -> Fixture {
    let f = start_on(settings(url, ledger_timeout)).await;
    wait_for_row(&postgres::connect(url).await.unwrap(), IMPORTED).await;
    f.charge("done").await;
    f
}

async fn wait_for_health(f: &Fixture, (statuses, readyz): Health) {
    let channel = f.service.channel().await;
    let code = if statuses[0] == Serving { 200 } else { 503 };
    eventually(&format!("health {statuses:?}"), async || {
        let actual = join_all(["", "redis", "ledger"].map(|name| health(&channel, name))).await;
        let page = http_get(f.service.http, "/readyz").await?.to_lowercase();
        let is_match = page.starts_with(&format!("http/1.1 {code}")) && page.contains(readyz);
        (actual == statuses && is_match).then_some(())
    })
    .await;
    assert_eq!(health(&channel, "liveness").await, Serving);
}

async fn assert_locks_unavailable(f: &Fixture) {
    let call = f.assert_unavailable(acquire("lock", "a"), "STORE_UNAVAILABLE");
    within(STORE_TIMEOUT, call).await;
}

async fn assert_claims_work(f: &Fixture, key: &str) {
    within(STORE_TIMEOUT, f.call(claim(key, "a")))
        .await
        .claimed();
    within(STORE_TIMEOUT, f.call(claim(key, "b")))
        .await
        .in_flight();
    within(STORE_TIMEOUT, f.call(renew_claim(key, "a")))
        .await
        .renewed();
    within(STORE_TIMEOUT, f.complete_done(key)).await;
    within(STORE_TIMEOUT, f.assert_replay(key)).await;
    within(STORE_TIMEOUT, f.assert_replay("done")).await;
    let other = format!("other-{key}");
    f.call(claim(&other, "a")).await.claimed();
    let abandoned = f.call(abandon(&other, "a", AbandonEffect::None)).await;
    assert_eq!(abandoned, Outcome::Abandoned);
}

/// No lock RPC may use the longer timeout of the ledger.
async fn assert_all_lock_calls_time_out(f: &Fixture) {
    let clients = Clients::of(&f.service).await;
    let unary = async {
        for (method, result) in each_call(&clients, None).await {
            if method.contains("Lock") {
                assert_store_unavailable(&result.expect_err(method));
            }
        }
    };
    let streamed = [keep, detach].map(async |request| {
        let mut stream = Stream::open(&f.client()).await;
        let outcome = stream.call(request(&lock_ref("lock", "a"))).await;
        assert!(matches!(
            outcome,
            keep_alive_response::Outcome::Unavailable(_)
        ));
    });
    within(STORE_TIMEOUT, async {
        tokio::join!(unary, join_all(streamed))
    })
    .await;
}

#[tokio::test]
async fn redis_down() {
    let mut f = start(&Database::create().await.url(), 2 * LEDGER_TIMEOUT).await;
    wait_for_health(&f, HEALTHY).await;

    f.redis.stop_process();
    tokio::join!(
        assert_claims_work(&f, "unnoticed"),
        assert_locks_unavailable(&f)
    );
    wait_for_health(&f, REDIS_DOWN).await;
    assert_claims_work(&f, "noticed").await;
    assert_all_lock_calls_time_out(&f).await;
    f.redis.resume_process();
    wait_for_health(&f, HEALTHY).await;

    f.redis.kill();
    tokio::join!(
        assert_claims_work(&f, "killed"),
        assert_locks_unavailable(&f)
    );
    wait_for_health(&f, REDIS_DOWN).await;
    f.redis.restart().await;
    wait_for_health(&f, HEALTHY).await;

    f.call(acquire("lock", "a")).await.acquired();
    for key in ["unnoticed", "noticed", "killed"] {
        f.assert_replay(key).await;
    }
    f.finish().await;
}

async fn assert_times_out(f: &Fixture, request: impl Request) {
    within(LEDGER_TIMEOUT, f.assert_unavailable(request, UNAVAILABLE)).await;
}

/// Only cached states are served, and the failed calls change nothing.
async fn assert_only_cache_works(f: &Fixture, round: &str) {
    let (before, prefix) = (f.redis.dump().await, format!("new-{round}"));
    tokio::join!(
        // More calls than the pool has connections.
        for_keys(&prefix, 50, async |key| assert_times_out(
            f,
            claim(key, "a")
        )
        .await),
        assert_times_out(f, renew_claim("to-renew", "a")),
        assert_times_out(f, complete("to-complete", "a", b"done")),
        assert_times_out(f, abandon("to-abandon", "a", AbandonEffect::None)),
    );
    wait_for_health(f, LEDGER_DOWN).await;
    let start = Instant::now();
    f.assert_replay("done").await;
    f.call(claim("held", "b")).await.in_flight();
    assert!(start.elapsed() < LEDGER_TIMEOUT, "waited for the ledger");
    assert_eq!(f.redis.dump().await, before);
    f.call(acquire(round, "a")).await.acquired();
}

#[tokio::test]
async fn ledger_down() {
    let mut server = Postgres::start().await.migrated().await;
    let f = start(&server.url("postgres"), LEDGER_TIMEOUT).await;
    for key in ["held", "to-renew", "to-complete", "to-abandon"] {
        f.call(long_claim(key)).await.claimed();
    }

    server.stop_processes();
    assert_only_cache_works(&f, "paused").await;
    server.resume_processes();
    wait_for_health(&f, HEALTHY).await;
    let idle = "SELECT WHERE NOT EXISTS (SELECT FROM pg_stat_activity
        WHERE application_name = 'claimlock' AND state = 'active')";
    wait_for_row(&server.connect("postgres").await, idle).await;

    server.stop();
    assert_only_cache_works(&f, "stopped").await;
    server.start_again().await;
    wait_for_health(&f, HEALTHY).await;

    let changed = "SELECT FROM claimlock.claims WHERE key LIKE 'new-%'
        OR key LIKE 'to-%' AND (state <> 'in_flight' OR renewed <> claimed)";
    assert_eq!(
        count_rows(&server.connect("postgres").await, changed).await,
        0
    );
    f.complete_done("to-complete").await;
    f.call(claim("new-paused-0", "b")).await.expect_grant(FIRST);
}

#[tokio::test]
async fn both_down() {
    let mut server = Postgres::start().await.migrated().await;
    let mut f = start(&server.url("postgres"), LEDGER_TIMEOUT).await;
    f.redis.kill();
    server.stop();
    tokio::join!(
        assert_times_out(&f, claim("done", "b")),
        assert_times_out(&f, claim("new", "b")),
        assert_locks_unavailable(&f),
    );
    wait_for_health(&f, BOTH_DOWN).await;

    server.start_again().await;
    wait_for_health(&f, REDIS_DOWN).await;
    f.assert_replay("done").await;
    f.redis.restart().await;
    wait_for_health(&f, HEALTHY).await;
    f.call(acquire("lock", "a")).await.acquired();
}

#[tokio::test]
async fn ledger_down_at_startup() {
    let (redis, mut server) = (RedisServer::start().await, Postgres::start().await);
    server.stop();
    let settings = settings(&server.url("postgres"), LEDGER_TIMEOUT);
    let service = Service::at(&redis.url(), settings).await;
    let client = service.coordination().await;
    let refused = client.assert_unavailable(claim("k", "a"), UNAVAILABLE);
    within(LEDGER_TIMEOUT, refused).await;
    client.call(acquire("lock", "a")).await.acquired();
    assert_eq!(health(&service.channel().await, "").await, NotServing);
    assert_eq!(http_status(service.http, "/readyz").await, Some(503));

    // The instance must also create the schema.
    server.start_again().await;
    service.wait_until_ready().await;
    client.call(claim("k", "b")).await.expect_grant(FIRST);
}
