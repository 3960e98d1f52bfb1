//! Remembers the locks that this instance granted or renewed, and blocks them after a loss.

use crate::store::keys::{self, Keys};
use crate::store::topology::node::Node;
use crate::store::{Store, WATCH_LOG_TARGET, scripts};
use claimlock_domain::failure::Failure;
use claimlock_domain::lock::LockMode;
use claimlock_domain::token::LockToken;
use futures_util::{TryStreamExt as _, stream};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Enough for about 100,000 locks.
const MAX_BYTES: usize = 24 << 20;
/// The memory of an entry without its name.
const ENTRY_BYTES: usize = 184;
/// Ended holds are removed whenever the size has doubled, but not below this.
const MIN_PURGE_BYTES: usize = 256 << 10;
const CONCURRENT_WRITES: usize = 256;

/// What a holder was told.
#[derive(Clone)]
pub(in crate::store) struct Hold {
    pub(in crate::store) fencing_token: i64,
    pub(in crate::store) mode: LockMode,
    pub(in crate::store) max_holders: u32,
    pub(in crate::store) lease_end: Instant,
    pub(in crate::store) lock_delay: Duration,
    pub(in crate::store) hold_until: Instant,
    /// The token that the grant was transferred from.
    pub(in crate::store) source: Option<LockToken>,
}

impl Hold {
    fn end(&self) -> Instant {
        self.hold_until.max(self.lease_end + self.lock_delay)
    }
}

/// A hold that another instance releases stays here until it would have ended.
#[derive(Default)]
pub(in crate::store) struct HeldLocks(Mutex<Holds>);

#[derive(Default)]
struct Holds {
    /// By the lock's hash tag, followed by the token.
    by_name: BTreeMap<String, Hold>,
    bytes: usize,
    purge_at: usize,
    /// When the last of the holds ends that were dropped for lack of memory.
    unlisted_until: Option<Instant>,
}

fn name(keys: &Keys, token: &LockToken) -> String {
    [keys.tag(), token.as_str()].concat()
}

fn size(name: &str) -> usize {
    name.len() + ENTRY_BYTES
}

impl HeldLocks {
    fn holds(&self) -> MutexGuard<'_, Holds> {
        self.0.lock().expect("mutex poisoned")
    }

    pub(in crate::store) fn insert(&self, keys: &Keys, token: &LockToken, hold: Hold) {
        let name = name(keys, token);
        // '~' follows the '}' that ends a tag.
        let tag = keys.tag();
        let lock = tag.to_owned()..[&tag[..tag.len() - 1], "~"].concat();
        let holds = &mut *self.holds();
        if let Some(known) = holds.by_name.get_mut(&name)
            && known.fencing_token == hold.fencing_token
        {
            known.lease_end = known.lease_end.max(hold.lease_end);
            return;
        }
        if hold.mode == LockMode::Exclusive {
            // It shows that all earlier holds have ended.
            let is_earlier = |_: &_, it: &mut Hold| it.fencing_token < hold.fencing_token;
            let earlier = holds.by_name.extract_if(lock, is_earlier);
            holds.bytes -= earlier.map(|(name, _)| size(&name)).sum::<usize>();
        }
        let bytes = size(&name);
        if holds.by_name.insert(name, hold).is_none() {
            holds.bytes += bytes;
        }
        if holds.bytes > holds.purge_at {
            holds.purge();
        }
    }

    /// Ends a lease. The minimum hold goes on, and so does the lock delay unless it `is_released`.
    pub(in crate::store) fn end(&self, keys: &Keys, token: &LockToken, is_released: bool) {
        let (name, now) = (name(keys, token), Instant::now());
        let holds = &mut *self.holds();
        if let Some(hold) = holds.by_name.get_mut(&name) {
            hold.lease_end = hold.lease_end.min(now);
            hold.lock_delay *= u32::from(!is_released);
            if hold.end() <= now {
                holds.remove(&name);
            }
        }
    }

    /// Forgets a grant that was rolled back.
    pub(in crate::store) fn remove(&self, keys: &Keys, token: &LockToken) {
        self.holds().remove(&name(keys, token));
    }

    pub(super) fn unlisted_until(&self) -> Option<Instant> {
        (self.holds().unlisted_until).filter(|at| Instant::now() < *at)
    }
}

impl Holds {
    fn remove(&mut self, name: &str) {
        if self.by_name.remove(name).is_some() {
            self.bytes -= size(name);
        }
    }

    /// Removes the holds that have ended and, near the limit, the quarter that will end first.
    fn purge(&mut self) {
        self.remove_ending_by(Instant::now());
        if self.bytes > MAX_BYTES / 8 * 7 {
            let mut ends = Vec::from_iter(self.by_name.values().map(Hold::end));
            let (_, end, _) = ends.select_nth_unstable(self.by_name.len() / 4);
            self.unlisted_until = self.unlisted_until.max(Some(*end));
            self.remove_ending_by(*end);
        }
        self.purge_at = (2 * self.bytes).clamp(MIN_PURGE_BYTES, MAX_BYTES);
    }

    fn remove_ending_by(&mut self, time: Instant) {
        self.by_name.retain(|_, hold| time < hold.end());
        self.bytes = self.by_name.keys().map(|name| size(name)).sum();
    }
}

impl Store {
    /// Blocks each lock on `node` that a client of this instance may hold.
    pub(super) async fn write_blocks(&self, node: &Node) -> Result<(), Failure> {
        let (layout, now) = (self.topology.layout(), Instant::now());
        let mut holds = self.history.held_locks.holds().by_name.clone();
        holds.retain(|name, hold| now < hold.end() && layout.is_on(node, name));
        let count = holds.len();
        let write = |(name, hold): (String, Hold)| async move {
            match self.write_block(&name, hold).await {
                // Keys that no script can read also grant nothing.
                Err(Failure::Defect(_)) => Ok(()),
                result => result,
            }
        };
        stream::iter(holds.into_iter().map(Ok))
            .try_for_each_concurrent(CONCURRENT_WRITES, write)
            .await?;
        if count > 0 {
            tracing::warn!(target: WATCH_LOG_TARGET, count, "blocked the locks that redis may have lost until their leases end");
        }
        if let Some(until) = self.history.held_locks.unlisted_until() {
            let seconds = until.duration_since(now).as_secs();
            tracing::warn!(target: WATCH_LOG_TARGET, seconds, "too many locks were held to list them; all locks on this primary are blocked");
        }
        Ok(())
    }

    async fn write_block(&self, name: &str, hold: Hold) -> Result<(), Failure> {
        let (keys, token) = keys::split_lock(name);
        let deadline = Instant::now() + self.timeout();
        let written = self.run(&scripts::BLOCK_LOCK, &keys, deadline, |call| {
            call.arg(token).number(hold.fencing_token);
            call.arg(hold.mode.name()).number(hold.max_holders);
            let delay_end = hold.lease_end + hold.lock_delay;
            for end in [hold.lease_end, delay_end, hold.hold_until] {
                let left = end.duration_since(Instant::now());
                call.number(left.as_micros().div_ceil(1000));
            }
            if let Some(source) = &hold.source {
                call.arg(source.as_str());
            }
        });
        written.await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn past_the_limit_every_hold_is_still_covered() {
        let (locks, now) = (HeldLocks::default(), Instant::now());
        let token = LockToken::parse("t".repeat(32)).expect("a token");
        let hold = |number: u64| {
            let tag = format!("cl:l:{{t/{number:01000}}}");
            let lease_end = now + Duration::from_secs(600 + number * 7919 % 3600);
            let hold = Hold {
                fencing_token: 1,
                mode: LockMode::Exclusive,
                max_holders: 0,
                lease_end,
                lock_delay: Duration::ZERO,
                hold_until: now,
                source: None,
            };
            (keys::split_lock(&tag).0, hold)
        };
        for (keys, hold) in (0..30_000).map(hold) {
            locks.insert(&keys, &token, hold);
            assert!(locks.holds().bytes <= MAX_BYTES);
        }
        let until = locks.unlisted_until().expect("the limit was reached");
        assert!(until < now + Duration::from_secs(3000), "the first to end");
        for (keys, hold) in (0..30_000).map(hold) {
            let is_listed = locks.holds().by_name.contains_key(&name(&keys, &token));
            assert!(is_listed || hold.end() <= until);
        }
    }
}
