//! The `claimlock.service` row: limits for direct SQL callers and the state of the Redis import.

use super::Ledger;
use super::claims::millis;
use super::error::into_failure;
use super::row::internal_error;
use super::statement::{Parameter, Statement, StatementKind};
use claimlock_domain::failure::Failure;
use claimlock_domain::limits::Limits;
use serde_json::{Value, json};
use std::time::Instant;
use tokio_postgres::types::Type;

const CONFIGURE: Statement = Statement {
    kind: StatementKind::Service,
    text: "SELECT claimlock.configure($1, $2, $3, $4, $5, $6)",
    idempotent: true,
    batchable: false,
};
const IMPORTED: Statement = Statement {
    kind: StatementKind::Service,
    text: "SELECT imported_at IS NOT NULL AS is_imported FROM claimlock.service WHERE is_only",
    idempotent: true,
    batchable: false,
};
const SET_IMPORTED: Statement = Statement {
    kind: StatementKind::Service,
    text: "UPDATE claimlock.service SET imported_at = clock_timestamp() \
           WHERE is_only AND imported_at IS NULL AND (lost_before = $1) IS NOT FALSE",
    idempotent: true,
    batchable: false,
};

impl Ledger {
    /// Stores the limits enforced by the SQL functions that applications call. Runs at every
    /// startup.
    pub(crate) async fn configure(
        &self,
        limits: &Limits,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let bytes = |bytes: usize| i64::try_from(bytes).unwrap_or(i64::MAX);
        let tenants: Value = limits
            .max_retention
            .tenants()
            .map(|(tenant, retention)| {
                let own = json!({
                    "max_retention_ms": retention.millis().get(),
                    "max_response_retention_ms":
                        limits.max_retention.of_responses(tenant).map(|own| own.millis().get()),
                });
                (tenant.as_str().to_owned(), own)
            })
            .collect();
        let parameters: [Parameter<'_>; 6] = [
            (&self.encryptor().is_on(), Type::BOOL),
            (&millis(self.settings().memory), Type::INT8),
            (&millis(limits.max_retention.of_all().millis()), Type::INT8),
            (&bytes(limits.max_response_body), Type::INT8),
            (&bytes(limits.max_response_headers), Type::INT8),
            (&tenants, Type::JSONB),
        ];
        let result = self
            .query_background(CONFIGURE, &parameters, deadline)
            .await;
        result.map(drop).map_err(into_failure)
    }

    /// Whether the initial import from Redis has finished.
    pub(crate) async fn imported(&self, deadline: Instant) -> Result<bool, Failure> {
        let rows = self
            .query_background(IMPORTED, &[], deadline)
            .await
            .map_err(into_failure)?;
        match rows.first() {
            Some(row) => row.try_get("is_imported").map_err(internal_error),
            None => Ok(false),
        }
    }

    /// Marks the import from Redis as finished, unless a `restored()` has changed `lost_before`
    /// meanwhile. That is the version below which a rollback of the ledger may have lost rows.
    pub(crate) async fn finish_import(
        &self,
        lost_before: Option<i64>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let parameters: [Parameter<'_>; 1] = [(&lost_before, Type::INT8)];
        let result = self
            .query_background(SET_IMPORTED, &parameters, deadline)
            .await;
        result.map(drop).map_err(into_failure)
    }
}
