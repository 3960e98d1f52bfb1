//! A Redis that answers and takes no writes, beside a ledger that works.

use super::world::{ask, on_ledger};
use crate::support::claims::{Answer, FIRST, HOUR, RETENTION, lasting};
use crate::support::eventually;
use crate::support::postgres::Database;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, complete, response};
use crate::support::service::{Service, health};
use claimlock::config::Settings;
use claimlock::rpc::proto::ClaimRequest;
use std::time::{Duration, Instant};
use tonic_health::pb::health_check_response::ServingStatus::{self, NotServing, Serving};

/// Less than a call waits for Redis where the ledger can answer as well.
const AT_ONCE: Duration = Duration::from_millis(200);

async fn tell(redis: &RedisServer, command: &[&str]) {
    let mut connection = redis.connect().await;
    let told = redis::cmd(command[0])
        .arg(&command[1..])
        .exec_async(&mut connection)
        .await;
    told.expect("it does as it is told");
}

/// Claims go on while Redis takes no writes, and what was completed meanwhile is replayed once it does.
async fn claims_go_on(refuse: &[&str], take_again: &[&str], expected: ServingStatus) {
    let redis = RedisServer::start().await;
    let ledger = Database::create().await;
    let settings = Settings {
        store_timeout: Settings::default().store_timeout,
        ..on_ledger(&ledger.url())
    };
    let service = Service::with(&redis, settings).await;
    let client = &service.coordination().await;
    let long = ClaimRequest {
        lease: lasting(HOUR),
        ..claim("long", "a")
    };
    for call in [long, claim("done", "a")] {
        let claimed = ask(client, call).await;
        assert!(matches!(claimed, Answer::Claimed(_)), "{claimed:?}");
    }
    ask(client, complete("done", "a", b"done")).await;
    tell(&redis, refuse).await;

    let replay = ask(client, claim("done", "b")).await;
    replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
    let completed = ask(client, complete("long", "a", b"done")).await;
    completed.expect_completed(RETENTION);
    // Locks need it.
    let lock = client.clone().acquire_lock(acquire("lock", "a")).await;
    assert!(lock.is_err(), "{lock:?}");
    let channel = service.channel().await;
    eventually("the health of Redis", async || {
        (health(&channel, "redis").await == expected).then_some(())
    })
    .await;
    let began = Instant::now();
    ask(client, claim("new", "a")).await.expect_grant(FIRST);
    ask(client, complete("new", "a", b"done")).await;
    assert!(began.elapsed() < AT_ONCE, "{:?}", began.elapsed());
    let replay = ask(client, claim("new", "b")).await;
    replay.expect_replay(Some(&response(b"done")), 1, RETENTION);

    tell(&redis, take_again).await;
    eventually("the result, long before the lease is over", async || {
        let answer = ask(client, claim("long", "b")).await;
        matches!(answer, Answer::Replay(_)).then_some(())
    })
    .await;
    eventually("a lock", async || {
        let lock = client.clone().acquire_lock(acquire("lock", "a")).await;
        lock.ok()
    })
    .await;
}

#[tokio::test]
async fn realtime_claims_go_on_beside_a_redis_whose_memory_is_full() {
    claims_go_on(
        &["CONFIG", "SET", "maxmemory", "1"],
        &["CONFIG", "SET", "maxmemory", "0"],
        Serving,
    )
    .await;
}

#[tokio::test]
async fn realtime_claims_go_on_beside_a_redis_that_became_a_replica() {
    // Of nobody, so that it keeps what it has.
    claims_go_on(
        &["REPLICAOF", "127.0.0.1", "1"],
        &["REPLICAOF", "NO", "ONE"],
        NotServing,
    )
    .await;
}
