//! Keeps commits that no synchronous standby has from reaching clients or the cache.
//!
//! PostgreSQL commits locally and then waits for the standby. If that wait is cancelled or the
//! primary restarts, the commit becomes visible anyway, and a transaction that only reads it waits
//! for nothing. Such a result is held back until a barrier, a later commit, has been acknowledged.
//! The WAL is replicated in order, so the standby then has everything that was read.

use super::error::into_failure;
use super::statement::{Statement, StatementKind};
use super::{Ledger, unavailable};
use claimlock_domain::failure::Failure;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;
use tokio::sync::Mutex;

/// SQL for whether this session's commits wait for a standby. `pg_stat_replication` cannot be used:
/// it needs `pg_monitor`, and still lists a standby that is frozen.
macro_rules! is_synchronous {
    () => {
        "(current_setting('synchronous_standby_names') <> '' AND NOT pg_is_in_recovery() \
         AND current_setting('synchronous_commit') NOT IN ('off', 'local'))"
    };
}

/// An SQL expression that makes its transaction's commit wait for the disk. It lasts only for that
/// transaction, so it works behind a pooler and affects none of its other clients.
///
/// `on` would also wait for a standby, which the operator has chosen not to do. With `local`,
/// `is_synchronous!` stays false, so a failover still counts as one that may lose commits.
macro_rules! commit_durably {
    () => {
        "CASE WHEN current_setting('synchronous_commit') = 'off' \
         THEN set_config('synchronous_commit', 'local', true) END"
    };
}

/// The statement text for [`Ledger::call`]. Appends the column `needs_barrier`: a transaction
/// without an ID wrote nothing, so its commit does not wait.
///
/// `$pin` is the last parameter. Its condition has no column, so PostgreSQL evaluates it first, and
/// in another incarnation returns no rows without calling the function.
macro_rules! select {
    ($columns:literal, $function:literal, $pin:literal) => {
        concat!(
            "SELECT ",
            $columns,
            ", pg_current_xact_id_if_assigned() IS NULL AND ",
            $crate::ledger::replication::is_synchronous!(),
            " AS needs_barrier, ",
            $crate::ledger::replication::commit_durably!(),
            " FROM ",
            $function,
            " WHERE (",
            $crate::ledger::incarnation::current!(),
            " = ",
            $pin,
            ") IS NOT FALSE"
        )
    };
}

pub(crate) use commit_durably;
pub(crate) use is_synchronous;
pub(crate) use select;

/// Writes WAL without locking or changing a row, and needs no grant.
const BARRIER: Statement = Statement {
    kind: StatementKind::Barrier,
    text: "SELECT pg_logical_emit_message(true, 'claimlock', '')",
    // A retry could reach a promoted standby, which proves nothing about the old primary.
    idempotent: false,
    batchable: false,
};

const NO_STANDBY: &str = "no synchronous standby is acknowledging commits";

/// Counts cancelled waits on all connections. A false positive only costs a barrier.
static CANCELLED_WAITS: AtomicU64 = AtomicU64::new(0);

/// Handles a server notice. A commit whose wait is cancelled succeeds with only a warning, which
/// has no SQLSTATE of its own and arrives before the result.
pub(super) fn on_notice(notice: String) {
    tracing::debug!(notice, "postgresql notice");
    if notice.contains("wait for synchronous replication") {
        CANCELLED_WAITS.fetch_add(1, Ordering::SeqCst);
    }
}

/// A commit may not have been replicated if this value changed while it ran.
pub(super) fn cancelled_waits() -> u64 {
    CANCELLED_WAITS.load(Ordering::SeqCst)
}

#[derive(Debug, Default)]
pub(super) struct Replication {
    /// When the last acknowledged barrier was sent. Locked while one runs, so that concurrent
    /// requests share the next.
    barrier_sent: Mutex<Option<Instant>>,
    /// Whether the last health check's barrier failed.
    is_stalled: AtomicBool,
}

impl Ledger {
    /// Waits until the synchronous standbys have every commit that is visible now.
    pub(super) async fn barrier(&self, deadline: Instant) -> Result<(), Failure> {
        let now = Instant::now();
        let last_sent = self.0.replication.barrier_sent.lock();
        let last_sent = tokio::time::timeout_at(deadline.into(), last_sent).await;
        let mut last_sent = last_sent.map_err(|_| unavailable(NO_STANDBY))?;
        while last_sent.is_none_or(|sent| sent <= now) {
            let (sent, cancelled) = (Instant::now(), cancelled_waits());
            let result = self.query_background(BARRIER, &[], deadline).await;
            result.map_err(|error| match into_failure(error) {
                Failure::StoreUnavailable { cause, .. } => {
                    unavailable(format!("{NO_STANDBY}: {}", cause.for_log()))
                }
                failure => failure,
            })?;
            if cancelled == cancelled_waits() {
                *last_sent = Some(sent);
            }
        }
        Ok(())
    }

    /// The replication part of the health check.
    pub(super) async fn check_standby(&self, is_synchronous: bool) -> Result<(), Failure> {
        let result = if is_synchronous {
            // Short, so that all instances refuse a request's retry by the time it has timed out.
            // A retry that ran would prevent the rollback of the first attempt's grant.
            self.barrier(Instant::now() + self.timeout() / 2).await
        } else {
            Ok(())
        };
        let is_stalled = &self.0.replication.is_stalled;
        is_stalled.store(result.is_err(), Ordering::Relaxed);
        result
    }

    /// Fails while the standby is known to be missing, because a write would commit on the primary
    /// although its request fails.
    pub(super) fn require_standby(&self) -> Result<(), Failure> {
        if self.0.replication.is_stalled.load(Ordering::Relaxed) {
            return Err(unavailable(NO_STANDBY));
        }
        Ok(())
    }
}
