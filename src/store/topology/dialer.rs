//! Opens connections to one address and checks which server is behind it.

use super::server::{Lineage, Server, ServerId};
use super::signals::Signals;
use crate::store::capabilities::Capabilities;
use crate::store::commands::{self, Hello, info_field, query_all};
use crate::store::connector::{Connector, MultiplexedConnection};
use crate::store::keys;
use claimlock_domain::clock::Clock;
use redis::{ConnectionAddr, RedisResult, Script, Value};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// Interval between checks that the address still leads to the same server.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The same while connection attempts time out, which suggests a failover.
const FAST_ADDRESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How many servers without INFO are recognized when the address leads to them again.
const MAX_MARKERS: usize = 4;

pub(in crate::store) struct Dialer {
    pub(in crate::store) connector: Connector,
    pub(in crate::store) is_cluster: bool,
    /// Cancelled when the address leaves the layout.
    pub(in crate::store) retired: CancellationToken,
    /// Consecutive connect timeouts.
    pub(in crate::store) timeouts: AtomicU32,
    pub(in crate::store) after_failover: bool,
    server: Mutex<Option<Arc<Server>>>,
    /// The IDs made up for servers without INFO, most recently seen first.
    markers: tokio::sync::Mutex<Vec<String>>,
    /// Remembered, because Redis logs and counts every denial.
    info_is_denied: AtomicBool,
    pub(in crate::store) signals: Arc<Signals>,
}

impl Dialer {
    pub(super) fn new(
        connector: Connector,
        is_cluster: bool,
        after_failover: bool,
        signals: Arc<Signals>,
    ) -> Self {
        Self {
            connector,
            is_cluster,
            retired: CancellationToken::new(),
            timeouts: AtomicU32::new(0),
            after_failover,
            server: Mutex::default(),
            markers: tokio::sync::Mutex::default(),
            info_is_denied: AtomicBool::new(false),
            signals,
        }
    }

    /// The primary that was last found at the address.
    pub(in crate::store) fn server(&self) -> Option<Arc<Server>> {
        self.server.lock().expect("mutex poisoned").clone()
    }

    /// Connects to a primary and samples its clock. If it is a different server than last time, all
    /// connections to the previous one are closed.
    pub(in crate::store) async fn connect(
        &self,
    ) -> RedisResult<(MultiplexedConnection, Arc<Server>)> {
        let dialed = Instant::now();
        let mut handshake = redis::pipe();
        handshake.cmd("HELLO").cmd("TIME");
        if !self.info_is_denied.load(Ordering::Relaxed) {
            handshake.cmd("INFO");
        }
        // Stop waiting for a frozen server once its successor is found.
        let previous = self.server();
        let replaced = previous.as_ref().map_or(&self.retired, |s| &s.replaced);
        let connecting = replaced.run_until_cancelled(async {
            let mut connection = self.connector.connect().await?;
            let sent = Instant::now();
            let replies = query_all(&mut connection, &handshake).await?;
            RedisResult::Ok((connection, sent, replies))
        });
        let (mut connection, sent, replies) =
            connecting.await.ok_or_else(changed_while_connecting)??;
        let received = Instant::now();
        let mut replies = replies.into_iter();
        let [hello, time, info] = std::array::from_fn(|_| replies.next().unwrap_or(Ok(Value::Nil)));

        let hello = Hello::from_reply(hello);
        if !self.is_cluster {
            if hello.get("mode") == Some("cluster") {
                self.signals.found_cluster.cancel();
            }
            hello.require_mode("standalone")?;
        } else if self.signals.found_cluster.is_cancelled() {
            // The address of a failed primary may have been reassigned.
            hello.require_mode("cluster")?;
            self.require_known_cluster(&mut connection).await?;
        }
        hello.require_primary()?;
        let now = commands::parse_time(time?)?;
        if matches!(&info, Err(error) if error.code() == Some("NOPERM")) {
            self.info_is_denied.store(true, Ordering::Relaxed);
        }
        let info: String = commands::parse(info).unwrap_or_default();
        let id = self.identify(&info, &mut connection).await?;
        let sample = |clock: &Clock| clock.observe(sent, received, now);
        let server = self.adopt(id, Lineage::from_info(&info), dialed, sample)?;
        server.record_round_trip(received - sent);
        Ok((connection, server))
    }

    /// Updates the capabilities of `server` if that is due. An inconclusive probe stays due.
    pub(in crate::store) async fn probe(
        &self,
        server: &Server,
        mut connection: MultiplexedConnection,
        cluster_key: Option<&str>,
    ) {
        if server.capabilities().valid_until > Some(Instant::now()) {
            return;
        }
        match Capabilities::probe(&mut connection, cluster_key).await {
            Ok(found) => {
                (self.signals.sharding).observe_probe(found.sharding, found.is_conclusive);
                server.capabilities().update(found);
            }
            Err(error) => tracing::debug!(%error, "redis capability probe failed"),
        }
    }

    async fn require_known_cluster(
        &self,
        connection: &mut MultiplexedConnection,
    ) -> RedisResult<()> {
        let mut command = redis::cmd("CLUSTER");
        let nodes: String = command.arg("NODES").query_async(connection).await?;
        let found = commands::cluster_epochs(&nodes);
        let known = self.signals.cluster_nodes.borrow();
        if known.is_empty() || found.keys().any(|id| known.contains(id)) {
            return Ok(());
        }
        Err(commands::error(
            "the address now belongs to another cluster",
        ))
    }

    async fn identify(
        &self,
        info: &str,
        connection: &mut MultiplexedConnection,
    ) -> RedisResult<ServerId> {
        let run_id = info_field(info, "run_id");
        Ok(ServerId {
            value: match run_id {
                Some(run_id) => run_id.to_owned(),
                None => self.identify_by_marker(connection).await?,
            },
            is_marker: run_id.is_none(),
            observer: self.signals.observer,
        })
    }

    /// Identifies a server that does not allow INFO by loading a unique script into it. The script
    /// cache is neither replicated nor persisted, so only the same process has that script.
    async fn identify_by_marker(
        &self,
        connection: &mut MultiplexedConnection,
    ) -> RedisResult<String> {
        let script = |value: &str| Script::new(&format!("return 'claimlock {value}'"));
        let mut markers = self.markers.lock().await;
        for index in 0..markers.len() {
            let mut call = redis::cmd("EVALSHA");
            call.arg(script(&markers[index]).get_hash());
            let mut reply = call.clone().arg(0).exec_async(connection).await;
            // Some proxies need a key to route a script.
            if matches!(&reply, Err(error) if error.code() == Some("ERR")) {
                reply = call.arg(1).arg(keys::PROBE).exec_async(connection).await;
            }
            match reply {
                Ok(()) => {
                    markers[..=index].rotate_right(1);
                    return Ok(markers[0].clone());
                }
                Err(error) if error.code() == Some("NOSCRIPT") => {}
                Err(error) => return Err(error),
            }
        }
        let value = Uuid::new_v4().simple().to_string();
        script(&value).load_async(connection).await?;
        markers.insert(0, value.clone());
        markers.truncate(MAX_MARKERS);
        Ok(value)
    }

    /// Makes `id` the current server. A new one is published only after `sample` has set its clock.
    fn adopt(
        &self,
        id: ServerId,
        lineage: Lineage,
        dialed: Instant,
        sample: impl FnOnce(&Clock),
    ) -> RedisResult<Arc<Server>> {
        let mut current = self.server.lock().expect("mutex poisoned");
        match &*current {
            Some(server) if server.id == id => {
                sample(&server.clock);
                return Ok(server.clone());
            }
            Some(server) if dialed < server.dialed => return Err(changed_while_connecting()),
            Some(server) if server.supersedes(&id, &lineage) => {
                return Err(commands::error("the address led to the previous primary"));
            }
            _ => {}
        }
        let clock = Clock::new();
        sample(&clock);
        if self.after_failover || current.is_some() {
            clock.record_recovery();
        }
        let server = Arc::new(Server {
            id,
            clock,
            generation: AtomicU64::new(0),
            replaced: self.retired.child_token(),
            scripts_loaded: OnceCell::new(),
            capabilities: Mutex::default(),
            sequence: Mutex::default(),
            shortest_round_trip: AtomicU64::new(u64::MAX),
            dialed,
            predecessor: current.as_ref().map(|server| server.id.clone()),
            lineage,
        });
        if let Some(previous) = current.replace(server.clone()) {
            previous.generation.fetch_add(1, Ordering::Relaxed);
            previous.replaced.cancel();
            self.signals.resubscribe.send_replace(());
            if previous.id.is_marker == server.id.is_marker {
                self.signals
                    .primary_changed(&previous.id.value, &server.id.value);
            }
        }
        self.signals
            .newest_server
            .send_replace(Some(server.clone()));
        Ok(server)
    }

    /// Notices when a DNS name or proxy is pointed at another server, which does not affect open
    /// connections. Never returns.
    pub(super) async fn follow_address(self: Arc<Self>) {
        if matches!(self.connector.info().addr(), ConnectionAddr::Unix(_)) {
            return std::future::pending().await;
        }
        let mut checked = Instant::now();
        loop {
            tokio::time::sleep(FAST_ADDRESS_CHECK_INTERVAL).await;
            let is_timing_out = self.timeouts.load(Ordering::Relaxed) > 0;
            if is_timing_out || checked.elapsed() >= ADDRESS_CHECK_INTERVAL {
                checked = Instant::now();
                // In the background, so that a frozen server does not delay the next check.
                let dialer = self.clone();
                tokio::spawn(tokio::time::timeout(ADDRESS_CHECK_INTERVAL, async move {
                    if let Err(error) = dialer.connect().await {
                        tracing::debug!(%error, "redis address check failed");
                    }
                }));
            }
        }
    }
}

fn changed_while_connecting() -> redis::RedisError {
    commands::error("the primary changed while connecting")
}
