//! Connections that break are replaced, in bounded time and by no more than there may be.

use super::world::ask;
use crate::support::answers::acquired;
use crate::support::blackhole::{LATENESS, Mode, Proxy, Upstream};
use crate::support::claims::{Answer, ClaimCall, FIRST, RETENTION};
use crate::support::eventually;
use crate::support::failures::told;
use crate::support::ledger::access;
use crate::support::postgres::Postgres;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, complete};
use crate::support::service::{Coordination, Service, http_status};
use claimlock::config::Settings;
use futures_util::future::{join, join_all};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio_postgres::Client;

/// For calls; the service has two more for itself.
const CONNECTIONS: u32 = 4;
const MOST: i64 = CONNECTIONS as i64 + 2;
/// How long a call may take to ask the ledger.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Allowance for scheduling delay on top of a timeout.
const SLACK: Duration = Duration::from_secs(1);

struct World {
    server: Postgres,
    redis: RedisServer,
}

impl World {
    async fn start() -> Self {
        let (server, redis) = (Postgres::start().await, RedisServer::start().await);
        Self { server, redis }
    }

    fn settings(&self) -> Settings {
        let mut settings = Settings::default();
        settings.ledger.url = access(&self.server.tcp_url("postgres")).url;
        settings.ledger.connections = CONNECTIONS;
        settings.ledger.timeout = TIMEOUT;
        settings
    }
}

/// How many connections the service has.
async fn connections(client: &Client) -> i64 {
    let count = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'claimlock'";
    let row = client.query_one(count, &[]).await;
    row.expect("it is answered").get(0)
}

/// The processes that serve them.
async fn backends(client: &Client) -> Vec<i32> {
    let which = "SELECT pid FROM pg_stat_activity WHERE application_name = 'claimlock'";
    let rows = client.query(which, &[]).await;
    let rows = rows.expect("it is answered");
    rows.iter().map(|row| row.get(0)).collect()
}

/// The most that it has while something else goes on.
async fn most_connections<T>(client: &Client, work: impl Future<Output = T>) -> (i64, T) {
    let is_done = AtomicBool::new(false);
    let watching = async {
        let mut most = 0;
        while !is_done.load(Ordering::Relaxed) {
            most = most.max(connections(client).await);
        }
        most
    };
    let working = async {
        let done = work.await;
        is_done.store(true, Ordering::Relaxed);
        done
    };
    join(watching, working).await
}

/// Claims and completes so many keys at once.
async fn work(client: &Coordination, name: &str, keys: usize) {
    join_all((0..keys).map(|number| async move {
        let key = format!("{name}-{number}");
        let granted = claim(&key, "a").send(client.clone()).await;
        granted.expect("it is answered").expect_grant(FIRST);
        let completed = complete(&key, "a", b"").send(client.clone()).await;
        completed
            .expect("it is answered")
            .expect_completed(RETENTION);
    }))
    .await;
}

/// The same by callers that ask again: on a busy machine the ledger's little time is not enough for each of them.
async fn work_at_last(client: &Coordination, name: &str, keys: usize) {
    join_all((0..keys).map(|number| async move {
        let key = format!("{name}-{number}");
        let granted = ask(client, claim(&key, "a")).await;
        assert!(matches!(granted, Answer::Claimed(_)), "{granted:?}");
        let completed = ask(client, complete(&key, "a", b"")).await;
        completed.expect_completed(RETENTION);
    }))
    .await;
}

#[tokio::test]
async fn a_server_that_was_restarted_or_killed_or_stood_still_is_used_again() {
    let mut world = World::start().await;
    let service = Service::with(&world.redis, world.settings()).await;
    let client = service.coordination().await;
    for how in ["restarted", "killed", "stood still"] {
        work_at_last(&client, how, 10).await;
        match how {
            "restarted" => world.server.stop(),
            "killed" => world.server.kill(),
            _ => world.server.stop_processes(),
        }
        for key in ["while it is away", "and still is"] {
            let sent = Instant::now();
            let answer = claim(key, "a").send(client.clone()).await;
            let failure = told(&answer.expect_err("nobody can decide"));
            assert_eq!(failure.reason, "LEDGER_UNAVAILABLE");
            assert!(sent.elapsed() < TIMEOUT + SLACK, "{:?}", sent.elapsed());
        }
        if how == "stood still" {
            world.server.resume_processes();
        } else {
            world.server.start_again().await;
        }
        let since = Instant::now();
        let key = format!("after it {how}");
        eventually("a claim to be granted", async || {
            let answer = claim(&key, "a").send(client.clone()).await;
            matches!(answer.ok()?, Answer::Claimed(_)).then_some(())
        })
        .await;
        eprintln!("{how}: used again after {:?}", since.elapsed());
        assert!(since.elapsed() < TIMEOUT + 2 * SLACK);

        let watcher = world.server.connect("postgres").await;
        // What was asked for while it stood still is answered now, and thrown away.
        eventually(
            "the connections to be as many as there may be",
            async || (connections(&watcher).await <= MOST).then_some(()),
        )
        .await;
        let working = async {
            for round in 0..5 {
                work_at_last(&client, &format!("{key}, {round}"), 40).await;
            }
        };
        let (most, ()) = most_connections(&watcher, working).await;
        assert!((1..=MOST).contains(&most), "{most}");
    }
}

/// Connecting is work as well: a server that was slow with one statement was given more of it by new connections in place of all.
#[tokio::test]
async fn a_statement_that_takes_too_long_costs_no_connection_but_its_own() {
    let world = World::start().await;
    let service = Service::with(&world.redis, world.settings()).await;
    let client = service.coordination().await;
    work_at_last(&client, "before", 20).await;
    let administrator = world.server.connect("postgres").await;
    let slow = "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql AS \
                'BEGIN PERFORM pg_sleep(600); RETURN NEW; END'; \
                CREATE TRIGGER slow BEFORE INSERT ON claimlock.claims FOR EACH ROW \
                WHEN (NEW.key = 'slow') EXECUTE FUNCTION public.slow()";
    administrator.batch_execute(slow).await.expect("its own");
    let before = backends(&administrator).await;

    let answer = claim("slow", "a").send(client.clone()).await;
    let failure = told(&answer.expect_err("nobody can decide"));
    assert_eq!(failure.reason, "LEDGER_UNAVAILABLE");
    // Each connection is looked at as it is taken.
    work_at_last(&client, "after", 100).await;

    let after = backends(&administrator).await;
    let kept = before.iter().filter(|process| after.contains(process));
    // Two are the service's own.
    assert!(kept.count() > 2, "{before:?} {after:?}");
}

#[tokio::test]
async fn no_caller_notices_a_backend_that_is_terminated_in_mid_statement() {
    let world = World::start().await;
    let mut settings = world.settings();
    settings.ledger.timeout = 10 * TIMEOUT;
    let service = Service::with(&world.redis, settings).await;
    let client = service.coordination().await;
    let administrator = world.server.connect("postgres").await;
    let is_done = AtomicBool::new(false);
    let terminating = async {
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                         WHERE application_name = 'claimlock' AND state = 'active'";
        let mut terminated = 0;
        while !is_done.load(Ordering::Relaxed) {
            let rows = administrator.query(terminate, &[]).await;
            terminated += rows.expect("a superuser may").len();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        terminated
    };
    let working = async {
        for round in 0..20 {
            work(&client, &round.to_string(), 20).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let (terminated, ()) = join(terminating, working).await;
    assert!(terminated > 0);
    eprintln!("{terminated} were terminated");
}

#[tokio::test]
async fn a_service_starts_while_its_ledger_is_away_and_is_ready_once_it_is_there() {
    let mut world = World::start().await;
    world.server.stop();
    let service = Service::at(&world.redis.url(), world.settings()).await;
    let mut client = service.coordination().await;
    acquired(client.acquire_lock(acquire("r", "a")).await);
    let answer = claim("k", "a").send(client.clone()).await;
    let failure = told(&answer.expect_err("nobody can decide"));
    assert_eq!(failure.reason, "LEDGER_UNAVAILABLE");
    assert_eq!(http_status(service.http, "/readyz").await, Some(503));

    world.server.start_again().await;
    let since = Instant::now();
    service.is_ready().await;
    eprintln!("ready after {:?}", since.elapsed());
    // Nothing is left of the one that failed.
    let answer = claim("k", "b").send(client).await;
    answer.expect("it is answered").expect_grant(FIRST);
}

#[tokio::test]
async fn a_service_whose_ledger_comes_back_without_a_schema_ends_and_says_why() {
    let mut world = World::start().await;
    let url = world.server.tcp_url("postgres");
    world.server.stop();
    let flags = ["--ledger-url", &url, "--no-migrate"];
    let mut program = Program::serve(&world.redis.url(), &flags).await;
    world.server.start_again().await;
    let ended = program.ends().await;
    let log = program.log();
    assert_eq!(ended.code(), Some(1), "{log}");
    assert!(log.contains("claimlock migrate"), "{log}");
}

/// Whoever gives up connecting has the other side begin anew: one that needed longer than that never came to answer anything.
#[tokio::test]
async fn a_server_that_is_slow_to_greet_is_connected_to_at_last() {
    let world = World::start().await;
    let url = world.server.tcp_url("postgres");
    let (user, place) = url.split_once('@').expect("it names a user");
    let (address, database) = place.split_once('/').expect("it names a database");
    let proxy = Proxy::start(Upstream::Tcp(address.parse().expect("an address")));
    proxy.set(Mode::LateReplies).await;
    let mut settings = world.settings();
    let url = format!("{user}@{}/{database}", proxy.addr());
    settings.ledger.url = access(&url).url;
    // Connecting takes two replies and half of this at first, and so does the first claim on a connection.
    settings.ledger.timeout = 3 * LATENESS;
    let service = Service::with(&world.redis, settings).await;
    let client = service.coordination().await;
    eventually("a call to be answered", async || {
        client.clone().claim(claim("key", "a")).await.ok()
    })
    .await;
}
