//! The identity and state of one run of a Redis process.

use crate::store::capabilities::Capabilities;
use crate::store::commands::info_field;
use crate::store::history::sequence::Round;
use claimlock_domain::clock::Clock;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

/// How long after a failover the address may still lead to the previous primary at times.
const STALE_ADDRESS_PERIOD: Duration = Duration::from_secs(60);

/// Identifies one run of a Redis process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::store) struct ServerId {
    pub(super) value: String,
    /// Whether `observer` made up the value, because it cannot read Redis's `run_id`.
    pub(super) is_marker: bool,
    pub(super) observer: u64,
}

impl ServerId {
    /// Whether the servers differ. A marker means nothing to other instances.
    pub(super) fn differs_from(&self, other: &Self) -> bool {
        let is_comparable = self.observer == other.observer || !(self.is_marker || other.is_marker);
        is_comparable && self.value != other.value
    }
}

/// A server's replication IDs when it was found. Unknown without INFO.
pub(super) struct Lineage {
    own: Option<String>,
    /// The ID of the primary that it replicated before it was promoted.
    previous: Option<String>,
}

impl Lineage {
    pub(super) fn from_info(info: &str) -> Self {
        let field = |name| info_field(info, name).map(str::to_owned);
        Self {
            own: field("master_replid"),
            previous: field("master_replid2"),
        }
    }

    fn succeeds(&self, other: &Self) -> bool {
        self.previous.is_some() && self.previous == other.own
    }
}

/// State that is valid for one run of a Redis process.
pub(crate) struct Server {
    pub(super) id: ServerId,
    pub(in crate::store) clock: Clock,
    /// Incremented to replace all connections to the server.
    pub(in crate::store) generation: AtomicU64,
    /// Cancelled when another server replaces this one.
    pub(in crate::store) replaced: CancellationToken,
    /// Set once a connection has loaded the scripts.
    pub(in crate::store) scripts_loaded: OnceCell<()>,
    pub(super) capabilities: Mutex<Capabilities>,
    /// The sequence that batches increment, and the latest generation that has checked it.
    pub(in crate::store) sequence: Mutex<Option<(Round, u64)>>,
    /// In microseconds; `u64::MAX` before the first sample.
    pub(super) shortest_round_trip: AtomicU64,
    /// When the connection attempt that found it began.
    pub(super) dialed: Instant,
    /// The server that it replaced at this address.
    pub(super) predecessor: Option<ServerId>,
    pub(super) lineage: Lineage,
}

impl Server {
    pub(in crate::store) fn capabilities(&self) -> MutexGuard<'_, Capabilities> {
        self.capabilities.lock().expect("mutex poisoned")
    }

    pub(in crate::store) fn record_round_trip(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.shortest_round_trip
            .fetch_min(micros, Ordering::Relaxed);
    }

    /// The shortest round trip so far, which unlike an average does not grow with the load.
    pub(in crate::store) fn network_delay(&self) -> Duration {
        match self.shortest_round_trip.load(Ordering::Relaxed) {
            u64::MAX => Duration::ZERO,
            micros => Duration::from_micros(micros),
        }
    }

    /// Redis's own ID of this run; `None` without permission for INFO.
    pub(in crate::store) fn run_id(&self) -> Option<&str> {
        (!self.id.is_marker).then_some(&self.id.value)
    }

    /// Identifies this run's time as the primary, because a promotion changes the replication ID.
    pub(in crate::store) fn term(&self) -> Option<String> {
        Some([self.run_id()?, self.lineage.own.as_deref()?].concat())
    }

    /// Whether reaching `id` is probably due to a stale DNS record or load balancer target. In a
    /// real failback, this server is stopped or demoted, which breaks its connections, or the other
    /// one has replicated it.
    pub(super) fn supersedes(&self, id: &ServerId, lineage: &Lineage) -> bool {
        (self.predecessor.as_ref() == Some(id) || self.lineage.succeeds(lineage))
            && !lineage.succeeds(&self.lineage)
            && self.generation.load(Ordering::Relaxed) == 0
            && self.dialed.elapsed() < STALE_ADDRESS_PERIOD
    }
}
