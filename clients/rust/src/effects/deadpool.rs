//! The adapter for deadpool-postgres.

use super::postgres::convert;
use super::{DatabaseError, Executor, Pool};
use deadpool_postgres::{Object, PoolError, Timeouts, Transaction};
use std::time::Duration;

impl Pool for deadpool_postgres::Pool {
    type Connection = Object;

    async fn acquire(&self) -> Result<Option<Object>, DatabaseError> {
        // Starting again after the pool's own time limit would lose the queue position.
        let timeouts = Timeouts {
            wait: None,
            ..self.timeouts()
        };
        match self.timeout_get(&timeouts).await {
            Ok(connection) => Ok(Some(connection)),
            Err(PoolError::Backend(error)) => Err(convert(error)),
            Err(error) => Err(DatabaseError::new(error)),
        }
    }

    async fn query_on(
        connection: &mut Object,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        connection.query_text(statement, parameters).await
    }

    fn is_full(&self) -> bool {
        let status = self.status();
        status.size >= status.max_size
    }

    fn wait_timeout(&self) -> Option<Duration> {
        self.timeouts().wait
    }

    fn waiting(&self) -> usize {
        self.status().waiting
    }

    fn discard(connection: Object) {
        drop(Object::take(connection));
    }

    fn id(&self) -> usize {
        std::ptr::from_ref(self.manager()).addr()
    }
}

impl Executor for Object {
    async fn query_text(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        tokio_postgres::Client::query_text(self, statement, parameters).await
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
