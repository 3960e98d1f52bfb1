//! A tier that is away: what is answered all the same, who is told, and that all of it comes back by itself.

use crate::support::answers::{
    abandoned, acquired, assert_store_unavailable, assert_unavailable, claim_renewed, claimed,
    completed, in_flight, replay,
};
use crate::support::calls::{Clients, each_call};
use crate::support::claims::{HOUR, lasting};
use crate::support::eventually;
use crate::support::ledger::access;
use crate::support::postgres::Postgres;
use crate::support::redis::{Dump, RedisServer};
use crate::support::requests::{abandon, acquire, claim, complete, renew_claim, response};
use crate::support::service::{Coordination, Service, health, http_get};
use crate::support::stream::{Stream, detach, keep, lock_ref};
use claimlock::config::{LedgerAccess, Settings};
use claimlock::rpc::proto::keep_alive_response::Outcome;
use claimlock::rpc::proto::{AbandonEffect, ClaimRequest};
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use tonic::Status;
use tonic_health::pb::health_check_response::ServingStatus::{self, NotServing, Serving};

/// Those of the defaults; a loaded machine may add [`SLACK`].
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
const LEDGER_TIMEOUT: Duration = Duration::from_secs(2);
/// Allowance for scheduling delay on top of a timeout.
const SLACK: Duration = Duration::from_millis(750);
/// More than there are connections to the ledger.
const CALLS: usize = 50;

const AWAY: &str = "LEDGER_UNAVAILABLE";

/// A service on both, which has heard that Redis held nothing before.
struct World {
    redis: RedisServer,
    postgres: Postgres,
    url: String,
    service: Service,
    client: Coordination,
}

/// The ledger with the time that it has by default, which the other tests need not hold it to.
fn in_time(url: &str) -> LedgerAccess {
    LedgerAccess {
        timeout: LEDGER_TIMEOUT,
        ..access(url)
    }
}

/// The same with more of it. A claim waits for as long for a Redis that hangs.
fn with_time(url: &str) -> LedgerAccess {
    LedgerAccess {
        timeout: LEDGER_TIMEOUT * 2,
        ..access(url)
    }
}

impl World {
    /// With [`in_time`], or [`with_time`] where the ledger answers all the time.
    async fn start(ledger: fn(&str) -> LedgerAccess) -> Self {
        let redis = RedisServer::durable().await;
        let postgres = Postgres::start().await;
        let url = postgres.new_url().await;
        let settings = Settings {
            ledger: ledger(&url),
            ..Settings::default()
        };
        let service = Service::with(&redis, settings).await;
        let client = service.coordination().await;
        let world = Self {
            redis,
            postgres,
            url,
            service,
            client,
        };
        let imported = "SELECT 1 FROM claimlock.service WHERE imported_at IS NOT NULL";
        eventually("the import to be over", async || {
            (world.count(imported).await == 1).then_some(())
        })
        .await;
        world
    }

    /// How many rows a query has.
    async fn count(&self, query: &str) -> usize {
        let client = crate::support::postgres::connect(&self.url).await;
        let rows = client.expect("it answers").query(query, &[]).await;
        rows.expect("it is answered").len()
    }

    /// Waits for these health statuses (overall, Redis, ledger), and for `/readyz` to contain `readyz`.
    async fn is_told(&self, expected: [ServingStatus; 3], readyz: &str) {
        let channel = self.service.channel().await;
        eventually(&format!("health to say {expected:?}"), async || {
            for (name, expected) in ["", "redis", "ledger"].into_iter().zip(expected) {
                if health(&channel, name).await != expected {
                    return None;
                }
            }
            let page = http_get(self.service.http, "/readyz").await?;
            let code = if expected[0] == Serving { "200" } else { "503" };
            let is_it = page.starts_with(&format!("HTTP/1.1 {code}"))
                && page.to_lowercase().contains(readyz);
            is_it.then_some(())
        })
        .await;
        assert_eq!(health(&channel, "liveness").await, Serving);
    }

    /// One key that is completed, and some that are held by `a`.
    async fn prepare(&self) {
        let mut client = self.client.clone();
        claimed(client.claim(claim("done", "a")).await);
        completed(client.complete(complete("done", "a", b"first")).await);
        for key in ["held", "to-renew", "to-complete", "to-abandon"] {
            // Longer than any test.
            let long = ClaimRequest {
                lease: lasting(HOUR),
                ..claim(key, "a")
            };
            claimed(client.claim(long).await);
        }
    }
}

/// What a call comes to, which is to be there in time.
async fn within<T>(limit: Duration, call: impl Future<Output = T>) -> T {
    let start = Instant::now();
    let answer = call.await;
    let took = start.elapsed();
    assert!(took < limit + SLACK, "{took:?} of {limit:?}");
    answer
}

/// Every call about claims gets what it would get with Redis; locks are told that it is away.
async fn claims_go_on_without_redis(world: &World, wave: &str) {
    let mut client = world.client.clone();
    let key = format!("new-{wave}");
    claimed(within(STORE_TIMEOUT, client.claim(claim(&key, "a"))).await);
    in_flight(within(STORE_TIMEOUT, client.claim(claim(&key, "b"))).await);
    claim_renewed(within(STORE_TIMEOUT, client.renew_claim(renew_claim(&key, "a"))).await);
    completed(within(STORE_TIMEOUT, client.complete(complete(&key, "a", b"it"))).await);
    let again = replay(within(STORE_TIMEOUT, client.claim(claim(&key, "b"))).await);
    assert_eq!(again.response, Some(response(b"it")));
    let first = replay(within(STORE_TIMEOUT, client.claim(claim("done", "b"))).await);
    assert_eq!(first.response, Some(response(b"first")));
    let other = format!("other-{wave}");
    claimed(client.claim(claim(&other, "a")).await);
    abandoned(
        client
            .abandon(abandon(&other, "a", AbandonEffect::None))
            .await,
    );

    let lock = within(STORE_TIMEOUT, client.acquire_lock(acquire("lock", "a"))).await;
    assert_store_unavailable(&lock.expect_err("redis is away"));
}

#[tokio::test]
async fn lock_calls_do_not_wait_for_the_ledger_timeout_when_redis_is_unavailable() {
    let world = World::start(with_time).await;
    let clients = Clients::of(&world.service).await;
    let mut stream = Stream::open(&world.client).await;
    world.redis.stop_process();
    world.is_told([Serving, NotServing, Serving], "redis").await;
    for (method, result) in within(STORE_TIMEOUT, each_call(&clients, None)).await {
        if method.contains("Lock") {
            assert_store_unavailable(&result.expect_err(method));
        }
    }
    for request in [keep, detach] {
        let outcome = within(STORE_TIMEOUT, stream.ask(request(&lock_ref("lock", "a")))).await;
        assert!(matches!(outcome, Outcome::Unavailable(_)), "{outcome:?}");
    }
}

#[tokio::test]
async fn while_redis_is_away_the_ledger_answers_for_claims_and_locks_are_unavailable() {
    let mut world = World::start(with_time).await;
    world.prepare().await;
    world.is_told([Serving; 3], "\r\n\r\nready\n").await;
    let away = "redis";

    world.redis.stop_process();
    // Nobody has noticed yet.
    claims_go_on_without_redis(&world, "hangs").await;
    world.is_told([Serving, NotServing, Serving], away).await;
    claims_go_on_without_redis(&world, "is-known-to-hang").await;
    world.redis.resume_process();
    world.is_told([Serving; 3], "\r\n\r\nready\n").await;

    world.redis.kill();
    claims_go_on_without_redis(&world, "died").await;
    world.is_told([Serving, NotServing, Serving], away).await;
    world.redis.restart().await;
    world.is_told([Serving; 3], "\r\n\r\nready\n").await;
    let mut client = world.client.clone();
    acquired(client.acquire_lock(acquire("lock", "a")).await);
    for wave in ["hangs", "is-known-to-hang", "died"] {
        let key = format!("new-{wave}");
        let again = replay(client.claim(claim(&key, "c")).await);
        assert_eq!(again.response, Some(response(b"it")));
    }
    assert_eq!(world.redis.keys_without_expiry().await, [""; 0]);
}

fn is_away<T: std::fmt::Debug>(answer: Result<T, Status>) {
    assert_unavailable(&answer.expect_err("the ledger is away"), AWAY);
}

/// What Redis knows for certain is answered; nothing else is, and nothing comes of it.
async fn only_what_redis_knows_is_answered(world: &World, wave: &str) {
    let mut client = world.client.clone();
    let before: Dump = world.redis.dump().await;
    let claims = (0..CALLS).map(async |number| {
        let mut client = world.client.clone();
        let key = format!("new-{wave}-{number}");
        is_away(within(LEDGER_TIMEOUT, client.claim(claim(&key, "a"))).await);
    });
    join_all(claims).await;
    let renewal = client.renew_claim(renew_claim("to-renew", "a"));
    is_away(within(LEDGER_TIMEOUT, renewal).await);
    let completion = client.complete(complete("to-complete", "a", b"it"));
    is_away(within(LEDGER_TIMEOUT, completion).await);
    let abandonment = client.abandon(abandon("to-abandon", "a", AbandonEffect::None));
    is_away(within(LEDGER_TIMEOUT, abandonment).await);

    let start = Instant::now();
    let first = replay(client.claim(claim("done", "b")).await);
    assert_eq!(first.response, Some(response(b"first")));
    in_flight(client.claim(claim("held", "b")).await);
    assert!(
        start.elapsed() < LEDGER_TIMEOUT,
        "the ledger was waited for"
    );
    assert_eq!(world.redis.dump().await, before);
    acquired(
        client
            .acquire_lock(acquire(&format!("lock-{wave}"), "a"))
            .await,
    );
}

#[tokio::test]
async fn while_the_ledger_is_away_redis_answers_what_it_knows_and_nothing_else_is_left_behind() {
    let mut world = World::start(in_time).await;
    world.prepare().await;
    let away = "ledger";

    world.postgres.stop_processes();
    only_what_redis_knows_is_answered(&world, "hangs").await;
    world.is_told([NotServing, Serving, NotServing], away).await;
    world.postgres.resume_processes();
    world.is_told([Serving; 3], "\r\n\r\nready\n").await;
    // What lay in its sockets has been read by then.
    let at_work =
        "SELECT 1 FROM pg_stat_activity WHERE application_name = 'claimlock' AND state = 'active'";
    eventually("nothing to be at work in it", async || {
        (world.count(at_work).await == 0).then_some(())
    })
    .await;

    world.postgres.stop();
    only_what_redis_knows_is_answered(&world, "is-down").await;
    world.is_told([NotServing, Serving, NotServing], away).await;
    world.postgres.start_again().await;
    world.is_told([Serving; 3], "\r\n\r\nready\n").await;

    let left = "SELECT 1 FROM claimlock.claims WHERE key LIKE 'new-%'";
    assert_eq!(world.count(left).await, 0);
    let settled = "SELECT 1 FROM claimlock.claims WHERE key LIKE 'to-%' AND (state <> 'in_flight' OR renewed <> claimed)";
    assert_eq!(world.count(settled).await, 0);
    let mut client = world.client.clone();
    completed(client.complete(complete("to-complete", "a", b"it")).await);
    let new = claimed(client.claim(claim("new-hangs-0", "b")).await);
    assert_eq!(new.attempt, 1);
}

#[tokio::test]
async fn while_both_are_away_all_calls_fail_in_time_and_each_comes_back_by_itself() {
    let mut world = World::start(in_time).await;
    world.prepare().await;
    world.redis.kill();
    world.postgres.stop();
    let mut client = world.client.clone();
    for key in ["done", "new"] {
        is_away(within(LEDGER_TIMEOUT, client.claim(claim(key, "b"))).await);
    }
    let lock = within(STORE_TIMEOUT, client.acquire_lock(acquire("lock", "a"))).await;
    assert_store_unavailable(&lock.expect_err("redis is away"));
    let away = "ledger";
    world.is_told([NotServing; 3], away).await;

    world.postgres.start_again().await;
    let claims_alone = "redis";
    world
        .is_told([Serving, NotServing, Serving], claims_alone)
        .await;
    replay(client.claim(claim("done", "b")).await);
    world.redis.restart().await;
    world.is_told([Serving; 3], "\r\n\r\nready\n").await;
    acquired(client.acquire_lock(acquire("lock", "a")).await);
}

#[tokio::test]
async fn a_service_that_starts_before_its_ledger_waits_for_it_and_grants_nothing_till_then() {
    let redis = RedisServer::start().await;
    let mut postgres = Postgres::start().await;
    let url = postgres.url("postgres");
    postgres.stop();
    let settings = Settings {
        ledger: in_time(&url),
        ..Settings::default()
    };
    let service = Service::at(&redis.url(), settings).await;
    let mut client = service.coordination().await;
    is_away(within(LEDGER_TIMEOUT, client.claim(claim("new", "a"))).await);
    acquired(client.acquire_lock(acquire("lock", "a")).await);
    assert_eq!(health(&service.channel().await, "").await, NotServing);

    // It has no schema either.
    postgres.start_again().await;
    service.is_ready().await;
    claimed(client.claim(claim("new", "a")).await);
}
