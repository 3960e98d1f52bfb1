use bb8_postgres::{PostgresConnectionManager, bb8};
use claimlock_client::effects::{DatabaseError, Executor, Pool};
use std::time::Duration;

type Manager = PostgresConnectionManager<tokio_postgres::NoTls>;

#[derive(Clone)]
pub struct Calls(pub bb8::Pool<Manager>);

impl Pool for Calls {
    type Connection = bb8::PooledConnection<'static, Manager>;

    async fn acquire(&self) -> Result<Option<Self::Connection>, DatabaseError> {
        match self.0.get_owned().await {
            Err(bb8::RunError::TimedOut) if self.is_full() => Ok(None),
            result => result.map(Some).map_err(DatabaseError::new),
        }
    }

    async fn query_on(
        connection: &mut Self::Connection,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        connection.query_text(statement, parameters).await
    }

    fn is_full(&self) -> bool {
        self.0.state().connections >= self.0.config().max_size
    }

    fn wait_timeout(&self) -> Option<Duration> {
        Some(self.0.config().connection_timeout)
    }
}
