//! A ledger for a test.

use super::postgres::{Postgres, connect};
use claimlock::config::{LedgerAccess, LedgerUrl, Settings};
use std::time::Duration;

/// What the service is told of a ledger at a URL.
pub fn access(url: &str) -> LedgerAccess {
    LedgerAccess {
        url: Some(LedgerUrl::parse(url).expect("a test's own URL")),
        // Where it answers at all a busy machine is given time.
        timeout: super::BOUND / 2,
        ..Settings::default().ledger
    }
}

/// A new database on a server whose clock the test moves.
#[derive(Debug)]
pub struct TimedLedger {
    server: Postgres,
    pub url: String,
}

impl TimedLedger {
    pub async fn start() -> Self {
        let server = Postgres::pooled(true).await;
        Self {
            url: server.new_url().await,
            server,
        }
    }

    pub fn access(&self) -> LedgerAccess {
        access(&self.url)
    }

    pub fn set_clock_offset(&self, seconds: f64) {
        self.server.set_clock_offset(seconds);
    }

    pub fn stop_clock(&self, into_the_day: Duration) {
        self.server.stop_clock(into_the_day);
    }

    /// Loses everything but what keeps versions and epochs growing.
    pub async fn lose_data(&self) {
        let client = connect(&self.url).await.expect("the server answers");
        client
            .batch_execute("TRUNCATE claimlock.claims")
            .await
            .expect("there is such a table");
    }
}
