//! Ledgers for tests.

use super::eventually;
use super::postgres::{Postgres, connect};
use claimlock::testing::{Config, LedgerAccess};
use claimlock_common::settings::LedgerUrl;
use std::time::Duration;
use tokio_postgres::Client;

/// Ledger settings that suit a loaded machine: a long timeout, and a small pool.
pub fn access(url: &str) -> LedgerAccess {
    LedgerAccess {
        url: Some(LedgerUrl::parse(url).unwrap()),
        timeout: super::BOUND / 2,
        connections: 4,
        ..Config::default().ledger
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

    pub fn set_clock_offset(&self, seconds: f64) {
        self.server.set_clock_offset(seconds);
    }

    pub fn freeze_clock(&self, time_of_day: Duration) {
        self.server.freeze_clock(time_of_day);
    }

    /// Deletes all claims, but keeps versions and epochs increasing.
    pub async fn lose_data(&self) {
        let client = connect(&self.url).await.unwrap();
        client
            .batch_execute("TRUNCATE claimlock.claims")
            .await
            .unwrap();
    }
}

/// Returns a row once the ledger has imported the claims in Redis.
pub const IMPORTED: &str = "SELECT FROM claimlock.service WHERE imported_at IS NOT NULL";

/// The series that counts the runs of a ledger statement.
pub fn statement_count(statement: &str) -> String {
    format!("claimlock_ledger_duration_seconds_count{{statement=\"{statement}\"}}")
}

pub async fn wait_for_row(sql: &Client, query: &str) {
    eventually(query, async || sql.query(query, &[]).await.unwrap().pop()).await;
}
