//! Finds the holders that may be stuck: the oldest running claim, and the lock whose monitored
//! waiters have been blocked by the same holder for longest.
//!
//! The candidates are what this instance serves, so nothing is scanned. The store confirms each one
//! and gives its age, which therefore survives reconnects and restarts.

use super::Coordinator;
use super::claim_store::ClaimStore;
use super::queue::Queue;
use crate::metrics::AgeMetrics;
use crate::store::LockStore;
use claimlock_domain::claim::{ClaimInfo, ClaimState, ListClaims};
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::RenewOutcome;
use claimlock_domain::lock::{ListLocks, LockInfo};
use claimlock_domain::name::{ClaimId, LockId};
use claimlock_domain::page::Page;
use claimlock_domain::uncertain::Inspected;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The most claims, and the most locks, that one check reads.
const MAX_READS: usize = 100;
/// Above this many candidates, only a claim that is older than those of the last check is added.
const MAX_CANDIDATES: usize = 10_000;
/// A shorter lease is renewed or expires before any alert, so its grant need not be recorded.
const LONG_LEASE: Duration = Duration::from_secs(60);
/// How long a candidate outlasts its lease, whose next renewals may go to other instances.
const LINGER: Duration = Duration::from_secs(15);

/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct StuckHolders(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    candidates: HashMap<ClaimId, Candidate>,
    /// The highest fencing token that the last check selected.
    cutoff: i64,
    oldest_claim: Option<ClaimInfo>,
    stalled_lock: Option<LockInfo>,
}

/// A claim that may still be running.
#[derive(Debug)]
struct Candidate {
    /// Comes from the store's clock, and so orders the candidates by age.
    fencing_token: i64,
    first_seen: Instant,
    forget_at: Instant,
}

impl State {
    /// The oldest candidates. Those seen only recently are left out, so a short claim costs no read.
    fn select(&mut self, now: Instant) -> Vec<(i64, ClaimId)> {
        self.candidates.retain(|_, it| now < it.forget_at);
        let all = self.candidates.iter();
        let due = all.filter(|(_, it)| it.first_seen + CHECK_INTERVAL <= now);
        let mut due = Vec::from_iter(due.map(|(id, it)| (it.fencing_token, id)));
        due.sort_unstable_by_key(|(fencing_token, _)| *fencing_token);
        due.truncate(MAX_READS);
        self.cutoff = due.last().map_or(0, |(fencing_token, _)| *fencing_token);
        Vec::from_iter(due.into_iter().map(|(token, id)| (token, id.clone())))
    }
}

impl StuckHolders {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("mutex poisoned")
    }

    pub(super) fn granted(&self, id: &ClaimId, fencing_token: i64, lease_left: Duration) {
        if lease_left > LONG_LEASE {
            self.add(id, fencing_token, lease_left);
        }
    }

    pub(super) fn renewed(&self, id: &ClaimId, result: &Result<RenewOutcome, Failure>) {
        if let Ok(RenewOutcome::Renewed {
            lease_left,
            fencing_token,
        }) = *result
        {
            self.add(id, fencing_token, lease_left);
        }
    }

    /// Saves the read that would find the claim ended.
    pub(super) fn ended(&self, id: &ClaimId) {
        let candidates = &mut self.state().candidates;
        if !candidates.is_empty() {
            candidates.remove(id);
        }
    }

    fn add(&self, id: &ClaimId, fencing_token: i64, lease_left: Duration) {
        let (now, mut state) = (Instant::now(), self.state());
        let forget_at = now + lease_left + LINGER;
        if let Some(known) = state.candidates.get_mut(id) {
            (known.fencing_token, known.forget_at) = (fencing_token, forget_at);
        } else if state.candidates.len() < MAX_CANDIDATES || fencing_token < state.cutoff {
            let candidate = Candidate {
                fencing_token,
                first_seen: now,
                forget_at,
            };
            state.candidates.insert(id.clone(), candidate);
        }
    }

    /// After a failed read the gauge keeps its value, so that an outage does not resolve its alert.
    pub(super) async fn monitor(
        self,
        claims: ClaimStore,
        locks: LockStore,
        queue: Queue,
        ages: AgeMetrics,
    ) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let waits = queue.longest_monitored_waits(MAX_READS);
            ages.longest_wait.set(waits.first().map(|(age, _)| *age));
            match stalled_lock(&locks, &waits).await {
                Ok(found) => {
                    let (age, lock) = found.unzip();
                    self.state().stalled_lock = lock;
                    ages.stalled_lock.set(age);
                }
                Err(failure) => tracing::debug!(?failure, "cannot check for stalled locks"),
            }
            match self.oldest_claim(&claims).await {
                Ok(found) => {
                    let (age, claim) = found.unzip();
                    self.state().oldest_claim = claim;
                    ages.oldest_claim.set(age);
                }
                Err(failure) => tracing::debug!(?failure, "cannot check the running claims"),
            }
        }
    }

    async fn oldest_claim(
        &self,
        claims: &ClaimStore,
    ) -> Result<Option<(Duration, ClaimInfo)>, Failure> {
        let selected = self.state().select(Instant::now());
        for (fencing_token, id) in selected {
            let limit = Instant::now() + claims.timeout();
            if let Some(claim) = claims.inspect_claim(&id, false, limit).await?
                && claim.info.fencing_token == fencing_token
                && let Some(age) = running_for(&claim)
            {
                return Ok(Some((age, claim.info)));
            }
            self.ended(&id);
        }
        Ok(None)
    }
}

/// On the store's clock. `None` unless the claim is running.
fn running_for(claim: &Inspected) -> Option<Duration> {
    let info = &claim.info;
    let is_running = info.state == ClaimState::InFlight && !info.ended_by_operator;
    let lease_left = info.lease_left.filter(|_| is_running)?;
    let micros = u64::try_from(claim.lease_end.0 - info.claimed_at?.0).unwrap_or(0);
    Some(Duration::from_micros(micros).saturating_sub(lease_left))
}

/// A lock's age is that of its newest holder, so a long queue that advances is not stalled.
async fn stalled_lock(
    locks: &LockStore,
    waits: &[(Duration, LockId)],
) -> Result<Option<(Duration, LockInfo)>, Failure> {
    let mut held = Vec::new();
    for (_, id) in waits {
        if let Some(lock) = locks.get_lock(id, Instant::now() + locks.timeout()).await?
            && let Some(age) = lock.holders.iter().map(|holder| holder.held_for).min()
        {
            held.push((age, lock));
        }
    }
    Ok(held.into_iter().max_by_key(|(age, _)| *age))
}

impl Coordinator {
    /// The claim that the last check found, if the listing covers it.
    pub(crate) fn oldest_claim(&self, list: &ListClaims) -> Page<ClaimInfo> {
        let claim = self.stuck.state().oldest_claim.clone();
        let has_state = |claim: &ClaimInfo| list.state.is_none_or(|state| state == claim.state);
        last_page(claim.filter(|claim| list.covers(&claim.id) && has_state(claim)))
    }

    /// The lock that the last check found, if the listing covers it.
    pub(crate) fn stalled_lock(&self, list: &ListLocks) -> Page<LockInfo> {
        let lock = self.stuck.state().stalled_lock.clone();
        last_page(lock.filter(|lock| list.covers(&lock.id)))
    }
}

fn last_page<T>(item: Option<T>) -> Page<T> {
    Page {
        items: Vec::from_iter(item),
        next_page_token: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use claimlock_domain::name::{IdempotencyKey, Scope, Tenant};

    #[test]
    fn candidates_are_bounded_and_keep_the_oldest() {
        let stuck = StuckHolders::default();
        let add = |fencing_token: i64| {
            let id = ClaimId {
                tenant: Tenant::parse("default".to_owned()).expect("a tenant"),
                scope: Scope::parse(String::new()).expect("a scope"),
                key: IdempotencyKey::parse(fencing_token.to_string()).expect("a key"),
            };
            stuck.add(&id, fencing_token, LONG_LEASE * 10);
        };
        let select = |after| stuck.state().select(Instant::now() + after);
        (2..).take(MAX_CANDIDATES * 2).for_each(add);
        assert_eq!(stuck.state().candidates.len(), MAX_CANDIDATES);
        assert_eq!(select(CHECK_INTERVAL).len(), MAX_READS);
        add(1);
        assert_eq!(select(CHECK_INTERVAL)[0].0, 1);
        select(LONG_LEASE * 10 + LINGER);
        assert!(stuck.state().candidates.is_empty());
    }
}
