//! PostgreSQL diagnostics for `claimlock doctor`: version, durability, clock, schema and
//! privileges.
//!
//! This module collects facts and `checks` evaluates them. Every step is read-only and has a
//! timeout.

mod connectivity;
mod schema;
mod server;

use crate::ledger::migrate::MigrateError;
use crate::ledger::{BACKGROUND_CONNECTIONS, LedgerSettings, migrate, migration};
use claimlock_common::postgres::connector::Connector;
use claimlock_domain::clock_skew::{ClockSampler, ClockSkew, SAMPLE_COUNT, SAMPLE_INTERVAL};
pub(crate) use connectivity::Unreachable;
pub(crate) use schema::{Application, Claims, OVERDUE_COUNTED, Permissions};
pub(crate) use server::Replication;
pub(crate) use server::{Connections, OLDEST_VERSION, Pooling, Server};
use std::time::{Duration, Instant};
use tokio_postgres::{Client, Row};

/// Diagnostics of a reachable PostgreSQL server.
#[derive(Debug)]
pub(crate) struct Diagnostics {
    /// Round-trip time of a trivial query.
    pub round_trip: Duration,
    /// Version and settings.
    pub server: Server,
    /// Connection limit and usage.
    pub connections: Connections,
    /// Connections needed per instance.
    pub connections_wanted: i64,
    /// Clock offset and stability.
    pub clock: ClockSkew,
    /// The schema version, or an error if it is not the expected one.
    pub schema: Result<i32, MigrateError>,
    /// Schema diagnostics. `None` if the schema is missing or incompatible.
    pub contents: Option<Contents>,
    /// `None` if the server refuses the query.
    pub replication: Option<Replication>,
}

/// Diagnostics of the `claimlock` schema.
#[derive(Debug)]
pub(crate) struct Contents {
    /// The user's privileges.
    pub rights: Permissions,
    /// Table statistics. `None` if privileges are missing.
    pub claims: Option<Claims>,
    /// Whether applications may complete claims in their own transactions.
    pub application: Application,
}

/// Runs all diagnostics. `timeout` applies to each query.
///
/// # Errors
///
/// Fails if PostgreSQL is unreachable or a query fails.
pub(crate) async fn examine(
    settings: &LedgerSettings,
    timeout: Duration,
) -> Result<Diagnostics, Unreachable> {
    let connector = settings
        .connector()
        .map_err(|bad| Unreachable::BadUrl(bad.to_string()))?;
    let mut probe = Probe::connect(&connector, timeout).await?;
    let sent = Instant::now();
    probe.row("SELECT 1").await?;
    let round_trip = sent.elapsed();
    let server = server::inspect(&mut probe).await?;
    let connections = server::inspect_connections(&mut probe, &connector).await?;
    let clock = inspect_clock(&mut probe).await?;
    let missing = migrate::missing(&probe.client, migration::ALL);
    let schema = probe.with_timeout(missing).await?;
    let schema = schema.and_then(|missing| migrate::require_up_to_date(&missing));
    let contents = match &schema {
        Ok(_) | Err(MigrateError::NotAllowed(_)) => Some(schema::inspect(&mut probe).await?),
        Err(_) => None,
    };
    Ok(Diagnostics {
        round_trip,
        server,
        connections,
        connections_wanted: i64::from(settings.connections + BACKGROUND_CONNECTIONS),
        clock,
        schema,
        contents,
        replication: server::inspect_replication(&mut probe).await.ok(),
    })
}

async fn inspect_clock(probe: &mut Probe) -> Result<ClockSkew, Unreachable> {
    const NOW: &str = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

    let mut sampler = ClockSampler::default();
    for n in 0..SAMPLE_COUNT {
        if n > 0 {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        let sample = sampler.begin();
        sampler.end(sample, probe.row(NOW).await?.try_get(0)?);
    }
    sampler.skew().ok_or(Unreachable::NoAnswer)
}

/// A connection for sequential diagnostic queries.
struct Probe {
    client: Client,
    timeout: Duration,
}

impl Probe {
    async fn connect(connector: &Connector, timeout: Duration) -> Result<Self, Unreachable> {
        let client = connector.connect_within(timeout, |_| ()).await?.client;
        Ok(Self { client, timeout })
    }

    /// Runs a query and returns its first row.
    async fn row(&mut self, sql: &str) -> Result<Row, Unreachable> {
        let rows = self.rows(sql).await?;
        let row = rows.into_iter().next();
        row.ok_or_else(|| Unreachable::Otherwise("query returned no rows".to_owned()))
    }

    async fn rows(&mut self, sql: &str) -> Result<Vec<Row>, Unreachable> {
        let result = self.with_timeout(self.client.query_typed(sql, &[]));
        Ok(result.await??)
    }

    async fn with_timeout<T>(&self, result: impl Future<Output = T>) -> Result<T, Unreachable> {
        let result = tokio::time::timeout(self.timeout, result).await;
        result.map_err(|_| Unreachable::NoAnswer)
    }
}
