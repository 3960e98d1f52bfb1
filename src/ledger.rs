//! PostgreSQL, where it decides: connections, statements and their answers. The only place for SQL.

mod admin;
mod claims;
mod connector;
mod contention;
pub mod doctor;
mod error;
mod group_commit;
mod health;
mod key_mutex;
mod metadata;
mod migrate;
mod migration;
mod pool;
mod query;
mod row;
mod statement;
mod sweep;
mod tls;

use crate::domain::clock::Clock;
use crate::domain::duration::Millis;
use crate::domain::encryption::Encryptor;
use crate::domain::failure::{Cause, Failure, Tier};
use crate::domain::limits::MaxRetention;
use crate::metrics::{Metrics, StatementMetrics};
use crate::trace::{Database, System};
pub use connector::BadLedgerUrl;
use connector::Connector;
use group_commit::Queue;
pub use health::HEALTH_CHECK_INTERVAL;
use key_mutex::KeyMutex;
pub use migrate::{MigrateError, Migrated, Schema};
use pool::Pool;
use statement::StatementKind;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

/// How a ledger is reached and what it remembers.
#[derive(Clone)]
pub struct LedgerSettings {
    /// Where it is: `postgres://user@host/database`. May hold a password.
    pub url: String,
    /// A password that counts before the one in the URL.
    pub password: Option<String>,
    /// How many connections to hold for calls.
    pub connections: u32,
    /// How long a call may take.
    pub timeout: Duration,
    /// How long spent tokens are remembered.
    pub memory: Millis,
    /// The longest that a key is remembered.
    pub max_retention: MaxRetention,
}

impl fmt::Debug for LedgerSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LedgerSettings")
            .field("connections", &self.connections)
            .field("timeout", &self.timeout)
            .field("memory", &self.memory)
            .field("max_retention", &self.max_retention)
            .finish_non_exhaustive()
    }
}

/// The claims of all services, in one PostgreSQL. Cheap to clone.
#[derive(Clone)]
pub struct Ledger(Arc<Inner>);

struct Inner {
    connector: Arc<Connector>,
    /// For calls.
    pool: Pool,
    /// Calls that wait for a connection.
    queue: Queue,
    /// For what the service does for itself, which is not to wait for calls.
    background_pool: Pool,
    clock: Arc<Clock>,
    /// The highest that an answer carried.
    epoch: AtomicI64,
    /// No look found it away that was the last one.
    up: AtomicBool,
    database: Database,
    settings: LedgerSettings,
    encryptor: Encryptor,
    metrics: Metrics,
    key_mutex: KeyMutex,
    /// Each at its number.
    statement_metrics: Vec<StatementMetrics>,
}

impl fmt::Debug for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ledger")
            .field("settings", &self.0.settings)
            .finish_non_exhaustive()
    }
}

/// One for looking, one for sweeping.
const BACKGROUND_CONNECTIONS: u32 = 2;
/// When it may be worth asking again after the ledger could not be asked.
const RETRY_AFTER: Duration = Duration::from_millis(500);

impl Ledger {
    /// A ledger at a URL. Connects in the background.
    ///
    /// # Errors
    ///
    /// Where the URL is none, or names files that cannot be used.
    pub fn open(
        settings: LedgerSettings,
        encryptor: Encryptor,
        metrics: Metrics,
    ) -> Result<Self, BadLedgerUrl> {
        let connector = Connector::of(&settings)?;
        let database = Database {
            system: System::PostgreSql,
            namespace: connector.database(),
        };
        let connector = Arc::new(connector);
        let clock = Arc::new(Clock::new());
        let pool = |connections| {
            Pool::new(
                connector.clone(),
                clock.clone(),
                connections,
                settings.timeout,
            )
        };
        Ok(Self(Arc::new(Inner {
            pool: pool(settings.connections),
            queue: Queue::default(),
            background_pool: pool(BACKGROUND_CONNECTIONS),
            connector,
            clock,
            epoch: AtomicI64::new(0),
            up: AtomicBool::new(true),
            database,
            encryptor,
            key_mutex: KeyMutex::default(),
            statement_metrics: metrics.statements(StatementKind::ALL.map(StatementKind::name)),
            metrics,
            settings,
        })))
    }

    /// Its schema.
    pub fn schema(&self) -> Schema {
        Schema::of(self.0.connector.clone(), self.0.settings.timeout)
    }

    /// How long a call may take.
    pub fn timeout(&self) -> Duration {
        self.0.settings.timeout
    }

    /// Whether PostgreSQL answered when it was looked at last, if it was.
    pub fn seems_up(&self) -> bool {
        self.0.up.load(Ordering::Relaxed)
    }

    /// The highest epoch seen. Forgetting a key raises it, so a copy that is older may be of what was forgotten.
    pub fn epoch(&self) -> i64 {
        self.0.epoch.load(Ordering::Relaxed)
    }

    /// The highest fencing token that a receipt can name. Waits for the first connection, before which nothing is known.
    pub async fn highest_fencing_token(&self, deadline: Instant) -> Result<i64, Failure> {
        self.0.pool.get(deadline).await.map_err(unavailable)?;
        Ok(self.0.clock.highest_possible_fence())
    }

    /// An answer carried this epoch.
    fn observe_epoch(&self, epoch: i64) {
        self.0.epoch.fetch_max(epoch, Ordering::Relaxed);
    }

    /// A grant of this service's carried this fencing token.
    pub(in crate::ledger) fn saw_fence(&self, fence: i64) {
        self.0.clock.saw_fence(fence);
    }

    /// What seals and opens what is stored.
    pub(in crate::ledger) fn encryptor(&self) -> &Encryptor {
        &self.0.encryptor
    }

    /// Whose turn it is to ask about a key.
    fn key_mutex(&self) -> &KeyMutex {
        &self.0.key_mutex
    }

    /// What this ledger runs with.
    pub(in crate::ledger) fn settings(&self) -> &LedgerSettings {
        &self.0.settings
    }
}

fn unavailable(cause: impl fmt::Display) -> Failure {
    Failure::StoreUnavailable {
        tier: Tier::Ledger,
        retry_after: RETRY_AFTER,
        cause: Cause::new(cause),
    }
}

#[deprecated(note = "renamed to `HEALTH_CHECK_INTERVAL`")]
#[doc(hidden)]
pub use HEALTH_CHECK_INTERVAL as WATCHED_EVERY;
