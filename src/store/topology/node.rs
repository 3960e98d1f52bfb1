//! The connections and health of one primary.

use super::dialer::Dialer;
use crate::admission::Admission;
use crate::store::StoreSettings;
use crate::store::history::NodeHistory;
use crate::store::memory::MemoryState;
use crate::store::pool::{Connection, Pool};
use crate::store::replication::Replicas;
use claimlock_domain::failure::Tier;
use redis::ConnectionAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

/// Enough to keep Redis busy across a network, and few enough to delay a renewal only briefly.
const MAX_CONCURRENT_GRANTS: usize = 512;
/// A client that disconnects can cause thousands of rollbacks at once.
const MAX_CONCURRENT_ROLLBACKS: usize = 256;

pub(in crate::store) struct Node {
    pub(in crate::store) dialer: Arc<Dialer>,
    /// Whether resharding has added it, rather than startup or a failover.
    pub(in crate::store) is_added: bool,
    pub(in crate::store) replicas: Arc<Replicas>,
    pub(in crate::store) history: NodeHistory,
    settings: StoreSettings,
    pool: Pool,
    /// Separate, because WAIT blocks its connection.
    acknowledged_pool: OnceLock<Pool>,
    /// The node is unhealthy until a test write succeeds, for example after a disk error.
    pub(in crate::store) needs_write_check: AtomicBool,
    state: Mutex<State>,
    pub(in crate::store) memory: MemoryState,
    pub(in crate::store) grants: Admission,
    pub(in crate::store) rollbacks: Admission,
}

/// The result of a node's last health check, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) enum State {
    /// Also before the first check.
    Healthy,
    /// Too few replicas acknowledge writes. The node still works as the ledger's cache.
    Unreplicated,
    /// The node returns errors.
    Failing,
    Unreachable,
}

impl Node {
    pub(super) fn new(dialer: Dialer, is_added: bool, settings: &StoreSettings) -> Self {
        let dialer = Arc::new(dialer);
        let replicas = Replicas::new(dialer.connector.endpoint(), settings.timeout);
        Self {
            pool: Pool::new(dialer.clone(), None, settings),
            acknowledged_pool: OnceLock::new(),
            needs_write_check: AtomicBool::new(replicas.acks().is_some()),
            state: Mutex::new(State::Healthy),
            memory: MemoryState::default(),
            grants: Admission::new(Tier::Redis, MAX_CONCURRENT_GRANTS, settings.timeout),
            rollbacks: Admission::new(Tier::Redis, MAX_CONCURRENT_ROLLBACKS, settings.timeout),
            dialer,
            is_added,
            replicas: Arc::new(replicas),
            history: NodeHistory::default(),
            settings: settings.clone(),
        }
    }

    pub(in crate::store) fn address(&self) -> &ConnectionAddr {
        self.dialer.connector.info().addr()
    }

    /// Its address, if it is one of a cluster's primaries.
    pub(in crate::store) fn shard_name(&self) -> Option<String> {
        self.dialer.is_cluster.then(|| self.address().to_string())
    }

    pub(in crate::store) fn is_unreachable(&self) -> bool {
        self.state() == State::Unreachable
    }

    pub(in crate::store) fn state(&self) -> State {
        *self.state.lock().expect("mutex poisoned")
    }

    pub(in crate::store) fn set_state(&self, state: State) {
        *self.state.lock().expect("mutex poisoned") = state;
    }

    pub(super) fn pool(&self, with_acks: bool) -> &Pool {
        if !with_acks || self.replicas.acks().is_none() {
            return &self.pool;
        }
        let replicas = || Some(self.replicas.clone());
        (self.acknowledged_pool)
            .get_or_init(|| Pool::new(self.dialer.clone(), replicas(), &self.settings))
    }

    /// Waits for a connection. With `with_acks`, its script calls wait for the required number of
    /// replicas. Returns `None` if the node leaves the layout meanwhile.
    pub(in crate::store) async fn connection(
        &self,
        with_acks: bool,
        deadline: Instant,
    ) -> Result<Option<Arc<Connection>>, String> {
        tokio::select! {
            biased;
            connection = self.pool(with_acks).get(deadline) => connection.map(Some),
            () = self.dialer.retired.cancelled() => Ok(None),
        }
    }
}
