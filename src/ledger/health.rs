//! Periodic PostgreSQL health check. Also refreshes the clock estimate, the epoch and the identity.

use super::error::QueryError;
use super::identity::{INCOMPLETE, select_identity};
use super::query::read;
use super::replication::is_synchronous;
use super::statement::{Statement, StatementKind};
use super::{Gate, Ledger, unavailable};
use claimlock_common::log_throttle::health::HealthLog;
use claimlock_domain::failure::Failure;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Documented for log filters, so it is independent of the module path.
const LOG_TARGET: &str = "claimlock::ledger::watch";

/// The health check interval. Clock and epoch changes are noticed by the next check at the latest.
pub const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reads ledger tables so that a missing schema is unhealthy.
const HEALTH_CHECK: Statement = Statement {
    kind: StatementKind::Watch,
    text: concat!(
        "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS now_us, ledger.*, \
         CASE WHEN is_standby THEN 'server is a standby' \
           WHEN current_setting('transaction_read_only') = 'on' \
             THEN 'server is read-only (default_transaction_read_only)' \
           WHEN NOT has_table_privilege('claimlock.claims', 'INSERT') \
             OR NOT has_table_privilege('claimlock.claims', 'UPDATE') \
             THEN 'user lacks INSERT or UPDATE on claimlock.claims' \
         END AS cannot_write, ",
        is_synchronous!(),
        " AS is_synchronous, \
         (SELECT count(*) = 2 FROM pg_proc p WHERE p.proname IN ('claim_batch', 'complete_batch') \
           AND p.pronamespace = 'claimlock'::regnamespace \
           AND has_function_privilege(p.oid, 'EXECUTE')) AS has_fast_paths \
         FROM (",
        select_identity!(),
        ") ledger"
    ),
    idempotent: true,
    batchable: false,
};

impl Ledger {
    /// Runs health checks until all receivers are dropped. The value is `false` until one succeeds.
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        let (up, receiver) = watch::channel(false);
        let ledger = self.clone();
        ledger.0.metrics.ledger_is_up(false);
        tokio::spawn(async move {
            let mut log = HealthLog::default();
            while !up.is_closed() {
                let health = ledger.check_health().await.map_err(|error| match error {
                    QueryError::Failure(
                        Failure::StoreUnavailable { cause, .. } | Failure::Defect(cause),
                    ) => cause.for_log().to_owned(),
                    QueryError::Busy | QueryError::Failure(_) => "the schema is locked".to_owned(),
                });
                let is_up = health.is_ok();
                if log.admit(&health, Instant::now()) {
                    match health {
                        Ok(()) => tracing::info!(target: LOG_TARGET, "ledger is available"),
                        Err(cause) => {
                            tracing::warn!(target: LOG_TARGET, cause, "ledger is unavailable");
                        }
                    }
                }
                ledger.0.up.store(is_up, Ordering::Relaxed);
                ledger.0.metrics.ledger_is_up(is_up);
                up.send_if_modified(|up| std::mem::replace(up, is_up) != is_up);
                tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
            }
        });
        receiver
    }

    async fn check_health(&self) -> Result<(), QueryError> {
        let sent = Instant::now();
        let (rows, connection) = self
            .query_background_keeping_connection(HEALTH_CHECK, &[], sent + self.timeout())
            .await?;
        let received = Instant::now();
        let row = rows.first().ok_or_else(|| unavailable(INCOMPLETE))?;
        self.0.clock.observe(sent, received, read(row, "now_us")?);
        self.observe_identity(row)?;
        self.0.queue.set_fast_paths(read(row, "has_fast_paths")?);

        // Only a new session sees changed role or database settings, or a new primary.
        let cannot_write: Option<&str> = read(row, "cannot_write")?;
        let is_read_only = cannot_write.is_some();
        if self.0.saw_read_only.swap(is_read_only, Ordering::Relaxed) || is_read_only {
            connection.discard();
        }
        drop(connection);
        if let Some(cause) = cannot_write {
            return Err(unavailable(cause).into());
        }
        if *self.0.gate.borrow() == Gate::Refused {
            return Err(self.refusal().into());
        }
        Ok(self.check_standby(read(row, "is_synchronous")?).await?)
    }
}
