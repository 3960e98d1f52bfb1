//! What the ledger knows of the services: their settings, where no service calls it, and that they have told it all that Redis
//! knew before.

use super::Ledger;
use super::claims::millis;
use super::query::not_busy;
use super::row::defect;
use super::statement::{Asked, Parameter, Statement};
use crate::domain::failure::Failure;
use crate::domain::limits::Limits;
use serde_json::{Value, json};
use std::time::Instant;
use tokio_postgres::types::Type;

const CONFIGURE: Statement = Statement {
    asked: Asked::Service,
    text: "SELECT claimlock.configure($1, $2, $3, $4, $5, $6)",
    may_be_repeated: true,
    in_groups: false,
};
const IMPORTED: Statement = Statement {
    asked: Asked::Service,
    text: "SELECT imported_at IS NOT NULL AS is_imported FROM claimlock.service WHERE is_only",
    may_be_repeated: true,
    in_groups: false,
};
const LOST_BEFORE: Statement = Statement {
    asked: Asked::Service,
    text: "SELECT lost_before FROM claimlock.service WHERE is_only",
    may_be_repeated: true,
    in_groups: false,
};
const SET_IMPORTED: Statement = Statement {
    asked: Asked::Service,
    text: "UPDATE claimlock.service SET imported_at = clock_timestamp() WHERE is_only AND imported_at IS NULL",
    may_be_repeated: true,
    in_groups: false,
};

impl Ledger {
    /// Writes down what the application's own functions keep to, as every service does when it starts.
    pub async fn configure(&self, limits: &Limits, limit: Instant) -> Result<(), Failure> {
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
            (&self.sealer().is_on(), Type::BOOL),
            (&millis(self.settings().memory), Type::INT8),
            (&millis(limits.max_retention.of_all().millis()), Type::INT8),
            (&bytes(limits.max_response_body), Type::INT8),
            (&bytes(limits.max_response_headers), Type::INT8),
            (&tenants, Type::JSONB),
        ];
        let asked = self.ask_apart(CONFIGURE, &parameters, limit).await;
        asked.map(drop).map_err(not_busy)
    }

    /// Whether it has heard of all that Redis knew before there was a ledger.
    pub async fn imported(&self, limit: Instant) -> Result<bool, Failure> {
        let rows = self
            .ask_apart(IMPORTED, &[], limit)
            .await
            .map_err(not_busy)?;
        match rows.first() {
            Some(row) => row.try_get("is_imported").map_err(defect),
            None => Ok(false),
        }
    }

    /// Rows with a lower version may have been lost when the ledger went back in time, and Redis still have copies of them.
    pub async fn lost_before(&self, limit: Instant) -> Result<i64, Failure> {
        let rows = self.ask_apart(LOST_BEFORE, &[], limit).await;
        match rows.map_err(not_busy)?.first() {
            Some(row) => row.try_get(0).map_err(defect),
            None => Ok(0),
        }
    }

    /// It has.
    pub async fn set_imported(&self, limit: Instant) -> Result<(), Failure> {
        let asked = self.ask_apart(SET_IMPORTED, &[], limit).await;
        asked.map(drop).map_err(not_busy)
    }
}
