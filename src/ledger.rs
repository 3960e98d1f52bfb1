//! The PostgreSQL ledger: the source of truth for claims, if configured.

mod admin;
mod claims;
mod contention;
mod data_loss;
mod encoded;
mod error;
mod fast_path;
mod gate;
mod group_commit;
mod health;
mod identity;
mod incarnation;
mod key_mutex;
mod metadata;
pub(crate) mod migrate;
pub(crate) mod migration;
mod pool;
mod query;
mod recovery;
pub(crate) mod replication;
mod row;
mod statement;
mod sweep;
mod timeline;
mod uncertain;

use crate::metrics::{Metrics, StatementMetrics};
use claimlock_common::postgres::connector::{BadLedgerUrl, Connector};
use claimlock_common::trace::{Database, System};
use claimlock_domain::clock::Clock;
use claimlock_domain::duration::Millis;
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::failure::{Cause, Failure, Tier};
use claimlock_domain::limits::MaxRetention;
pub(crate) use gate::Gate;
use group_commit::Queue;
pub use health::HEALTH_CHECK_INTERVAL;
pub(crate) use identity::Identity;
use incarnation::Pin;
use key_mutex::KeyMutex;
pub(crate) use migrate::Migrated;
pub use migrate::{MigrateError, Schema};
use pool::Pool;
use replication::Replication;
use statement::StatementKind;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
pub(crate) use timeline::Timeline;
use tokio::sync::watch;

/// Connection and retention settings of a `Ledger`.
#[derive(Clone)]
pub struct LedgerSettings {
    /// `postgres://user@host/database`. May contain a password.
    pub url: String,
    /// Overrides the password in the URL.
    pub password: Option<String>,
    /// Number of connections for client requests.
    pub connections: u32,
    /// Request timeout.
    pub timeout: Duration,
    /// Retention of spent tokens.
    pub memory: Millis,
    /// Maximum retention of an idempotency key.
    pub max_retention: MaxRetention,
}

impl LedgerSettings {
    pub(crate) fn connector(&self) -> Result<Connector, BadLedgerUrl> {
        Connector::new(&self.url, self.password.as_deref(), self.timeout)
    }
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

/// A handle to the claims that all instances share in PostgreSQL. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Ledger(Arc<Inner>, Pin);

struct Inner {
    connector: Arc<Connector>,
    /// Connections for client requests.
    pool: Pool,
    /// Requests waiting for a group commit.
    queue: Queue,
    /// Separate, so that background work does not queue behind client requests.
    background_pool: Pool,
    clock: Arc<Clock>,
    /// The highest epoch seen in a reply.
    epoch: AtomicI64,
    /// Result of the last health check; `true` before the first.
    up: AtomicBool,
    identity: watch::Sender<Option<Identity>>,
    /// Whether a connection was read-only since the last health check began.
    saw_read_only: AtomicBool,
    is_cached: AtomicBool,
    guard: OnceLock<timeline::FailoverGuard>,
    gate: watch::Sender<Gate>,
    /// Set by [`Ledger::require_confirmation`].
    selected_by: OnceLock<Vec<&'static str>>,
    replication: Replication,
    database: Database,
    settings: LedgerSettings,
    encryptor: Encryptor,
    metrics: Metrics,
    key_mutex: KeyMutex,
    /// Indexed by `StatementKind`.
    statement_metrics: Vec<StatementMetrics>,
}

impl fmt::Debug for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ledger")
            .field("settings", &self.0.settings)
            .finish_non_exhaustive()
    }
}

/// One for health checks and one for the sweep.
pub(crate) const BACKGROUND_CONNECTIONS: u32 = 2;
/// Retry delay suggested to clients when the ledger is unavailable.
const RETRY_AFTER: Duration = Duration::from_millis(500);

impl Ledger {
    /// Creates a ledger and connects in the background.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid or refers to unusable TLS files.
    pub(crate) fn open(
        settings: LedgerSettings,
        encryptor: Encryptor,
        metrics: Metrics,
    ) -> Result<Self, BadLedgerUrl> {
        let connector = settings.connector()?;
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
        let inner = Inner {
            pool: pool(settings.connections),
            queue: Queue::default(),
            background_pool: pool(BACKGROUND_CONNECTIONS),
            connector,
            clock,
            epoch: AtomicI64::new(0),
            up: AtomicBool::new(true),
            identity: watch::Sender::new(None),
            saw_read_only: AtomicBool::new(false),
            is_cached: AtomicBool::new(true),
            guard: OnceLock::new(),
            gate: watch::Sender::new(Gate::Open),
            selected_by: OnceLock::new(),
            replication: Replication::default(),
            database,
            encryptor,
            key_mutex: KeyMutex::default(),
            statement_metrics: metrics.statements(StatementKind::ALL.map(StatementKind::name)),
            metrics,
            settings,
        };
        Ok(Self(Arc::new(inner), Pin(None)))
    }

    /// A handle for checking and migrating the schema.
    pub(crate) fn schema(&self) -> Schema {
        Schema::of(self.0.connector.clone())
    }

    /// The request timeout.
    pub(crate) fn timeout(&self) -> Duration {
        self.0.settings.timeout
    }

    /// Whether the last health check succeeded; `true` before the first.
    pub(crate) fn seems_up(&self) -> bool {
        self.0.up.load(Ordering::Relaxed)
    }

    /// The highest epoch seen. Forgetting a key raises the epoch, which invalidates older cache
    /// entries.
    pub(crate) fn epoch(&self) -> i64 {
        self.0.epoch.load(Ordering::Relaxed)
    }

    /// Sets whether this instance caches the ledger's claims in Redis.
    pub(crate) fn set_cached(&self, is_cached: bool) {
        self.0.is_cached.store(is_cached, Ordering::Relaxed);
    }

    pub(crate) fn is_cached(&self) -> bool {
        self.0.is_cached.load(Ordering::Relaxed)
    }

    pub(crate) fn token_retention(&self) -> Millis {
        self.0.settings.memory
    }

    pub(crate) fn count_data_loss(&self) {
        self.0.metrics.replication().ledger_data_lost();
    }

    /// The highest fencing token a valid receipt can contain. Waits for the first connection,
    /// because the bound depends on the PostgreSQL clock.
    pub(crate) async fn highest_fencing_token(&self, deadline: Instant) -> Result<i64, Failure> {
        self.0.pool.get(deadline).await.map_err(unavailable)?;
        Ok(self.0.clock.highest_possible_fence())
    }

    fn observe_epoch(&self, epoch: i64) {
        self.0.epoch.fetch_max(epoch, Ordering::Relaxed);
    }

    /// Records a fencing token granted through this instance.
    pub(in crate::ledger) fn saw_fence(&self, fence: i64) {
        self.0.clock.saw_fence(fence);
    }

    pub(in crate::ledger) fn encryptor(&self) -> &Encryptor {
        &self.0.encryptor
    }

    fn key_mutex(&self) -> &KeyMutex {
        &self.0.key_mutex
    }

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
