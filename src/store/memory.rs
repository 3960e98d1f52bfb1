//! Watches a primary's memory: whether it is full, whether it evicts keys, and how much of it the
//! ledger's cache may use.

use super::WATCH_LOG_TARGET;
use super::commands::{self, info_field, query_each};
use super::connector::MultiplexedConnection;
use crate::metrics::{MemorySample, Metrics};
use claimlock_common::log_throttle::LogThrottle;
use claimlock_common::log_throttle::health::Health;
use redis::RedisResult;
use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The cache stops growing at this share of `maxmemory`, which leaves the rest for locks.
const CACHE_PERCENT: i64 = 75;
/// Between two checks, an instance fills at most this fraction of the cache's free space, because
/// other instances fill it too.
const CACHE_BUDGET_DIVISOR: i64 = 4;
/// How long Redis counts as full after a sign of it. At the limit, its state changes constantly.
const FULL_FOR: Duration = Duration::from_secs(3);
/// The interval between repeated log lines, and between retries of a denied INFO.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The results of a [`MemoryMonitor`] that requests use.
pub(super) struct MemoryState {
    /// Bytes that may be added to the cache until the next check.
    cache_budget: AtomicI64,
    /// Whether Redis returned OOM since the last check.
    was_refused: AtomicBool,
    /// An error if Redis may evict keys. `None` before the first check.
    keeps_keys: watch::Sender<Option<Health>>,
    /// Whether Redis reports a policy and a limit that evict keys. Empty before the first read.
    evicts: OnceLock<AtomicBool>,
}

impl Default for MemoryState {
    fn default() -> Self {
        Self {
            cache_budget: AtomicI64::new(i64::MAX),
            was_refused: AtomicBool::new(false),
            keeps_keys: watch::Sender::new(None),
            evicts: OnceLock::new(),
        }
    }
}

impl MemoryState {
    /// Returns whether the cache may grow by `bytes`.
    pub(super) fn reserve_cache(&self, bytes: usize) -> bool {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let take = |budget: i64| (budget >= bytes).then(|| budget - bytes);
        self.cache_budget
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
            .is_ok()
    }

    pub(super) fn report_full(&self) {
        self.was_refused.store(true, Ordering::Relaxed);
    }

    /// `None` until the policy has been read. A hidden policy counts as `false`.
    pub(super) fn evicts(&self) -> Option<bool> {
        (self.evicts.get()).map(|evicts| evicts.load(Ordering::Relaxed))
    }

    /// Updates and returns [`MemoryState::evicts`].
    pub(super) async fn read_policy(
        &self,
        connection: &mut MultiplexedConnection,
    ) -> RedisResult<bool> {
        let evicts = Usage::read(connection).await?.may_evict();
        self.set_evicts(evicts);
        Ok(evicts)
    }

    fn set_evicts(&self, evicts: bool) {
        let known = self.evicts.get_or_init(|| evicts.into());
        known.store(evicts, Ordering::Relaxed);
    }

    pub(super) fn eviction_problem(&self) -> Option<String> {
        self.keeps_keys.borrow().clone()?.err()
    }

    /// Fails unless Redis is known not to evict keys. Waits until `deadline` for the first check.
    pub(super) async fn require_noeviction(&self, deadline: Instant) -> Health {
        let mut checks = self.keeps_keys.subscribe();
        let checked = tokio::time::timeout_at(deadline.into(), checks.wait_for(Option::is_some));
        let checked = checked.await.ok().and_then(|result| result.ok()?.clone());
        checked.unwrap_or_else(|| Err("timed out reading maxmemory-policy".to_owned()))
    }
}

/// A field is `None` if the server does not report it or the user may not read it.
#[derive(Clone, Default)]
struct Usage {
    is_info_allowed: bool,
    policy: Option<String>,
    /// Zero means unlimited.
    limit: Option<i64>,
    /// The bytes that count against the limit.
    used: Option<i64>,
    evicted: Option<i64>,
}

impl Usage {
    /// Reads INFO, because managed services disable CONFIG. Falls back to CONFIG GET.
    async fn read(connection: &mut MultiplexedConnection) -> RedisResult<Self> {
        let mut pipeline = redis::pipe();
        pipeline.cmd("INFO").arg("memory").cmd("INFO").arg("stats");
        let sections = query_each::<2>(connection, &pipeline).await?;
        let [memory, stats] = sections.map(|reply| commands::parse::<String>(reply).ok());
        let number = |section: &Option<String>, name: &str| -> Option<i64> {
            info_field(section.as_ref()?, name)?.parse().ok()
        };
        let Some(info) = &memory else {
            let mut config = redis::pipe();
            config.cmd("CONFIG").arg("GET").arg("maxmemory*");
            let [config] = query_each(connection, &config).await?;
            let mut config: HashMap<String, String> = commands::parse(config).unwrap_or_default();
            return Ok(Self {
                policy: config.remove("maxmemory-policy"),
                limit: config.get("maxmemory").and_then(|limit| limit.parse().ok()),
                ..Self::default()
            });
        };
        let exempt = number(&memory, "mem_not_counted_for_evict").unwrap_or(0);
        Ok(Self {
            is_info_allowed: true,
            policy: info_field(info, "maxmemory_policy")
                .filter(|policy| !policy.is_empty())
                .map(str::to_owned),
            limit: number(&memory, "maxmemory"),
            used: number(&memory, "used_memory").map(|used| used - exempt),
            evicted: number(&stats, "evicted_keys"),
        })
    }

    fn evicting_policy(&self) -> Option<&str> {
        self.policy.as_deref().filter(|p| *p != "noeviction")
    }

    fn may_evict(&self) -> bool {
        self.evicting_policy().is_some() && self.limit != Some(0)
    }

    fn unknown_policy(&self) -> String {
        let cause = match self.is_info_allowed {
            true => ", which redis does not report;",
            false => "; allow the redis user to run INFO, or",
        };
        format!(
            "cannot read maxmemory-policy{cause} verify that it is noeviction and set \
             --redis-assume-noeviction"
        )
    }

    fn keeps_keys(&self, assumes_noeviction: bool) -> Health {
        match &self.policy {
            None if !assumes_noeviction => Err(format!("--strict {}", self.unknown_policy())),
            Some(policy) if self.may_evict() => Err(format!(
                "--strict requires maxmemory-policy noeviction, but it is {policy}"
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the server's eviction policy if it may evict keys.
pub(super) async fn eviction(
    connection: &mut MultiplexedConnection,
) -> RedisResult<Option<String>> {
    let usage = Usage::read(connection).await?;
    Ok(usage.may_evict().then_some(usage.policy).flatten())
}

/// Checks one primary, and logs and exports the changes. Dropping it removes the series.
pub(super) struct MemoryMonitor {
    metrics: Metrics,
    /// Set only on a cluster.
    primary: Option<String>,
    assumes_noeviction: bool,
    last: Option<(Usage, Instant)>,
    full_until: Option<Instant>,
    /// Evictions that have not been logged yet.
    evictions: u64,
    eviction_log: LogThrottle,
}

impl MemoryMonitor {
    pub(super) fn new(metrics: Metrics, primary: Option<String>, assumes_noeviction: bool) -> Self {
        Self {
            metrics,
            primary,
            assumes_noeviction,
            last: None,
            full_until: None,
            evictions: 0,
            eviction_log: LogThrottle::new(1, REPEAT_INTERVAL),
        }
    }

    /// `probe_key` is an unused key on this primary.
    pub(super) async fn check(
        &mut self,
        connection: &mut MultiplexedConnection,
        probe_key: &str,
        state: &MemoryState,
    ) -> RedisResult<()> {
        let (usage, read_at) = match &self.last {
            // Each denied command adds to the ACL log and to the server's error counters.
            Some((usage, at)) if usage.used.is_none() && at.elapsed() < REPEAT_INTERVAL => {
                (usage.clone(), *at)
            }
            _ => (Usage::read(connection).await?, Instant::now()),
        };
        state.set_evicts(usage.may_evict());
        let (is_at_limit, cache_budget) = match (usage.used, usage.limit) {
            (_, Some(0)) => (false, i64::MAX),
            (Some(used), Some(limit)) => (
                used >= limit && !usage.may_evict(),
                (limit / 100 * CACHE_PERCENT - used) / CACHE_BUDGET_DIVISOR,
            ),
            _ if refuses_to_grow(connection, probe_key).await => (true, 0),
            _ => (false, i64::MAX),
        };
        state.cache_budget.store(cache_budget, Ordering::Relaxed);
        state
            .keeps_keys
            .send_replace(Some(usage.keeps_keys(self.assumes_noeviction)));
        let is_full =
            self.track_full(state.was_refused.swap(false, Ordering::Relaxed) | is_at_limit);
        self.track_eviction(&usage);
        let sample = MemorySample {
            used: usage.used,
            limit: usage.limit,
            is_full,
            may_evict: usage.may_evict(),
        };
        self.metrics
            .capacity()
            .set_memory(self.primary.as_deref(), &sample);
        self.last = Some((usage, read_at));
        Ok(())
    }

    fn track_full(&mut self, is_full_now: bool) -> bool {
        let (primary, now) = (self.primary.as_deref(), Instant::now());
        if is_full_now {
            if self.full_until.replace(now + FULL_FOR).is_none() {
                tracing::warn!(target: WATCH_LOG_TARGET, primary, "redis is full: it refuses new grants until memory is freed or maxmemory is raised");
            }
        } else if self.full_until.take_if(|until| now >= *until).is_some() {
            tracing::info!(target: WATCH_LOG_TARGET, primary, "redis has free memory again");
        }
        self.full_until.is_some()
    }

    fn track_eviction(&mut self, usage: &Usage) {
        let primary = self.primary.as_deref();
        let last = self.last.as_ref().map(|(last, _)| last);
        if last.is_none_or(|last| last.policy != usage.policy) {
            if let Some(policy) = usage.evicting_policy() {
                tracing::warn!(target: WATCH_LOG_TARGET, primary, "redis may evict keys (maxmemory-policy {policy}), which can cause duplicate work; set it to noeviction");
            } else if usage.policy.is_none() && !self.assumes_noeviction {
                tracing::warn!(target: WATCH_LOG_TARGET, primary, "{}", usage.unknown_policy());
            }
        }
        if let (Some(before), Some(now)) = (last.and_then(|last| last.evicted), usage.evicted) {
            // A restart or CONFIG RESETSTAT resets the counter.
            let new = if now < before { now } else { now - before };
            self.metrics.capacity().evicted(new.unsigned_abs());
            self.evictions += new.unsigned_abs();
        }
        if self.evictions > 0 && self.eviction_log.admit().is_some() {
            let keys = std::mem::take(&mut self.evictions);
            tracing::error!(target: WATCH_LOG_TARGET, primary, keys, "redis evicted keys: claims and locks may be granted twice; set maxmemory-policy to noeviction");
        }
    }
}

impl Drop for MemoryMonitor {
    fn drop(&mut self) {
        self.metrics
            .capacity()
            .remove_primary(self.primary.as_deref());
    }
}

/// Redis refuses SET when it is full, although with XX and an unused key it would write nothing.
async fn refuses_to_grow(connection: &mut MultiplexedConnection, key: &str) -> bool {
    let mut set = redis::cmd("SET");
    set.arg(key).arg("").arg("XX").arg("PX").arg(1);
    let result = set.exec_async(connection).await;
    result.is_err_and(|error| commands::is_out_of_memory(&error))
}
