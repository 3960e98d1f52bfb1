//! Broken connections are replaced in bounded time, without exceeding the pool size.

use super::common::*;
use crate::support::proxy::{LATENESS, Mode, Proxy, Upstream};
use std::cell::Cell;
use std::net::Ipv4Addr;

const TIMEOUT: Duration = Duration::from_secs(2);
const POOL_SIZE: u32 = 4;
/// An instance opens two more for background tasks.
const MAX_CONNECTIONS: usize = POOL_SIZE as usize + 2;
const BACKENDS: &str =
    "FROM pg_stat_activity WHERE application_name = 'claimlock' AND datname = current_database()";

fn settings(url: &str) -> Config {
    let mut settings = with_timeout(url, TIMEOUT);
    settings.ledger.connections = POOL_SIZE;
    settings
}

async fn backends(sql: &Client) -> Vec<i32> {
    let rows = sql.query(&format!("SELECT pid {BACKENDS}"), &[]).await;
    rows.unwrap().iter().map(|row| row.get(0)).collect()
}

/// Retries, because a loaded machine can exceed [`TIMEOUT`].
async fn load(f: &Fixture, prefix: &str, keys: usize) {
    for_keys(prefix, keys, async |key| {
        f.retry(claim(key, "a")).await.claimed();
        let completed = f.retry(complete(key, "a", b"")).await;
        completed.expect_completed(RETENTION);
    })
    .await;
}

cases! { reconnects_within_pool_size:
    paused(None),
    stopped(Some(Postgres::stop)),
    stress_killed(Some(Postgres::kill)),
}

async fn reconnects_within_pool_size(stop: Option<fn(&mut Postgres)>) {
    let mut server = Postgres::start().await.migrated().await;
    let f = start_on(settings(&server.tcp_url("postgres"))).await;
    load(&f, "before", 10).await;

    match stop {
        Some(stop) => stop(&mut server),
        None => server.stop_processes(),
    }
    for key in ["open connection", "new connection"] {
        within(TIMEOUT, f.assert_unavailable(claim(key, "a"), UNAVAILABLE)).await;
    }
    match stop {
        Some(_) => server.start_again().await,
        None => server.resume_processes(),
    }
    within(TIMEOUT + 2 * SECOND, f.retry(claim("k", "a")))
        .await
        .claimed();

    // A resumed server first accepts the connections that were given up meanwhile.
    let sql = server.connect("postgres").await;
    eventually("abandoned connections to close", async || {
        (backends(&sql).await.len() <= MAX_CONNECTIONS).then_some(())
    })
    .await;
    let watch = async {
        loop {
            let open = backends(&sql).await.len();
            assert!((1..=MAX_CONNECTIONS).contains(&open), "{open}");
            tokio::time::sleep(5 * MILLISECOND).await;
        }
    };
    tokio::select! {
        () = load(&f, "after", 40) => {}
        _ = watch => {}
    }
}

/// Replacing every connection would add load to a server that is already slow.
#[tokio::test]
async fn slow_statement_drops_one_connection() {
    let database = Database::create().await;
    let f = start_on(settings(&database.tcp_url())).await;
    load(&f, "before", 20).await;
    let sql = database.connect().await;
    let trigger = "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(600); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE INSERT ON claimlock.claims FOR EACH ROW
            WHEN (NEW.key = 'slow') EXECUTE FUNCTION public.slow()";
    execute(&sql, trigger).await;

    let mut kept = backends(&sql).await;
    f.assert_unavailable(claim("slow", "a"), UNAVAILABLE).await;
    // A connection is checked when it is taken from the pool.
    load(&f, "after", 30).await;
    let after = backends(&sql).await;
    kept.retain(|pid| after.contains(pid));
    assert!(kept.len() > 2, "only background connections: {kept:?}");
}

#[tokio::test]
async fn terminated_backend_is_retried() {
    let f = start().await;
    let (sql, terminated) = (connect(&f).await, Cell::new(0));
    let terminate = async {
        let query = format!(
            "SELECT pg_terminate_backend(pid) {BACKENDS} AND state = 'active' AND query ~ 'claimlock.(claim|complete_claim|claim_batch)\\('"
        );
        loop {
            terminated.set(terminated.get() + count_rows(&sql, &query).await);
            tokio::time::sleep(20 * MILLISECOND).await;
        }
    };
    let mut round = 0;
    let load = eventually("ten terminated statements", async || {
        round += 1;
        for_keys(&round.to_string(), 10, async |key| f.charge(key).await).await;
        (terminated.get() >= 10).then_some(())
    });
    tokio::select! {
        () = load => {}
        _ = terminate => {}
    }
}

#[tokio::test]
async fn exits_if_late_ledger_has_no_schema() {
    let (mut server, redis) = (Postgres::start().await, RedisServer::start().await);
    server.stop();
    let flags = ["--ledger-url", &server.tcp_url("postgres"), "--no-migrate"];
    let mut program = Program::serve(&redis.url(), &flags).await;
    server.start_again().await;
    let (status, log) = (program.wait().await, program.log());
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("claimlock migrate"), "{log}");
}

/// With a fixed connect timeout, every attempt would fail.
#[tokio::test]
async fn slow_handshake_eventually_succeeds() {
    let (port, database) = (Postgres::shared().await.port(), Database::create().await);
    let proxy = Proxy::start(Upstream::Tcp((Ipv4Addr::LOCALHOST, port).into()));
    proxy.set(Mode::LateReplies).await;
    let url = format!("postgres://postgres@{}/{}", proxy.addr(), database.name());
    // The handshake needs two replies, and at first gets half of this timeout.
    let f = start_on(with_timeout(&url, 3 * LATENESS)).await;
    f.retry(claim("k", "a")).await;
}
