//! The refusal together with a second fault, or with a change of settings.

use super::record::{acknowledge, assert_refusal, assert_refuses, listed, serve, wait_for_grant};
use super::*;
use crate::support::claims::{HOUR, strict_claim};
use crate::support::client_ext::ClientExt as _;
use crate::support::ledger::wait_for_row;
use crate::support::outcome::Request as _;
use crate::support::postgres::{Database, Postgres, create_worker};
use crate::support::redis::rewriter::Words;
use crate::support::requests::{abandon, claim, complete, millis, renew_claim, token};
use crate::support::{Backend, Stores};
use claimlock_client::proto::AbandonEffect;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

#[derive(Clone, Copy, PartialEq)]
enum Event {
    Restart,
    Synchronous,
    CaughtUp,
    Lagging,
}

#[derive(Clone, Copy, PartialEq)]
enum End {
    NeverRefused,
    RedisReturns,
    RedisIsEmpty,
    RedisWasFlushed,
    OperatorAccepts,
}

/// Waits until no failover is unsettled, and Redis has the key that the column names.
pub(super) async fn wait_for_marker(pg: &Postgres, redis: &RedisServer, column: &str) {
    let sql = pg.connect("postgres").await;
    let query = format!("SELECT {column} FROM claimlock.timeline WHERE failover IS NULL");
    eventually(column, async || {
        let id: Option<i64> = sql.query_opt(&query, &[]).await.unwrap()?.get(0);
        redis.list(&format!("KEYS cl:m:{}", id?)).await.pop()
    })
    .await;
}

cases! { zone_failure:
    lagging(Event::Lagging, "auto", End::RedisReturns),
    lagging_and_empty(Event::Lagging, "auto", End::RedisIsEmpty),
    lagging_and_flushed(Event::Lagging, "auto", End::RedisWasFlushed),
    lagging_and_accepted(Event::Lagging, "auto", End::OperatorAccepts),
    caught_up(Event::CaughtUp, "auto", End::RedisReturns),
    restart(Event::Restart, "asynchronous", End::NeverRefused),
    synchronous(Event::Synchronous, "auto", End::NeverRefused),
    synchronous_distrusted(Event::Synchronous, "asynchronous", End::RedisReturns),
    control(Event::Lagging, "synchronous", End::NeverRefused),
}

async fn zone_failure(event: Event, standbys: &str, end: End) {
    let mut redis = RedisServer::durable().await;
    let (empty, mut pg) = (redis.snapshot(), Postgres::start().await.migrated().await);
    let sql = pg.connect("postgres").await;
    create_worker(&sql, "worker").await;
    let mut standby = match event {
        Event::Synchronous => Some(pg.synchronous_standby().await),
        _ => None,
    };
    let (redis_url, url) = (
        redis.url(),
        pg.url("postgres").replace("postgres@", "worker@"),
    );
    let flags = [
        "--ledger-url",
        &url,
        "--ledger-standbys",
        standbys,
        "--strict",
        "--store-timeout=4s",
    ];
    let server = serve(&redis_url, &flags).await;
    let client = server.coordination().await;
    client.charge("replicated").await;
    for key in ["begun", "held"] {
        client.call(claim(key, "a")).await.claimed();
    }
    wait_for_marker(&pg, &redis, "cache_marker").await;
    if event == Event::Lagging {
        standby.insert(pg.standby().await).stop();
    }
    client.charge("paid").await;
    client.complete_done("begun").await;
    if event == Event::CaughtUp {
        standby = Some(pg.standby().await);
    }
    if end == End::RedisWasFlushed {
        redis.run("FLUSHALL").await;
        wait_for_marker(&pg, &redis, "cache_marker").await;
        acknowledge(&server, &listed(&server, "id").await).await;
    }

    drop(server);
    if end != End::RedisWasFlushed {
        redis.kill();
    }
    match standby {
        Some(standby) => pg.fail_over_to(standby).await,
        None => pg.restart().await,
    }
    if end == End::RedisIsEmpty {
        redis.restore(&empty).await;
    }
    let mut server = serve(&redis_url, &flags).await;
    let awaits_redis = matches!(end, End::RedisReturns | End::OperatorAccepts);
    if end != End::NeverRefused {
        assert_refuses(&server, "new").await;
        // Neither restart makes the failover count as checked.
        drop(server);
        pg.restart().await;
        server = serve(&redis_url, &flags).await;
        assert_refuses(&server, "new").await;
        let store = if awaits_redis { "failover" } else { "ledger" };
        assert_eq!(listed(&server, "store").await, [store]);
    }
    let client = server.coordination().await;
    client.assert_replay("replicated").await;
    client.complete_done("held").await;
    if event == Event::Lagging && awaits_redis {
        client
            .assert_unavailable(complete("paid", "a", b"done"), "LEDGER_UNAVAILABLE")
            .await;
        for key in ["paid", "begun"] {
            assert_refuses(&server, key).await;
            assert_refusal(renew_claim(key, "a").send(client.clone()).await);
            assert_refusal(
                abandon(key, "b", AbandonEffect::None)
                    .send(client.clone())
                    .await,
            );
        }
    }

    if end == End::RedisReturns {
        redis.restart().await;
        server.wait_for_log("failover is settled").await;
        // Redis has restarted, so there is a possible loss, in addition to any that is proven.
        let is_proven = event == Event::Lagging;
        let expected = vec!["ledger"; 1 + usize::from(is_proven)];
        assert_eq!(listed(&server, "store").await, expected);
    }
    let losses = listed(&server, "id").await;
    assert!(end != End::NeverRefused || losses.is_empty());
    acknowledge(&server, &losses).await;
    client.charge("new").await;
    if event == Event::Lagging && end != End::RedisReturns {
        client.call(claim("paid", "b")).await.claimed();
    } else {
        client.assert_replay("paid").await;
        client.assert_replay("begun").await;
    }
}

/// What happens to Redis around a failover in which the ledger loses its last commit.
#[derive(Clone, Copy, PartialEq)]
enum Cache {
    LosesLastWrite,
    /// It is unavailable from before the commit until after the failover, and never restarts.
    MissesLastWrite,
    /// The same, but the standby misses the start of that outage, which the next instance finds.
    MissesLastWriteUnnoticed,
    /// The control: it restarted before the standby's last commit, and the ledger loses nothing.
    RestartedEarlier,
}

cases! { both_stores_fail:
    reported(Cache::LosesLastWrite, false, &["both"]),
    refused(Cache::LosesLastWrite, true, &["ledger"]),
    outage_reported(Cache::MissesLastWrite, false, &["both"]),
    outage_refused(Cache::MissesLastWrite, true, &["ledger"]),
    unnoticed_outage_reported(Cache::MissesLastWriteUnnoticed, false, &["both"]),
    unnoticed_outage_refused(Cache::MissesLastWriteUnnoticed, true, &["ledger"]),
    earlier_restart(Cache::RestartedEarlier, true, &[]),
}

async fn both_stores_fail(cache: Cache, waits: bool, expected: &[&str]) {
    let (mut redis, mut pg) = (RedisServer::durable().await, Postgres::start().await);
    let (redis_url, url) = (redis.url(), pg.url("postgres"));
    let setting = format!("--refuse-claims-after-possible-data-loss={waits}");
    let flags = [
        "--ledger-url",
        &url,
        "--ledger-standbys=asynchronous",
        "--strict",
        &setting,
    ];
    let server = serve(&redis_url, &flags).await;
    let (client, sql) = (server.coordination().await, pg.connect("postgres").await);
    client.charge("replicated").await;
    wait_for_marker(&pg, &redis, "cache_marker").await;
    let select = "SELECT cache_marker FROM claimlock.timeline";
    let marker: i64 = sql.query_one(select, &[]).await.unwrap().get(0);
    let before = redis.snapshot();
    match cache {
        Cache::LosesLastWrite | Cache::MissesLastWriteUnnoticed => {}
        Cache::MissesLastWrite => {
            redis.stop_process();
            wait_for_row(&sql, &format!("{select} WHERE cache_marker <> {marker}")).await;
        }
        Cache::RestartedEarlier => {
            redis.kill();
            redis.restart().await;
            let is_new =
                format!("cache_marker <> {marker} AND mod(cache_marker, 1::bigint << 32) <> 0");
            let next_base = format!(
                "SELECT ((cache_marker >> 32) + 1) << 32 FROM claimlock.timeline WHERE {is_new}"
            );
            eventually("the end of the outage", async || {
                let base: i64 = sql.query_opt(&next_base, &[]).await.unwrap()?.get(0);
                (redis.list(&format!("KEYS cl:m:{base}")).await.is_empty()).then_some(())
            })
            .await;
        }
    }
    let mut standby = pg.standby().await;
    if cache != Cache::RestartedEarlier {
        standby.stop();
        if cache == Cache::MissesLastWriteUnnoticed {
            redis.stop_process();
        }
        client.charge("paid").await;
    }

    drop(server);
    pg.fail_over_to(standby).await;
    match cache {
        Cache::LosesLastWrite => redis.restore(&before).await,
        Cache::MissesLastWrite => redis.resume_process(),
        Cache::MissesLastWriteUnnoticed | Cache::RestartedEarlier => {}
    }
    let server = serve(&redis_url, &flags).await;
    if cache == Cache::MissesLastWriteUnnoticed {
        assert_refuses(&server, "paid").await;
        redis.resume_process();
    }
    if expected == ["ledger"] {
        assert_refuses(&server, "paid").await;
    }
    // The timeline's row also looks settled before the server has noticed the failover.
    server.wait_for_log("failover is settled").await;
    assert_eq!(listed(&server, "store").await, expected);
    let client = server.coordination().await;
    client.assert_replay("replicated").await;
    if waits {
        acknowledge(&server, &listed(&server, "id").await).await;
    } else {
        // Released servers refuse claims for any other kind of record.
        let stored =
            "SELECT FROM claimlock.data_losses WHERE store = 'cache' AND NOT is_acknowledged";
        wait_for_row(&pg.connect("postgres").await, stored).await;
    }
    client.retry(claim("paid", "b")).await.claimed();
}

#[tokio::test]
async fn switchover_long_after_a_flush_raises_no_alarm() {
    let (redis, mut pg) = (RedisServer::start().await, Postgres::start().await);
    let server = serve(&redis.url(), &["--ledger-url", &pg.url("postgres")]).await;
    let client = server.coordination().await;
    client.charge("paid").await;
    wait_for_marker(&pg, &redis, "cache_marker").await;
    redis.run("FLUSHALL").await;
    wait_for_marker(&pg, &redis, "cache_marker").await;

    pg.fail_over_to(pg.standby().await).await;
    client.retry(claim("new", "a")).await.claimed();
    wait_for_marker(&pg, &redis, "incarnation").await;
    assert_eq!(listed(&server, "store").await, ["cache"]);
    assert!(!server.log().contains("refusing new claims"));
}

/// Redis refuses the rollback of the rival's grant until the holder has tried to complete.
#[tokio::test]
async fn holder_outlasts_a_refused_rival() {
    let redis = RedisServer::start().await;
    let flushed = Arc::new(AtomicBool::new(false));
    let is_flushed = flushed.clone();
    let blocks_rollback = Arc::new(AtomicBool::new(true));
    let (is_blocked, has_claimed) = (blocks_rollback.clone(), AtomicBool::new(false));
    let rival = token("rival").into_bytes();
    let rule = move |words: &mut Words| {
        // Keeps a health check from noticing the flush before the rival's grant.
        if !has_claimed.load(SeqCst) && is_flushed.load(SeqCst) && words[0] == b"ZSCORE" {
            return Some("LOADING later");
        }
        let is_rival = words.concat().windows(rival.len()).any(|it| it == rival);
        (is_rival && has_claimed.swap(true, SeqCst) && is_blocked.load(SeqCst))
            .then_some("TRYAGAIN later")
    };
    let server = serve(&redis.behind(rule).await, &["--store-timeout=3s"]).await;
    let client = server.coordination().await;
    let mut completion = complete("k", "a", b"done");
    completion.receipt = client.retry(claim("k", "a")).await.claimed().receipt;

    flushed.store(true, SeqCst);
    redis.run("FLUSHALL").await;
    assert_refusal(claim("k", "rival").send(client.clone()).await);
    client
        .retry(abandon("k", "other", AbandonEffect::None))
        .await;
    (client.assert_unavailable(completion.clone(), "STORE_UNAVAILABLE")).await;
    blocks_rollback.store(false, SeqCst);
    client.retry(completion).await;
    client.assert_replay("k").await;
}

#[tokio::test]
async fn leftover_name_outlasts_max_retention() {
    let mut stores = Stores::start(Backend::Redis).await;
    let (url, flags) = (
        stores.redis.url(),
        ["--record-data-loss=INC-1", "--max-retention=1h"],
    );
    let mut server = serve(&url, &flags).await;
    assert_refuses(&server, "k").await;
    acknowledge(&server, &listed(&server, "id").await).await;
    assert!(!server.log().contains("remove the setting"));
    server.terminate().await;

    stores.advance(2 * HOUR);
    let server = serve(&url, &flags).await;
    server.wait_for_log("remove the setting").await;
    wait_for_grant(&server).await;
}

#[tokio::test]
async fn new_import_does_not_repeat_an_old_restore() {
    let (redis, database) = (RedisServer::start().await, Database::create().await);
    let (sql, url) = (database.connect().await, database.url());
    let reenable = "DELETE FROM claimlock.data_losses WHERE store = 'ledger';
        UPDATE claimlock.service SET imported_at = NULL";
    for (statement, losses) in [("SELECT claimlock.restored()", 1), (reenable, 0)] {
        sql.batch_execute(statement).await.unwrap();
        let server = serve(&redis.url(), &["--ledger-url", &url]).await;
        server.wait_for_log("import from redis complete").await;
        let ids = listed(&server, "id").await;
        assert_eq!(ids.len(), losses);
        acknowledge(&server, &ids).await;
    }
}

/// Each deployment finds a restarted PostgreSQL, and a stale cache entry whose row was swept.
#[tokio::test]
async fn changed_setting_is_not_a_loss() {
    let (redis, mut pg) = (RedisServer::start().await, Postgres::start().await);
    let url = pg.url("postgres");
    let start = async |flag| serve(&redis.url(), &["--ledger-url", &url, flag]).await;
    let server = start("--token-retention=1s").await;
    let (client, sql) = (server.coordination().await, pg.connect("postgres").await);
    let mut brief = strict_claim("swept", "a");
    (brief.lease, brief.retention) = (millis(1), millis(1000));
    client.retry(brief).await.claimed();
    let finish = "SELECT claimlock.complete(tenant, scope, key, token) FROM claimlock.claims";
    sql.batch_execute(finish).await.unwrap();
    wait_for_row(
        &sql,
        "SELECT WHERE NOT EXISTS (SELECT FROM claimlock.claims)",
    )
    .await;
    client.charge("paid").await;
    drop(server);

    for flag in [
        "--token-retention=24h",
        "--token-retention=1s",
        "--max-retention=10y",
        "--max-retention=2d",
        "--ledger-cache-ttl=1m",
        "--no-ledger-cache",
        "--ledger-standbys=asynchronous",
        "--redis-calls-at-once=1",
        "--compress-responses",
        "--strict",
    ] {
        pg.restart().await;
        let server = start(flag).await;
        let client = server.coordination().await;
        client.retry(claim(flag, "a")).await.claimed();
        wait_for_marker(&pg, &redis, "incarnation").await;
        assert_eq!(listed(&server, "store").await, [""; 0], "{flag}");
        client.assert_replay("paid").await;
    }
}
