//! A Redis at its memory limit: it refuses new grants or evicts keys, depending on its policy.

use crate::support::answers::{
    abandoned, acquired, assert_store_unavailable, claim_renewed, claimed, completed, in_flight,
    replay,
};
use crate::support::eventually;
use crate::support::locks::{Answer, Locks};
use crate::support::metrics::Scrape;
use crate::support::postgres::Database;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{
    abandon, acquire, claim, complete, millis, release, renew_claim, renew_lock,
};
use crate::support::service::http_status;
use claimlock::rpc::proto::{AbandonEffect, ClaimRequest, LossReason};
use tonic::Code;

async fn set_memory_limit(locks: &Locks, bytes: u32) {
    let mut connection = locks.redis.connect().await;
    redis::cmd("CONFIG")
        .arg("SET")
        .arg("maxmemory")
        .arg(bytes)
        .exec_async(&mut connection)
        .await
        .expect("the limit can be set");
}

fn is_unavailable(answer: &Answer) -> bool {
    matches!(answer, Answer::Failed(told) if told.code == Code::Unavailable && told.reason == "STORE_UNAVAILABLE")
}

#[tokio::test]
async fn a_lock_released_while_memory_is_full_is_free_and_none_is_granted_until_there_is_some() {
    let locks = Locks::start().await;
    for resource in ["released", "forced", "kept"] {
        locks.acquire(acquire(resource, "a")).await.acquired();
    }
    set_memory_limit(&locks, 1).await;

    let before = locks.redis.dump().await;
    let acquisition = locks.acquire(acquire("new", "b")).await;
    assert!(is_unavailable(&acquisition), "{acquisition:?}");
    // What writes nothing is answered.
    locks.acquire(acquire("kept", "b")).await.held();
    assert_eq!(locks.holders("kept").await, ["holder a"]);
    assert_eq!(locks.redis.dump().await, before);

    locks.renew(renew_lock("kept", "a")).await.renewed();
    for _ in 0..2 {
        locks.release(release("released", "a")).await.released();
    }
    assert_eq!(locks.get("released").await, None);
    let unseen = locks.release(release("released", "b")).await;
    assert_eq!(unseen, Answer::Lost(LossReason::NotFound));
    assert_eq!(locks.force_release("forced", 0).await, 1);
    assert_eq!(locks.get("forced").await, None);

    set_memory_limit(&locks, 0).await;
    locks.acquire(acquire("new", "b")).await.acquired();
    locks.renew(renew_lock("kept", "a")).await.renewed();
    let spent = locks.acquire(acquire("released", "b")).await;
    assert_eq!(spent, Answer::Lost(LossReason::Released));
    locks.finish().await;
}

#[tokio::test]
async fn a_claim_abandoned_while_memory_is_full_is_the_next_ones_and_none_is_granted_meanwhile() {
    let locks = Locks::start().await;
    let mut calls = locks.service.coordination().await;
    for key in ["abandoned", "kept"] {
        claimed(calls.claim(claim(key, "a")).await);
    }
    set_memory_limit(&locks, 1).await;

    let before = locks.redis.dump().await;
    let refused = calls.claim(claim("new", "a")).await;
    assert_store_unavailable(&refused.expect_err("no memory"));
    assert_eq!(locks.redis.dump().await, before);
    claim_renewed(calls.renew_claim(renew_claim("kept", "a")).await);
    completed(calls.complete(complete("kept", "a", b"paid")).await);
    for _ in 0..2 {
        abandoned(
            calls
                .abandon(abandon("abandoned", "a", AbandonEffect::None))
                .await,
        );
    }

    set_memory_limit(&locks, 0).await;
    let next = claimed(calls.claim(claim("abandoned", "b")).await);
    assert_eq!((next.attempt, next.already_held), (2, false));
    locks.finish().await;
}

#[tokio::test]
async fn a_claim_in_flight_is_waited_for_while_memory_is_full() {
    let locks = Locks::start().await;
    let mut calls = locks.service.coordination().await;
    claimed(calls.claim(claim("key", "a")).await);
    set_memory_limit(&locks, 1).await;
    let waiting = |name, wait| ClaimRequest {
        wait: millis(wait),
        ..claim("key", name)
    };
    in_flight(calls.claim(waiting("b", 100)).await);
    let mut client = calls.clone();
    let patient = waiting("c", 60_000);
    let answer = tokio::spawn(async move { client.claim(patient).await });
    eventually("it to wait", async || {
        let waiting = Scrape::of(&locks.service).await.value("claimlock_waiters");
        (waiting == 1.0).then_some(())
    })
    .await;
    set_memory_limit(&locks, 0).await;
    abandoned(
        calls
            .abandon(abandon("key", "a", AbandonEffect::None))
            .await,
    );
    claimed(answer.await.expect("no panic"));
    locks.finish().await;
}

static RESPONSE: [u8; 20_000] = [b'x'; 20_000];

async fn used_memory(redis: &RedisServer) -> u64 {
    redis.counted("memory", "used_memory:").await
}

/// Sets `maxmemory` to this many bytes above the current usage, and returns it.
async fn leave_free(redis: &RedisServer, bytes: u64) -> u64 {
    let limit = used_memory(redis).await + bytes;
    redis.run(&format!("CONFIG SET maxmemory {limit}")).await;
    limit
}

/// Waits until the only series of a metric has a value that satisfies `is_expected`.
async fn metric(program: &Program, name: &str, is_expected: impl Fn(f64) -> bool) {
    eventually(name, async || {
        let scrape = Scrape::at(program.http).await;
        let names = scrape.names();
        let series = names.iter().find(|series| series.starts_with(name))?;
        is_expected(scrape.value(series)).then_some(())
    })
    .await;
}

async fn logs(program: &Program, text: &str) {
    eventually(text, async || program.log().contains(text).then_some(())).await;
}

#[tokio::test]
async fn every_claim_that_a_filling_redis_grants_can_be_completed() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &[]).await;
    program.is_ready().await;
    leave_free(&redis, 1_000_000).await;
    let mut calls = program.coordination().await;
    let (mut granted, mut refused) = (Vec::new(), 0);
    for key in (0..200).map(|number| format!("key-{number}")) {
        match calls.claim(claim(&key, "a")).await {
            Ok(response) => {
                claimed(Ok(response));
                completed(calls.complete(complete(&key, "a", &RESPONSE)).await);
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
    redis.run("CONFIG SET maxmemory 1").await;
    metric(&program, "claimlock_store_full", |full| full == 1.0).await;
    logs(&program, "redis is full: it refuses new grants").await;
    assert_eq!(http_status(program.http, "/readyz").await, Some(200));
    for key in granted {
        replay(calls.claim(claim(&key, "b")).await);
    }

    redis.run("CONFIG SET maxmemory 0").await;
    metric(&program, "claimlock_store_full", |full| full == 0.0).await;
    assert!(
        !program.log().contains("redis is unavailable"),
        "{}",
        program.log()
    );
}

#[tokio::test]
async fn a_server_that_needs_a_test_write_becomes_ready_on_a_full_redis() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &[]).await;
    program.is_ready().await;
    redis.run("CONFIG SET min-replicas-to-write 1").await;
    let refused = program.coordination().await.claim(claim("key", "a")).await;
    assert_store_unavailable(&refused.expect_err("writes are disabled"));
    program.redis_outage("NOREPLICAS").await;
    redis
        .run("CONFIG SET maxmemory 1 min-replicas-to-write 0")
        .await;
    logs(&program, "redis is full").await;
    program.is_ready().await;
}

#[tokio::test]
async fn the_ledgers_cache_leaves_memory_for_locks() {
    let (redis, ledger) = (RedisServer::start().await, Database::create().await);
    let flags = ["--ledger-url", &ledger.url(), "--ledger-timeout", "30s"];
    let program = Program::serve(&redis.url(), &flags).await;
    program.is_ready().await;
    let limit = leave_free(&redis, 3_000_000).await;
    metric(&program, "claimlock_store_memory_limit", |bytes| {
        bytes > 0.0
    })
    .await;
    let mut calls = program.coordination().await;
    let keys: Vec<_> = (0..250).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        claimed(calls.claim(claim(key, "a")).await);
        completed(calls.complete(complete(key, "a", &RESPONSE)).await);
    }
    for key in &keys {
        let response = replay(calls.claim(claim(key, "b")).await).response;
        assert_eq!(response.expect("it is stored").body, RESPONSE[..]);
    }
    assert!(used_memory(&redis).await < limit);
    acquired(calls.acquire_lock(acquire("lock", "a")).await);

    // Entries that do not fit expire, so that they do not fill Redis either.
    redis.run("CONFIG SET maxmemory 1").await;
    metric(&program, "claimlock_store_full", |full| full == 1.0).await;
    claimed(calls.claim(claim("brief", "a")).await);
    completed(calls.complete(complete("brief", "a", b"paid")).await);
    eventually("the entry to expire", async || {
        redis.list("KEYS *brief*").await.is_empty().then_some(())
    })
    .await;
    replay(calls.claim(claim("brief", "b")).await);
}

#[tokio::test]
async fn without_permission_for_info_a_full_redis_is_still_detected() {
    let redis = RedisServer::start().await;
    redis.run("ACL SETUSER claimlock -info").await;
    let program = Program::serve(&redis.url(), &[]).await;
    logs(&program, "cannot read maxmemory-policy").await;
    redis.run("CONFIG SET maxmemory 1").await;
    metric(&program, "claimlock_store_full", |full| full == 1.0).await;
}

#[tokio::test]
async fn evictions_are_reported_without_permission_for_config() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &[]).await;
    metric(&program, "claimlock_store_may_evict", |may| may == 0.0).await;
    redis.run("CONFIG SET maxmemory-policy volatile-lru").await;
    leave_free(&redis, 1_000_000).await;
    logs(
        &program,
        "redis may evict keys (maxmemory-policy volatile-lru)",
    )
    .await;
    metric(&program, "claimlock_store_may_evict", |may| may == 1.0).await;

    let mut calls = program.coordination().await;
    for key in ["one", "two", "three"] {
        claimed(calls.claim(claim(key, "a")).await);
    }
    // The three claims, the data loss marker, and the two keys of the scan for uncertain claims.
    eventually("six keys", async || {
        (redis.query::<u32>("DBSIZE").await == 6).then_some(())
    })
    .await;
    redis.run("CONFIG SET maxmemory 1").await;
    metric(&program, "claimlock_store_evicted_keys_total", |keys| {
        keys == 6.0
    })
    .await;
    logs(&program, "redis evicted keys").await;
}

#[tokio::test]
async fn strict_mode_grants_nothing_while_redis_may_evict_keys() {
    let redis = RedisServer::start().await;
    redis
        .run("CONFIG SET maxmemory 100mb maxmemory-policy volatile-lru")
        .await;
    let program = Program::serve(&redis.url(), &["--strict"]).await;
    let mut calls = program.coordination().await;
    let refused = calls.claim(claim("key", "a")).await;
    assert_store_unavailable(&refused.expect_err("redis may evict keys"));
    let refused = calls.acquire_lock(acquire("lock", "a")).await;
    assert_store_unavailable(&refused.expect_err("redis may evict keys"));
    program
        .redis_outage("--strict requires maxmemory-policy noeviction")
        .await;
    assert_eq!(http_status(program.http, "/readyz").await, Some(503));

    redis.run("CONFIG SET maxmemory-policy noeviction").await;
    program.is_ready().await;
    claimed(calls.claim(claim("key", "a")).await);
}
