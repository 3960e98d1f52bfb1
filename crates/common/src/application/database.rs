//! Connections and transactions. They keep no session state, so PgBouncer works in transaction mode.

use std::sync::Mutex;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{Json, ToSql, Type};
use tokio_util::task::AbortOnDropHandle;

use crate::postgres::connector::Connector;
use crate::postgres::describe as describe_error;

/// Longer than `statement_timeout`, whose error says more.
const TIMEOUT: Duration = Duration::from_secs(11);

/// The lock timeout is below PostgreSQL's `deadlock_timeout`, so that a payment wins a deadlock.
/// With `row_security` off, a policy causes an error instead of hiding rows.
const SETTINGS: &str = "SET LOCAL statement_timeout = '10s'; SET LOCAL lock_timeout = '900ms'; \
    SET LOCAL idle_in_transaction_session_timeout = '10s'; SET LOCAL row_security = off; \
    SET LOCAL jit = off";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the steps database is unavailable: {0}")]
    Unavailable(String),
    #[error("the steps database refused access: {0}; check the role's password and privileges")]
    Forbidden(String),
    #[error("steps-database-url: {0}")]
    Unsuitable(String),
    #[error("the application schema is older than version 4; apply the output of claimlock schema")]
    Outdated,
    #[error("another transaction holds a lock in the steps database; try again")]
    Locked,
    #[error("the change may have been applied, so read its steps again: {0}")]
    CommitFailed(Box<Self>),
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        match error.code() {
            Some(&SqlState::LOCK_NOT_AVAILABLE) => Self::Locked,
            Some(&SqlState::INSUFFICIENT_PRIVILEGE | &SqlState::INVALID_PASSWORD) => {
                Self::Forbidden(describe_error(&error))
            }
            _ => Self::Unavailable(reworded(describe_error(&error))),
        }
    }
}

/// The connector's messages name the ledger.
fn reworded(message: impl ToString) -> String {
    let message = message.to_string();
    let message = message.replace("ledger-url", "steps-database-url");
    let message = message.replace(
        "password missing",
        "password missing; check the URL and its password_file",
    );
    message.replace("the ledger needs", "Claimlock needs")
}

/// An application's database, or one schema in it. It connects on first use.
pub struct Database {
    pub name: String,
    search_path: Option<String>,
    connector: Connector,
    idle: Mutex<Option<Connection>>,
}

struct Connection {
    client: Client,
    driver: AbortOnDropHandle<()>,
}

/// Dropping it closes its connection, which rolls it back.
pub(super) struct Transaction<'a> {
    database: &'a Database,
    connection: Connection,
}

#[derive(Deserialize)]
struct Installation {
    is_standby: bool,
    has_steps: bool,
    is_current: bool,
}

impl Database {
    pub(crate) fn new(name: &str, url: &str, search_path: Option<&str>) -> Result<Self, Error> {
        let connector = Connector::new(url, None, Duration::from_secs(4));
        Ok(Self {
            name: name.to_owned(),
            search_path: search_path.map(str::to_owned),
            connector: connector.map_err(|error| Error::Unsuitable(reworded(error)))?,
            idle: Mutex::default(),
        })
    }

    /// Fails as any transaction would, for a caller that may not start one, or only much later.
    pub async fn check(&self) -> Result<(), Error> {
        self.read().await?.rollback().await
    }

    /// Starts a transaction whose statements all see one snapshot.
    pub(super) async fn read(&self) -> Result<Transaction<'_>, Error> {
        self.begin("REPEATABLE READ READ ONLY").await
    }

    /// Starts a transaction that sees the latest version of the rows that it has locked.
    pub(super) async fn write(&self) -> Result<Transaction<'_>, Error> {
        self.begin("READ COMMITTED").await
    }

    async fn begin(&self, isolation: &str) -> Result<Transaction<'_>, Error> {
        let connection = self.connect().await?;
        let begin = format!("BEGIN ISOLATION LEVEL {isolation}; {SETTINGS}");
        in_time(connection.client.batch_execute(&begin)).await?;
        let transaction = Transaction {
            database: self,
            connection,
        };
        if let Some(path) = &self.search_path {
            let set = "SELECT set_config('search_path', $1, true)";
            transaction.execute(set, &[path]).await?;
        }
        // Version 4 added this column. The role may lack EXECUTE on `claimlock_schema_version`.
        let probe = "SELECT pg_is_in_recovery() AS is_standby,
            to_regclass('claimlock_effects') IS NOT NULL AS has_steps,
            EXISTS (SELECT FROM pg_attribute
              WHERE attrelid = to_regclass('claimlock_effects') AND attname = 'pending_since') AS is_current";
        let found: Installation = transaction.row(probe).await?;
        let problem = if found.is_standby {
            "this is a standby, which can lack the latest payments; use the primary"
        } else if !found.has_steps {
            "claimlock_effects was not found; check the database, the search_path and the role's \
             USAGE on the schema, or apply the output of claimlock schema"
        } else if !found.is_current {
            return Err(Error::Outdated);
        } else {
            return Ok(transaction);
        };
        Err(Error::Unsuitable(problem.to_owned()))
    }

    async fn connect(&self) -> Result<Connection, Error> {
        if let Some(connection) = self.take_idle().filter(|idle| !idle.client.is_closed()) {
            return Ok(connection);
        }
        match self.connector.connect(drop).await {
            Ok(connected) => Ok(Connection {
                client: connected.client,
                driver: AbortOnDropHandle::new(connected.driver),
            }),
            Err(crate::postgres::connector::ConnectError::Driver(error)) => Err(error.into()),
            Err(error) => Err(Error::Unavailable(reworded(error))),
        }
    }

    fn take_idle(&self) -> Option<Connection> {
        self.idle.lock().expect("mutex poisoned").take()
    }

    /// Closes the idle connection gracefully, so that PostgreSQL logs no error.
    pub async fn disconnect(&self) {
        if let Some(Connection { client, driver }) = self.take_idle() {
            drop(client);
            let _ = timeout(TIMEOUT, driver).await;
        }
    }
}

impl Transaction<'_> {
    pub(super) async fn execute(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> Result<Vec<tokio_postgres::Row>, Error> {
        let typed = parameters
            .iter()
            .map(|text| (text as &(dyn ToSql + Sync), Type::TEXT));
        let typed = Vec::from_iter(typed);
        in_time(self.connection.client.query_typed(statement, &typed)).await
    }

    /// Reads each row into the fields that its columns name.
    pub(super) async fn rows<T: DeserializeOwned>(
        &self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<T>, Error> {
        let query = format!("SELECT to_json(r) FROM ({query}) AS r");
        let rows = self.execute(&query, parameters).await?;
        rows.iter()
            .map(|row| Ok(row.try_get::<_, Json<T>>(0)?.0))
            .collect()
    }

    pub(super) async fn row<T: DeserializeOwned>(&self, query: &str) -> Result<T, Error> {
        let row = self.rows(query, &[]).await?.pop();
        row.ok_or_else(|| Error::Unavailable("a query returned no row".to_owned()))
    }

    pub(super) async fn column(
        &self,
        query: &str,
        parameters: &[&str],
    ) -> Result<Vec<String>, Error> {
        let rows = self.execute(query, parameters).await?;
        rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    pub(super) async fn commit(self) -> Result<(), Error> {
        let result = self.end("COMMIT").await;
        result.map_err(|error| Error::CommitFailed(error.into()))
    }

    pub(super) async fn rollback(self) -> Result<(), Error> {
        self.end("ROLLBACK").await
    }

    async fn end(self, statement: &str) -> Result<(), Error> {
        in_time(self.connection.client.batch_execute(statement)).await?;
        *self.database.idle.lock().expect("mutex poisoned") = Some(self.connection);
        Ok(())
    }
}

async fn in_time<T>(
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, Error> {
    let late = |_| Error::Unavailable("timed out waiting for a response".to_owned());
    Ok(timeout(TIMEOUT, request).await.map_err(late)??)
}
