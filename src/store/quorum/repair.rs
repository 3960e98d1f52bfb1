//! Keeps a lock whose grant some members missed, when one of the others fails.
//!
//! A member cannot tell by itself whether its grant is still valid: failed renewals can extend it
//! there while the majority grants the lock to others and forgets that. So while a member lacks a
//! grant, the others record for how long a majority has confirmed it. Until then, only a release or
//! a closed stream can have ended it, and every majority has a member that remembers those.

use super::Quorum;
use super::round::{Call, Commit};
use super::vote::{Grant, Vote, count, loss_reason};
use crate::store::scripts;
use claimlock_domain::lease::LossReason;
use claimlock_domain::name::LockId;
use std::ops::Range;
use std::time::{Duration, Instant};

impl Quorum {
    /// Returns a function that records, in the background, that a majority has the grant.
    pub(super) fn confirmation(
        &self,
        id: &LockId,
        grant: &Grant,
        lease: Range<Instant>,
    ) -> impl Fn() + use<> {
        let (quorum, id, token) = (self.clone(), id.clone(), grant.token.clone());
        let (fence, left) = (grant.fence, lease.end - lease.start);
        move || {
            let call = Call::new(&scripts::QUORUM_LEASE, &id, &token, |call| {
                call.arg("confirm").number(left.as_micros()).number(fence);
            });
            drop(quorum.round(call.since(lease.start), lease.end));
        }
    }

    /// The commit that can settle a renewal whose votes are split, if the grant is still valid, and
    /// the time until which it is.
    pub(super) fn repair(
        &self,
        id: &LockId,
        votes: &[Vote],
        began: Instant,
    ) -> Option<(Call, Instant)> {
        let holding = votes.iter().filter(|vote| vote.holds());
        let vote = holding.max_by_key(|vote| (vote.fence(), vote.value))?;
        let mut grant = vote.grant.clone()?;
        let was_missed = matches!(
            loss_reason(votes)?,
            LossReason::NotFound | LossReason::LeaseOver
        );
        let has_ended = |v: &Vote| v.fence() > grant.fence || (!v.holds() && v.value == 1);
        if !was_missed || self.is_settled(votes) || votes.iter().any(has_ended) {
            return None;
        }
        let (kind, dated) = if vote.value > 0 {
            grant.lease_left = Duration::from_micros(vote.value.unsigned_abs());
            (Commit::Repair, began)
        } else {
            // Within the first lease, this is the acquisition's own commit, only later.
            grant.lease_left = grant.lease.checked_sub(grant.held_for)?;
            let acquired = began.checked_sub(std::mem::take(&mut grant.held_for))?;
            let seen_fence = grant.fence;
            (Commit::Proposed { seen_fence }, acquired)
        };
        let commit = Call::commit(id, &grant, None, kind, dated);
        Some((commit, began + grant.lease_left))
    }

    /// Whether a majority holds the grant, or a majority does not.
    pub(super) fn is_settled(&self, votes: &[Vote]) -> bool {
        let holding = count(votes, Vote::holds);
        holding.max(votes.len() - holding) >= self.majority()
    }
}
