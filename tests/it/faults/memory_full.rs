//! A Redis at its memory limit: it refuses new grants or evicts keys, depending on its policy.

use crate::support::cases::cases;
use crate::support::claims::RETENTION;
use crate::support::client_ext::ClientExt as _;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request as _;
use crate::support::postgres::Database;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::*;
use crate::support::responses::assert_store_unavailable;
use crate::support::service::{STORE_TIMEOUT, http_status, store_timeout};
use crate::support::{Backend, Fixture, Outcome, eventually};
use claimlock_client::proto::{AbandonEffect, ClaimRequest, LeaseOverPolicy, LossReason};
use futures_util::future::join_all;

const UNAVAILABLE: &str = "STORE_UNAVAILABLE";
const FULL: &str = "CONFIG SET maxmemory 1";
const UNLIMITED: &str = "CONFIG SET maxmemory 0";
static RESPONSE: [u8; 20_000] = [b'x'; 20_000];

#[tokio::test]
async fn locks_can_end_but_not_start() {
    let f = Fixture::with(Backend::Redis, store_timeout(STORE_TIMEOUT)).await;
    for resource in ["released", "forced", "kept"] {
        f.call(acquire(resource, "a")).await.acquired();
    }
    f.redis.run(FULL).await;
    let before = f.redis.dump().await;
    f.assert_unavailable(acquire("new", "b"), UNAVAILABLE).await;
    f.call(acquire("kept", "b")).await.held();
    assert_eq!(f.holders("kept").await, ["holder a"]);
    assert_eq!(f.redis.dump().await, before);

    f.call(renew_lock("kept", "a")).await.renewed();
    for _ in 0..2 {
        f.call(release("released", "a")).await.released();
    }
    assert_eq!(f.get_lock("released").await, None);
    let unknown = f.call(release("released", "b")).await;
    assert_eq!(unknown, Outcome::Lost(LossReason::NotFound));
    assert_eq!(f.force_release("forced", 0).await, 1);
    assert_eq!(f.get_lock("forced").await, None);

    f.redis.run(UNLIMITED).await;
    f.call(acquire("new", "b")).await.acquired();
    f.call(renew_lock("kept", "a")).await.renewed();
    let spent = f.call(acquire("released", "b")).await;
    assert_eq!(spent, Outcome::Lost(LossReason::Released));
    f.finish().await;
}

#[tokio::test]
async fn claims_can_end_but_not_start() {
    let f = Fixture::with(Backend::Redis, store_timeout(STORE_TIMEOUT)).await;
    for key in ["abandoned", "completed", "awaited"] {
        f.call(claim(key, "a")).await.claimed();
    }
    f.redis.run(FULL).await;
    let before = f.redis.dump().await;
    f.assert_unavailable(claim("new", "a"), UNAVAILABLE).await;
    assert_eq!(f.redis.dump().await, before);

    assert!(f.call(claim("completed", "a")).await.claimed().already_held);
    let mut stricter = claim("completed", "b");
    stricter.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
    f.call(stricter).await.in_flight();
    f.call(renew_claim("completed", "a")).await.renewed();
    f.complete_done("completed").await;
    for _ in 0..2 {
        let outcome = f.call(abandon("abandoned", "a", AbandonEffect::None)).await;
        assert_eq!(outcome, Outcome::Abandoned);
    }
    let waiting = |name, wait| ClaimRequest {
        wait: millis(wait),
        ..claim("awaited", name)
    };
    f.call(waiting("b", 100)).await.in_flight();
    let waiter = tokio::spawn(waiting("c", 60_000).send(f.client()));
    Scrape::wait_for(&f.service, "claimlock_waiters", 1).await;

    f.redis.run(UNLIMITED).await;
    let next = f.call(claim("abandoned", "b")).await.claimed();
    assert_eq!((next.attempt, next.already_held), (2, false));
    f.call(abandon("awaited", "a", AbandonEffect::None)).await;
    waiter.await.unwrap().unwrap().claimed();
    f.finish().await;
}

/// Concurrent calls share a script, in which Redis enforces its limit only until the first write.
#[tokio::test]
async fn new_work_does_not_follow_a_retry() {
    let f = Fixture::start(Backend::Redis).await;
    f.call(claim("held", "a")).await.claimed();
    f.redis.run(FULL).await;
    let keys = ["held", "new"].repeat(100);
    let calls = keys.iter().map(|key| claim(key, "a").send(f.client()));
    for (key, result) in keys.iter().zip(join_all(calls).await) {
        assert_eq!(result.is_ok(), *key == "held", "{key}: {result:?}");
    }
}

cases! { response_is_dropped_only_if_it_does_not_fit:
    unlimited(0, RESPONSE.len(), "+info", true),
    just_full(95, RESPONSE.len(), "+info", true),
    overfull(50, RESPONSE.len(), "+info", false),
    small(50, 4000, "+info", true),
    usage_unknown(50, RESPONSE.len(), "-info", true),
}

/// `percent` is the limit, relative to the memory in use.
async fn response_is_dropped_only_if_it_does_not_fit(
    percent: u64,
    bytes: usize,
    acl: &str,
    is_kept: bool,
) {
    let (f, body) = (Fixture::start(Backend::Redis).await, &RESPONSE[..bytes]);
    f.call(claim("k", "a")).await.claimed();
    let limit = used_memory(&f.redis).await * percent / 100;
    f.redis.run(&format!("CONFIG SET maxmemory {limit}")).await;
    f.redis.run(&format!("ACL SETUSER claimlock {acl}")).await;
    for _retry in 0..2 {
        let completed = f.call(complete("k", "a", body)).await;
        completed.expect_completed(RETENTION);
        let replay = f.call(claim("k", "b")).await.replay();
        assert!(replay.response == is_kept.then(|| response(body)));
        f.redis.run(UNLIMITED).await;
    }
    let other = f.call(complete("k", "a", b"other")).await;
    assert_eq!(other, Outcome::Lost(LossReason::Completed));
}

async fn used_memory(redis: &RedisServer) -> u64 {
    redis.info_counter("memory", "used_memory:").await
}

/// Sets `maxmemory` to this many bytes above the current usage, and returns it.
async fn leave_free(redis: &RedisServer, bytes: u64) -> u64 {
    let limit = used_memory(redis).await + bytes;
    redis.run(&format!("CONFIG SET maxmemory {limit}")).await;
    limit
}

/// Waits until the only series of a metric has a value.
async fn wait_for_metric(program: &Program, name: &str, value: u64) {
    eventually(name, async || {
        let scrape = Scrape::at(program.http).await;
        let series = scrape.names().into_iter().find(|it| it.starts_with(name))?;
        (scrape.value(series) == value as f64).then_some(())
    })
    .await;
}

async fn wait_for_log(program: &Program, text: &str) {
    eventually(text, async || program.log().contains(text).then_some(())).await;
}

#[tokio::test]
async fn every_grant_can_be_completed() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &[]).await;
    program.wait_until_ready().await;
    leave_free(&redis, 1_000_000).await;
    let client = program.coordination().await;
    let (mut granted, mut refused) = (Vec::new(), 0);
    for key in (0..120).map(|number| format!("key-{number}")) {
        match claim(&key, "a").send(client.clone()).await {
            Ok(outcome) => {
                outcome.claimed();
                let completed = client.call(complete(&key, "a", &RESPONSE)).await;
                completed.expect_completed(RETENTION);
                granted.push(key);
            }
            Err(status) => {
                assert_store_unavailable(&status);
                assert!(status.message().contains("store is full"), "{status:?}");
                refused += 1;
            }
        }
    }
    assert!(granted.len() > 10 && refused > 30, "{refused} were refused");

    redis.run(FULL).await;
    wait_for_metric(&program, "claimlock_store_full", 1).await;
    wait_for_log(&program, "redis is full: it refuses new grants").await;
    assert_eq!(http_status(program.http, "/readyz").await, Some(200));
    for key in granted {
        client.call(claim(&key, "b")).await.replay();
    }
    redis.run(UNLIMITED).await;
    wait_for_metric(&program, "claimlock_store_full", 0).await;
    let log = program.log();
    assert!(!log.contains("redis is unavailable"), "{log}");
}

/// After refused writes, the health check needs a write to succeed.
#[tokio::test]
async fn becomes_ready_on_a_full_redis() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &[]).await;
    program.wait_until_ready().await;
    redis.run("CONFIG SET min-replicas-to-write 1").await;
    let client = program.coordination().await;
    client
        .assert_unavailable(claim("k", "a"), UNAVAILABLE)
        .await;
    program.redis_outage("NOREPLICAS").await;

    redis.run(&format!("{FULL} min-replicas-to-write 0")).await;
    wait_for_log(&program, "redis is full").await;
    program.wait_until_ready().await;
}

#[tokio::test]
async fn ledger_cache_leaves_memory_for_locks() {
    let (redis, ledger) = (RedisServer::start().await, Database::create().await);
    let flags = ["--ledger-url", &ledger.url(), "--ledger-timeout", "30s"];
    let program = Program::serve(&redis.url(), &flags).await;
    program.wait_until_ready().await;
    let limit = leave_free(&redis, 1_500_000).await;
    wait_for_metric(&program, "claimlock_store_memory_limit", limit).await;

    let client = program.coordination().await;
    let keys: Vec<_> = (0..100).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        client.call(claim(key, "a")).await.claimed();
        client.call(complete(key, "a", &RESPONSE)).await;
    }
    for key in &keys {
        let replay = client.call(claim(key, "b")).await.replay();
        assert_eq!(replay.response.unwrap().body, RESPONSE[..]);
    }
    assert!(used_memory(&redis).await < limit);
    client.call(acquire("lock", "a")).await.acquired();

    // Entries that do not fit expire, so that they do not fill Redis either.
    redis.run(FULL).await;
    wait_for_metric(&program, "claimlock_store_full", 1).await;
    client.charge("brief").await;
    let has_expired = async || redis.list("KEYS *brief*").await.is_empty().then_some(());
    eventually("the entry to expire", has_expired).await;
    client.assert_replay("brief").await;
}

#[tokio::test]
async fn detected_without_info_permission() {
    let redis = RedisServer::start().await;
    redis.run("ACL SETUSER claimlock -info").await;
    let program = Program::serve(&redis.url(), &[]).await;
    wait_for_log(&program, "cannot read maxmemory-policy").await;
    redis.run(FULL).await;
    wait_for_metric(&program, "claimlock_store_full", 1).await;
}

#[tokio::test]
async fn evictions_are_reported() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &["--strict=false"]).await;
    wait_for_metric(&program, "claimlock_store_may_evict", 0).await;
    redis.run("CONFIG SET maxmemory-policy volatile-lru").await;
    leave_free(&redis, 1_000_000).await;
    wait_for_log(&program, "may evict keys (maxmemory-policy volatile-lru)").await;
    wait_for_metric(&program, "claimlock_store_may_evict", 1).await;

    let client = program.coordination().await;
    for key in ["one", "two", "three"] {
        client.call(claim(key, "a")).await.claimed();
    }
    // The three claims, the three keys that reveal a loss, the heartbeats, and the three keys of the index scan.
    let has_all = async || (redis.query::<u32>("DBSIZE").await == 10).then_some(());
    eventually("ten keys", has_all).await;
    redis.run(FULL).await;
    wait_for_metric(&program, "claimlock_store_evicted_keys_total", 10).await;
    wait_for_log(&program, "redis evicted keys").await;
}

#[tokio::test]
async fn strict_requires_noeviction() {
    let redis = RedisServer::start().await;
    redis
        .run("CONFIG SET maxmemory 100mb maxmemory-policy volatile-lru")
        .await;
    let program = Program::serve(&redis.url(), &["--strict"]).await;
    let client = program.coordination().await;
    client
        .assert_unavailable(claim("k", "a"), UNAVAILABLE)
        .await;
    client
        .assert_unavailable(acquire("lock", "a"), UNAVAILABLE)
        .await;
    let cause = "--strict requires maxmemory-policy noeviction";
    program.redis_outage(cause).await;
    assert_eq!(http_status(program.http, "/readyz").await, Some(503));

    redis.run("CONFIG SET maxmemory-policy noeviction").await;
    program.wait_until_ready().await;
    client.call(claim("k", "a")).await.claimed();
}
