//! The adapter for sqlx.

use super::{DatabaseError, EffectError, Executor, Pool, Transaction};
use sqlx::pool::PoolConnection;
use sqlx::{Error, Executor as _, PgConnection, PgPool, Postgres, QueryBuilder, Row as _};
use std::ops::DerefMut;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard};

const ENDED: &str = "the transaction has ended, by a statement or by a nested begin that failed or \
                     was cancelled; retry the whole transaction";

/// Lends an sqlx transaction to `once` or `fence`.
#[derive(Debug)]
pub struct SqlxTransaction<'a>(SqlxConnection<'a>);

impl<'a> SqlxTransaction<'a> {
    /// Borrows `transaction`, so that it cannot be committed or rolled back until the step ends.
    #[must_use]
    pub fn new(transaction: &'a mut sqlx::Transaction<'_, Postgres>) -> Self {
        Self(SqlxConnection::new(transaction))
    }

    /// Waits for exclusive use of the transaction's connection, and checks in one round trip that
    /// the transaction is open. Lock it for each statement: `query.execute(&mut *tx.lock().await?)`.
    ///
    /// # Errors
    ///
    /// Fails if the transaction has ended, because a statement would commit without the step's
    /// record. sqlx 0.8 rolls it back silently when a nested `begin` fails or is cancelled.
    pub async fn lock(&self) -> Result<impl DerefMut<Target = PgConnection> + Send, EffectError> {
        let mut connection = self.0.0.lock().await;
        let check = connection.execute("SAVEPOINT claimlock_check; RELEASE claimlock_check");
        if let Err(error) = check.await.map_err(convert) {
            match error.sqlstate() {
                // An aborted transaction commits nothing, and may still return to a savepoint.
                Some("25P02") => {}
                Some("25P01") => return Err(EffectError::Usage(ENDED.to_owned())),
                _ => return Err(EffectError::Database(error)),
            }
        }
        Ok(MutexGuard::map(connection, |connection| &mut **connection))
    }
}

impl Executor for SqlxTransaction<'_> {
    async fn query_text(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        self.0.query_text(statement, parameters).await
    }
}

impl Transaction for SqlxTransaction<'_> {}

/// Lends a single sqlx connection to `call_once`. Prefer passing a `PgPool`.
#[derive(Debug)]
pub struct SqlxConnection<'a>(Mutex<&'a mut PgConnection>);

impl<'a> SqlxConnection<'a> {
    /// Borrows `connection`.
    #[must_use]
    pub fn new(connection: &'a mut PgConnection) -> Self {
        Self(Mutex::new(connection))
    }
}

impl Executor for SqlxConnection<'_> {
    async fn query_text(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        query(*self.0.lock().await, statement, parameters).await
    }
}

impl Pool for PgPool {
    type Connection = PoolConnection<Postgres>;

    async fn acquire(&self) -> Result<Option<Self::Connection>, DatabaseError> {
        match PgPool::acquire(self).await {
            // sqlx reports a database that refuses connections as a timeout too.
            Err(Error::PoolTimedOut) if self.is_full() => Ok(None),
            result => result.map(Some).map_err(convert),
        }
    }

    async fn query_on(
        connection: &mut Self::Connection,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Option<String>, DatabaseError> {
        query(connection, statement, parameters).await
    }

    fn is_full(&self) -> bool {
        self.size() >= self.options().get_max_connections()
    }

    fn wait_timeout(&self) -> Option<Duration> {
        Some(self.options().get_acquire_timeout())
    }

    fn discard(connection: Self::Connection) {
        drop(connection.detach());
    }

    fn id(&self) -> usize {
        std::ptr::from_ref(self.options()).addr()
    }
}

async fn query(
    connection: &mut PgConnection,
    statement: &str,
    parameters: &[&str],
) -> Result<Option<String>, DatabaseError> {
    // Unlike `sqlx::query`, this takes a borrowed statement in both 0.8 and 0.9.
    let mut builder = QueryBuilder::<Postgres>::new(statement);
    let query = (parameters.iter()).fold(builder.build(), |query, text| query.bind(*text));
    let rows = query.fetch_all(connection).await.map_err(convert)?;
    rows.first()
        .map_or(Ok(None), |row| row.try_get(0))
        .map_err(convert)
}

fn convert(error: Error) -> DatabaseError {
    let sent = error.as_database_error();
    match sent.and_then(|sent| Some((sent.code()?.into_owned(), sent.message().to_owned()))) {
        Some((code, message)) => DatabaseError::new(error).with_sqlstate(&code, &message),
        None => DatabaseError::new(error),
    }
}
