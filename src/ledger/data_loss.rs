//! The records of data loss in the ledger.

use super::Ledger;
use super::claims::millis;
use super::error::into_failure;
use super::query::read;
use super::replication::commit_durably;
use super::statement::{Parameter, Statement, StatementKind};
use claimlock_domain::data_loss::DataLoss;
use claimlock_domain::failure::Failure;
use std::time::Instant;
use tokio_postgres::types::{Json, Type};

const MERGE: Statement = Statement {
    kind: StatementKind::Watch,
    text: concat!(
        "SELECT claimlock.merge_data_losses($1, $2) AS losses, ",
        commit_durably!()
    ),
    idempotent: true,
    batchable: false,
};
const CAN_MERGE: Statement = Statement {
    text: "SELECT WHERE has_function_privilege(to_regproc('claimlock.merge_data_losses'), 'EXECUTE')",
    ..MERGE
};

impl Ledger {
    /// Stores `losses`, and returns all unexpired records; `None` if the user lacks the grant.
    pub(crate) async fn merge_data_losses(
        &self,
        losses: &[DataLoss],
        deadline: Instant,
    ) -> Result<Option<Vec<DataLoss>>, Failure> {
        let can_merge = self.query_background(CAN_MERGE, &[], deadline).await;
        if can_merge.map_err(into_failure)?.is_empty() {
            return Ok(None);
        }
        let retention = millis(self.settings().max_retention.of_all().millis());
        let parameters: [Parameter<'_>; 2] =
            [(&Json(losses), Type::JSONB), (&retention, Type::INT8)];
        let rows = self.query_background(MERGE, &parameters, deadline).await;
        let Json(stored) = read(&rows.map_err(into_failure)?[0], "losses")?;
        Ok(Some(stored))
    }
}
