//! Applies schema migrations exactly once, even if several instances start concurrently.
//!
//! The advisory lock is scoped to the migration's transaction. Behind a pooler, a session lock
//! would stay on an arbitrary backend, and a lock on a second connection could exhaust the pool.

use super::LedgerSettings;
use super::migration::{self, ADDITIONS, HISTORY, LATEST, Migration};
use claimlock_common::postgres::connector::{BadLedgerUrl, ConnectError, Connected, Connector};
use claimlock_common::postgres::describe;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};

/// Generous, because the query may queue in a pooler behind other instances' migrations.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);

const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtextextended('claimlock.migrate', 0))";
const SCHEMA_EXISTS: &str = "SELECT 1 FROM pg_catalog.pg_namespace WHERE nspname = 'claimlock'";
const TABLE_EXISTS: &str = "SELECT 1 FROM pg_catalog.pg_class c \
    JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
    WHERE n.nspname = 'claimlock' AND c.relname = $1";
const COLUMNS: &str =
    "version int PRIMARY KEY, name text NOT NULL, applied_on text NOT NULL, checksum text NOT NULL";
/// Includes microseconds, because the time of the first migration is part of the ledger ID.
const APPLIED_ON: &str = "to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";

/// Delay between attempts while PostgreSQL is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why checking or migrating the schema failed.
#[derive(Debug, thiserror::Error)]
pub enum MigrateError {
    /// PostgreSQL is unreachable or not ready. Retryable.
    #[error("ledger is unreachable: {0}")]
    Away(String),
    /// A newer Claimlock made an incompatible change to the schema.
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
    migrations: Vec<Migration>,
}

impl Schema {
    /// Creates a handle without connecting.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid or refers to unusable TLS files.
    pub fn at(settings: &LedgerSettings) -> Result<Self, BadLedgerUrl> {
        let connector = Arc::new(settings.connector()?);
        Ok(Self::of(connector))
    }

    pub(super) fn of(connector: Arc<Connector>) -> Self {
        Self {
            connector,
            migrations: migration::ALL.to_vec(),
        }
    }

    /// Adds a migration, so that a test can act as a later release.
    #[cfg(feature = "faults")]
    #[doc(hidden)]
    #[must_use]
    pub fn with_migration(mut self, name: &'static str, sql: &'static str) -> Self {
        let version = newest(&self.migrations) + 1;
        self.migrations.push(Migration { version, name, sql });
        self
    }

    /// Applies pending migrations. Needs no DDL privileges if there are none.
    ///
    /// # Errors
    ///
    /// Fails if they cannot be applied or the schema is too new for this binary.
    pub async fn migrate(&self) -> Result<Migrated, MigrateError> {
        let notices = Arc::new(Mutex::new(Vec::new()));
        let connected = self.connect(notices.clone()).await?;
        if missing(&connected.client, &self.migrations)
            .await?
            .is_empty()
        {
            return Ok(Migrated::default());
        }
        // On failure, dropping the connection rolls the transaction back.
        let applied = apply_missing(&connected.client, &self.migrations).await?;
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
        require_up_to_date(&missing(&connected.client, &self.migrations).await?).map(drop)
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
        let migrated = self.migrate().await.map_err(|error| match error {
            // Retrying cannot help, because this pooler never allows a transaction.
            MigrateError::Away(cause) if cause.contains("statement pooling") => {
                MigrateError::Failed(format!(
                    "{cause}; run `claimlock migrate` with a direct connection to PostgreSQL"
                ))
            }
            other => other,
        })?;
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
pub(crate) fn require_up_to_date(missing: &[Migration]) -> Result<i32, MigrateError> {
    if missing.is_empty() {
        return Ok(LATEST);
    }
    let names: Vec<String> = missing.iter().map(ToString::to_string).collect();
    Err(MigrateError::Behind(names.join(", ")))
}

fn newest(migrations: &[Migration]) -> i32 {
    let versions = migrations.iter().map(|migration| migration.version);
    versions.max().unwrap_or(0)
}

/// Validates the migration history and returns the pending migrations in order.
/// Compatible migrations of later releases are ignored.
pub(crate) async fn missing(
    client: &Client,
    known: &[Migration],
) -> Result<Vec<Migration>, MigrateError> {
    let both = async {
        let history = applied(client, HISTORY).await?;
        Ok::<_, Error>((history, applied(client, ADDITIONS).await?))
    };
    let (mut applied, additions) = tokio::time::timeout(HISTORY_TIMEOUT, both)
        .await
        .map_err(|_| MigrateError::Away("timed out waiting for a response".to_owned()))?
        .map_err(|error| MigrateError::from_driver(&error))?;
    let ours = newest(known);
    if let Some((theirs, _, _)) = applied.last().filter(|(theirs, _, _)| *theirs > ours) {
        return Err(MigrateError::Newer {
            theirs: *theirs,
            ours,
        });
    }
    let additions = additions.into_iter();
    applied.extend(additions.filter(|(version, _, _)| *version <= ours));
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
    let mut missing = known.to_vec();
    missing.retain(|migration| {
        let version = migration.version;
        !applied.iter().any(|(applied, _, _)| *applied == version)
    });
    Ok(missing)
}

/// The version, name and checksum of each migration recorded in `table`, in order.
async fn applied(client: &Client, table: &str) -> Result<Vec<(i32, String, String)>, Error> {
    if !has_table(client, table).await? {
        return Ok(vec![]);
    }
    let select = format!("SELECT version, name, checksum FROM claimlock.{table} ORDER BY version");
    let history = client.query_typed(&select, &[]).await?;
    history
        .iter()
        .map(|row| Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?)))
        .collect()
}

async fn has_table(client: &Client, table: &str) -> Result<bool, Error> {
    let name: [(&(dyn ToSql + Sync), Type); 1] = [(&table, Type::TEXT)];
    Ok(!client.query_typed(TABLE_EXISTS, &name).await?.is_empty())
}

/// Applies the pending migrations in one transaction.
async fn apply_missing(
    client: &Client,
    known: &[Migration],
) -> Result<Vec<Migration>, MigrateError> {
    run(client, "BEGIN ISOLATION LEVEL READ COMMITTED").await?;
    run(client, LOCK).await?;
    // Another instance may have migrated while we waited for the lock.
    let missing = missing(client, known).await?;
    for migration in &missing {
        let table = migration.table();
        let created = create_table(client, table).await;
        created.map_err(|error| MigrateError::from_driver(&error))?;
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
        let insert = format!("INSERT INTO claimlock.{table} VALUES ($1, $2, {APPLIED_ON}, $3)");
        let inserted = client.query_typed(&insert, &row).await;
        inserted.map_err(|error| MigrateError::from_driver(&error))?;
    }
    run(client, "COMMIT").await?;
    Ok(missing)
}

async fn run(client: &Client, sql: &str) -> Result<(), MigrateError> {
    let ran = client.batch_execute(sql).await;
    ran.map_err(|error| MigrateError::from_driver(&error))
}

/// Creates the schema and one of its history tables if they do not exist.
async fn create_table(client: &Client, table: &str) -> Result<(), Error> {
    // Check first, so that a user who may not create schemas can use an existing one.
    if client.query_typed(SCHEMA_EXISTS, &[]).await?.is_empty() {
        client.batch_execute("CREATE SCHEMA claimlock").await?;
    }
    if has_table(client, table).await? {
        return Ok(());
    }
    let mut create = format!("CREATE TABLE claimlock.{table} ({COLUMNS});");
    if table == ADDITIONS {
        // Servers must be able to restart with the grants that they already have.
        create += &format!("GRANT SELECT ON claimlock.{table} TO PUBLIC");
    }
    client.batch_execute(&create).await
}
