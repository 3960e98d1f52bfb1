//! Brings the schema to what this program was made for, once, however many services start at the same time.
//!
//! The lock is that of the transaction in which all is done: a session's lock would stay with whatever connection a pooler
//! happened to pick, and one held beside the work could take the last connection that the pooler has for it.

use super::LedgerSettings;
use super::connector::{BadLedgerUrl, Connected, Connector, attempt_timeout};
use super::error::describe;
use super::migration::{self, Migration};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};

/// A look takes no longer, or the server is as good as away. It may have to wait in a pooler for others that migrate.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);

const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtextextended('claimlock.migrate', 0))";
const HISTORY_EXISTS: &str = "SELECT 1 FROM pg_catalog.pg_class c \
    JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
    WHERE n.nspname = 'claimlock' AND c.relname = 'schema_history'";
const CREATE_HISTORY: &str = "CREATE TABLE claimlock.schema_history \
    (version int PRIMARY KEY, name text NOT NULL, applied_on text NOT NULL, checksum text NOT NULL)";
const INSERT_HISTORY: &str = "INSERT INTO claimlock.schema_history (version, name, applied_on, checksum) \
    VALUES ($1, $2, to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS\"Z\"'), $3)";

/// Pause before a PostgreSQL that was away is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why the schema is not what this program needs.
#[derive(Debug, thiserror::Error)]
pub enum MigrateError {
    /// PostgreSQL cannot be reached, or is not ready: another try may do.
    #[error("the ledger cannot be reached: {0}")]
    Away(String),
    /// Some service of a newer version was here before.
    #[error(
        "the ledger's schema is at version {theirs}, and this claimlock knows none above {ours}: \
         run the version of claimlock that made it, or a newer one"
    )]
    Newer {
        /// The schema's version.
        theirs: i32,
        /// The newest one that this program has.
        ours: i32,
    },
    /// It is behind, and nobody said that it may be changed.
    #[error("the ledger's schema lacks {0}: run `claimlock migrate`, or leave out --no-migrate")]
    Behind(String),
    /// The user may not change the schema.
    #[error(
        "this user may not change the ledger's schema ({0}): run `claimlock migrate` as one who may create \
         schemas in this database"
    )]
    NotAllowed(String),
    /// The database refuses us: a wrong password, or no such database.
    #[error("the ledger refuses this user: {0}")]
    Refused(String),
    /// A migration failed, or was changed since it was applied.
    #[error("the ledger's schema cannot be changed: {0}")]
    Failed(String),
}

impl MigrateError {
    /// By SQLSTATE (PostgreSQL's documentation, appendix A).
    fn from_driver(error: &Error) -> Self {
        let message = describe(error);
        let Some(state) = error.code() else {
            // The driver says so itself, and asks no further.
            return if message.contains("password missing") {
                Self::Refused("it has to give a password, and none is set".to_owned())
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

/// What a migration came to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Migrated {
    /// The names of those that were applied now.
    pub applied: Vec<String>,
    /// What PostgreSQL remarked.
    pub notices: Vec<String>,
}

/// The schema in a database, as far as it is a matter of migrations. Holds no connection.
#[derive(Clone, Debug)]
pub struct Schema {
    connector: Arc<Connector>,
    connect_timeout: Duration,
}

impl Schema {
    /// That of a ledger.
    ///
    /// # Errors
    ///
    /// Where the URL is none, or names files that cannot be used.
    pub fn at(settings: &LedgerSettings) -> Result<Self, BadLedgerUrl> {
        let connector = Arc::new(Connector::of(settings)?);
        Ok(Self::of(connector, settings.timeout))
    }

    pub(super) fn of(connector: Arc<Connector>, timeout: Duration) -> Self {
        Self {
            connect_timeout: attempt_timeout(timeout, &connector),
            connector,
        }
    }

    /// Applies what is missing; nothing where nothing is, which needs no right to change anything.
    ///
    /// # Errors
    ///
    /// Where it cannot, or where the schema is newer than this program.
    pub async fn migrate(&self) -> Result<Migrated, MigrateError> {
        let notices = Arc::new(Mutex::new(Vec::new()));
        let connected = self.connect(notices.clone()).await?;
        if missing(&connected.client).await?.is_empty() {
            return Ok(Migrated::default());
        }
        // What fails is rolled back with the connection.
        let applied = apply_missing(&connected.client).await?;
        // What is remarked comes before the answer.
        let notices = std::mem::take(
            &mut *notices
                .lock()
                .expect("nothing panics while it holds a text"),
        );
        Ok(Migrated {
            applied: applied.iter().map(ToString::to_string).collect(),
            notices,
        })
    }

    /// Whether the schema is what this program needs.
    ///
    /// # Errors
    ///
    /// Where it is not.
    pub async fn is_migrated(&self) -> Result<(), MigrateError> {
        let connected = self.connect(Arc::default()).await?;
        require_up_to_date(&missing(&connected.client).await?).map(drop)
    }

    /// Brings the schema to what is needed, or looks whether it is that.
    ///
    /// # Errors
    ///
    /// Where it is not, and cannot be made so now.
    pub async fn prepare(&self, may_migrate: bool) -> Result<(), MigrateError> {
        if !may_migrate {
            return self.is_migrated().await;
        }
        let migrated = self.migrate().await?;
        for name in migrated.applied {
            tracing::info!(migration = name, "changed the ledger's schema");
        }
        for notice in migrated.notices {
            tracing::warn!("{notice}");
        }
        Ok(())
    }

    /// The same, as soon as PostgreSQL can be asked.
    ///
    /// # Errors
    ///
    /// Where waiting does not help.
    pub async fn prepare_with_retry(&self, may_migrate: bool) -> Result<(), MigrateError> {
        let mut message = String::new();
        loop {
            match self.prepare(may_migrate).await {
                Err(MigrateError::Away(cause)) => {
                    if message != cause {
                        tracing::warn!(cause, "the ledger cannot be reached: trying again");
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
            notices
                .lock()
                .expect("nothing panics while it holds a text")
                .push(notice);
        });
        match tokio::time::timeout(self.connect_timeout, connecting).await {
            Ok(connected) => connected.map_err(|error| MigrateError::from_driver(&error)),
            Err(_) => Err(MigrateError::Away("no answer in time".to_owned())),
        }
    }
}

/// The number of the newest, where none is missing.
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

/// Those that have not been applied, in their order.
pub(super) async fn missing(client: &Client) -> Result<Vec<Migration>, MigrateError> {
    let applied = match tokio::time::timeout(HISTORY_TIMEOUT, applied(client)).await {
        Ok(applied) => applied.map_err(|error| MigrateError::from_driver(&error))?,
        Err(_) => return Err(MigrateError::Away("no answer in time".to_owned())),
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
                "V{version}__{name} is not what this claimlock has under that number"
            )));
        }
    }
    known.retain(|migration| {
        let version = migration.version;
        !applied.iter().any(|(applied, _, _)| *applied == version)
    });
    Ok(known)
}

/// Number, name and checksum of what has been applied, in order.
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

/// Applies what is missing, all of it or nothing.
async fn apply_missing(client: &Client) -> Result<Vec<Migration>, MigrateError> {
    run(client, "BEGIN ISOLATION LEVEL READ COMMITTED").await?;
    run(client, LOCK).await?;
    // Another service may have been faster.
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

/// Where it is kept what was applied, which is in the schema itself.
async fn create_history_table(client: &Client) -> Result<(), MigrateError> {
    // Who may not create schemas can still use one that is there.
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
