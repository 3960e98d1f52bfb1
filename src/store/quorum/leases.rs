//! Renewal, release and the keep-alive operations on a quorum.

use super::round::{Call, Commit, Round};
use super::vote::{Grant, Kind, Vote, agreed, count, loss_reason};
use super::{Quorum, validity, without_drift};
use crate::store::{LeaseStatus, StreamRequest, scripts};
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{LossReason, RenewOutcome};
use claimlock_domain::lock::{ReleaseLock, ReleaseOutcome, RenewLock};
use claimlock_domain::name::LockId;
use claimlock_domain::token::LockToken;
use std::time::{Duration, Instant};

/// A call of `lua/quorum_lease.lua`. `lease` is in microseconds.
pub(super) fn lease_call(id: &LockId, token: &str, action: &str, lease: u64) -> Call {
    Call::new(&scripts::QUORUM_LEASE, id, token, |call| {
        call.arg(action).number(lease);
    })
}

/// `end` is `Released` or `Forced`.
pub(super) fn release_call(id: &LockId, token: &str, end: LossReason) -> Call {
    Call::new(&scripts::QUORUM_RELEASE, id, token, |call| {
        call.arg(end.name().to_ascii_uppercase());
    })
}

/// For calls that compare the stream, but do not depend on the time of its request.
fn unstamped(stream: u64) -> Option<StreamRequest> {
    Some(StreamRequest { stream, stamp: 0 })
}

impl Quorum {
    /// Returns how long a majority holds the grant, or `None` if a majority does not hold it.
    pub(super) async fn confirm(&self, round: &mut Round) -> Result<Option<Duration>, Failure> {
        round.collect(|votes| self.is_settled(votes)).await?;
        if count(&round.votes, Vote::holds) >= self.majority() {
            return Ok(held_grants(&round.votes)
                .map(|grant| grant.lease_left)
                .min());
        }
        match self.is_settled(&round.votes) {
            true => Ok(None),
            false => Err(round.no_majority()),
        }
    }

    pub(in crate::store) async fn renew_lock(
        &self,
        renewal: &RenewLock,
        stream: Option<StreamRequest>,
        deadline: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let lease = renewal.lease.map_or(0, |lease| lease.millis().get() * 1000);
        let (id, token) = (&renewal.id, renewal.token.as_str());
        let call = || {
            Call::new(&scripts::QUORUM_LEASE, id, token, |call| {
                let may_reduce_delay = u8::from(renewal.is_delay_default);
                call.arg("renew").number(lease).number(may_reduce_delay);
            })
            .for_stream(stream)
        };
        self.confirm_and_copy(id, call, stream, deadline).await
    }

    /// Runs a call that needs the lock to be held. Copies of the grant belong to the stream `owner`.
    pub(super) async fn confirm_and_copy(
        &self,
        id: &LockId,
        call: impl Fn() -> Call,
        owner: Option<StreamRequest>,
        deadline: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let sent = Instant::now();
        let deadline = self.cap(sent, deadline);
        let mut round = self.round(call(), deadline);
        // `confirm` reports a missing majority.
        if round
            .collect_briefly(|votes| self.is_settled(votes))
            .await
            .is_ok()
            && let Some((commit, expiry)) = self.repair(id, &round.votes, sent)
        {
            let mut repair = self.round(commit.for_stream(owner), deadline.min(expiry));
            repair
                .collect_briefly(|votes| self.is_settled(votes))
                .await?;
            round = self.round(call(), deadline);
        }
        let confirmed = self.confirm(&mut round).await;
        if round.votes.iter().any(|vote| vote.kind == Kind::TooLong) {
            let invalid = self.too_long("lease plus lock_delay");
            return Err(Failure::field("lease", invalid));
        }
        let Some(lease_left) = confirmed? else {
            return Ok(RenewOutcome::Lost(reason(&round)));
        };
        // Retried acquisitions can leave the members with different fencing tokens.
        let majority = self.majority();
        let is_agreed = |votes: &[Vote]| agreed(held_grants(votes), majority).is_some();
        round.collect_briefly(is_agreed).await?;
        let grants = held_grants(&round.votes);
        let grant = agreed(grants.clone(), majority).or(grants.max_by_key(|grant| grant.fence));
        let grant = grant.expect("a majority holds the lock").clone();
        let commit = |kind| Call::commit(id, &grant, None, kind, sent).for_stream(owner);
        if is_agreed(&round.votes) {
            let expiry = sent + without_drift(lease_left);
            let confirmation = self.confirmation(id, &grant, sent..expiry);
            round.copy(commit(Commit::Confirmed), grant.fence, expiry, confirmation);
        } else {
            // The highest may have been delivered, but can be returned only once a majority has it.
            let seen_fence = grant.fence;
            let mut raise = self.round(commit(Commit::Proposed { seen_fence }), deadline);
            let raised = self.confirm(&mut raise).await?;
            raised.ok_or_else(|| raise.no_majority())?;
        }
        Ok(RenewOutcome::Renewed {
            lease_left: validity(lease_left, sent),
            fencing_token: grant.fence,
        })
    }

    pub(in crate::store) async fn release_lock(
        &self,
        release: &ReleaseLock,
        deadline: Instant,
    ) -> Result<ReleaseOutcome, Failure> {
        let (id, token) = (&release.id, release.token.as_str());
        self.release(id, token, LossReason::Released, deadline)
            .await
    }

    /// Spends the token on a majority.
    pub(super) async fn release(
        &self,
        id: &LockId,
        token: &str,
        end: LossReason,
        deadline: Instant,
    ) -> Result<ReleaseOutcome, Failure> {
        let mut round = self.round(release_call(id, token, end), deadline);
        let is_freed = |vote: &Vote| vote.kind == Kind::Freed;
        let is_agreed = |votes: &[Vote]| {
            let freed = count(votes, is_freed);
            freed.max(votes.len() - freed) >= self.majority()
        };
        round.collect_briefly(is_agreed).await?;
        let own = |vote: &&Vote| vote.grant.clone().filter(|grant| grant.token == token);
        // In a split vote, a denial may come from a member that missed the grant or its renewals.
        if !is_agreed(&round.votes) {
            let grant = round
                .votes
                .iter()
                .filter(|v| is_freed(v))
                .find_map(|v| own(&v));
            let has_later_grant = grant.is_some_and(|grant| {
                let mut others = round
                    .votes
                    .iter()
                    .filter(|v| !is_freed(v) && own(v).is_none());
                others.any(|vote| vote.fence() > grant.fence)
            });
            if reason(&round) == LossReason::Forced
                || (has_later_grant && end == LossReason::Forced)
            {
                return Ok(ReleaseOutcome::Lost(reason(&round)));
            }
            // Only the other members know whether that grant took the lock over or followed this release.
            if has_later_grant {
                round.collect(is_agreed).await?;
                if !is_agreed(&round.votes) {
                    return Err(round.no_majority());
                }
            }
        }
        let (freed, denied): (Vec<_>, Vec<_>) = round.votes.iter().partition(|v| is_freed(v));
        if denied.len() >= self.majority() {
            return Ok(ReleaseOutcome::Lost(reason(&round)));
        }
        // Negative if this is a retry.
        if let Some(Ok(micros)) = freed.iter().map(|vote| vote.value).min().map(u64::try_from) {
            self.main.metrics.lock_held(Duration::from_micros(micros));
        }
        // A member may have missed the forced release that ended `hold_at_least`.
        let hold_left = |vote| own(vote).map_or(Duration::ZERO, |grant| grant.hold_left);
        let free_in = freed.iter().map(hold_left).min().unwrap_or_default();
        Ok(ReleaseOutcome::Released { free_in })
    }

    pub(in crate::store) async fn detach(
        &self,
        stream: StreamRequest,
        (id, token): (&LockId, &LockToken),
        deadline: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let call = || lease_call(id, token.as_str(), "detach", 0).for_stream(Some(stream));
        self.confirm_and_copy(id, call, None, deadline).await
    }

    pub(in crate::store) async fn lease_status(
        &self,
        stream: u64,
        (id, token): (&LockId, &LockToken),
        deadline: Instant,
    ) -> Result<LeaseStatus, Failure> {
        let call = lease_call(id, token.as_str(), "read", 0).for_stream(unstamped(stream));
        let mut round = self.round(call, deadline);
        let lease_left = self.confirm(&mut round).await?;
        let is_owner = round.votes.iter().any(|v| v.holds() && v.value == 1);
        Ok(match lease_left {
            Some(lease_left) if is_owner => LeaseStatus::Kept { lease_left },
            Some(_) => LeaseStatus::Elsewhere,
            None => LeaseStatus::Lost(reason(&round)),
        })
    }

    pub(in crate::store) async fn end_lease(
        &self,
        stream: u64,
        (id, token): (&LockId, &LockToken),
        deadline: Instant,
    ) -> Result<(), Failure> {
        let call = lease_call(id, token.as_str(), "end", 0).for_stream(unstamped(stream));
        self.round(call, deadline).collect(|_| true).await
    }
}

fn held_grants(votes: &[Vote]) -> impl Iterator<Item = &Grant> + Clone {
    let holding = votes.iter().filter(|vote| vote.holds());
    holding.filter_map(|vote| vote.grant.as_ref())
}

fn reason(round: &Round) -> LossReason {
    loss_reason(&round.votes).unwrap_or(LossReason::NotFound)
}
