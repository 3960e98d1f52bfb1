//! Finds the Redis primaries and routes each key to one. No other module knows how they are found.
//!
//! Every topology is a [`Layout`] of [`Node`]s, which a background task keeps current. Each node
//! has its own connections, clock and health, so a failed shard does not affect the others.
//!
//! The driver's `ClusterConnection` is not used because it holds back requests for all shards while
//! it refreshes its slot map, which includes waiting for unresponsive nodes. Its `SentinelClient`
//! ignores configuration epochs, so it can return a deposed primary.

pub(crate) mod cluster;
mod confirmation;
pub(super) mod cursor;
pub(super) mod dialer;
pub(super) mod node;
pub(crate) mod sentinel;
pub(super) mod server;
pub(super) mod signals;
pub(crate) mod slots;

use super::connector::Connector;
use super::marker::Markers;
use super::pool::Connection;
use super::{StoreSettings, WATCH_LOG_TARGET, keys};
use crate::metrics::Metrics;
use crate::redis_endpoint::Discovery;
use claimlock_common::log_throttle::health::HealthLog;
use node::Node;
use redis::ConnectionAddr;
use server::{Server, ServerId};
use signals::Signals;
use slots::{SlotRange, slot_of};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// How long a deployment must be unreachable before another one at a majority of the addresses in
/// the URL counts as its replacement.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(10);

/// The primaries at one moment.
#[derive(Default)]
pub(super) struct Layout {
    /// Ordered by lowest slot. Empty until discovery succeeds.
    pub(super) nodes: Vec<Arc<Node>>,
    /// Sorted, with an index into `nodes`. Without a cluster, one range has all slots.
    ranges: Vec<(SlotRange, usize)>,
    pub(super) is_cluster: bool,
}

impl Layout {
    pub(super) fn owner(&self, slot: u16) -> Option<&Arc<Node>> {
        let index = self.ranges.partition_point(|(r, _)| *r.end() < slot);
        let (range, node) = self.ranges.get(index)?;
        range.contains(&slot).then(|| &self.nodes[*node])
    }

    pub(super) fn node_for(&self, key: &str) -> Option<&Arc<Node>> {
        self.owner(if self.is_cluster { slot_of(key) } else { 0 })
    }

    fn node_at(&self, address: &ConnectionAddr) -> Option<&Arc<Node>> {
        self.nodes.iter().find(|node| node.address() == address)
    }

    /// A key for test writes on `node`.
    pub(super) fn probe_key(&self, node: &Node) -> Option<String> {
        let key = self.random_key(node, keys::probe)?;
        Some(match self.is_cluster {
            true => key,
            false => keys::PROBE.to_owned(),
        })
    }

    /// A key on `node`, from a hash tag. The slot is random, because any one may be migrating.
    pub(super) fn random_key(&self, node: &Node, key: impl Fn(u32) -> String) -> Option<String> {
        self.node_at(node.address())?;
        std::iter::repeat_with(|| key(rand::random())).find(|key| self.is_on(node, key))
    }

    /// The same for a key on which instances with the same layout agree.
    pub(super) fn first_key(&self, node: &Node, key: fn(u32) -> String) -> Option<String> {
        self.node_at(node.address())?;
        (0..=u32::MAX).map(key).find(|key| self.is_on(node, key))
    }

    pub(super) fn slots_of(&self, node: &Node) -> Vec<SlotRange> {
        let own = (self.ranges.iter()).filter(|(_, i)| self.nodes[*i].address() == node.address());
        own.map(|(range, _)| range.clone()).collect()
    }

    pub(super) fn is_on(&self, node: &Node, key: &str) -> bool {
        self.node_for(key)
            .is_some_and(|n| n.address() == node.address())
    }
}

pub(crate) struct Topology {
    pub(super) connector: Connector,
    settings: StoreSettings,
    layout: watch::Sender<Arc<Layout>>,
    /// Why the last discovery failed.
    problem: Mutex<Option<String>>,
    problem_log: Mutex<HealthLog>,
    pub(super) markers: Markers,
    pub(super) signals: Arc<Signals>,
}

impl Topology {
    /// Connects in the background, and follows failovers until the returned task is dropped.
    pub(super) fn open(
        connector: Connector,
        settings: StoreSettings,
        metrics: Metrics,
    ) -> (Arc<Self>, AbortOnDropHandle<()>) {
        let topology = Arc::new(Self {
            connector,
            settings,
            layout: watch::Sender::default(),
            problem: Mutex::default(),
            problem_log: Mutex::default(),
            markers: Markers::default(),
            signals: Arc::new(Signals::new(metrics)),
        });
        let task = tokio::spawn(topology.clone().discover());
        (topology, AbortOnDropHandle::new(task))
    }

    async fn discover(self: Arc<Self>) {
        match &self.connector.endpoint().discovery {
            Discovery::Sentinel(name) => return sentinel::follow(&self, name).await,
            Discovery::Cluster => {}
            Discovery::Direct => {
                let address = self.connector.info().addr().clone();
                self.update(&[(slots::ALL, address)], false);
                let dialer = self.layout().nodes[0].dialer.clone();
                // Managed providers hand out plain URLs for clusters.
                let found_cluster = &self.signals.found_cluster;
                found_cluster
                    .run_until_cancelled(dialer.follow_address())
                    .await;
                self.update(&[], true);
            }
        }
        cluster::follow(&self).await;
    }

    pub(super) fn layout(&self) -> Arc<Layout> {
        self.layout.borrow().clone()
    }

    pub(super) fn watch_layout(&self) -> watch::Receiver<Arc<Layout>> {
        self.layout.subscribe()
    }

    /// Waits for a connection to the primary of `key`. See [`Node::connection`] for `with_acks`.
    pub(super) async fn connection(
        &self,
        key: &str,
        with_acks: bool,
        deadline: Instant,
    ) -> Result<(Arc<Node>, Arc<Connection>), String> {
        loop {
            let layout = self.layout();
            let Some(node) = layout.node_for(key) else {
                Box::pin(self.wait_for(|layout| layout.node_for(key).cloned(), deadline)).await?;
                continue;
            };
            // Fail fast, so that requests for one shard cannot use up the capacity of all.
            if layout.nodes.len() > 1 && node.is_unreachable() {
                return Err(format!("shard {} is unreachable", node.address()));
            }
            let pool = node.pool(with_acks);
            if let Some(connection) = pool.shared() {
                return Ok((node.clone(), connection));
            }
            if let Some(connection) = Box::pin(node.connection(with_acks, deadline)).await? {
                // WAIT blocks its connection, so the next call is better off on another.
                if !with_acks || node.replicas.acks().is_none() {
                    pool.share(&connection);
                }
                return Ok((node.clone(), connection));
            }
        }
    }

    /// Waits until `select` finds a node in the layout.
    pub(super) async fn wait_for(
        &self,
        select: impl Fn(&Layout) -> Option<Arc<Node>>,
        deadline: Instant,
    ) -> Result<Arc<Node>, String> {
        let (mut layouts, mut node) = (self.watch_layout(), None);
        let found = layouts.wait_for(|layout| {
            node = select(layout);
            node.is_some()
        });
        drop(tokio::time::timeout_at(deadline.into(), found).await);
        let unknown = || "no primary is known for the key".to_owned();
        node.ok_or_else(|| self.problem().unwrap_or_else(unknown))
    }

    /// Identifies the primary of `key`, once it has been connected to.
    pub(super) fn server_id(&self, key: &str) -> Option<ServerId> {
        Some(self.layout().node_for(key)?.dialer.server()?.id.clone())
    }

    /// The server whose clock is used if there is no key. Instances agree on it when they can.
    pub(super) fn reference_server(&self) -> Option<Arc<Server>> {
        let first = self.layout().nodes.first().and_then(|n| n.dialer.server());
        first.or_else(|| self.signals.newest_server.borrow().clone())
    }

    /// Like `reference_server`, but waits for the first connection.
    pub(crate) async fn wait_for_server(&self, deadline: Instant) -> Option<Arc<Server>> {
        let mut servers = self.signals.newest_server.subscribe();
        drop(tokio::time::timeout_at(deadline.into(), servers.wait_for(Option::is_some)).await);
        self.reference_server()
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem.lock().expect("mutex poisoned").clone()
    }

    /// Records the result of a discovery round. After a failure, the known primaries stay in use.
    fn set_problem(&self, problem: Option<String>) {
        let health = problem.clone().map_or(Ok(()), Err);
        let mut log = self.problem_log.lock().expect("mutex poisoned");
        if !self.layout().nodes.is_empty()
            && log.admit(&health, Instant::now())
            && let Err(cause) = health
        {
            tracing::warn!(target: WATCH_LOG_TARGET, cause, "redis discovery failed");
        }
        let metrics = self.signals.metrics.replication();
        metrics.discovery_is_failing(problem.is_some());
        *self.problem.lock().expect("mutex poisoned") = problem;
    }

    /// Replaces the layout. `primaries` must be sorted by slot.
    fn update(&self, primaries: &[(SlotRange, ConnectionAddr)], is_cluster: bool) {
        let old = self.layout();
        let mut new = Layout {
            is_cluster,
            ..Layout::default()
        };
        for (range, address) in primaries {
            let index = new.nodes.iter().position(|node| node.address() == address);
            new.ranges
                .push((range.clone(), index.unwrap_or(new.nodes.len())));
            if index.is_some() {
                continue;
            }
            new.nodes
                .push(old.node_at(address).cloned().unwrap_or_else(|| {
                    // If the previous owner is still a primary, this is resharding.
                    let deposed = old.owner(*range.start()).map(|node| node.address());
                    let deposed =
                        deposed.filter(|old| primaries.iter().all(|(_, new)| new != *old));
                    if let Some(deposed) = deposed {
                        self.signals.primary_changed(deposed, address);
                    }
                    let dialer = dialer::Dialer::new(
                        self.connector.at(address),
                        is_cluster,
                        deposed.is_some(),
                        self.signals.clone(),
                    );
                    let is_added = deposed.is_none() && !old.nodes.is_empty();
                    Arc::new(Node::new(dialer, is_added, &self.settings))
                }));
        }
        let new = Arc::new(new);
        self.layout.send_replace(new.clone());
        for node in &old.nodes {
            if new.node_at(node.address()).is_none() {
                node.dialer.retired.cancel();
                self.signals.resubscribe.send_replace(());
            }
        }
    }
}
