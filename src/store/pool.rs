//! A small pool of multiplexed connections.
//!
//! A request clones a connection and returns the slot immediately, so concurrent requests share
//! writes and never wait for a slot. There is no ping on checkout: `liveness` detects dead
//! connections, and the pool replaces their generation at the next checkout.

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

/// Minimum connect timeout; half the request timeout is used if longer. Short because a dropped SYN
/// is only retransmitted after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The connect timeout doubles after each timeout. A retry starts over, so a busy server might
/// otherwise never finish a handshake.
const MAX_TIMEOUT_DOUBLINGS: u32 = 2;
/// bb8's checkout timeout. Half of it also caps bb8's reconnect backoff.
const CHECKOUT_TIMEOUT: Duration = Duration::from_millis(400);

/// Limits of one socket write, sized for a burst of requests from a stream.
const MAX_CALLS_PER_WRITE: usize = 512;
const MAX_BYTES_PER_WRITE: usize = 128 * 1024;

/// A pooled connection.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) connection: MultiplexedConnection,
    pub(super) batcher: Batcher,
    pub(super) liveness: Liveness,
}

pub(super) struct Manager {
    connector: Connector,
    clock: Arc<Clock>,
    max_batch_size: usize,
    connect_timeout: Duration,
    /// Consecutive connect timeouts.
    timed_out: AtomicU32,
    generation: Arc<AtomicU64>,
}

impl bb8::ManageConnection for Manager {
    type Connection = Connection;
    type Error = RedisError;

    /// Connects, samples the clock and preloads the scripts.
    async fn connect(&self) -> Result<Connection, RedisError> {
        let generation = self.generation.load(Ordering::Relaxed);
        let doublings = self
            .timed_out
            .load(Ordering::Relaxed)
            .min(MAX_TIMEOUT_DOUBLINGS);
        let timeout = self.connect_timeout * 2_u32.pow(doublings);
        let connecting = async {
            // Requests have their own deadlines.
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
            // First, so that an authentication error is reported once and not per script.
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

pub(super) fn timeout_error() -> RedisError {
    RedisError::from((redis::ErrorKind::Io, "timed out waiting for a response"))
}

/// Updates the estimate of the Redis clock.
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

    /// Waits for a connection. At the deadline, fails with the last connection error.
    pub(super) async fn get(&self, deadline: Instant) -> Result<Connection, String> {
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
