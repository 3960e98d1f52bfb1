//! A small pool of multiplexed connections.
//!
//! A request clones a connection and returns the slot immediately, so concurrent requests share
//! writes and never wait for a slot. There is no ping on checkout: `liveness` detects dead
//! connections, and the pool replaces their generation at the next checkout.
//!
//! Script calls that arrive together share one checkout, which makes their batch larger.

use super::batch::Batcher;
use super::commands::{Hello, timeout_error};
use super::liveness::Liveness;
use super::replication::Replicas;
use super::topology::dialer::Dialer;
use super::topology::server::Server;
use super::{StoreSettings, scripts};
use crate::store::connector::MultiplexedConnection;
use bb8_redis::bb8;
use redis::{Cmd, FromRedisValue, RedisError, RedisResult};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// Minimum connect timeout; half the request timeout is used if longer. Short because a dropped SYN
/// is only retransmitted after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The connect timeout doubles after each timeout. A retry starts over, so a busy server might
/// otherwise never finish a handshake.
const MAX_TIMEOUT_DOUBLINGS: u32 = 2;
/// bb8's checkout timeout. Half of it also caps bb8's reconnect backoff.
const CHECKOUT_TIMEOUT: Duration = Duration::from_millis(400);
/// How long script calls share a checkout. Much longer, and on a busy Redis they would wait for
/// the batch in flight while other connections are idle.
const SHARED_CHECKOUT: Duration = Duration::from_millis(2);

pub(crate) fn connect_timeout(settings: &StoreSettings) -> Duration {
    CONNECT_TIMEOUT.max(settings.timeout / 2)
}

pub(super) fn max_connect_timeout(settings: &StoreSettings) -> Duration {
    connect_timeout(settings) * 2_u32.pow(MAX_TIMEOUT_DOUBLINGS)
}

/// A pooled connection.
pub(super) struct Connection {
    pub(super) connection: MultiplexedConnection,
    pub(super) batcher: Batcher,
    pub(super) liveness: Liveness,
}

impl Connection {
    pub(super) fn server(&self) -> &Server {
        &self.liveness.server
    }

    /// Runs a command other than a script.
    pub(super) async fn query<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        let mut connection = self.connection.clone();
        self.liveness
            .guard(command.query_async(&mut connection))
            .await
    }

    /// Fails with READONLY if the server has been demoted.
    pub(super) async fn require_primary(&self) -> RedisResult<()> {
        match self.query(&redis::cmd("HELLO")).await {
            Err(error) if error.code().is_none() => Err(error),
            reply => Hello::from_reply(reply).require_primary(),
        }
    }
}

/// Replaces bb8-redis's `RedisConnectionManager`, which is fixed to one address and password, and so
/// cannot follow a Sentinel failover or a rotated credential. That manager also detects a dead
/// connection only by sending PING, which would add a round trip to every checkout, and its
/// connection type cannot carry our `Batcher` and `Liveness`.
pub(super) struct Manager {
    dialer: Arc<Dialer>,
    replicas: Option<Arc<Replicas>>,
    max_batch_size: usize,
    connect_timeout: Duration,
}

impl bb8::ManageConnection for Manager {
    type Connection = Arc<Connection>;
    type Error = RedisError;

    /// Connects and preloads the scripts.
    async fn connect(&self) -> Result<Arc<Connection>, RedisError> {
        let dialer = &self.dialer;
        let doublings = dialer.timeouts.load(Ordering::Relaxed);
        let timeout = self.connect_timeout * 2_u32.pow(doublings.min(MAX_TIMEOUT_DOUBLINGS));
        let connecting = async {
            let (mut connection, server) = dialer.connect().await?;
            let liveness = Liveness::new(connection.clone(), server, self.connect_timeout);
            scripts::preload(&mut connection, dialer, &liveness.server).await?;
            let batcher = Batcher::new(
                connection.clone(),
                liveness.clone(),
                self.max_batch_size,
                dialer,
                self.replicas.clone(),
            );
            Ok(Arc::new(Connection {
                connection,
                batcher,
                liveness,
            }))
        };
        if let Ok(connected) = tokio::time::timeout(timeout, connecting).await {
            dialer.timeouts.store(0, Ordering::Relaxed);
            return connected.map_err(|error| dialer.connector.explain_tls_error(error));
        }
        dialer.timeouts.fetch_add(1, Ordering::Relaxed);
        Err(timeout_error())
    }

    async fn is_valid(&self, conn: &mut Arc<Connection>) -> Result<(), RedisError> {
        if conn.liveness.is_broken() {
            Err(timeout_error())
        } else {
            Ok(())
        }
    }

    fn has_broken(&self, conn: &mut Arc<Connection>) -> bool {
        conn.liveness.is_broken()
    }
}

pub(super) struct Pool {
    pool: bb8::Pool<Manager>,
    /// The last shared checkout, and when it ends.
    shared: Mutex<Option<(Weak<Connection>, Instant)>>,
    last_error: LastError,
}

impl Pool {
    pub(super) fn new(
        dialer: Arc<Dialer>,
        replicas: Option<Arc<Replicas>>,
        settings: &StoreSettings,
    ) -> Self {
        let last_error = LastError::default();
        let pool = bb8::Pool::builder()
            .max_size(settings.connections)
            .min_idle(settings.connections)
            .test_on_check_out(true)
            .idle_timeout(None)
            .max_lifetime(None)
            .connection_timeout(CHECKOUT_TIMEOUT)
            .error_sink(Box::new(last_error.clone()))
            .build_unchecked(Manager {
                dialer,
                replicas,
                max_batch_size: settings.batch_size,
                connect_timeout: connect_timeout(settings),
            });
        Self {
            pool,
            shared: Mutex::default(),
            last_error,
        }
    }

    /// The connection of a recent script call, if it is still usable.
    pub(super) fn shared(&self) -> Option<Arc<Connection>> {
        let shared = self.shared.lock().expect("mutex poisoned");
        let (conn, _) = shared.as_ref().filter(|(_, end)| Instant::now() < *end)?;
        conn.upgrade().filter(|conn| !conn.liveness.is_broken())
    }

    pub(super) fn share(&self, conn: &Arc<Connection>) {
        let checkout = (Arc::downgrade(conn), Instant::now() + SHARED_CHECKOUT);
        *self.shared.lock().expect("mutex poisoned") = Some(checkout);
    }

    /// Waits for a connection. At the deadline, fails with the last connection error.
    pub(super) async fn get(&self, deadline: Instant) -> Result<Arc<Connection>, String> {
        while Instant::now() < deadline {
            match tokio::time::timeout_at(deadline.into(), self.pool.get()).await {
                Ok(Ok(conn)) => return Ok(conn.clone()),
                Ok(Err(_)) => {}
                Err(_) => break,
            }
        }
        Err(format!(
            "timed out waiting for a connection: {}",
            self.last_error.text()
        ))
    }
}

/// The last connection error. bb8 itself reports only a timeout.
#[derive(Clone, Debug, Default)]
struct LastError(Arc<Mutex<Option<String>>>);

impl LastError {
    fn text(&self) -> String {
        let last = self.0.lock().expect("mutex poisoned");
        last.clone().unwrap_or_else(|| "no response yet".to_owned())
    }
}

impl bb8::ErrorSink<RedisError> for LastError {
    fn sink(&self, error: RedisError) {
        tracing::debug!(%error, "redis connection failed");
        *self.0.lock().expect("mutex poisoned") = Some(error.to_string());
    }

    fn boxed_clone(&self) -> Box<dyn bb8::ErrorSink<RedisError>> {
        Box::new(self.clone())
    }
}
