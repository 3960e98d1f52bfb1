//! The adapter for tokio-postgres.

use super::{DatabaseError, Executor};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Transaction};

impl Executor for Client {
    async fn query_text(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        let typed: Vec<_> = parameters
            .iter()
            .map(|text| (text as &(dyn ToSql + Sync), Type::TEXT))
            .collect();
        // An unnamed statement takes one round trip, and needs no support from a connection pooler.
        let rows = self.query_typed(statement, &typed).await.map_err(convert)?;
        rows.first()
            .map_or(Ok(None), |row| row.try_get(0))
            .map_err(convert)
    }
}

impl Executor for Transaction<'_> {
    async fn query_text(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        self.client().query_text(statement, parameters).await
    }
}

impl super::Transaction for Transaction<'_> {}

pub(super) fn convert(error: Error) -> DatabaseError {
    match error.as_db_error().cloned() {
        Some(sent) => DatabaseError::new(error).with_sqlstate(sent.code().code(), sent.message()),
        None => DatabaseError::new(error),
    }
}
