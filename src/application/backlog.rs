//! Exports the number and age of pending calls and unfinished functions as metrics.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::metrics::Metrics;
use claimlock_common::application::Database;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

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
