//! A small pool of multiplexed connections.
//!
//! A call takes a connection, clones it and gives the slot back at once, so that calls in flight share one write
//! and nobody waits for a slot. Nobody pings before a call either: whoever waits for long has the connection asked whether it is
//! there, and the pool replaces one that is not, and all that are as old, at the next checkout.

use super::batch::Batcher;
use super::connector::Connector;
use super::liveness::Liveness;
use super::{StoreSettings, scripts};
use crate::domain::clock::Clock;
use bb8_redis::bb8;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisError};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long an attempt to connect may take, or half the store's time where that is more. Short, since a SYN that went into a
/// black hole is only sent again after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often that is doubled while attempts end by it: one that is given up has Redis begin anew, and where there is much to do it
/// would never come to the end.
const MAX_TIMEOUT_DOUBLINGS: u32 = 2;
/// The pool's own patience, which also bounds the pause between two attempts to connect: half of it.
const CHECKOUT_TIMEOUT: Duration = Duration::from_millis(400);

/// What goes to Redis in one write at most, where so many calls are made at once: a bunch of those of a stream.
const MAX_CALLS_PER_WRITE: usize = 512;
const MAX_BYTES_PER_WRITE: usize = 128 * 1024;

/// A connection, and what is known of it.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) connection: MultiplexedConnection,
    /// The calls of scripts on it.
    pub(super) batcher: Batcher,
    pub(super) liveness: Liveness,
}

pub(super) struct Manager {
    connector: Connector,
    clock: Arc<Clock>,
    max_batch_size: usize,
    connect_timeout: Duration,
    /// Attempts that ended by their time limit since one did not.
    timed_out: AtomicU32,
    generation: Arc<AtomicU64>,
}

impl bb8::ManageConnection for Manager {
    type Connection = Connection;
    type Error = RedisError;

    /// Connects, reads the clock and loads the scripts, so that the first call finds all of it there.
    async fn connect(&self) -> Result<Connection, RedisError> {
        let generation = self.generation.load(Ordering::Relaxed);
        let doublings = self
            .timed_out
            .load(Ordering::Relaxed)
            .min(MAX_TIMEOUT_DOUBLINGS);
        let timeout = self.connect_timeout * 2_u32.pow(doublings);
        let connecting = async {
            // Calls have time limits of their own.
            let config = AsyncConnectionConfig::new()
                .set_connection_timeout(None)
                .set_response_timeout(None)
                .set_pipeline_buffer_size(MAX_CALLS_PER_WRITE)
                .set_write_backpressure_boundary(MAX_BYTES_PER_WRITE);
            let mut connection = self
                .connector
                .client()?
                .get_multiplexed_async_connection_with_config(&config)
                .await?;
            // A refusal for want of a password, say, comes once then, not once for each script.
            sample_clock(&mut connection, &self.clock).await?;
            scripts::load_all(&mut connection).await?;
            let liveness = Liveness::new(
                connection.clone(),
                self.generation.clone(),
                generation,
                self.connect_timeout,
            );
            Ok(Connection {
                batcher: Batcher::new(connection.clone(), liveness.clone(), self.max_batch_size),
                connection,
                liveness,
            })
        };
        if let Ok(connected) = tokio::time::timeout(timeout, connecting).await {
            self.timed_out.store(0, Ordering::Relaxed);
            return connected.map_err(|error| self.connector.explain_tls_error(error));
        }
        self.timed_out.fetch_add(1, Ordering::Relaxed);
        Err(timeout_error())
    }

    async fn is_valid(&self, conn: &mut Connection) -> Result<(), RedisError> {
        if conn.liveness.is_broken() {
            Err(timeout_error())
        } else {
            Ok(())
        }
    }

    fn has_broken(&self, conn: &mut Connection) -> bool {
        conn.liveness.is_broken()
    }
}

/// What is said of an answer that did not come.
pub(super) fn timeout_error() -> RedisError {
    RedisError::from((redis::ErrorKind::Io, "no answer in time"))
}

/// Reads Redis's clock.
pub(super) async fn sample_clock(
    connection: &mut MultiplexedConnection,
    clock: &Clock,
) -> Result<(), RedisError> {
    let sent = Instant::now();
    let (seconds, micros): (i64, i64) = redis::cmd("TIME").query_async(connection).await?;
    let now = seconds * 1_000_000 + micros;
    clock.observe(sent, Instant::now(), now);
    Ok(())
}

#[derive(Clone)]
pub(super) struct Pool {
    pool: bb8::Pool<Manager>,
    last_error: LastError,
}

impl Pool {
    pub(super) fn new(connector: Connector, clock: Arc<Clock>, settings: &StoreSettings) -> Self {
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
                connector,
                clock,
                max_batch_size: settings.calls_at_once,
                connect_timeout: CONNECT_TIMEOUT.max(settings.timeout / 2),
                timed_out: AtomicU32::new(0),
                generation: Arc::default(),
            });
        Self { pool, last_error }
    }

    /// A connection, as soon as there is one; why there is none where there is not until `limit`.
    pub(super) async fn get(&self, deadline: Instant) -> Result<Connection, String> {
        while Instant::now() < deadline {
            match tokio::time::timeout_at(deadline.into(), self.pool.get()).await {
                Ok(Ok(conn)) => return Ok(conn.clone()),
                Ok(Err(_)) => {}
                Err(_) => break,
            }
        }
        Err(format!("no connection in time: {}", self.last_error.text()))
    }
}

/// What went wrong with the last connection: the pool itself only says that there is none.
#[derive(Clone, Debug, Default)]
struct LastError(Arc<Mutex<Option<String>>>);

impl LastError {
    fn text(&self) -> String {
        let last = self.0.lock().expect("nothing panics while it holds a text");
        last.clone().unwrap_or_else(|| "no answer yet".to_owned())
    }
}

impl bb8::ErrorSink<RedisError> for LastError {
    fn sink(&self, error: RedisError) {
        tracing::debug!(%error, "redis connection failed");
        *self.0.lock().expect("nothing panics while it holds a text") = Some(error.to_string());
    }

    fn boxed_clone(&self) -> Box<dyn bb8::ErrorSink<RedisError>> {
        Box::new(self.clone())
    }
}
