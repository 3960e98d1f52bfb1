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
use crate::domain::failure::{Cause, Failure, Tier};
use crate::domain::limits::MaxRetention;
use crate::domain::sealing::Sealer;
use crate::metrics::{Metrics, ScriptMetrics};
use crate::trace::{self, Database, System};
use arguments::Arguments;
use batch::Call;
pub use cache::{Concerned, Peek};
use connector::Door;
pub use connector::{Access, BadUrl};
pub use leases::{Asked, Standing};
pub use locks::{Attempt, InQueue, Patience, Turns, Waiter};
use pool::{Link, Pool};
pub use preprocess::{condense, in_bunches};
use redis::{ConnectionInfo, ErrorKind, RedisError, ServerErrorKind};
use reply::Reply;
use scripts::{Lua, Repeat};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use wakeups::ServiceId;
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
pub struct Store(Arc<Reached>);

/// A Redis, and what is known of it.
pub struct Reached {
    door: Door,
    pool: Pool,
    /// Names this process to scripts, which wake it by it.
    service: ServiceId,
    clock: Arc<Clock>,
    database: Database,
    settings: StoreSettings,
    metrics: Metrics,
    /// Each at its script's number.
    script_metrics: Vec<ScriptMetrics>,
    /// No look found Redis away that was the last one.
    up: AtomicBool,
    /// What must not lie in Redis for everybody to read.
    sealer: Sealer,
    /// Redis answered, but would not take a call: its memory is full, say.
    refuses: AtomicBool,
}

impl Deref for Store {
    type Target = Reached;

    fn deref(&self) -> &Reached {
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
const NOT_READY_PAUSE: Duration = Duration::from_millis(10);
/// When it may be worth asking again after the store could not be asked.
const RETRY_AFTER: Duration = Duration::from_millis(500);

impl Store {
    /// A store that is reached by a URL at least. Connects in the background.
    pub fn open(
        access: impl Into<Access>,
        settings: StoreSettings,
        sealer: Sealer,
        metrics: Metrics,
    ) -> Result<Self, BadUrl> {
        let door = Door::to(access.into())?;
        scripts::prepare();
        let clock = Arc::new(Clock::new());
        let database = database(door.info());
        let pool = Pool::new(door.clone(), clock.clone(), &settings);
        Ok(Self(Arc::new(Reached {
            database,
            pool,
            door,
            service: ServiceId::new(),
            clock,
            settings,
            script_metrics: metrics.scripts(scripts::NAMES.iter().copied()),
            metrics,
            up: AtomicBool::new(true),
            sealer,
            refuses: AtomicBool::default(),
        })))
    }

    /// How long a call may take.
    pub fn timeout(&self) -> Duration {
        self.settings.timeout
    }

    /// What seals and opens what is stored.
    pub fn sealer(&self) -> &Sealer {
        &self.sealer
    }

    /// The highest fencing token that a receipt can name. Waits for the first connection, before which nothing is known.
    pub async fn highest_fencing_token(&self, limit: Instant) -> Result<i64, Failure> {
        self.pool.link(limit).await.map_err(unavailable)?;
        Ok(self.clock.highest_possible_fence())
    }

    /// Runs a script until it answers or the limit has passed. It is sent more than once where a connection broke, unless a
    /// repeat would get another answer, or where Redis was not ready.
    async fn run(
        &self,
        script: &'static Lua,
        keys: &[String],
        limit: Instant,
        arguments: impl Fn(&mut Arguments),
    ) -> Result<Reply, Failure> {
        // A refusal's own time says more of Redis's clock than the shared estimate, which other replies move.
        let mut corrected = None;
        loop {
            // What the script is given is about now, so it is made once there is a connection.
            let link = self.pool.link(limit).await.map_err(unavailable)?;
            let mut given = Arguments::new();
            given
                .arg(corrected.unwrap_or_else(|| self.clock.not_after(limit)))
                .arg(self.clock.highest_fence())
                .arg(self.settings.memory.get());
            arguments(&mut given);

            let sent = Instant::now();
            let sending = trace::sending(&self.database, scripts::NAMES[script.number]);
            let answer = link.bunches.make(Call {
                script,
                keys: keys.to_vec(),
                arguments: given,
                limit,
            });
            let answer = tokio::time::timeout_at(limit.into(), answer).await;
            self.script_metrics[script.number].took(sent.elapsed());
            let Ok(Ok(answer)) = answer else {
                sending.failed(None, "timeout");
                return Err(unavailable("no answer in time"));
            };
            match answer {
                Ok(value) => {
                    drop(sending);
                    let reply = Reply::parse(value)?;
                    let received = Instant::now();
                    self.clock.observe(sent, received, reply.now);
                    if reply.kind != "late" {
                        return Ok(reply);
                    }
                    // Redis's clock had been set forward, or the call lay about: then the limit ends this.
                    corrected = Some(clock::after(reply.now, received, limit));
                }
                Err(error) => {
                    sending.failed(error.code(), "connection_broken");
                    drop(sending);
                    let lost_for_good = script.repeat == Repeat::Otherwise;
                    if lost_for_good && matches!(advice(&error), Advice::Reconnect) {
                        link.liveness.report(&error);
                        return Err(unavailable(&error));
                    }
                    self.recover(&error, &link).await?;
                }
            }
        }
    }

    /// Gets ready to send again what failed, or gives up.
    async fn recover(&self, error: &RedisError, link: &Link) -> Result<(), Failure> {
        match advice(error) {
            Advice::Reconnect => {
                if is_read_only(error) {
                    self.refuses.store(true, Ordering::Relaxed);
                }
                link.liveness.report(error);
            }
            Advice::WaitAndRepeat => tokio::time::sleep(NOT_READY_PAUSE).await,
            Advice::GiveUp => {
                self.refuses.store(true, Ordering::Relaxed);
                return Err(unavailable(error));
            }
            Advice::Refused => return Err(unavailable(error)),
            Advice::Defect => return Err(Failure::Defect(Cause::new(error))),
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

enum Advice {
    /// The connection broke, or leads to the wrong server.
    Reconnect,
    /// Redis is loading, failing over, busy with somebody's script, or forgot ours again just after it was loaded.
    WaitAndRepeat,
    /// Redis will not take the call: it is out of memory, may not write, or refuses us.
    GiveUp,
    /// It is not for a service without a ledger to change it.
    Refused,
    /// A script failed, or the key holds what is not ours.
    Defect,
}

fn advice(error: &RedisError) -> Advice {
    match error.kind() {
        ErrorKind::Io => Advice::Reconnect,
        ErrorKind::Server(
            ServerErrorKind::BusyLoading
            | ServerErrorKind::TryAgain
            | ServerErrorKind::MasterDown
            | ServerErrorKind::ClusterDown
            | ServerErrorKind::NoScript,
        ) => Advice::WaitAndRepeat,
        ErrorKind::Server(ServerErrorKind::ReadOnly) => Advice::Reconnect,
        ErrorKind::Server(ServerErrorKind::ResponseError) => Advice::Defect,
        _ if error.is_unrecoverable_error() => Advice::Reconnect,
        _ => match error.code() {
            Some("BUSY") => Advice::WaitAndRepeat,
            Some("WRONGTYPE") => Advice::Defect,
            Some("LEDGERED") => Advice::Refused,
            _ => Advice::GiveUp,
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
