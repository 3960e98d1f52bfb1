//! What most ledger tests import.

pub(crate) use crate::support::cases::cases;
pub use crate::support::claims::{HOUR, LEASE, MINUTE, RETENTION, SECOND, strict_claim};
pub use crate::support::client_ext::ClientExt as _;
pub use crate::support::ledger::{IMPORTED, statement_count, wait_for_row};
pub use crate::support::metrics::Scrape;
pub use crate::support::outcome::{FIRST, Grant, Request};
pub use crate::support::postgres::{Database, Postgres, PostgresOptions};
pub use crate::support::program::Program;
pub use crate::support::redis::RedisServer;
pub use crate::support::requests::{abandon, acquire, claim, complete, renew_claim, response};
pub use crate::support::service::{Coordination, Service};
pub use crate::support::{BOUND, Backend, Fixture, Outcome, Stores, eventually};
pub use claimlock::testing::Config;
pub use claimlock_client::proto::resolve_claim_request::Resolution;
pub use claimlock_client::proto::*;
pub use futures_util::future::join_all;
pub use std::time::{Duration, Instant};
pub use tokio_postgres::Client;

use crate::support::redis::RedisOptions;
use crate::support::requests::proto_duration;
use crate::support::service::{http_status, patient};
use crate::support::{ledger, postgres};

pub const UNAVAILABLE: &str = "LEDGER_UNAVAILABLE";
pub const MILLISECOND: Duration = Duration::from_millis(1);
pub const FORGET: Resolution = Resolution::Forget(Forget {});
pub const ERASE: Resolution = Resolution::EraseResponse(EraseResponse {});
pub const TAKEOVER: Grant<'_> = Grant {
    attempt: 2,
    taken_over: true,
    ..FIRST
};

/// Long timeouts, so that every cache write arrives on a loaded machine.
pub fn on_ledger(url: &str) -> Config {
    Config {
        ledger: ledger::access(url),
        store_timeout: BOUND / 2,
        ..Config::default()
    }
}

/// For tests in which calls must time out.
pub fn with_timeout(url: &str, timeout: Duration) -> Config {
    let mut settings = on_ledger(url);
    (settings.ledger.timeout, settings.store_timeout) = (timeout, timeout);
    settings
}

/// A fixture on real clocks.
pub async fn start() -> Fixture {
    start_with(patient()).await
}

pub async fn start_with(settings: Config) -> Fixture {
    let stores = Stores::with(Backend::Ledger, RedisOptions::default()).await;
    Fixture::on(stores, settings).await
}

/// A fixture whose ledger is the one in these settings, such as a server that the test stops.
pub async fn start_on(settings: Config) -> Fixture {
    Fixture::on(Stores::with(Backend::Redis, durable()).await, settings).await
}

/// A fixture on movable clocks, whose Redis keeps its data and is not waited for long.
pub async fn start_restartable() -> Fixture {
    let options = RedisOptions {
        movable_clock: true,
        ..durable()
    };
    let stores = Stores::with(Backend::Ledger, options).await;
    Fixture::on(stores, Config::default()).await
}

fn durable() -> RedisOptions {
    RedisOptions {
        appendonly: true,
        args: vec!["--appendfsync".to_owned(), "always".to_owned()],
        ..RedisOptions::default()
    }
}

/// A new database whose statements are logged.
pub async fn logged_database(server: &Postgres) -> Database<'_> {
    let database = server.database().await;
    let log = format!(
        "ALTER DATABASE {} SET log_statement = 'all'",
        database.name()
    );
    execute(&database.connect().await, &log).await;
    database
}

pub fn ledger_url(stores: &Stores) -> &str {
    stores.ledger_url.as_deref().unwrap()
}

/// Replaces the superuser in a URL.
pub fn as_user(url: &str, user: &str) -> String {
    url.replace("postgres@", &format!("{user}@"))
}

/// Connects to the ledger as the superuser.
pub async fn connect(stores: &Stores) -> Client {
    postgres::connect(ledger_url(stores)).await.unwrap()
}

pub async fn execute(sql: &Client, statements: &str) {
    let result = sql.batch_execute(statements).await;
    result.unwrap_or_else(|error| panic!("{statements}: {error:?}"));
}

pub async fn count_rows(sql: &Client, query: &str) -> usize {
    sql.query(query, &[]).await.unwrap().len()
}

pub async fn flush(redis: &RedisServer) {
    redis.run("FLUSHALL").await;
}

/// Waits until a loss is recorded, and acknowledges all losses.
pub async fn acknowledge_losses(f: &Fixture) {
    let shell = crate::support::shell::Shell::new(f.service.grpc);
    let losses = eventually("a recorded loss", async || {
        Some(shell.run("data-loss ls", &[]).await.stdout).filter(|it| !it.is_empty())
    });
    for (id, _) in losses.await.lines().filter_map(|line| line.split_once(' ')) {
        let line = format!("data-loss acknowledge {id} --reason checked");
        shell.exits(0, &line).await;
    }
}

/// Deletes the ledger's rows, so that only the cache can replay.
pub async fn truncate(sql: &Client) {
    execute(sql, "TRUNCATE claimlock.claims").await;
}

pub fn leased(request: ClaimRequest, lease: Duration) -> ClaimRequest {
    ClaimRequest {
        lease: proto_duration(lease),
        ..request
    }
}

/// A claim by token `a` that outlasts the test.
pub fn long_claim(key: &str) -> ClaimRequest {
    leased(claim(key, "a"), HOUR)
}

pub fn waiting_claim(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        wait: proto_duration(MINUTE),
        ..claim(key, name)
    }
}

/// Resolves a claim in its current state.
pub async fn resolve(f: &Fixture, key: &str, resolution: Resolution) {
    let fencing_token = f.get_claim(key).await.unwrap().fencing_token;
    assert!(f.resolve(key, fencing_token, resolution).await.resolved);
}

/// Runs `task` concurrently for the keys `prefix-0`, `prefix-1` and so on.
pub async fn for_keys<T>(prefix: &str, count: usize, task: impl AsyncFn(&str) -> T) -> Vec<T> {
    join_all((0..count).map(async |number| task(&format!("{prefix}-{number}")).await)).await
}

pub async fn metric(service: &Service, series: &str) -> f64 {
    Scrape::of(service).await.value(series)
}

pub async fn wait_until_above(service: &Service, series: &str, value: f64) {
    let is_above = async || (metric(service, series).await > value).then_some(());
    eventually(series, is_above).await;
}

pub async fn wait_until_not_ready(service: &Service) {
    eventually("readiness to fail", async || {
        (http_status(service.http, "/readyz").await? == 503).then_some(())
    })
    .await;
}

/// Asserts that a call takes no longer than its timeout and a scheduling delay.
pub async fn within<T>(timeout: Duration, call: impl Future<Output = T>) -> T {
    let start = Instant::now();
    let result = call.await;
    let elapsed = start.elapsed();
    assert!(elapsed < timeout + 750 * MILLISECOND, "{elapsed:?}");
    result
}

/// The environment that activates fault points; see src/faults.rs.
#[cfg(feature = "faults")]
pub fn faults(points: &str) -> [(&'static str, String); 1] {
    [("TEST_FAULTS", points.to_owned())]
}
