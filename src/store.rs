//! The Redis store and the embedded server. Only this module may use `redis` and `bb8`.

mod arguments;
mod batch;
mod cache;
mod claims;
mod connector;
pub mod doctor;
pub mod embedded;
#[cfg(any(fuzzing, test))]
pub mod fuzzing;
mod health;
mod keys;
mod leases;
mod liveness;
mod locks;
mod pool;
mod preprocess;
mod reply;
mod scan;
mod scripts;
mod wakeups;

use crate::domain::clock::{self, Clock};
use crate::domain::duration::Millis;
use crate::domain::encryption::Encryptor;
use crate::domain::failure::{Cause, Failure, Tier};
use crate::domain::limits::MaxRetention;
use crate::metrics::{Metrics, ScriptMetrics};
use crate::trace::{self, Database, System};
use arguments::Arguments;
use batch::Call;
pub use cache::{CacheLookup, CacheSubscribers};
use connector::Connector;
pub use connector::{BadUrl, ConnectOptions};
pub use leases::{LeaseStatus, StreamRequest};
pub use locks::{Attempt, QueuePolicy, QueuePosition, QueueUpdate, Waiter};
use pool::{Connection, Pool};
pub use preprocess::{optimize_script, wrap_for_batching};
use redis::{ConnectionInfo, ErrorKind, RedisError, ServerErrorKind};
use reply::Reply;
use scripts::{Lua, Retry};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use wakeups::InstanceId;
pub use wakeups::WakeUp;

/// Connection and retention settings of a [`Store`].
#[derive(Clone, Debug)]
pub struct StoreSettings {
    /// Number of multiplexed connections.
    pub connections: u32,
    /// Maximum number of concurrent script calls per batch.
    pub calls_at_once: usize,
    /// Request timeout.
    pub timeout: Duration,
    /// Retention of spent tokens and of a lock's last fencing token.
    pub memory: Millis,
    /// Maximum retention of an idempotency key.
    pub max_retention: MaxRetention,
}

/// A handle to the claims and locks in one Redis server. Cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<StoreInner>);

/// State shared by the clones of a [`Store`].
pub struct StoreInner {
    connector: Connector,
    pool: Pool,
    /// Scripts address wake-ups to this ID.
    instance_id: InstanceId,
    clock: Arc<Clock>,
    database: Database,
    settings: StoreSettings,
    metrics: Metrics,
    /// Indexed by `Lua::index`.
    script_metrics: Vec<ScriptMetrics>,
    /// Result of the last health check; `true` before the first.
    up: AtomicBool,
    encryptor: Encryptor,
    /// Redis is reachable but rejected a call, for example because it is out of memory.
    rejects_writes: AtomicBool,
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

/// Delay before retrying after a transient Redis error.
const NOT_READY_BACKOFF: Duration = Duration::from_millis(10);
/// Retry delay suggested to clients when Redis is unavailable.
const RETRY_AFTER: Duration = Duration::from_millis(500);

impl Store {
    /// Creates a store and connects in the background.
    pub fn open(
        options: impl Into<ConnectOptions>,
        settings: StoreSettings,
        encryptor: Encryptor,
        metrics: Metrics,
    ) -> Result<Self, BadUrl> {
        let connector = Connector::new(options.into())?;
        scripts::prepare();
        let clock = Arc::new(Clock::new());
        let database = database(connector.info());
        let pool = Pool::new(connector.clone(), clock.clone(), &settings);
        Ok(Self(Arc::new(StoreInner {
            database,
            pool,
            connector,
            instance_id: InstanceId::new(),
            clock,
            settings,
            script_metrics: metrics.scripts(scripts::NAMES.iter().copied()),
            metrics,
            up: AtomicBool::new(true),
            encryptor,
            rejects_writes: AtomicBool::default(),
        })))
    }

    /// The request timeout.
    pub fn timeout(&self) -> Duration {
        self.settings.timeout
    }

    /// The encryptor for data at rest.
    pub fn encryptor(&self) -> &Encryptor {
        &self.encryptor
    }

    /// The highest fencing token a valid receipt can contain. Waits for the first connection,
    /// because the bound depends on the Redis clock.
    pub async fn highest_fencing_token(&self, deadline: Instant) -> Result<i64, Failure> {
        self.pool.get(deadline).await.map_err(unavailable)?;
        Ok(self.clock.highest_possible_fence())
    }

    /// Runs a script, retrying transient errors until the deadline. After a lost connection, only
    /// scripts marked `Retry::Safe` are retried.
    async fn run(
        &self,
        script: &'static Lua,
        keys: &[String],
        deadline: Instant,
        arguments: impl Fn(&mut Arguments),
    ) -> Result<Reply, Failure> {
        // After a `late` reply, use that reply's timestamp: it is more reliable than the shared
        // clock estimate, which other replies also update.
        let mut corrected = None;
        loop {
            // The arguments depend on the clock estimate, so build them after connecting.
            let conn = self.pool.get(deadline).await.map_err(unavailable)?;
            let mut packed = Arguments::new();
            packed
                .arg(corrected.unwrap_or_else(|| self.clock.not_after(deadline)))
                .arg(self.clock.highest_fence())
                .arg(self.settings.memory.get());
            arguments(&mut packed);

            let sent = Instant::now();
            let span = trace::db_span(&self.database, scripts::NAMES[script.index]);
            let response = conn.batcher.submit(Call {
                script,
                keys: keys.to_vec(),
                arguments: packed,
                deadline,
            });
            let response = tokio::time::timeout_at(deadline.into(), response).await;
            self.script_metrics[script.index].took(sent.elapsed());
            let Ok(Ok(response)) = response else {
                span.failed(None, "timeout");
                return Err(unavailable("timed out waiting for a response"));
            };
            match response {
                Ok(value) => {
                    drop(span);
                    let reply = Reply::parse(value)?;
                    let received = Instant::now();
                    self.clock.observe(sent, received, reply.now);
                    if reply.kind != "late" {
                        return Ok(reply);
                    }
                    // The Redis clock jumped forward or the call was delayed. The deadline bounds
                    // the retries.
                    corrected = Some(clock::after(reply.now, received, deadline));
                }
                Err(error) => {
                    span.failed(error.code(), "connection_broken");
                    drop(span);
                    let cannot_retry = script.retry == Retry::Unsafe;
                    if cannot_retry && matches!(recovery_for(&error), Recovery::Reconnect) {
                        conn.liveness.report(&error);
                        return Err(unavailable(&error));
                    }
                    self.recover(&error, &conn).await?;
                }
            }
        }
    }

    /// Prepares for a retry, or fails if the error is not retryable.
    async fn recover(&self, error: &RedisError, conn: &Connection) -> Result<(), Failure> {
        match recovery_for(error) {
            Recovery::Reconnect => {
                if is_read_only(error) {
                    self.rejects_writes.store(true, Ordering::Relaxed);
                }
                conn.liveness.report(error);
            }
            Recovery::WaitAndRetry => tokio::time::sleep(NOT_READY_BACKOFF).await,
            Recovery::GiveUp => {
                self.rejects_writes.store(true, Ordering::Relaxed);
                return Err(unavailable(error));
            }
            Recovery::Refused => return Err(unavailable(error)),
            Recovery::Internal => return Err(Failure::Defect(Cause::new(error))),
        }
        Ok(())
    }
}

/// Database attributes for trace spans.
fn database(info: &ConnectionInfo) -> Database {
    Database {
        system: System::Redis,
        namespace: info.redis_settings().db().to_string(),
    }
}

enum Recovery {
    /// The connection was lost or points to a replica.
    Reconnect,
    /// Redis is loading, failing over or running a slow script, or it dropped our script right
    /// after loading it.
    WaitAndRetry,
    /// Redis rejects the call: out of memory, writes disabled or permission denied.
    GiveUp,
    /// The claim belongs to a ledger, so an instance without one must not modify it.
    Refused,
    /// A script failed, or the key has the wrong type.
    Internal,
}

fn recovery_for(error: &RedisError) -> Recovery {
    match error.kind() {
        ErrorKind::Io => Recovery::Reconnect,
        ErrorKind::Server(
            ServerErrorKind::BusyLoading
            | ServerErrorKind::TryAgain
            | ServerErrorKind::MasterDown
            | ServerErrorKind::ClusterDown
            | ServerErrorKind::NoScript,
        ) => Recovery::WaitAndRetry,
        ErrorKind::Server(ServerErrorKind::ReadOnly) => Recovery::Reconnect,
        ErrorKind::Server(ServerErrorKind::ResponseError) => Recovery::Internal,
        _ if error.is_unrecoverable_error() => Recovery::Reconnect,
        _ => match error.code() {
            Some("BUSY") => Recovery::WaitAndRetry,
            Some("WRONGTYPE") => Recovery::Internal,
            Some("LEDGERED") => Recovery::Refused,
            _ => Recovery::GiveUp,
        },
    }
}

/// Whether the server has become a replica. Reads still succeed on one.
fn is_read_only(error: &RedisError) -> bool {
    error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly)
}

fn unavailable(cause: impl fmt::Display) -> Failure {
    Failure::StoreUnavailable {
        tier: Tier::Redis,
        retry_after: RETRY_AFTER,
        cause: Cause::new(cause),
    }
}

#[deprecated(note = "renamed to `StoreInner`")]
#[doc(hidden)]
pub type Reached = StoreInner;

#[deprecated(note = "renamed to `ConnectOptions`")]
#[doc(hidden)]
pub type Access = ConnectOptions;

#[deprecated(note = "renamed to `StreamRequest`")]
#[doc(hidden)]
pub type Asked = StreamRequest;

#[deprecated(note = "renamed to `QueuePosition`")]
#[doc(hidden)]
pub type InQueue = QueuePosition;

#[deprecated(note = "renamed to `QueueUpdate`")]
#[doc(hidden)]
pub type Turns = QueueUpdate;

#[deprecated(note = "renamed to `CacheSubscribers`")]
#[doc(hidden)]
pub type Concerned = CacheSubscribers;

#[deprecated(note = "renamed to `LeaseStatus`")]
#[doc(hidden)]
pub use LeaseStatus as Standing;

#[deprecated(note = "renamed to `QueuePolicy`")]
#[doc(hidden)]
pub use QueuePolicy as Patience;

#[deprecated(note = "renamed to `CacheLookup`")]
#[doc(hidden)]
pub use CacheLookup as Peek;

#[deprecated(note = "renamed to `optimize_script`")]
#[doc(hidden)]
pub use optimize_script as condense;

#[deprecated(note = "renamed to `wrap_for_batching`")]
#[doc(hidden)]
pub use wrap_for_batching as in_bunches;

impl Store {
    #[deprecated(note = "renamed to `encryptor`")]
    #[doc(hidden)]
    pub fn sealer(&self) -> &Encryptor {
        self.encryptor()
    }
}
