//! Periodic health checks, which also verify each primary's role and sample its clock.
//!
//! The store is available while any primary is healthy. Each is checked by its own task, so that a
//! frozen shard does not delay the checks of the others.

use super::commands::{self, Hello, is_out_of_memory, is_redirect, query_each};
use super::liveness::Liveness;
use super::memory::MemoryMonitor;
use super::pool::Connection;
use super::replication::NOT_REPLICATED;
use super::topology::node::{Node, State};
use super::{Store, WATCH_LOG_TARGET, warnings};
use claimlock_common::log_throttle::health::{Health, HealthLog};
use redis::aio::MultiplexedConnection;
use redis::{RedisError, RedisResult};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

/// Short because, after the Redis clock jumps backward, guarantee 7 (docs/concepts/guarantees.md) does not
/// apply until the next check.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Shorter for an unreachable shard, because its requests fail until a check succeeds.
const UNREACHABLE_SHARD_INTERVAL: Duration = Duration::from_millis(50);

/// The time limit of a check for lost data, in store timeouts.
const DATA_CHECK_TIMEOUTS: u32 = 4;

struct Monitor {
    node: Arc<Node>,
    /// `None` before the first check ends.
    health: Option<Health>,
    _task: AbortOnDropHandle<()>,
}

impl Store {
    /// Runs health checks until all receivers are dropped. The value is `false` until one succeeds.
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        let (up, receiver) = watch::channel(false);
        tokio::spawn(self.clone().publish_health(up));
        receiver
    }

    /// Why a reachable primary cannot be used, if that is due to its version or configuration.
    pub(crate) fn incompatibility(&self) -> Option<String> {
        let is_strict = self.is_strict.load(Ordering::Relaxed);
        self.topology.layout().nodes.iter().find_map(|node| {
            let problem = node.dialer.server()?.capabilities().problem.clone();
            problem.or_else(|| node.memory.eviction_problem().filter(|_| is_strict))
        })
    }

    async fn publish_health(self, up: watch::Sender<bool>) {
        let (sender, mut results) = mpsc::channel(1);
        let mut layouts = self.topology.watch_layout();
        let mut monitors: Vec<Monitor> = Vec::new();
        let (mut log, mut is_starting) = (HealthLog::default(), true);
        while !up.is_closed() {
            self.update_monitors(&mut monitors, &sender, is_starting);
            if let Some(health) = self.overall_health(&monitors) {
                let is_up = health.is_ok();
                is_starting &= !is_up;
                log_change(&health, &mut log);
                let can_cache = monitors
                    .iter()
                    .any(|m| m.node.state() == State::Unreplicated);
                self.up.store(is_up || can_cache, Ordering::Relaxed);
                if !self.seems_up() {
                    self.failed_checks.fetch_add(1, Ordering::Release);
                }
                self.metrics.store_is_up(is_up);
                up.send_if_modified(|up| std::mem::replace(up, is_up) != is_up);
            }
            tokio::select! {
                Some((node, health)) = results.recv() => {
                    if let Some(monitor) = monitors.iter_mut().find(|m| Arc::ptr_eq(&m.node, &node)) {
                        self.record(monitor, health);
                    }
                }
                _ = layouts.changed() => {}
                () = tokio::time::sleep(HEALTH_CHECK_INTERVAL) => {}
            }
        }
    }

    /// Starts and stops monitors to match the layout.
    fn update_monitors(
        &self,
        monitors: &mut Vec<Monitor>,
        results: &mpsc::Sender<(Arc<Node>, Health)>,
        is_starting: bool,
    ) {
        let nodes = &self.topology.layout().nodes;
        let has_left = |m: &mut Monitor| !nodes.iter().any(|node| Arc::ptr_eq(node, &m.node));
        for monitor in monitors.extract_if(.., has_left) {
            let primary = monitor.node.address().to_string();
            self.metrics.replication().remove_shard(primary);
        }
        for node in nodes {
            if !monitors.iter().any(|m| Arc::ptr_eq(node, &m.node)) {
                let (store, node, results) = (self.clone(), node.clone(), results.clone());
                let monitored = node.clone();
                let task = tokio::spawn(async move {
                    tokio::select! {
                        () = store.monitor(&monitored, results, is_starting) => {}
                        () = store.end_pauses(&monitored) => {}
                        () = store.confirm_primary(&monitored) => {}
                    }
                });
                monitors.push(Monitor {
                    node,
                    health: None,
                    _task: AbortOnDropHandle::new(task),
                });
            }
        }
    }

    /// Returns `None` while the result depends on a first check.
    fn overall_health(&self, monitors: &[Monitor]) -> Option<Health> {
        let has = |health| monitors.iter().any(|monitor| monitor.health == health);
        match monitors.first() {
            None => self.topology.problem().map(Err),
            Some(_) if has(Some(Ok(()))) => Some(Ok(())),
            Some(_) if has(None) => None,
            Some(first) => first.health.clone(),
        }
    }

    fn record(&self, monitor: &mut Monitor, health: Health) {
        if let Some(primary) = monitor.node.shard_name() {
            match (&monitor.health, &health) {
                (None | Some(Ok(())), Err(cause)) => {
                    tracing::warn!(target: WATCH_LOG_TARGET, primary, cause, "redis shard is unavailable");
                    self.topology.signals.resubscribe.send_replace(());
                }
                (Some(Err(_)), Ok(())) => {
                    tracing::info!(target: WATCH_LOG_TARGET, primary, "redis shard is available");
                }
                _ => {}
            }
            self.metrics
                .replication()
                .shard_is_up(primary, health.is_ok());
        }
        monitor.health = Some(health);
    }

    async fn monitor(
        &self,
        node: &Arc<Node>,
        results: mpsc::Sender<(Arc<Node>, Health)>,
        mut is_starting: bool,
    ) {
        let (mut was_up, mut data_check) = (false, None);
        let is_vouched = self.assumes_noeviction.load(Ordering::Relaxed);
        let mut memory = MemoryMonitor::new(self.metrics.clone(), node.shard_name(), is_vouched);
        loop {
            let deadline = Instant::now() + self.timeout();
            // A test write may end with WAIT, which must not block cache traffic.
            let write = node.needs_write_check.load(Ordering::Relaxed);
            let result = match node.connection(write, deadline).await {
                Ok(Some(conn)) => self
                    .check(node, &conn, write, deadline, &mut data_check)
                    .await
                    .map(|()| conn),
                Ok(None) => return,
                Err(cause) => {
                    // The pool presents every failure as a timeout.
                    let problem = self.incompatibility().filter(|p| cause.ends_with(p));
                    Err(commands::error(problem.unwrap_or(cause)))
                }
            };
            let suitability = match &result {
                Ok(conn) => {
                    let eviction = self.check_memory(node, conn, &mut memory).await;
                    self.check_capabilities(node, conn).await.and(eviction)
                }
                Err(_) => Ok(()),
            };
            // Only errors from the server have a code.
            node.set_state(match result.as_ref().map_err(RedisError::code) {
                Ok(_) if suitability.is_err() => State::Failing,
                Ok(_) => State::Healthy,
                Err(Some(NOT_REPLICATED)) => State::Unreplicated,
                Err(Some(_)) => State::Failing,
                Err(None) => State::Unreachable,
            });
            if !was_up && let Ok(conn) = &result {
                warnings::log(&mut conn.connection.clone(), node.shard_name().as_deref()).await;
            }
            was_up = result.is_ok();
            let health = result.map_err(|error| error.to_string()).and(suitability);
            if health.is_ok() && std::mem::take(&mut is_starting) {
                self.wait_out_first_pauses().await;
            }
            if results.send((node.clone(), health)).await.is_err() {
                return;
            }
            tokio::time::sleep(if node.is_unreachable() && node.dialer.is_cluster {
                UNREACHABLE_SHARD_INTERVAL
            } else {
                HEALTH_CHECK_INTERVAL
            })
            .await;
        }
    }

    async fn check(
        &self,
        node: &Arc<Node>,
        conn: &Arc<Connection>,
        write: bool,
        deadline: Instant,
        data_check: &mut Option<(AbortOnDropHandle<()>, Liveness)>,
    ) -> RedisResult<()> {
        let role = async {
            let checked = check_role_and_clock(conn).await;
            checked.inspect_err(|_| conn.liveness.report_broken())
        };
        step(conn, deadline, role).await?;
        let is_first = data_check.is_none();
        if (data_check.as_ref()).is_none_or(|(task, on)| task.is_finished() || on.is_broken()) {
            let task = tokio::spawn(self.clone().check_data(node.clone(), conn.clone()));
            let (task, _) =
                data_check.insert((AbortOnDropHandle::new(task), conn.liveness.clone()));
            // Before the test write, so that a wait for replicas also covers a new marker.
            if is_first {
                drop(tokio::time::timeout(self.timeout(), task).await);
            }
        }
        let keyspace = async {
            let mut connection = conn.connection.clone();
            match self.check_keyspace(node, &mut connection, write).await {
                // The next check uses another slot.
                Err(error) if is_redirect(&error) => Ok(()),
                result => result,
            }
        };
        step(conn, Instant::now() + self.timeout(), keyspace).await
    }

    /// Checks for lost data, and counts the replicas. That takes several round trips, so it runs in
    /// the background.
    async fn check_data(self, node: Arc<Node>, conn: Arc<Connection>) {
        let history = async {
            self.check_history(&node, &conn).await?;
            self.stay_listed(&node, &conn).await
        };
        let both = async { tokio::join!(history, self.check_replicas(&node, &conn)).0 };
        let deadline = Instant::now() + DATA_CHECK_TIMEOUTS * self.timeout();
        if let Err(cause) = step(&conn, deadline, both).await {
            tracing::debug!(target: WATCH_LOG_TARGET, %cause, "cannot check for lost data");
        }
    }

    async fn check_replicas(&self, node: &Node, conn: &Connection) {
        // Without a run ID, INFO is not available.
        let is_needed = self.protection().is_some() && conn.server().run_id().is_some();
        if is_needed
            && !node.replicas.is_configured
            && let Ok(info) = (conn.query::<String>(redis::cmd("INFO").arg("replication"))).await
        {
            node.replicas.observe(&info);
        }
    }

    /// If Redis does not respond, the last result still applies.
    async fn check_capabilities(&self, node: &Node, conn: &Connection) -> Health {
        let (dialer, server) = (&node.dialer, conn.server());
        if let Some(key) = self.topology.layout().probe_key(node) {
            let cluster_key = dialer.is_cluster.then_some(key.as_str());
            let probe = dialer.probe(server, conn.connection.clone(), cluster_key);
            let _ = tokio::time::timeout(self.short_timeout(), probe).await;
        }
        server.capabilities().problem.clone().map_or(Ok(()), Err)
    }

    /// Fails only in strict mode. If Redis does not respond, the last result still applies.
    async fn check_memory(
        &self,
        node: &Node,
        conn: &Connection,
        monitor: &mut MemoryMonitor,
    ) -> Health {
        let probe_key = self.topology.layout().probe_key(node);
        if let Some(key) = probe_key {
            let mut connection = conn.connection.clone();
            let check = monitor.check(&mut connection, &key, &node.memory);
            if let Err(cause) = commands::within(self.short_timeout(), check).await {
                tracing::debug!(target: WATCH_LOG_TARGET, %cause, "cannot read the redis memory usage");
            }
        }
        if !self.is_strict.load(Ordering::Relaxed) {
            return Ok(());
        }
        node.memory.require_noeviction(Instant::now()).await
    }

    async fn check_keyspace(
        &self,
        node: &Node,
        connection: &mut MultiplexedConnection,
        write: bool,
    ) -> RedisResult<()> {
        let Some(key) = self.topology.layout().probe_key(node) else {
            return Ok(());
        };
        if write {
            match probe_write(connection, &key).await {
                // A full Redis still serves holders, and accepts this write unless it has another
                // problem.
                Err(error) if is_out_of_memory(&error) => {
                    redis::cmd("UNLINK")
                        .arg(&key)
                        .exec_async(connection)
                        .await?;
                }
                result => result?,
            }
            if let Some(acks) = node.replicas.acks().filter(|_| node.replicas.is_configured) {
                acks.confirm(connection, &key).await?;
            }
            node.needs_write_check.store(false, Ordering::Relaxed);
        } else if node.dialer.is_cluster {
            // Only commands with a key fail with CLUSTERDOWN.
            redis::cmd("EXISTS").arg(key).exec_async(connection).await?;
        }
        Ok(())
    }
}

/// Runs one part of a health check.
async fn step(
    conn: &Connection,
    deadline: Instant,
    check: impl Future<Output = RedisResult<()>>,
) -> RedisResult<()> {
    let check = conn.liveness.guard(check);
    let Ok(result) = tokio::time::timeout_at(deadline.into(), check).await else {
        return Err(commands::timeout_error());
    };
    result.inspect_err(|error| {
        // After a failover, the address may point to another server.
        if error.is_io_error() || error.code() == Some("READONLY") {
            conn.liveness.report(error);
        }
    })
}

fn log_change(health: &Health, log: &mut HealthLog) {
    if log.admit(health, Instant::now()) {
        match health {
            Ok(()) => tracing::info!(target: WATCH_LOG_TARGET, "redis is available"),
            Err(cause) => tracing::warn!(target: WATCH_LOG_TARGET, cause, "redis is unavailable"),
        }
    }
}

async fn check_role_and_clock(conn: &Connection) -> RedisResult<()> {
    let mut pipeline = redis::pipe();
    pipeline.cmd("HELLO").cmd("TIME");
    let sent = Instant::now();
    let [hello, time] = query_each(&mut conn.connection.clone(), &pipeline).await?;
    let received = Instant::now();
    Hello::from_reply(hello).require_primary()?;
    let now = commands::parse_time(time?)?;
    conn.server().clock.observe(sent, received, now);
    conn.server().record_round_trip(received - sent);
    Ok(())
}

/// Writes a short-lived key. After a rejected call, only a write shows that Redis has recovered.
pub(crate) async fn probe_write(
    connection: &mut MultiplexedConnection,
    key: &str,
) -> RedisResult<()> {
    let mut set = redis::cmd("SET");
    set.arg(key).arg("").arg("PX").arg(1);
    set.exec_async(connection).await
}
