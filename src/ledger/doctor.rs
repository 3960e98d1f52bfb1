//! Looks at a PostgreSQL with the eyes of an operator: what it is, what it keeps, and whether it lets us do what we must.
//!
//! Says what was found, in types; what to think of it and what to do is for others to say. Every step is bounded, and
//! nothing is written.

mod connectivity;
mod schema;
mod server;

use super::connector::Connector;
use super::migrate::{self, MigrateError};
use super::{BACKGROUND_CONNECTIONS, LedgerSettings};
use crate::domain::clock_skew::{ClockSampler, ClockSkew, SAMPLE_COUNT, SAMPLE_INTERVAL};
pub use connectivity::Unreachable;
pub use schema::{Application, Claims, OVERDUE_COUNTED, Permissions};
pub use server::{Connections, OLDEST_VERSION, Pooling, Server};
use std::time::{Duration, Instant};
use tokio_postgres::{Client, Row};

/// What was found at a PostgreSQL that answers.
#[derive(Debug)]
pub struct Diagnostics {
    /// How long it took to answer a question.
    pub round_trip: Duration,
    /// What it is, and how it was set up.
    pub server: Server,
    /// How many connections it takes.
    pub connections: Connections,
    /// How many of them one service holds.
    pub connections_wanted: i64,
    /// What time it has.
    pub clock: ClockSkew,
    /// The number of the schema, which is what this program needs, or what is wrong with it.
    pub schema: Result<i32, MigrateError>,
    /// What is in the schema; none where it is not there, or not what this program knows.
    pub contents: Option<Contents>,
}

/// What was found in the schema.
#[derive(Debug)]
pub struct Contents {
    /// What its user may do.
    pub rights: Permissions,
    /// What is in its table; none where the user may not look.
    pub claims: Option<Claims>,
    /// Whether applications may complete claims in transactions of their own.
    pub application: Application,
}

/// Looks at the PostgreSQL of these settings, with no question taking longer than this.
///
/// # Errors
///
/// Where it cannot be asked anything, with the reason.
pub async fn examine(
    settings: &LedgerSettings,
    timeout: Duration,
) -> Result<Diagnostics, Unreachable> {
    let connector = Connector::of(settings).map_err(|bad| Unreachable::BadUrl(bad.to_string()))?;
    let mut probe = Probe::connect(&connector, timeout).await?;
    let sent = Instant::now();
    probe.row("SELECT 1").await?;
    let round_trip = sent.elapsed();
    let server = server::inspect(&mut probe).await?;
    let connections = server::inspect_connections(&mut probe, &connector).await?;
    let clock = inspect_clock(&mut probe).await?;
    let schema = probe.with_timeout(migrate::missing(&probe.client)).await?;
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

/// A connection that is asked one question after the other.
struct Probe {
    client: Client,
    timeout: Duration,
}

impl Probe {
    async fn connect(connector: &Connector, timeout: Duration) -> Result<Self, Unreachable> {
        let connecting = connector.connect(|_| ());
        match tokio::time::timeout(timeout * connector.hosts(), connecting).await {
            Ok(connected) => Ok(Self {
                client: connected?.client,
                timeout,
            }),
            Err(_) => Err(Unreachable::NoAnswer),
        }
    }

    /// The first row of an answer.
    async fn row(&mut self, sql: &str) -> Result<Row, Unreachable> {
        let rows = self.rows(sql).await?;
        let row = rows.into_iter().next();
        row.ok_or_else(|| Unreachable::Otherwise("its answer is empty".to_owned()))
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

#[deprecated(note = "renamed to `Diagnostics`")]
#[doc(hidden)]
pub type Examination = Diagnostics;

#[deprecated(note = "renamed to `Permissions`")]
#[doc(hidden)]
pub type Rights = Permissions;
