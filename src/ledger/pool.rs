//! The PostgreSQL connection pool. Connections are checked out exclusively.
//!
//! There is no ping on checkout, because the driver reports closed connections. After a timeout,
//! the statement is cancelled and the connection discarded. It keeps its pool slot until then, so a
//! slow server never gets more than the configured number of connections.

use super::statement::{Parameter, Statement, StatementKind};
use bb8_postgres::bb8::{
    ErrorSink, ManageConnection, Pool as Connections, PooledConnection, QueueStrategy,
};
use claimlock_common::postgres::cancel::Canceller;
use claimlock_common::postgres::connector::{ConnectError, Connector, connect_timeout};
use claimlock_common::postgres::describe;
use claimlock_domain::clock::Clock;
use futures_util::FutureExt;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;
use tokio::task::JoinHandle;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row};

/// bb8's checkout timeout. Half of it also caps bb8's reconnect backoff.
const CHECKOUT_TIMEOUT: Duration = Duration::from_millis(400);

/// With this many busy connections, requests wait briefly for a group commit, which costs far less
/// than concurrent transactions. Tuned with `benches/ledger/run.sh`.
const BATCHING_THRESHOLD: usize = 2;

/// A pooled connection.
pub(super) struct Connection {
    client: Client,
    /// The I/O task, which exits when the connection closes.
    driver: JoinHandle<()>,
    canceller: Canceller,
    generation: u64,
    current: Arc<AtomicU64>,
    is_discarded: AtomicBool,
    claim: OnceCell<tokio_postgres::Statement>,
    complete: OnceCell<tokio_postgres::Statement>,
    pub(super) fast_path: OnceCell<tokio_postgres::Statement>,
    use_prepared: Arc<AtomicBool>,
}

impl Connection {
    /// Runs a statement, and retries it unprepared after a prepared-statement error.
    pub(super) async fn run(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        match self.run_once(statement, parameters).await {
            Err(error) if is_prepared_statement_error(&error) => {
                self.client.query_typed(statement.text, parameters).await
            }
            result => result,
        }
    }

    /// Runs a statement. Claim and Complete are prepared once per connection, which saves over a
    /// third of their cost, unless a pooler turns out not to support prepared statements.
    pub(super) async fn run_once(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        let cached = match statement.kind {
            StatementKind::Claim => Some(&self.claim),
            StatementKind::Complete => Some(&self.complete),
            _ => None,
        };
        self.run_cached(cached, statement.text, parameters).await
    }

    /// The cached statements differ in their parameter counts, so a name collision behind a pooler
    /// fails instead of running the wrong one.
    pub(super) async fn run_cached(
        &self,
        cached: Option<&OnceCell<tokio_postgres::Statement>>,
        text: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        if let Some(cached) = cached.filter(|_| self.use_prepared.load(Ordering::Relaxed)) {
            let result = self.run_prepared(cached, text, parameters).await;
            if let Err(error) = &result
                && is_prepared_statement_error(error)
                && self.use_prepared.swap(false, Ordering::Relaxed)
            {
                tracing::info!(
                    reason = describe(error),
                    "connection pooler does not support prepared statements; disabling them"
                );
            }
            return result;
        }
        self.client.query_typed(text, parameters).await
    }

    async fn run_prepared(
        &self,
        cached: &OnceCell<tokio_postgres::Statement>,
        text: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        let prepare = || async {
            let types: Vec<Type> = parameters.iter().map(|(_, of)| of.clone()).collect();
            self.client.prepare_typed(text, &types).await
        };
        let prepared = cached.get_or_try_init(prepare).await?;
        let values: Vec<&(dyn ToSql + Sync)> = parameters.iter().map(|(value, _)| *value).collect();
        self.client.query(prepared, &values).await
    }

    pub(super) fn is_broken(&self) -> bool {
        self.client.is_closed()
            || self.is_discarded.load(Ordering::Relaxed)
            || self.generation != self.current.load(Ordering::Relaxed)
    }

    /// Makes the pool replace this connection.
    pub(super) fn discard(&self) {
        self.is_discarded.store(true, Ordering::Relaxed);
    }

    /// Discards this connection's whole generation. The cause, such as a host failure, has probably
    /// broken the idle connections too.
    fn discard_generation(&self) {
        self.discard();
        // Fails if the generation was already discarded.
        let _ = self.current.compare_exchange(
            self.generation,
            self.generation + 1,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
    }

    /// Cancels the running statement and waits for it to stop. Discards the generation only if this
    /// also times out, because reconnecting would add load to a server that is merely busy.
    async fn cancel_running_query(&self, cancel_timeout: Duration) {
        let token = self.client.cancel_token();
        self.canceller.spawn(token);
        // Completes after all earlier statements.
        let cancelling = self.client.simple_query("");
        if tokio::time::timeout(cancel_timeout, cancelling)
            .await
            .is_err()
        {
            self.discard_generation();
            self.driver.abort();
        }
    }
}

/// Whether a statement was rejected, without running, because it was prepared. Excludes FATAL
/// errors: a pooler uses one of these codes when it closes the connection.
fn is_prepared_statement_error(error: &Error) -> bool {
    // invalid_sql_statement_name, duplicate_prepared_statement, protocol_violation (name
    // collision), feature_not_supported (schema changed since preparing)
    let states = ["26000", "42P05", "08P01", "0A000"];
    error
        .as_db_error()
        .is_some_and(|error| error.severity() != "FATAL" && states.contains(&error.code().code()))
}

impl Deref for Connection {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

pub(super) struct Manager {
    connector: Arc<Connector>,
    clock: Arc<Clock>,
    generation: Arc<AtomicU64>,
    /// Cleared after the first prepared-statement error.
    use_prepared: Arc<AtomicBool>,
}

impl Manager {
    async fn open(&self) -> Result<Connection, ConnectError> {
        let generation = self.generation.load(Ordering::Relaxed);
        let connected = self
            .connector
            .connect(super::replication::on_notice)
            .await?;
        let sampling = sample_clock(&connected.client, &self.clock);
        let Ok(sampled) = tokio::time::timeout(self.connector.timeout(), sampling).await else {
            connected.driver.abort();
            return Err(ConnectError::Timeout);
        };
        sampled?;
        Ok(Connection {
            client: connected.client,
            driver: connected.driver,
            canceller: connected.canceller,
            generation,
            current: self.generation.clone(),
            is_discarded: AtomicBool::new(false),
            claim: OnceCell::new(),
            complete: OnceCell::new(),
            fast_path: OnceCell::new(),
            use_prepared: self.use_prepared.clone(),
        })
    }
}

/// Updates the estimate of the PostgreSQL clock.
pub(super) async fn sample_clock(client: &Client, clock: &Clock) -> Result<(), Error> {
    const NOW: &str = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

    let sent = Instant::now();
    let rows = client.query_typed(NOW, &[]).await?;
    if let Some(row) = rows.first() {
        clock.observe(sent, Instant::now(), row.try_get(0)?);
    }
    Ok(())
}

impl ManageConnection for Manager {
    type Connection = Connection;
    type Error = ConnectError;

    async fn connect(&self) -> Result<Connection, ConnectError> {
        self.open().await
    }

    async fn is_valid(&self, conn: &mut Connection) -> Result<(), ConnectError> {
        if conn.is_broken() {
            Err(ConnectError::Broken)
        } else {
            Ok(())
        }
    }

    fn has_broken(&self, conn: &mut Connection) -> bool {
        conn.is_broken()
    }
}

#[derive(Clone)]
pub(super) struct Pool {
    pool: Connections<Manager>,
    last_error: LastError,
    cancel_timeout: Duration,
    /// Number of connections checked out.
    busy: Arc<AtomicUsize>,
}

impl Pool {
    pub(super) fn new(
        connector: Arc<Connector>,
        clock: Arc<Clock>,
        connections: u32,
        timeout: Duration,
    ) -> Self {
        let last_error = LastError::default();
        let pool = Connections::builder()
            .max_size(connections)
            .min_idle(connections)
            // A connection keeps buffers as large as its largest statement, so use as few as possible.
            .queue_strategy(QueueStrategy::Lifo)
            .test_on_check_out(true)
            .idle_timeout(None)
            .max_lifetime(None)
            .connection_timeout(CHECKOUT_TIMEOUT)
            .error_sink(Box::new(last_error.clone()))
            .build_unchecked(Manager {
                connector,
                clock,
                generation: Arc::default(),
                use_prepared: Arc::new(AtomicBool::new(true)),
            });
        Self {
            pool,
            last_error,
            cancel_timeout: connect_timeout(timeout),
            busy: Arc::default(),
        }
    }

    /// Returns an idle connection immediately, unless the load is high enough for batching.
    pub(super) fn try_get_if_lightly_loaded(&self) -> Option<Checkout> {
        if self.busy.load(Ordering::Relaxed) >= BATCHING_THRESHOLD {
            return None;
        }
        let conn = self.pool.get_owned().now_or_never()?.ok()?;
        Some(self.check_out(conn))
    }

    fn check_out(&self, conn: PooledConnection<'static, Manager>) -> Checkout {
        self.busy.fetch_add(1, Ordering::Relaxed);
        Checkout {
            conn: Some(conn),
            busy: self.busy.clone(),
            cancel_timeout: self.cancel_timeout,
            query_in_flight: false,
        }
    }

    /// Waits for a connection. At the deadline, fails with the last connection error.
    pub(super) async fn get(&self, deadline: Instant) -> Result<Checkout, String> {
        while Instant::now() < deadline {
            match tokio::time::timeout_at(deadline.into(), self.pool.get_owned()).await {
                Ok(Ok(conn)) => return Ok(self.check_out(conn)),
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

/// A checked-out connection. On drop it returns to the pool, or is discarded if a query is in
/// flight.
pub(super) struct Checkout {
    conn: Option<PooledConnection<'static, Manager>>,
    busy: Arc<AtomicUsize>,
    cancel_timeout: Duration,
    query_in_flight: bool,
}

impl Checkout {
    pub(super) fn start_query(&mut self) {
        self.query_in_flight = true;
    }

    pub(super) fn finish_query(&mut self) {
        self.query_in_flight = false;
    }
}

impl Deref for Checkout {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.conn.as_ref().expect("present until drop")
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        self.busy.fetch_sub(1, Ordering::Relaxed);
        let Some(conn) = self.conn.take().filter(|_| self.query_in_flight) else {
            return;
        };
        conn.discard();
        let cancel_timeout = self.cancel_timeout;
        // If the runtime has shut down, the connection closes anyway.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { conn.cancel_running_query(cancel_timeout).await });
        }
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

impl ErrorSink<ConnectError> for LastError {
    fn sink(&self, error: ConnectError) {
        tracing::debug!(%error, "postgresql connection failed");
        *self.0.lock().expect("mutex poisoned") = Some(error.to_string());
    }

    fn boxed_clone(&self) -> Box<dyn ErrorSink<ConnectError>> {
        Box::new(self.clone())
    }
}
