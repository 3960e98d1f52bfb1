//! The ledger's record of its last failover. `coordinator/tiers/recovery/failover.rs` decides.

use super::query::read;
use super::replication::{commit_durably, is_synchronous};
use super::statement::{Parameter, Statement, StatementKind};
use super::{Ledger, incarnation};
use claimlock_domain::data_loss::Standbys;
use claimlock_domain::failure::Failure;
use std::time::Instant;
use tokio_postgres::types::Type;

/// The user may lack the grant.
const CAN_CHECK: Statement = Statement {
    kind: StatementKind::Watch,
    text: "SELECT WHERE has_function_privilege(to_regproc('claimlock.check_timeline'), 'EXECUTE')",
    idempotent: true,
    batchable: false,
};
const CHECK: Statement = Statement {
    text: concat!(
        "SELECT *, ",
        commit_durably!(),
        " FROM claimlock.check_timeline($1, ",
        is_synchronous!(),
        ", $2, $3) WHERE ",
        incarnation::current!(),
        " = $1"
    ),
    ..CAN_CHECK
};

/// Migration V14 describes the fields.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timeline {
    pub(crate) id: Option<i64>,
    pub(crate) is_synchronous: bool,
    pub(crate) failover: Option<i64>,
    pub(crate) was_asynchronous: bool,
    pub(crate) cache_marker: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FailoverGuard {
    standbys: Standbys,
    refuses_possible_loss: bool,
}

impl Ledger {
    /// Makes grants wait after a failover that may have lost commits. Call it before creating the
    /// coordinator.
    pub(crate) fn guard_failovers(&self, standbys: Standbys, refuses_possible_loss: bool) {
        self.0.guard.get_or_init(|| FailoverGuard {
            standbys,
            refuses_possible_loss,
        });
    }

    /// `None` unless failovers are guarded.
    pub(crate) fn standbys(&self) -> Option<Standbys> {
        self.0.guard.get().map(|guard| guard.standbys)
    }

    /// Whether grants also wait if the cache failed together with the ledger.
    pub(crate) fn refuses_possible_loss(&self) -> bool {
        (self.0.guard.get()).is_some_and(|guard| guard.refuses_possible_loss)
    }

    /// Returns `None` if the user may not read it. The handle must be pinned.
    pub(crate) async fn timeline(&self, deadline: Instant) -> Result<Option<Timeline>, Failure> {
        self.check_timeline(false, None, deadline).await
    }

    /// Ends any failover, and stores `cache_marker`. The handle must be pinned.
    pub(crate) async fn settle_timeline(
        &self,
        cache_marker: Option<i64>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.check_timeline(true, cache_marker, deadline)
            .await
            .map(drop)
    }

    async fn check_timeline(
        &self,
        settle: bool,
        cache_marker: Option<i64>,
        deadline: Instant,
    ) -> Result<Option<Timeline>, Failure> {
        if self.query(CAN_CHECK, &[], deadline).await?.is_empty() {
            return Ok(None);
        }
        let parameters: [Parameter<'_>; 3] = [
            (&self.1.0, Type::INT8),
            (&settle, Type::BOOL),
            (&cache_marker, Type::INT8),
        ];
        let rows = self.query(CHECK, &parameters, deadline).await?;
        let row = rows.first().ok_or_else(incarnation::changed)?;
        Ok(Some(Timeline {
            id: read(row, "timeline_id")?,
            is_synchronous: read(row, "is_synchronous")?,
            failover: read(row, "failover")?,
            was_asynchronous: read(row, "was_asynchronous")?,
            cache_marker: read(row, "cache_marker")?,
        }))
    }
}
