//! The Redis store and the embedded server. Only this module may use `redis` and `bb8`.

mod activity;
mod arguments;
pub(crate) mod assembly;
mod batch;
mod cache;
pub(crate) mod capabilities;
mod claims;
pub(crate) mod commands;
pub(crate) mod connector;
mod data_loss;
pub(crate) mod embedded;
mod errors;
mod eviction;
#[cfg(any(fuzzing, test))]
#[allow(unreachable_pub, reason = "exported only to the fuzzers")]
pub(crate) mod fuzzing;
pub(crate) mod health;
mod history;
pub(crate) mod keys;
mod leases;
mod liveness;
mod lock_store;
mod lock_traces;
mod lock_views;
mod locks;
mod marker;
mod memory;
pub(crate) mod pool;
mod quorum;
pub(crate) mod replication;
mod reply;
mod retry;
mod scan;
mod scripts;
pub(crate) mod sharding;
pub(crate) mod topology;
mod transfer;
mod uncertain;
mod wakeups;
pub(crate) mod warnings;

use crate::metrics::{Metrics, ScriptMetrics};
pub(crate) use activity::Activity;
pub(crate) use cache::ExpiredHolder;
pub(crate) use cache::{CacheLookup, CacheSubscribers};
use claimlock_common::trace::{Database, System};
use claimlock_domain::data_loss::KnownLosses;
use claimlock_domain::duration::Millis;
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::failure::{Cause, CauseKind, Failure, Tier};
use claimlock_domain::limits::MaxRetention;
pub(crate) use claims::trace_ended;
use connector::Connector;
pub(crate) use connector::{BadUrl, ConnectOptions};
pub(crate) use history::{PauseCount, Protection};
use keys::InstanceId;
pub(crate) use leases::{LeaseStatus, StreamRequest};
pub(crate) use lock_store::LockStore;
pub(crate) use locks::{Attempt, QueuePolicy, QueuePosition, QueueUpdate, Waiter};
pub(crate) use quorum::{MemberState, Quorum, member_name};
use redis::ConnectionInfo;
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use topology::Topology;
pub(crate) use wakeups::WakeUp;

/// Connection and retention settings of a [`Store`].
#[derive(Clone, Debug)]
pub(crate) struct StoreSettings {
    /// Number of multiplexed connections per primary.
    pub connections: u32,
    /// Maximum number of concurrent script calls per batch.
    pub batch_size: usize,
    /// Request timeout.
    pub timeout: Duration,
    /// Retention of spent tokens and of a lock's last fencing token.
    pub memory: Millis,
    /// Maximum retention of an idempotency key.
    pub max_retention: MaxRetention,
}

/// A handle to the claims and locks in Redis. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Store(Arc<StoreInner>);

/// State shared by the clones of a [`Store`].
pub(crate) struct StoreInner {
    pub(crate) topology: Arc<Topology>,
    _discovery: AbortOnDropHandle<()>,
    /// Scripts address wake-ups to this ID.
    instance_id: InstanceId,
    activity: activity::Counters,
    /// The highest fencing token granted through this instance, on any primary.
    highest_fence: AtomicI64,
    database: Database,
    settings: StoreSettings,
    metrics: Metrics,
    /// Indexed by `Lua::index`.
    script_metrics: Vec<ScriptMetrics>,
    /// Whether the last health check found Redis usable as a cache; `true` before the first.
    up: AtomicBool,
    failed_checks: AtomicU64,
    /// Whether a primary that may evict keys is unhealthy and grants nothing.
    is_strict: AtomicBool,
    /// Whether a primary that is known to evict keys grants nothing new, but stays healthy.
    refuses_evictable_grants: AtomicBool,
    /// Whether the operator vouches for an eviction policy that Redis does not report.
    assumes_noeviction: AtomicBool,
    /// Whether a ledger has the claims.
    is_cache: AtomicBool,
    pub(crate) losses: watch::Sender<KnownLosses>,
    history: history::History,
    /// The cap on the lifetime of the ledger's cache entries.
    cache_ttl: OnceLock<Millis>,
    /// When Redis last deferred a call, for example because its slot was migrating.
    last_deferral: Mutex<Option<Instant>>,
    encryptor: Encryptor,
}

impl Deref for Store {
    type Target = StoreInner;

    fn deref(&self) -> &StoreInner {
        &self.0
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// Documented for log filters, so it is independent of the module path.
const WATCH_LOG_TARGET: &str = "claimlock::store::watch";
/// Retry delay suggested to clients when Redis is unavailable.
const RETRY_AFTER: Duration = Duration::from_millis(500);

impl Store {
    /// Creates a store and connects in the background.
    pub(crate) fn open(
        options: impl Into<ConnectOptions>,
        settings: StoreSettings,
        encryptor: Encryptor,
        metrics: Metrics,
    ) -> Result<Self, BadUrl> {
        Self::open_with_script_metrics(
            options.into(),
            settings,
            encryptor,
            metrics.clone(),
            &metrics,
        )
    }

    fn open_with_script_metrics(
        options: ConnectOptions,
        settings: StoreSettings,
        encryptor: Encryptor,
        metrics: Metrics,
        script_metrics: &Metrics,
    ) -> Result<Self, BadUrl> {
        let connector = Connector::new(options)?;
        scripts::prepare();
        let database = database(connector.info());
        let (topology, discovery) = Topology::open(connector, settings.clone(), metrics.clone());
        Ok(Self(Arc::new(StoreInner {
            database,
            topology,
            _discovery: discovery,
            instance_id: InstanceId::new(),
            activity: activity::Counters::default(),
            highest_fence: AtomicI64::new(0),
            settings,
            script_metrics: script_metrics.scripts(scripts::NAMES.iter().copied()),
            metrics,
            up: AtomicBool::new(true),
            failed_checks: AtomicU64::new(0),
            is_strict: AtomicBool::new(false),
            refuses_evictable_grants: AtomicBool::new(false),
            assumes_noeviction: AtomicBool::new(false),
            is_cache: AtomicBool::new(false),
            losses: watch::Sender::default(),
            history: history::History::default(),
            cache_ttl: OnceLock::new(),
            last_deferral: Mutex::default(),
            encryptor,
        })))
    }

    /// Refuses to grant claims and locks on a primary that may evict keys.
    pub(crate) fn require_noeviction(&self) {
        self.is_strict.store(true, Ordering::Relaxed);
    }

    /// Treats an unreadable eviction policy as `noeviction`. Call it before [`Store::watch`].
    pub(crate) fn assume_noeviction(&self) {
        self.assumes_noeviction.store(true, Ordering::Relaxed);
    }

    /// Declares that a loss of this Redis loses no claims.
    pub(crate) fn use_as_cache(&self) {
        self.is_cache.store(true, Ordering::Relaxed);
    }

    /// Caps the lifetime of the ledger's cache entries. Only the first call has an effect.
    pub(crate) fn set_cache_ttl(&self, ttl: Millis) {
        self.cache_ttl.get_or_init(|| ttl);
    }

    /// The request timeout.
    pub(crate) fn timeout(&self) -> Duration {
        self.settings.timeout
    }

    /// The encryptor for data at rest.
    pub(crate) fn encryptor(&self) -> &Encryptor {
        &self.encryptor
    }

    /// The highest fencing token a valid receipt can contain. Waits for the first connection,
    /// because the bound depends on the Redis clock.
    pub(crate) async fn highest_fencing_token(&self, deadline: Instant) -> Result<i64, Failure> {
        let server = self.topology.wait_for_server(deadline).await;
        let server = server.ok_or_else(|| unavailable("timed out waiting for a connection"))?;
        let seen = self.highest_fence.load(Ordering::Relaxed);
        Ok(server.clock.highest_possible_fence().max(seen))
    }

    fn saw_fence(&self, fence: i64) {
        self.highest_fence.fetch_max(fence, Ordering::Relaxed);
    }
}

/// Database attributes for trace spans.
fn database(info: &ConnectionInfo) -> Database {
    Database {
        system: System::Redis,
        namespace: info.redis_settings().db().to_string(),
    }
}

fn unavailable(cause: impl fmt::Display) -> Failure {
    unavailable_because(CauseKind::Other, cause)
}

fn unavailable_because(kind: CauseKind, cause: impl fmt::Display) -> Failure {
    Failure::StoreUnavailable {
        tier: Tier::Redis,
        retry_after: RETRY_AFTER,
        cause: Cause::of_kind(kind, cause),
    }
}
