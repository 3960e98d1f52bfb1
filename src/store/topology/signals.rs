//! Notifications between nodes, discovery and the wake-up subscription.

use super::server::Server;
use crate::metrics::Metrics;
use crate::store::WATCH_LOG_TARGET;
use crate::store::sharding::Detected;
use redis::ConnectionAddr;
use std::collections::HashSet;
use std::fmt::Display;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(in crate::store) struct Signals {
    pub(super) metrics: Metrics,
    /// A random number that identifies this instance in server IDs.
    pub(super) observer: u64,
    /// The server that was most recently seen for the first time.
    pub(super) newest_server: watch::Sender<Option<Arc<Server>>>,
    /// Cancelled when a node reports cluster mode.
    pub(super) found_cluster: CancellationToken,
    /// The node IDs of the cluster in use. Empty behind a proxy.
    pub(super) cluster_nodes: watch::Sender<HashSet<String>>,
    /// The known Sentinels or cluster nodes.
    pub(super) members: watch::Sender<Vec<ConnectionAddr>>,
    /// The last node that returned MOVED, and so has a newer slot map.
    pub(in crate::store) redirected_by: watch::Sender<Option<ConnectionAddr>>,
    /// The subscription may be on the wrong server or have missed messages.
    pub(in crate::store) resubscribe: watch::Sender<()>,
    pub(in crate::store) sharding: Detected,
}

impl Signals {
    pub(super) fn new(metrics: Metrics) -> Self {
        Self {
            metrics,
            observer: rand::random(),
            newest_server: watch::Sender::default(),
            found_cluster: CancellationToken::new(),
            cluster_nodes: watch::Sender::default(),
            members: watch::Sender::default(),
            redirected_by: watch::Sender::default(),
            resubscribe: watch::Sender::default(),
            sharding: Detected::default(),
        }
    }

    /// Reports a failover or restart. Either can lose writes.
    pub(super) fn primary_changed(&self, from: impl Display, to: impl Display) {
        self.metrics.replication().primary_changed();
        tracing::warn!(target: WATCH_LOG_TARGET, %from, %to, "redis primary changed");
    }
}
