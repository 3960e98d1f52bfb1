//! Keeps requests away from a ledger that may have replaced another by mistake.
//! `coordinator/tiers/guard.rs` decides.

use super::error::into_failure;
use super::query::read;
use super::statement::{Statement, StatementKind};
use super::{Ledger, RETRY_AFTER, unavailable};
use claimlock_domain::failure::{Cause, CauseKind, Failure, Tier};
use std::time::Instant;
use tokio::sync::watch;

/// Every stored row takes a number from the sequence, and so does `restored()`. A ledger that was
/// in service before migration V9 belongs to an existing deployment, even if that has no claims.
const HISTORY: Statement = Statement {
    kind: StatementKind::Service,
    text: "SELECT imported_at IS NULL AND lost_before = 0 AS is_new, \
           NOT EXISTS (SELECT FROM claimlock.claims) AND NOT EXISTS ( \
             SELECT FROM pg_sequences \
             WHERE schemaname = 'claimlock' AND sequencename = 'version' AND last_value IS NOT NULL \
           ) AND NOT EXISTS ( \
             SELECT FROM claimlock.schema_additions WHERE version = 9 AND applied_on::timestamptz > imported_at \
           ) AS is_unused \
           FROM claimlock.service WHERE is_only",
    idempotent: true,
    batchable: false,
};

/// Whether requests may use the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    Open,
    /// Requests wait for the result.
    Checking,
    /// Requests fail until an operator confirms the ledger.
    Refused,
}

/// What has happened to a ledger.
pub(crate) struct History {
    /// No import has finished, and no operator has run `restored()`.
    pub(crate) is_new: bool,
    /// It has never stored a claim or served an older release, and no operator has run `restored()`.
    pub(crate) is_unused: bool,
}

impl Ledger {
    /// Closes the gate until the ledger has been checked. `variables` are the `PG*` variables that
    /// may have selected it. Call it before creating the coordinator.
    pub(crate) fn require_confirmation(&self, variables: Vec<&'static str>) {
        self.0.selected_by.get_or_init(|| variables);
        self.set_gate(Gate::Checking);
    }

    pub(crate) fn requires_confirmation(&self) -> bool {
        self.0.selected_by.get().is_some()
    }

    pub(crate) fn set_gate(&self, gate: Gate) {
        self.0.gate.send_replace(gate);
    }

    pub(crate) fn watch_gate(&self) -> watch::Receiver<Gate> {
        self.0.gate.subscribe()
    }

    /// Fails unless the gate is open. Waits for a running check.
    pub(crate) async fn pass_gate(&self, deadline: Instant) -> Result<(), Failure> {
        if *self.0.gate.borrow() == Gate::Checking {
            let mut gate = self.watch_gate();
            let checked = gate.wait_for(|gate| *gate != Gate::Checking);
            drop(tokio::time::timeout_at(deadline.into(), checked).await);
        }
        match *self.0.gate.borrow() {
            Gate::Open => Ok(()),
            Gate::Checking => Err(unavailable(
                "still checking whether the ledger was replaced, or instances without it are running",
            )),
            Gate::Refused => Err(self.refusal()),
        }
    }

    pub(super) fn refusal(&self) -> Failure {
        Failure::StoreUnavailable {
            tier: Tier::Ledger,
            retry_after: RETRY_AFTER,
            cause: Cause::of_kind(CauseKind::Unconfirmed, self.replacement_advice()),
        }
    }

    /// The cause and the fix, for the log.
    pub(crate) fn replacement_advice(&self) -> String {
        let fix = match self.0.selected_by.get().filter(|names| !names.is_empty()) {
            Some(names) => format!("unset {}, which selected it", names.join(" and ")),
            None => "correct ledger-url or redis-url".to_owned(),
        };
        format!(
            "the ledger in database {} is new or a copy, but redis was used with another ledger. If \
             this is a mistake, {fix}. To confirm the change, run \"SELECT claimlock.restored()\" in \
             the new ledger; see docs/backup.md",
            self.0.database.namespace
        )
    }

    pub(crate) async fn history(&self, deadline: Instant) -> Result<History, Failure> {
        let rows = self.query_background(HISTORY, &[], deadline).await;
        let rows = rows.map_err(into_failure)?;
        let row = (rows.first()).ok_or_else(|| unavailable("the schema is incomplete"))?;
        Ok(History {
            is_new: read(row, "is_new")?,
            is_unused: read(row, "is_unused")?,
        })
    }
}
