//! Moves a held lock to a new token: reserve on a majority, then commit the highest proposed fencing token.

use super::acquire::{INITIAL_BACKOFF, MAX_BACKOFF, accepts, denies};
use super::leases::lease_call;
use super::round::Call;
use super::vote::{Grant, Kind, Vote, agreed, count, loss_reason};
use super::{Quorum, validity, without_drift};
use crate::store::{scripts, unavailable};
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::LossReason;
use claimlock_domain::lock::{AcquireOutcome, Acquired, TransferLock};
use claimlock_domain::token::Nonce;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// One attempt of [`Quorum::transfer_lock`].
struct Attempt<'a> {
    quorum: &'a Quorum,
    request: &'a TransferLock,
    nonce: &'a [u8],
    number: u64,
    began: Instant,
    deadline: Instant,
}

enum Decision {
    Ended(AcquireOutcome),
    /// A retry may succeed. With the new token's highest fencing token on any member, or 0.
    Contended(i64),
}

impl Quorum {
    pub(in crate::store) async fn transfer_lock(
        &self,
        request: &TransferLock,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<AcquireOutcome, Failure> {
        let started = Instant::now();
        let deadline = deadline.min(started + self.timeout());
        let last_retry = started + deadline.saturating_duration_since(started) / 2;
        let (mut backoff, mut known_fence) = (INITIAL_BACKOFF, 0);
        loop {
            let run = || async move {
                let began = Instant::now();
                let attempt = Attempt {
                    quorum: self,
                    request,
                    nonce: nonce.as_bytes(),
                    number: self.attempts.fetch_add(1, Ordering::Relaxed),
                    began,
                    deadline: self.cap(began, deadline),
                };
                attempt.run(known_fence).await
            };
            match self.grants.run(deadline, run).await? {
                Decision::Ended(outcome) => return Ok(outcome),
                Decision::Contended(_) if Instant::now() >= last_retry => {
                    return Err(unavailable("the lock quorum did not agree on the transfer"));
                }
                Decision::Contended(fence) => known_fence = fence,
            }
            tokio::time::sleep(backoff.mul_f64(rand::random())).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Rolls back the request with this nonce. Without one, it rolls back any, and spends the new token.
    pub(in crate::store) async fn undo_transfer(
        &self,
        request: &TransferLock,
        nonce: Option<&Nonce>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let undo = || async {
            let nonce = nonce.map_or(&[][..], Nonce::as_bytes);
            let mut round = self.round(undo(request, nonce, 0, true), deadline);
            round.collect(|_| true).await
        };
        self.rollbacks.run(deadline, undo).await
    }
}

impl Attempt<'_> {
    /// `known_fence` is what the previous attempt has seen of the new token.
    async fn run(&self, known_fence: i64) -> Result<Decision, Failure> {
        let (quorum, majority) = (self.quorum, self.quorum.majority());
        let mut round = quorum.round(self.call("reserve", 0, 0), self.deadline);
        let is_decided = |votes: &[Vote]| {
            let is_new = self.own_fence(votes) == 0;
            (count(votes, accepts) >= majority && (is_new || self.held_fence(votes).is_some()))
                || count(votes, denies) >= majority
        };
        let collected = round.collect_briefly(is_decided).await;
        let (votes, seen_fence) = (&round.votes, self.own_fence(&round.votes));
        let voted = |kind| count(votes, |vote| vote.kind == kind);
        // A concurrent request with this token may have committed between the votes, and delivered
        // its fencing token. Only votes that are newer than that grant may lead to another.
        let is_current = seen_fence <= known_fence || self.held_fence(votes).is_some();
        let reason = loss_reason(votes);
        let decision = match (collected, reason) {
            (Err(failure), _) => Err(failure),
            _ if voted(Kind::TooLong) > 0 => {
                let invalid = quorum.too_long("lease plus lock_delay");
                Err(Failure::field("lease", invalid))
            }
            _ if voted(Kind::InUse) >= majority => Err(TransferLock::token_in_use()),
            _ if count(votes, accepts) >= majority && is_current => {
                return self.commit(votes).await;
            }
            (_, Some(reason)) if count(votes, denies) >= majority => {
                Ok(Decision::Ended(AcquireOutcome::Lost(reason)))
            }
            _ => Ok(Decision::Contended(seen_fence)),
        };
        let undo = undo(self.request, self.nonce, self.number, false);
        round.follow_up(undo, None, |vote| vote.is_none_or(accepts));

        let was_missed = matches!(reason, Some(LossReason::NotFound | LossReason::LeaseOver));
        if was_missed && matches!(decision, Ok(Decision::Contended(_))) {
            // Without a stream, this only copies the old grant to the members that lack it. The
            // next attempt shows whether it has worked.
            let (id, from) = (&self.request.id, self.request.from.as_str());
            let call = || lease_call(id, from, "detach", 0);
            _ = quorum.confirm_and_copy(id, call, None, self.deadline).await;
        }
        decision
    }

    async fn commit(&self, reserved: &[Vote]) -> Result<Decision, Failure> {
        let (quorum, seen_fence) = (self.quorum, self.own_fence(reserved));
        let proposals = reserved.iter().filter(|v| accepts(v)).map(|v| v.value);
        let fence = self.held_fence(reserved).or(proposals.max()).unwrap_or(0);
        let sent = Instant::now();
        let mut round = quorum.round(self.call("commit", fence, seen_fence), self.deadline);
        let decision = match quorum.confirm(&mut round).await {
            Ok(Some(confirmed)) => match validity(confirmed, sent) {
                Duration::ZERO => Err(unavailable("the lease expired during the commit")),
                lease_left => {
                    let grant = self.own(&round.votes).find(|grant| grant.fence == fence);
                    let grant = grant.expect("a majority holds the lock");
                    let lease = self.began..self.began + without_drift(confirmed);
                    let confirmation = quorum.confirmation(&self.request.id, grant, lease);
                    // A copy could not be rolled back, so only a renewal sends one.
                    round.if_incomplete(confirmation);
                    for member in &quorum.members {
                        member.store.saw_fence(fence);
                    }
                    return Ok(Decision::Ended(AcquireOutcome::Acquired(Acquired {
                        token: self.request.token.clone(),
                        fencing_token: fence,
                        lease_left,
                        waited: Duration::ZERO,
                        already_held: reserved.iter().any(Vote::holds),
                    })));
                }
            },
            Err(failure) if round.votes.len() < quorum.majority() => Err(failure),
            Ok(None) | Err(_) => Ok(Decision::Contended(seen_fence)),
        };
        let undo = undo(self.request, self.nonce, self.number, true);
        round.follow_up(undo, None, |_| true);
        decision
    }

    /// A call of `lua/quorum_transfer.lua`.
    fn call(&self, phase: &str, fence: i64, seen_fence: i64) -> Call {
        let (request, token) = (self.request, self.request.token.as_str());
        let call = Call::new(&scripts::QUORUM_TRANSFER, &request.id, token, |call| {
            call.arg(request.from.as_str())
                .arg(self.nonce)
                .number(self.number)
                .arg(phase)
                .number(request.lease.map_or(0, |lease| lease.millis().get() * 1000))
                .number(fence)
                .number(seen_fence)
                .arg(request.holder.as_str())
                .number(request.default_lock_delay.millis().get() * 1000);
        });
        call.since(self.began)
    }

    /// The new token's unexpired grants.
    fn own<'a>(&'a self, votes: &'a [Vote]) -> impl Iterator<Item = &'a Grant> + Clone {
        let token = self.request.token.as_str();
        let grants = votes.iter().filter_map(|vote| vote.grant.as_ref());
        grants.filter(move |grant| grant.token == token && !grant.lease_left.is_zero())
    }

    fn own_fence(&self, votes: &[Vote]) -> i64 {
        self.own(votes).map(|grant| grant.fence).max().unwrap_or(0)
    }

    /// The fencing token with which a majority holds the lock for the new token. A retry keeps it.
    fn held_fence(&self, votes: &[Vote]) -> Option<i64> {
        agreed(self.own(votes), self.quorum.majority()).map(|grant| grant.fence)
    }
}

/// A call of `lua/quorum_undo_transfer.lua`. `attempt` 0 rolls back the whole request.
fn undo(request: &TransferLock, nonce: &[u8], attempt: u64, may_have_committed: bool) -> Call {
    let (id, token) = (&request.id, request.token.as_str());
    Call::new(&scripts::QUORUM_UNDO_TRANSFER, id, token, |call| {
        call.arg(request.from.as_str())
            .arg(nonce)
            .number(attempt)
            .number(u8::from(may_have_committed));
    })
}
