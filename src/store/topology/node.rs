//! The connections and health of one primary.

use super::dialer::Dialer;
use crate::admission::Admission;
use crate::store::StoreSettings;
use crate::store::memory::MemoryState;
use crate::store::pool::{Connection, Pool};
use crate::store::replication::Acks;
use claimlock_domain::failure::Tier;
use redis::ConnectionAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Enough to keep Redis busy across a network, and few enough to delay a renewal only briefly.
const MAX_CONCURRENT_GRANTS: usize = 512;
/// A client that disconnects can cause thousands of rollbacks at once.
const MAX_CONCURRENT_ROLLBACKS: usize = 256;

pub(in crate::store) struct Node {
    pub(in crate::store) dialer: Arc<Dialer>,
    pub(in crate::store) acks: Option<Acks>,
    pool: Pool,
    /// Separate, because WAIT blocks its connection.
    acknowledged_pool: Option<Pool>,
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
    pub(super) fn new(dialer: Dialer, settings: &StoreSettings) -> Self {
        let dialer = Arc::new(dialer);
        let acks = Acks::new(dialer.connector.endpoint().replica_acks, settings.timeout);
        Self {
            pool: Pool::new(dialer.clone(), None, settings),
            acknowledged_pool: acks.map(|acks| Pool::new(dialer.clone(), Some(acks), settings)),
            needs_write_check: AtomicBool::new(acks.is_some()),
            state: Mutex::new(State::Healthy),
            memory: MemoryState::default(),
            grants: Admission::new(Tier::Redis, MAX_CONCURRENT_GRANTS, settings.timeout),
            rollbacks: Admission::new(Tier::Redis, MAX_CONCURRENT_ROLLBACKS, settings.timeout),
            dialer,
            acks,
        }
    }

    pub(in crate::store) fn address(&self) -> &ConnectionAddr {
        self.dialer.connector.info().addr()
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
        let pool = self.acknowledged_pool.as_ref().filter(|_| with_acks);
        pool.unwrap_or(&self.pool)
    }

    /// Waits for a connection. With `with_acks`, its script calls wait for the configured number of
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
