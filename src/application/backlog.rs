//! Counts pending calls and unfinished functions. This is all that the server reads.

use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use tokio::time::sleep;

use super::{Database, Error};
use crate::metrics::Metrics;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

const SCHEMA_1_BACKLOG: &str = "(SELECT count(*) AS calls, 0 AS functions, 0 AS function_age,
    greatest(extract(epoch FROM max(age)), 0)::bigint AS call_age FROM claimlock_pending)";

/// The ages are those of the oldest call and function, in seconds.
#[derive(Deserialize)]
pub(crate) struct Backlog {
    pub(crate) calls: u32,
    pub(crate) call_age: u32,
    pub(crate) functions: u32,
    pub(crate) function_age: u32,
    /// In seconds since the Unix epoch, on the database's clock.
    checked_at: i64,
}

impl Database {
    pub(crate) async fn backlog(&self) -> Result<Backlog, Error> {
        let transaction = self.read().await?;
        let source = match transaction.has_functions {
            true => "claimlock_backlog",
            false => SCHEMA_1_BACKLOG,
        };
        let query =
            format!("SELECT *, extract(epoch FROM now())::bigint AS checked_at FROM {source} AS b");
        let backlog = transaction.row(&query).await?;
        transaction.rollback().await?;
        Ok(backlog)
    }
}

/// Keeps the gauges current. The polls are spread over the interval, and hold no connection in
/// between, because many of the databases may be schemas of one server.
pub(crate) async fn monitor(databases: Vec<Database>, metrics: Metrics) {
    let count = databases.len() as f64;
    let polls = databases.iter().enumerate().map(|(index, database)| {
        let delay = POLL_INTERVAL.mul_f64(index as f64 / count);
        poll(database, &metrics, delay)
    });
    join_all(Vec::from_iter(polls)).await;
}

async fn poll(database: &Database, metrics: &Metrics, delay: Duration) {
    let (name, gauges) = (database.name.as_str(), metrics.steps());
    gauges.check_failed(name);
    sleep(delay).await;
    let mut last_error = None;
    loop {
        let result = database.backlog().await;
        match &result {
            Ok(found) => gauges.set(
                name,
                (found.calls, found.call_age),
                (found.functions, found.function_age),
                found.checked_at,
            ),
            Err(_) => gauges.check_failed(name),
        }
        let error = result.err().map(|error| error.to_string());
        match &error {
            _ if error == last_error => {}
            Some(error) => tracing::warn!(database = name, error, "cannot check steps"),
            None => tracing::info!(database = name, "the check of steps has recovered"),
        }
        last_error = error;
        database.disconnect().await;
        sleep(POLL_INTERVAL).await;
    }
}
