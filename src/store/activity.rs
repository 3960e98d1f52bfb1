//! Shows every instance whether any of them has changed a claim, so that the index of open claims is
//! read only when it may have changed.
//!
//! A request only increments a counter in memory, and heartbeats publish the counters. An instance
//! may crash before its next heartbeat, so the end of its heartbeats also counts as activity.
//! Instances with a ledger send none.

use super::retry::until;
use super::scan::partial_deadline;
use super::{Store, keys, unavailable};
use claimlock_domain::failure::Failure;
use redis::Cmd;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Without heartbeats, an instance counts as stopped, and later its entry is removed.
const STOPPED_AFTER: Duration = Duration::from_secs(22);
const REMOVED_AFTER: Duration = Duration::from_secs(600);
const TTL_MILLIS: i64 = 30 * 24 * 3600 * 1000;

/// The activity of this instance.
#[derive(Default)]
pub(super) struct Counters {
    /// Calls that may have added a claim to the index.
    pub(super) additions: Counter,
    /// Calls that may have changed an indexed claim.
    pub(super) changes: Counter,
    is_announced: AtomicBool,
}

#[derive(Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn increment(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub(super) fn is_zero(&self) -> bool {
        self.0.load(Relaxed) == 0
    }

    /// Counts a call when it ends or is cancelled. Any earlier, a check could miss its effect.
    pub(super) fn on_drop(&self) -> impl Drop {
        struct Guard<'a>(&'a Counter);
        impl Drop for Guard<'_> {
            fn drop(&mut self) {
                self.0.increment();
            }
        }
        Guard(self)
    }
}

/// The activity of all instances up to one moment.
#[derive(Default)]
pub(crate) struct Activity {
    /// Microseconds on the Redis clock.
    time: i64,
    /// Each instance's nonzero counter, or `None` if it has stopped.
    additions: HashSet<(String, Option<u64>)>,
    changes: HashSet<(String, u64)>,
    data_losses: usize,
    has_slot_indexes: bool,
    /// Whether a shard is unreachable or Redis refuses heartbeats.
    is_unknown: bool,
}

impl Activity {
    pub(crate) fn since(&self, earlier: &Self) -> Duration {
        Duration::from_micros(self.time.abs_diff(earlier.time))
    }

    pub(crate) fn may_have_added(&self, earlier: &Self) -> bool {
        self.is_unknown
            || earlier.is_unknown
            || self.data_losses != earlier.data_losses
            || self.has_slot_indexes != earlier.has_slot_indexes
            || !self.additions.is_subset(&earlier.additions)
    }

    pub(crate) fn may_have_changed(&self, earlier: &Self) -> bool {
        !self.changes.is_subset(&earlier.changes)
    }
}

impl Store {
    /// Returns the pause before the next heartbeat.
    pub(crate) async fn publish_activity(&self) -> Result<Duration, Failure> {
        let deadline = Instant::now() + self.timeout();
        self.heartbeat(deadline).await?;
        Ok(HEARTBEAT_INTERVAL)
    }

    /// Precedes a grant, because nobody would notice a crash before the first heartbeat. The grant
    /// does not depend on the result.
    pub(super) async fn announce(&self, deadline: Instant) {
        if !self.activity.is_announced.load(Relaxed) {
            let limit = partial_deadline(deadline, 1, 4);
            drop(Box::pin(self.heartbeat(limit)).await);
            self.activity.is_announced.store(true, Relaxed);
        }
    }

    /// Returns the time that it wrote.
    async fn heartbeat(&self, deadline: Instant) -> Result<i64, Failure> {
        let route = self.topology.connection(keys::ACTIVITY, false, deadline);
        let (_, conn) = route.await.map_err(unavailable)?;
        let now = conn.server().clock.not_after(Instant::now());
        let additions = self.activity.additions.0.load(Relaxed);
        let changes = self.activity.changes.0.load(Relaxed);
        let entry = serde_json::json!([now, additions, changes]).to_string();
        let (mut pipeline, mut connection) = (redis::pipe(), conn.connection.clone());
        pipeline
            .hset(keys::ACTIVITY, self.instance_id.as_str(), entry)
            .pexpire_at(keys::ACTIVITY, now / 1000 + TTL_MILLIS);
        let written = conn.liveness.guard(pipeline.exec_async(&mut connection));
        until(deadline, written).await?.map_err(unavailable)?;
        self.activity.is_announced.store(true, Relaxed);
        Ok(now)
    }

    /// Whether an instance without a ledger is running. A process that exits loses its subscription
    /// at once, whereas that of a failed host outlasts its heartbeats.
    pub(crate) async fn has_instance_without_ledger(
        &self,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let key = keys::ACTIVITY;
        let all: HashMap<String, String> = self.query(key, &Cmd::hgetall(key), deadline).await?;
        let (now, _) = self.time_interval(Instant::now());
        for (id, entry) in all {
            let (time, _, _): (i64, u64, u64) = serde_json::from_str(&entry).unwrap_or_default();
            let age = Duration::from_micros(now.abs_diff(time));
            if age < STOPPED_AFTER && self.is_subscribed(&id, deadline).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) async fn read_activity(&self, deadline: Instant) -> Result<Activity, Failure> {
        let mut activity = Activity::default();
        let Ok(now) = self.heartbeat(deadline).await else {
            activity.is_unknown = true;
            return Ok(activity);
        };
        let (key, layout) = (keys::ACTIVITY, self.topology.layout());
        activity.time = now;
        activity.has_slot_indexes = self.has_slot_indexes();
        activity.data_losses = self.losses.borrow().all().len();
        activity.is_unknown = layout.nodes.iter().any(|node| node.is_unreachable());
        let all: HashMap<String, String> = self.query(key, &Cmd::hgetall(key), deadline).await?;
        for (id, entry) in all {
            let (time, additions, changes) = serde_json::from_str(&entry).unwrap_or_default();
            let age = Duration::from_micros(now.abs_diff(time));
            if age > REMOVED_AFTER {
                self.query::<()>(key, &Cmd::hdel(key, &id), deadline)
                    .await?;
            }
            let additions = (age < STOPPED_AFTER).then_some(additions);
            if additions != Some(0) {
                activity.additions.insert((id.clone(), additions));
            }
            if changes > 0 {
                activity.changes.insert((id, changes));
            }
        }
        Ok(activity)
    }
}
