//! Shows whether Redis has had every write since the last commit that a promoted standby has.
//!
//! The ledger keeps a *marker*: a number that names a Redis key. A standby inherits it like any
//! other row. Its two halves are:
//!
//! - The *base*, which also names a key. It is random at first and after Redis has lost that key,
//!   and an instance raises it after each outage of Redis. So a standby with that base, or a later
//!   one, has every commit that the instance could not cache. As soon as Redis is back, the instance
//!   creates the key of the next base. That *outdates* the current one, for instances that start later too.
//! - A digest of the Redis processes, which shows a restart. An instance that cannot use Redis
//!   clears it, and one that can restores it. That tells the others of the outage, and the standby
//!   too if no instance survives.

use super::{Recovery, Tiers};
use crate::ledger::HEALTH_CHECK_INTERVAL;
use claimlock_domain::failure::Failure;
use std::future::pending;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

const PROCESS_BITS: i64 = u32::MAX as i64;
const BASE_STEP: i64 = PROCESS_BITS + 1;

/// A base that is further ahead is taken for a random one, which says nothing about the order.
const MAX_STEPS: i64 = 4096;
/// How many successors are tried before a random base, which makes every instance write again.
const MAX_TRIES: i64 = 16;
/// Time for an instance that still cannot use Redis to clear the restored digest again.
const QUIET_PERIOD: Duration = HEALTH_CHECK_INTERVAL.saturating_mul(3);

fn base_of(marker: i64) -> i64 {
    marker & !PROCESS_BITS
}

fn next_base(marker: i64) -> i64 {
    base_of(marker).wrapping_add(BASE_STEP)
}

/// What this instance knows of the outages of Redis, both its own and other instances'.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::coordinator::tiers) struct Outages {
    /// How often it has read a cleared digest, or an outdated base after a failover.
    reported: u64,
    /// The latest value of [`Tiers::outage_count`], and when it was first seen.
    latest: Option<(u64, Instant)>,
    /// The count before it last raised the base.
    ended_count: u64,
    /// The base that it wrote then.
    base: i64,
    /// Whether it has brought the marker up to date since it started.
    has_kept_marker: bool,
}

impl Outages {
    /// Whether `marker` was written after the outages that make up `count`.
    fn precede(self, marker: Option<i64>, count: u64) -> bool {
        let steps = marker.map(|marker| base_of(marker).wrapping_sub(self.base) / BASE_STEP);
        let is_later = steps.is_some_and(|steps| (0..=MAX_STEPS).contains(&steps));
        count == 0 || (count <= self.ended_count && is_later)
    }

    /// Whether `count` has stayed the same for [`QUIET_PERIOD`].
    fn have_ended(&mut self, count: u64) -> bool {
        self.latest.take_if(|(latest, _)| *latest != count);
        let (_, since) = self.latest.get_or_insert((count, Instant::now()));
        since.elapsed() >= QUIET_PERIOD
    }
}

impl Tiers {
    fn outages(&self) -> MutexGuard<'_, Outages> {
        self.outages.lock().expect("mutex poisoned")
    }

    /// Rises with every sign of an outage.
    pub(super) fn outage_count(&self) -> u64 {
        self.store.failed_checks() + self.outages().reported
    }

    /// Returns once a health check finds Redis unavailable, or never if one already has.
    pub(super) async fn outage_begins(&self) {
        if !self.store.seems_up() {
            return pending().await;
        }
        while self.store.seems_up() {
            tokio::time::sleep(HEALTH_CHECK_INTERVAL / 5).await;
        }
    }

    /// Counts another instance's outage. That instance may fail together with the primary.
    pub(super) fn observe_marker(&self, marker: Option<i64>) {
        let is_cleared = marker.is_some_and(|marker| marker == base_of(marker));
        // If Redis does not reveal its processes, the digest is always 0.
        if is_cleared && self.store.process_digest() != 0 {
            self.outages().reported += 1;
        }
    }

    /// Whether Redis still has the data that it had when a promoted standby's marker was written. Also
    /// counts an outage since then, whose witnesses may all have been restarted.
    pub(super) async fn inspect_cache(&self, marker: i64, limit: Instant) -> Result<bool, Failure> {
        if self.store.knows_ledger(next_base(marker), limit).await? {
            self.outages().reported += 1;
        }
        self.store.knows_ledger(marker, limit).await
    }

    /// Whether a ledger with this marker may lack commits from an outage. `count` is a value of
    /// [`Tiers::outage_count`], and excludes later outages.
    pub(super) fn may_predate_outage(&self, marker: Option<i64>, count: u64) -> bool {
        !self.outages().precede(marker, count)
    }

    /// Whether Redis has restarted or failed over since the marker was written, or was unavailable
    /// then. Call it after a request to Redis, which finds any new process.
    pub(super) fn has_redis_changed(&self, marker: i64) -> bool {
        let processes = i64::from(self.store.process_digest());
        processes == 0 || marker & PROCESS_BITS != processes
    }

    /// Brings the marker up to date. Each write of it also settles a failover, so there must be none.
    pub(super) async fn keep_marker(
        &self,
        recovery: &Recovery,
        stored: Option<i64>,
    ) -> Result<(), Failure> {
        let limit = self.step_deadline();
        // Again, because Redis may have been unknown when this instance read the marker.
        self.observe_marker(stored);
        // Read first, so that an outage that begins from here on still counts.
        let count = self.outage_count();
        if !recovery.state().is_scanned() || !self.store.seems_up() {
            // Commits from now on are missing from the cache.
            let base = stored.map(base_of);
            // The comparison at startup is no outage.
            let is_outage = !self.store.seems_up() || self.outages().has_kept_marker;
            if base != stored && is_outage {
                recovery.ledger.settle_timeline(base, limit).await?;
            }
            return Ok(());
        }
        let known = match stored.map(base_of) {
            Some(base) if self.store.knows_ledger(base, limit).await? => Some(base),
            _ => None,
        };
        let is_outdated = match known {
            Some(base) if self.may_predate_outage(stored, count) => {
                self.store.remember_ledger(next_base(base), limit).await?;
                true
            }
            Some(base) => self.store.knows_ledger(next_base(base), limit).await?,
            None => self.may_predate_outage(stored, count),
        };
        let ends_outage = self.outages().have_ended(count) && is_outdated;
        let base = match known {
            Some(base) if !ends_outage => base,
            _ => self.new_base(known, limit).await?,
        };
        let marker = base | i64::from(self.store.process_digest());
        self.store.remember_ledger(marker, limit).await?;
        if stored != Some(marker) {
            recovery.ledger.settle_timeline(Some(marker), limit).await?;
        }
        self.outages().has_kept_marker = true;
        if ends_outage {
            let mut outages = self.outages();
            (outages.ended_count, outages.base) = (count, base);
            tracing::info!("recorded in the ledger that redis is available again");
        }
        Ok(())
    }

    /// Returns a base that no standby has. The successors of `previous` may have been used, by an
    /// instance that reconnects at the same time or by a write that a failover has lost.
    async fn new_base(&self, previous: Option<i64>, limit: Instant) -> Result<i64, Failure> {
        let mut base = base_of(rand::random());
        let successor = |steps| Some(previous?.wrapping_add(steps * BASE_STEP));
        for next in (1..=MAX_TRIES).map_while(successor) {
            if !self.store.knows_ledger(next, limit).await? {
                base = next;
                break;
            }
        }
        self.store.remember_ledger(base, limit).await?;
        Ok(base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_written_base_and_its_successors_end_an_outage() {
        let base = base_of(i64::MAX);
        let written = Outages {
            ended_count: 3,
            base,
            ..Outages::default()
        };
        let after = |steps: i64| Some(base.wrapping_add(steps * BASE_STEP) | 7);
        for (marker, count, expected) in [
            (after(0), 3, true),
            (after(2), 3, true),
            (after(-1), 3, false),
            (after(MAX_STEPS + 1), 3, false),
            (None, 3, false),
            (after(0), 4, false),
            (None, 0, true),
        ] {
            let actual = written.precede(marker, count);
            assert_eq!(actual, expected, "{marker:?} {count}");
        }
    }
}
