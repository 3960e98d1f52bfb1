//! Redis: keys, scripts, replies, pool, clock and the embedded server. The only place for `redis` and `bb8`.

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

/// How a store is reached and what it remembers.
#[derive(Clone, Debug)]
pub struct StoreSettings {
    /// How many multiplexed connections to hold.
    pub connections: u32,
    /// How many calls that come at once are run as one.
    pub calls_at_once: usize,
    /// How long a call may take.
    pub timeout: Duration,
    /// How long spent tokens, and the last fencing token of a lock, are remembered.
    pub memory: Millis,
    /// The longest that a key is remembered.
    pub max_retention: MaxRetention,
}

/// All state, in one Redis. Cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<StoreInner>);

/// A Redis, and what is known of it.
pub struct StoreInner {
    connector: Connector,
    pool: Pool,
    /// Names this process to scripts, which wake it by it.
    instance_id: InstanceId,
    clock: Arc<Clock>,
    database: Database,
    settings: StoreSettings,
    metrics: Metrics,
    /// Each at its script's number.
    script_metrics: Vec<ScriptMetrics>,
    /// No look found Redis away that was the last one.
    up: AtomicBool,
    /// What must not lie in Redis for everybody to read.
    encryptor: Encryptor,
    /// Redis answered, but would not take a call: its memory is full, say.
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

/// Pause before a call that Redis was not ready for is sent again.
const NOT_READY_BACKOFF: Duration = Duration::from_millis(10);
/// When it may be worth asking again after the store could not be asked.
const RETRY_AFTER: Duration = Duration::from_millis(500);

impl Store {
    /// A store that is reached by a URL at least. Connects in the background.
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

    /// How long a call may take.
    pub fn timeout(&self) -> Duration {
        self.settings.timeout
    }

    /// What seals and opens what is stored.
    pub fn encryptor(&self) -> &Encryptor {
        &self.encryptor
    }

    /// The highest fencing token that a receipt can name. Waits for the first connection, before which nothing is known.
    pub async fn highest_fencing_token(&self, deadline: Instant) -> Result<i64, Failure> {
        self.pool.get(deadline).await.map_err(unavailable)?;
        Ok(self.clock.highest_possible_fence())
    }

    /// Runs a script until it answers or the limit has passed. It is sent more than once where a connection broke, unless a
    /// repeat would get another answer, or where Redis was not ready.
    async fn run(
        &self,
        script: &'static Lua,
        keys: &[String],
        deadline: Instant,
        arguments: impl Fn(&mut Arguments),
    ) -> Result<Reply, Failure> {
        // A refusal's own time says more of Redis's clock than the shared estimate, which other replies move.
        let mut corrected = None;
        loop {
            // What the script is given is about now, so it is made once there is a connection.
            let conn = self.pool.get(deadline).await.map_err(unavailable)?;
            let mut packed = Arguments::new();
            packed
                .arg(corrected.unwrap_or_else(|| self.clock.not_after(deadline)))
                .arg(self.clock.highest_fence())
                .arg(self.settings.memory.get());
            arguments(&mut packed);

            let sent = Instant::now();
            let sending = trace::sending(&self.database, scripts::NAMES[script.index]);
            let response = conn.batcher.submit(Call {
                script,
                keys: keys.to_vec(),
                arguments: packed,
                deadline,
            });
            let response = tokio::time::timeout_at(deadline.into(), response).await;
            self.script_metrics[script.index].took(sent.elapsed());
            let Ok(Ok(response)) = response else {
                sending.failed(None, "timeout");
                return Err(unavailable("no answer in time"));
            };
            match response {
                Ok(value) => {
                    drop(sending);
                    let reply = Reply::parse(value)?;
                    let received = Instant::now();
                    self.clock.observe(sent, received, reply.now);
                    if reply.kind != "late" {
                        return Ok(reply);
                    }
                    // Redis's clock had been set forward, or the call lay about: then the limit ends this.
                    corrected = Some(clock::after(reply.now, received, deadline));
                }
                Err(error) => {
                    sending.failed(error.code(), "connection_broken");
                    drop(sending);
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

    /// Gets ready to send again what failed, or gives up.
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

/// What is told of the server in traces.
fn database(info: &ConnectionInfo) -> Database {
    Database {
        system: System::Redis,
        namespace: info.redis_settings().db().to_string(),
    }
}

enum Recovery {
    /// The connection broke, or leads to the wrong server.
    Reconnect,
    /// Redis is loading, failing over, busy with somebody's script, or forgot ours again just after it was loaded.
    WaitAndRetry,
    /// Redis will not take the call: it is out of memory, may not write, or refuses us.
    GiveUp,
    /// It is not for a service without a ledger to change it.
    Refused,
    /// A script failed, or the key holds what is not ours.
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

/// It became a replica. What it is asked without writing it answers all the same.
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
