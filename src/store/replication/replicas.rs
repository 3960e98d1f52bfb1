//! Decides how many replicas of one primary must acknowledge a response.
//!
//! Without `--redis-replica-acks`, that follows the replicas that are online. A missing
//! acknowledgement may mean that the replica has been promoted, so the response is withheld until
//! the topology confirms the primary. The replica is then not awaited until it has caught up.

use super::Acks;
use crate::redis_endpoint::{Discovery, Endpoint};
use crate::store::commands::info_field;
use crate::store::topology::node::Node;
use crate::store::{Store, WATCH_LOG_TARGET};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// How long a refusal of WAIT is remembered. Redis logs and counts each one.
const REFUSAL_TTL: Duration = Duration::from_secs(60);
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(50);

pub(in crate::store) struct Replicas {
    /// The number that the operator has set, which never changes.
    pub(in crate::store) is_configured: bool,
    required: AtomicU8,
    most: u8,
    store_timeout: Duration,
    state: Mutex<State>,
    missed: Notify,
    /// When the last successful confirmation of the primary began.
    confirmed: watch::Sender<Option<Instant>>,
}

#[derive(Default)]
struct State {
    /// The fewest acknowledgements of a write since the last confirmation.
    fewest: Option<u8>,
    /// A replica below this offset has missed a write. `None` until the next health check.
    min_offset: Option<u64>,
    refused_at: Option<Instant>,
}

impl Replicas {
    pub(in crate::store) fn new(endpoint: &Endpoint, store_timeout: Duration) -> Self {
        Self {
            is_configured: endpoint.replica_acks.is_some(),
            required: AtomicU8::new(endpoint.replica_acks.unwrap_or(0)),
            // In a planned failover, Sentinel promotes any replica while the old primary still
            // takes writes. The others would keep acknowledging those.
            most: match endpoint.discovery {
                Discovery::Sentinel(_) => u8::MAX,
                _ => 1,
            },
            store_timeout,
            state: Mutex::new(State {
                min_offset: Some(0),
                ..State::default()
            }),
            missed: Notify::new(),
            confirmed: watch::Sender::new(None),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex poisoned")
    }

    /// `None` if responses do not wait now.
    pub(in crate::store) fn acks(&self) -> Option<Acks> {
        Acks::new(self.required.load(Ordering::Relaxed), self.store_timeout)
    }

    /// Takes the primary's `INFO replication`.
    pub(in crate::store) fn observe(&self, info: &str) {
        let offsets = Vec::from_iter(info.lines().filter_map(|line| {
            let (_, rest) = line.split_once(",state=online,offset=")?;
            rest.split(',').next()?.parse::<u64>().ok()
        }));
        let own = info_field(info, "master_repl_offset").and_then(|it| it.parse().ok());
        let count = |min: u64| {
            let count = offsets.iter().filter(|offset| **offset >= min).count();
            u8::try_from(count).unwrap_or(u8::MAX).min(self.most)
        };
        if count(0) < self.required.load(Ordering::Relaxed) {
            return self.record_miss(count(0));
        }
        let mut state = self.state();
        // A restart can lower the offset.
        let min_offset = state.min_offset.unwrap_or(u64::MAX).min(own.unwrap_or(0));
        state.min_offset = Some(min_offset);
        if state.refused_at.is_none_or(|at| at.elapsed() > REFUSAL_TTL) {
            (self.required).fetch_max(count(min_offset), Ordering::Relaxed);
        }
    }

    /// Records that only `count` replicas acknowledged a write.
    pub(in crate::store) fn record_miss(&self, count: u8) {
        let mut state = self.state();
        state.fewest = Some(state.fewest.map_or(count, |fewest| fewest.min(count)));
        self.missed.notify_one();
    }

    pub(in crate::store) fn record_refusal(&self, cause: &redis::RedisError) {
        self.required.store(0, Ordering::Relaxed);
        if self.state().refused_at.replace(Instant::now()).is_none() {
            tracing::warn!(target: WATCH_LOG_TARGET, %cause, "redis refuses WAIT, so a failover can lose recent writes; add +wait to the redis user's ACL");
        }
    }

    /// Waits until the primary has been confirmed after this call began.
    pub(in crate::store) async fn wait_for_confirmation(&self) {
        let (mut confirmed, now) = (self.confirmed.subscribe(), Some(Instant::now()));
        self.missed.notify_one();
        drop(confirmed.wait_for(|began| *began >= now).await);
    }
}

impl Store {
    /// Confirms `node` as the primary after each missing acknowledgement. Never returns.
    pub(in crate::store) async fn confirm_primary(&self, node: &Node) {
        let (replicas, mut missing_since) = (&node.replicas, Instant::now());
        loop {
            replicas.missed.notified().await;
            let mut began = Instant::now();
            // The writes that were in flight at the last confirmation belong to the same event.
            let last = *replicas.confirmed.borrow();
            if last.is_none_or(|at| at.elapsed() > self.timeout()) {
                missing_since = began;
            }
            while !self.topology.confirms(node.address(), missing_since).await {
                tokio::time::sleep(CONFIRMATION_INTERVAL).await;
                began = Instant::now();
            }
            let mut state = replicas.state();
            if let Some(count) = state.fewest.take()
                && replicas.required.fetch_min(count, Ordering::Relaxed) > count
            {
                state.min_offset = None;
                tracing::warn!(target: WATCH_LOG_TARGET, primary = node.shard_name(), replicas = count, "a redis replica does not acknowledge writes; continuing without it until it catches up");
            }
            replicas.confirmed.send_replace(Some(began));
        }
    }
}
