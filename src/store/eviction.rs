//! Refuses new grants on a primary that is known to evict keys, where it could forget them. A ledger
//! and a lock quorum do not grant through these methods.

use super::keys::{self, Keys};
use super::{Store, commands, unavailable};
use claimlock_domain::claim::{Claim, ClaimOutcome, ClaimState};
use claimlock_domain::failure::Failure;
use claimlock_domain::name::LockId;
use claimlock_domain::token::Nonce;
use std::sync::atomic::Ordering;
use std::time::Instant;

impl Store {
    /// Enables the refusal.
    pub(crate) fn refuse_evictable_grants(&self) {
        self.refuses_evictable_grants.store(true, Ordering::Relaxed);
    }

    /// Whether a grant needs the checks below. It does until every primary's policy has been read.
    pub(crate) fn must_check_eviction(&self) -> bool {
        self.refuses_evictable_grants.load(Ordering::Relaxed) && {
            let nodes = &self.topology.layout().nodes;
            nodes.is_empty() || nodes.iter().any(|it| it.memory.evicts() != Some(false))
        }
    }

    async fn evicts(&self, keys: &Keys, deadline: Instant) -> Result<bool, Failure> {
        let route = self.topology.connection(keys.tag(), false, deadline);
        let (node, conn) = route.await.map_err(unavailable)?;
        if let Some(evicts) = node.memory.evicts() {
            return Ok(evicts);
        }
        // The request has overtaken the first health check.
        let mut connection = conn.connection.clone();
        let timeout = deadline.saturating_duration_since(Instant::now());
        let read = commands::within(timeout, node.memory.read_policy(&mut connection));
        read.await.map_err(unavailable)
    }

    /// Fails if the lock's primary evicts keys.
    pub(super) async fn require_lasting_lock(
        &self,
        id: &LockId,
        deadline: Instant,
    ) -> Result<(), Failure> {
        match self.evicts(&keys::lock(id), deadline).await? {
            true => Err(Failure::StoreMayEvict),
            false => Ok(()),
        }
    }

    /// Like [`Store::claim`], but if the primary evicts keys, only an existing claim gets an outcome.
    pub(crate) async fn claim_unless_evictable(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        subscribe: bool,
        deadline: Instant,
    ) -> Result<ClaimOutcome, Failure> {
        use ClaimState::{Completed, InFlight, Uncertain};
        if !self.evicts(&keys::claim(&claim.id), deadline).await? {
            return self.claim(claim, nonce, subscribe, deadline).await;
        }
        // A grant that is rolled back leaves a record, for which Redis might evict another.
        let found = self.get_claim(&claim.id, deadline).await?;
        if !found.is_some_and(|it| matches!(it.state, Completed | InFlight | Uncertain)) {
            return Err(Failure::StoreMayEvict);
        }
        match self.claim(claim, nonce, subscribe, deadline).await? {
            ClaimOutcome::Claimed(claimed) if !claimed.already_held => {
                let undo = self.undo_claim(&claim.id, &claim.token, nonce, deadline);
                undo.await.map_err(Failure::in_doubt)?;
                Err(Failure::StoreMayEvict)
            }
            outcome => Ok(outcome),
        }
    }
}
