//! Identifies the ledger and the PostgreSQL server behind the connections.

use super::error::into_failure;
use super::incarnation::Pin;
use super::query::read;
use super::statement::{Statement, StatementKind};
use super::{Ledger, unavailable};
use claimlock_domain::failure::Failure;
use std::time::Instant;
use tokio::sync::watch;
use tokio_postgres::Row;

/// A query for the columns of [`Identity`] and the epoch.
///
/// The ID hashes the schema's creation time, the database and the last restore, so it survives a
/// failover but differs for a copy. It is nonzero and fits a Lua number. The lineage omits the
/// database, so a copy shares it until `restored()` is called.
///
/// A ledger without the last migration has no row, so no request uses it. The check at startup
/// cannot ensure that: PostgreSQL may become available later, or be restored from an older backup.
macro_rules! select_identity {
    () => {
        concat!(
            "SELECT e.epoch, s.lost_before, pg_is_in_recovery() AS is_standby, \
             (hashtextextended(concat_ws(' ', h.applied_on, d.oid, s.lost_before), 0) \
               & 9007199254740991) | 1 AS id, \
             hashtextextended(concat_ws(' ', h.applied_on, s.lost_before), 0) AS lineage, ",
            $crate::ledger::incarnation::current!(),
            " AS incarnation \
             FROM claimlock.epoch e, claimlock.service s, claimlock.schema_history h, pg_database d \
             WHERE e.is_only AND s.is_only AND h.version = 1 AND d.datname = current_database() \
               AND to_regproc('claimlock.check_timeline') IS NOT NULL"
        )
    };
}

pub(super) use select_identity;

/// Why that query returns no row.
pub(super) const INCOMPLETE: &str = "the schema is incomplete; run claimlock migrate";

const IDENTIFY: Statement = Statement {
    kind: StatementKind::Service,
    text: select_identity!(),
    idempotent: true,
    batchable: false,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Distinguishes this ledger's cache entries from those of other ledgers.
    pub(crate) id: i64,
    /// The same in a copy that no operator has confirmed.
    pub(crate) lineage: i64,
    pub(crate) incarnation: i64,
    /// Cache entries below this version predate the last `restored()`.
    pub(crate) lost_before: i64,
    pub(crate) is_standby: bool,
}

impl Ledger {
    /// The identity that was read last, if any.
    pub(crate) fn identity(&self) -> Option<Identity> {
        *self.0.identity.borrow()
    }

    pub(crate) fn id(&self) -> Option<i64> {
        self.identity().map(|identity| identity.id)
    }

    pub(crate) fn watch_identity(&self) -> watch::Receiver<Option<Identity>> {
        self.0.identity.subscribe()
    }

    /// A handle whose calls fail with [`Failure::is_ledger_changed`] in any other incarnation.
    pub(crate) fn pinned_to(&self, identity: Identity) -> Self {
        Self(self.0.clone(), Pin(Some(identity.incarnation)))
    }

    /// Reads the identity without waiting for a health check, which may be stuck on the old server.
    pub(crate) async fn identify(&self, deadline: Instant) -> Result<(), Failure> {
        let pool = &self.0.pool;
        let checkout = pool.get(deadline).await.map_err(unavailable)?;
        let query = self.query_with_retry(checkout, pool, IDENTIFY, &[], deadline);
        let (rows, checkout) = query.await.map_err(into_failure)?;
        let row = (rows.first()).ok_or_else(|| unavailable(INCOMPLETE))?;
        // A new connection may reach the primary.
        if read(row, "is_standby")? {
            checkout.discard();
        }
        self.observe_identity(row)
    }

    pub(super) fn observe_identity(&self, row: &Row) -> Result<(), Failure> {
        // First, because the cache is used as soon as the ID is known.
        self.observe_epoch(read(row, "epoch")?);
        let current = Identity {
            id: read(row, "id")?,
            lineage: read(row, "lineage")?,
            incarnation: read(row, "incarnation")?,
            lost_before: read(row, "lost_before")?,
            is_standby: read(row, "is_standby")?,
        };
        let identity = &self.0.identity;
        identity.send_if_modified(|known| known.replace(current) != Some(current));
        Ok(())
    }
}
