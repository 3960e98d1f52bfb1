//! Looks at PostgreSQL at regular intervals: whether it answers, what time it has, and the epoch.

use super::Ledger;
use super::query::QueryError;
use super::statement::{Statement, StatementKind};
use crate::domain::failure::{Cause, Failure};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Documented for log filters, so it is independent of the module path.
const LOG_TARGET: &str = "claimlock::ledger::watch";

/// How far apart the looks are. What is true of the ledger's clock and epoch is known by the next one.
pub const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// By way of the schema, so that it is not up before its schema is there. A standby answers, but takes no claim.
const HEALTH_CHECK: Statement = Statement {
    kind: StatementKind::Watch,
    text: "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS now_us, e.epoch, \
           pg_is_in_recovery() AS is_standby \
           FROM claimlock.epoch e WHERE e.is_only",
    idempotent: true,
    batchable: false,
};

impl Ledger {
    /// Says whether PostgreSQL answers and can take claims, for as long as anybody listens. It is taken to be down until the
    /// first answer.
    pub fn watch(&self) -> watch::Receiver<bool> {
        let (up, receiver) = watch::channel(false);
        let ledger = self.clone();
        ledger.0.metrics.ledger_is_up(false);
        tokio::spawn(async move {
            let mut was_up = None;
            while !up.is_closed() {
                let result = ledger.check_health().await;
                let is_up = result.is_ok();
                match result {
                    Err(cause) if was_up != Some(false) => {
                        tracing::warn!(target: LOG_TARGET, cause = cause.for_log(), "the ledger does not answer");
                    }
                    Ok(()) if was_up != Some(true) => {
                        tracing::info!(target: LOG_TARGET, "the ledger answers")
                    }
                    Ok(()) | Err(_) => {}
                }
                was_up = Some(is_up);
                ledger.0.up.store(is_up, Ordering::Relaxed);
                ledger.0.metrics.ledger_is_up(is_up);
                up.send_if_modified(|up| std::mem::replace(up, is_up) != is_up);
                tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
            }
        });
        receiver
    }

    async fn check_health(&self) -> Result<(), Cause> {
        let sent = Instant::now();
        let result = self
            .query_background(HEALTH_CHECK, &[], sent + self.timeout())
            .await;
        let received = Instant::now();
        let rows = result.map_err(|error| match error {
            QueryError::Failure(
                Failure::StoreUnavailable { cause, .. } | Failure::Defect(cause),
            ) => cause,
            QueryError::Busy | QueryError::Failure(_) => Cause::new("the schema is locked"),
        })?;
        let row = rows
            .first()
            .ok_or_else(|| Cause::new("the schema has no epoch"))?;
        let read = || -> Result<(i64, i64, bool), tokio_postgres::Error> {
            Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?))
        };
        let (now, epoch, is_standby) = read().map_err(Cause::new)?;
        self.0.clock.observe(sent, received, now);
        self.observe_epoch(epoch);
        if is_standby {
            return Err(Cause::new("it is a standby"));
        }
        Ok(())
    }
}
