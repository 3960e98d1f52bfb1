//! Applies schema migrations exactly once, even if several instances start concurrently.
//!
//! The advisory lock is scoped to the migration's transaction. Behind a pooler, a session lock
//! would stay on an arbitrary backend, and a lock on a second connection could exhaust the pool.

use super::LedgerSettings;
use super::connector::{BadLedgerUrl, ConnectError, Connected, Connector};
use super::error::describe;
use super::migration::{self, Migration};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};

/// Generous, because the query may queue in a pooler behind other instances' migrations.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);

const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtextextended('claimlock.migrate', 0))";
const HISTORY_EXISTS: &str = "SELECT 1 FROM pg_catalog.pg_class c \
    JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
    WHERE n.nspname = 'claimlock' AND c.relname = 'schema_history'";
const CREATE_HISTORY: &str = "CREATE TABLE claimlock.schema_history \
    (version int PRIMARY KEY, name text NOT NULL, applied_on text NOT NULL, checksum text NOT NULL)";
const INSERT_HISTORY: &str = "INSERT INTO claimlock.schema_history (version, name, applied_on, checksum) \
    VALUES ($1, $2, to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS\"Z\"'), $3)";

/// Delay between attempts while PostgreSQL is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why checking or migrating the schema failed.
#[derive(Debug, thiserror::Error)]
pub enum MigrateError {
    /// PostgreSQL is unreachable or not ready. Retryable.
    #[error("ledger is unreachable: {0}")]
    Away(String),
    /// The schema was migrated by a newer Claimlock.
    #[error(
        "ledger schema version {theirs} is newer than the latest supported version {ours}; \
         upgrade claimlock"
    )]
    Newer {
        /// The schema's version.
        theirs: i32,
        /// The newest version this binary supports.
        ours: i32,
    },
    /// Migrations are pending and automatic migration is disabled.
    #[error("ledger schema is missing {0}; run `claimlock migrate` or remove --no-migrate")]
    Behind(String),
    /// The user may not change the schema.
    #[error(
        "insufficient privileges to migrate the ledger schema ({0}); run `claimlock migrate` as a \
         user who can create schemas in this database"
    )]
    NotAllowed(String),
    /// Authentication failed, or the database does not exist.
    #[error("ledger rejected the connection: {0}")]
    Refused(String),
    /// A migration failed, or was changed since it was applied.
    #[error("ledger migration failed: {0}")]
    Failed(String),
}

impl MigrateError {
    /// Classifies an error by its SQLSTATE (PostgreSQL manual, appendix A).
    fn from_driver(error: &Error) -> Self {
        let message = describe(error);
        let Some(state) = error.code() else {
            // The driver detects a missing password itself, so there is no SQLSTATE.
            return if message.contains("password missing") {
                Self::Refused("a password is required but none is set".to_owned())
            } else {
                Self::Away(message)
            };
        };
        match (state, &state.code()[..2]) {
            (&SqlState::INSUFFICIENT_PRIVILEGE, _) => Self::NotAllowed(message),
            (&SqlState::READ_ONLY_SQL_TRANSACTION, _) | (_, "08" | "53" | "57" | "58") => {
                Self::Away(message)
            }
            (_, "28" | "3D") => Self::Refused(message),
            _ => Self::Failed(message),
        }
    }
}

/// The result of a migration run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Migrated {
    /// The migrations applied by this run.
    pub applied: Vec<String>,
    /// Notices raised by PostgreSQL.
    pub notices: Vec<String>,
}

/// Checks and migrates the ledger's schema. Holds no connection.
#[derive(Clone, Debug)]
pub struct Schema {
    connector: Arc<Connector>,
}

impl Schema {
    /// Creates a handle without connecting.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid or refers to unusable TLS files.
    pub fn at(settings: &LedgerSettings) -> Result<Self, BadLedgerUrl> {
        let connector = Arc::new(Connector::of(settings)?);
        Ok(Self::of(connector))
    }

    pub(super) fn of(connector: Arc<Connector>) -> Self {
        Self { connector }
    }

    /// Applies pending migrations. Needs no DDL privileges if there are none.
    ///
    /// # Errors
    ///
    /// Fails if they cannot be applied or the schema is newer than this binary.
    pub async fn migrate(&self) -> Result<Migrated, MigrateError> {
        let notices = Arc::new(Mutex::new(Vec::new()));
        let connected = self.connect(notices.clone()).await?;
        if missing(&connected.client).await?.is_empty() {
            return Ok(Migrated::default());
        }
        // On failure, dropping the connection rolls the transaction back.
        let applied = apply_missing(&connected.client).await?;
        // Notices precede the response, so all have arrived.
        let notices = std::mem::take(&mut *notices.lock().expect("mutex poisoned"));
        Ok(Migrated {
            applied: applied.iter().map(ToString::to_string).collect(),
            notices,
        })
    }

    /// Checks that the schema is up to date.
    ///
    /// # Errors
    ///
    /// Fails if it is not, or cannot be read.
    pub async fn is_migrated(&self) -> Result<(), MigrateError> {
        let connected = self.connect(Arc::default()).await?;
        require_up_to_date(&missing(&connected.client).await?).map(drop)
    }

    /// Migrates the schema if `may_migrate` is set, and otherwise only checks it.
    ///
    /// # Errors
    ///
    /// See [`Schema::migrate`] and [`Schema::is_migrated`].
    pub async fn prepare(&self, may_migrate: bool) -> Result<(), MigrateError> {
        if !may_migrate {
            return self.is_migrated().await;
        }
        let migrated = self.migrate().await?;
        for name in migrated.applied {
            tracing::info!(migration = name, "applied ledger migration");
        }
        for notice in migrated.notices {
            tracing::warn!("{notice}");
        }
        Ok(())
    }

    /// Like [`Schema::prepare`], but retries while PostgreSQL is unavailable.
    ///
    /// # Errors
    ///
    /// Returns the first error that is not retryable.
    pub async fn prepare_with_retry(&self, may_migrate: bool) -> Result<(), MigrateError> {
        let mut message = String::new();
        loop {
            match self.prepare(may_migrate).await {
                Err(MigrateError::Away(cause)) => {
                    if message != cause {
                        tracing::warn!(cause, "ledger is unreachable; retrying");
                        message = cause;
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                done => return done,
            }
        }
    }

    async fn connect(&self, notices: Arc<Mutex<Vec<String>>>) -> Result<Connected, MigrateError> {
        let connecting = self.connector.connect(move |notice| {
            notices.lock().expect("mutex poisoned").push(notice);
        });
        connecting.await.map_err(|error| match error {
            ConnectError::Driver(error) => MigrateError::from_driver(&error),
            other => MigrateError::Away(other.to_string()),
        })
    }
}

/// Returns the schema version if no migrations are pending.
pub(super) fn require_up_to_date(missing: &[Migration]) -> Result<i32, MigrateError> {
    if missing.is_empty() {
        return Ok(newest(migration::ALL));
    }
    let names: Vec<String> = missing.iter().map(ToString::to_string).collect();
    Err(MigrateError::Behind(names.join(", ")))
}

fn newest(migrations: &[Migration]) -> i32 {
    let versions = migrations.iter().map(|migration| migration.version);
    versions.max().unwrap_or(0)
}

/// Validates the migration history and returns the pending migrations in order.
pub(super) async fn missing(client: &Client) -> Result<Vec<Migration>, MigrateError> {
    let applied = match tokio::time::timeout(HISTORY_TIMEOUT, applied(client)).await {
        Ok(applied) => applied.map_err(|error| MigrateError::from_driver(&error))?,
        Err(_) => {
            return Err(MigrateError::Away(
                "timed out waiting for a response".to_owned(),
            ));
        }
    };
    let mut known = migration::ALL.to_vec();
    let ours = newest(&known);
    if let Some((theirs, _, _)) = applied.last().filter(|(theirs, _, _)| *theirs > ours) {
        return Err(MigrateError::Newer {
            theirs: *theirs,
            ours,
        });
    }
    for (version, name, checksum) in &applied {
        let same = known.iter().find(|migration| migration.version == *version);
        if same.is_none_or(|migration| {
            migration.name != name || migration.checksum().to_string() != *checksum
        }) {
            return Err(MigrateError::Failed(format!(
                "applied migration V{version}__{name} does not match the one in this binary"
            )));
        }
    }
    known.retain(|migration| {
        let version = migration.version;
        !applied.iter().any(|(applied, _, _)| *applied == version)
    });
    Ok(known)
}

/// The version, name and checksum of each applied migration, in order.
async fn applied(client: &Client) -> Result<Vec<(i32, String, String)>, Error> {
    let exists = client.query_typed(HISTORY_EXISTS, &[]).await?;
    if exists.is_empty() {
        return Ok(vec![]);
    }
    let history = client
        .query_typed(
            "SELECT version, name, checksum FROM claimlock.schema_history ORDER BY version",
            &[],
        )
        .await?;
    history
        .iter()
        .map(|row| Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?)))
        .collect()
}

/// Applies the pending migrations in one transaction.
async fn apply_missing(client: &Client) -> Result<Vec<Migration>, MigrateError> {
    run(client, "BEGIN ISOLATION LEVEL READ COMMITTED").await?;
    run(client, LOCK).await?;
    // Another instance may have migrated while we waited for the lock.
    let missing = missing(client).await?;
    if !missing.is_empty() {
        create_history_table(client).await?;
    }
    for migration in &missing {
        run(client, migration.sql)
            .await
            .map_err(|error| match error {
                MigrateError::Failed(cause) => {
                    MigrateError::Failed(format!("{migration}: {cause}"))
                }
                other => other,
            })?;
        let (version, name) = (migration.version, migration.name);
        let checksum = migration.checksum().to_string();
        let row: [(&(dyn ToSql + Sync), Type); 3] = [
            (&version, Type::INT4),
            (&name, Type::TEXT),
            (&checksum, Type::TEXT),
        ];
        let inserted = client.query_typed(INSERT_HISTORY, &row).await;
        inserted.map_err(|error| MigrateError::from_driver(&error))?;
    }
    run(client, "COMMIT").await?;
    Ok(missing)
}

async fn run(client: &Client, sql: &str) -> Result<(), MigrateError> {
    let ran = client.batch_execute(sql).await;
    ran.map_err(|error| MigrateError::from_driver(&error))
}

/// Creates the schema and its history table if they do not exist.
async fn create_history_table(client: &Client) -> Result<(), MigrateError> {
    // Check first, so that a user who may not create schemas can use an existing one.
    for (exists, create) in [
        (
            "SELECT 1 FROM pg_catalog.pg_namespace WHERE nspname = 'claimlock'",
            "CREATE SCHEMA claimlock",
        ),
        (HISTORY_EXISTS, CREATE_HISTORY),
    ] {
        let found = client.query_typed(exists, &[]).await;
        let found = found.map_err(|error| MigrateError::from_driver(&error))?;
        if found.is_empty() {
            run(client, create).await?;
        }
    }
    Ok(())
}

impl Schema {
    #[deprecated(note = "renamed to `prepare_with_retry`")]
    #[doc(hidden)]
    pub async fn prepare_at_last(&self, may_migrate: bool) -> Result<(), MigrateError> {
        self.prepare_with_retry(may_migrate).await
    }
}
