//! Looks at a PostgreSQL with the eyes of an operator: what it is, what it keeps, and whether it lets us do what we must.
//!
//! Says what was found, in types; what to think of it and what to do is for others to say. Every step is bounded, and
//! nothing is written.

mod connectivity;
mod schema;
mod server;

use super::connector::Target;
use super::migrate::{self, MigrateError};
use super::{LedgerSettings, OWN_CONNECTIONS};
use crate::domain::steadiness::{ClockSeen, LOOKS, Looks, PAUSE};
pub use connectivity::Unreachable;
pub use schema::{Application, Claims, OVERDUE_COUNTED, Rights};
pub use server::{Connections, OLDEST_VERSION, Pooling, Server};
use std::time::{Duration, Instant};
use tokio_postgres::{Client, Row};

/// What was found at a PostgreSQL that answers.
#[derive(Debug)]
pub struct Examination {
    /// How long it took to answer a question.
    pub round_trip: Duration,
    /// What it is, and how it was set up.
    pub server: Server,
    /// How many connections it takes.
    pub connections: Connections,
    /// How many of them one service holds.
    pub connections_wanted: i64,
    /// What time it has.
    pub clock: ClockSeen,
    /// The number of the schema, which is what this program needs, or what is wrong with it.
    pub schema: Result<i32, MigrateError>,
    /// What is in the schema; none where it is not there, or not what this program knows.
    pub contents: Option<Contents>,
}

/// What was found in the schema.
#[derive(Debug)]
pub struct Contents {
    /// What its user may do.
    pub rights: Rights,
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
) -> Result<Examination, Unreachable> {
    let target = Target::of(settings).map_err(|bad| Unreachable::BadUrl(bad.to_string()))?;
    let mut asked = Asked::connect(&target, timeout).await?;
    let sent = Instant::now();
    asked.row("SELECT 1").await?;
    let round_trip = sent.elapsed();
    let server = server::look(&mut asked).await?;
    let connections = server::look_at_connections(&mut asked, &target).await?;
    let clock = look_at_clock(&mut asked).await?;
    let schema = asked.bounded(migrate::missing(&asked.client)).await?;
    let schema = schema.and_then(|missing| migrate::none_of(&missing));
    let contents = match &schema {
        Ok(_) | Err(MigrateError::NotAllowed(_)) => Some(schema::look(&mut asked).await?),
        Err(_) => None,
    };
    Ok(Examination {
        round_trip,
        server,
        connections,
        connections_wanted: i64::from(settings.connections + OWN_CONNECTIONS),
        clock,
        schema,
        contents,
    })
}

async fn look_at_clock(asked: &mut Asked) -> Result<ClockSeen, Unreachable> {
    const NOW: &str = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

    let mut looks = Looks::default();
    for n in 0..LOOKS {
        if n > 0 {
            tokio::time::sleep(PAUSE).await;
        }
        let look = looks.begin();
        looks.end(look, asked.row(NOW).await?.try_get(0)?);
    }
    looks.seen().ok_or(Unreachable::NoAnswer)
}

/// A connection that is asked one question after the other.
struct Asked {
    client: Client,
    timeout: Duration,
}

impl Asked {
    async fn connect(target: &Target, timeout: Duration) -> Result<Self, Unreachable> {
        let connecting = target.connect(|_| ());
        match tokio::time::timeout(timeout * target.hosts(), connecting).await {
            Ok(connected) => Ok(Self {
                client: connected?.client,
                timeout,
            }),
            Err(_) => Err(Unreachable::NoAnswer),
        }
    }

    /// The first row of an answer.
    async fn row(&mut self, question: &str) -> Result<Row, Unreachable> {
        let rows = self.rows(question).await?;
        let row = rows.into_iter().next();
        row.ok_or_else(|| Unreachable::Otherwise("its answer is empty".to_owned()))
    }

    async fn rows(&mut self, question: &str) -> Result<Vec<Row>, Unreachable> {
        let answer = self.bounded(self.client.query_typed(question, &[]));
        Ok(answer.await??)
    }

    async fn bounded<T>(&self, answer: impl Future<Output = T>) -> Result<T, Unreachable> {
        let answer = tokio::time::timeout(self.timeout, answer).await;
        answer.map_err(|_| Unreachable::NoAnswer)
    }
}
