//! Acquisition in two phases: reserve on a majority, then commit the highest proposed fencing token.

use super::leases::release_call;
use super::round::{Call, Commit, Round};
use super::vote::{Grant, Kind, Vote, agreed, count, current, loss_reason};
use super::{Quorum, validity, without_drift};
use crate::store::leases::MAX_RETRY_AFTER;
use crate::store::{
    Attempt, QueuePolicy, QueuePosition, QueueUpdate, Waiter, scripts, unavailable,
};
use claimlock_domain::duration::Millis;
use claimlock_domain::failure::{Failure, InvalidValue, Violations};
use claimlock_domain::lease::LossReason;
use claimlock_domain::lock::{AcquireLock, AcquireOutcome, Acquired, Held, LockMode};
use claimlock_domain::name::LockId;
use claimlock_domain::token::{LockToken, Nonce};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The range of the upper bound of the random delay after a split vote.
pub(super) const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
pub(super) const MAX_BACKOFF: Duration = Duration::from_millis(50);

/// One call of [`Quorum::attempt_lock`].
struct Acquisition<'a> {
    quorum: &'a Quorum,
    request: &'a AcquireLock,
    nonce: &'a Nonce,
    policy: QueuePolicy,
    ticket: i64,
    earlier_wait: &'a OnceLock<Duration>,
    cancel: &'a CancellationToken,
    deadline: Instant,
}

enum Decision {
    Ended(AcquireOutcome),
    /// With the delay until a retry, if the request is first in the queue.
    Held(Held, Option<Duration>),
    /// The vote was split, or a member is behind the others. A retry may succeed at once.
    Contended(Held),
}

impl Quorum {
    pub(in crate::store) async fn attempt_lock(
        &self,
        request: &AcquireLock,
        nonce: &Nonce,
        policy: QueuePolicy,
        earlier_wait: &OnceLock<Duration>,
        cancel: &CancellationToken,
        deadline: Instant,
    ) -> Result<Attempt, Failure> {
        self.validate(request)?;
        let started = Instant::now();
        let acquisition = Acquisition {
            quorum: self,
            request,
            nonce,
            policy,
            earlier_wait,
            cancel,
            // The same on all members, so that they wake the same waiter.
            ticket: match policy {
                QueuePolicy::Join(Some(ticket)) => ticket,
                _ => self.ticket(started),
            },
            deadline: deadline.min(started + self.timeout()),
        };
        let last_retry = started + acquisition.deadline.saturating_duration_since(started) / 2;
        let mut backoff = INITIAL_BACKOFF;
        let (held, try_after) = loop {
            let attempt = || acquisition.attempt();
            match self.grants.run(acquisition.deadline, attempt).await? {
                Decision::Ended(outcome) => return Ok(Attempt::Ended(outcome)),
                Decision::Held(held, try_after) => break (held, try_after),
                Decision::Contended(held) if Instant::now() + backoff >= last_retry => {
                    break (held, Some(MAX_BACKOFF));
                }
                Decision::Contended(_) => tokio::time::sleep(backoff.mul_f64(rand::random())).await,
            }
            backoff = (backoff * 2).min(MAX_BACKOFF);
        };
        Ok(match policy {
            QueuePolicy::Join(_) => Attempt::Waits(QueuePosition {
                ticket: acquisition.ticket,
                held,
                try_after,
            }),
            _ => Attempt::Ended(AcquireOutcome::Held(held)),
        })
    }

    /// `waiters` are sorted by ticket. The first is asked to retry, because no member wakes it when
    /// a lease expires. Members notify superseded waiters directly.
    pub(in crate::store) async fn keep_waiting(
        &self,
        id: &LockId,
        waiters: &[Waiter],
        deadline: Instant,
    ) -> Result<QueueUpdate, Failure> {
        let call = Call::new(&scripts::QUORUM_WAIT, id, "", |call| {
            for waiter in waiters {
                call.arg(waiter.token.as_str())
                    .arg(waiter.nonce.as_bytes())
                    .number(waiter.ticket);
            }
        });
        self.round(call, deadline).collect(|_| true).await?;
        Ok(QueueUpdate {
            first: waiters.first().map(|w| (w.token.clone(), Duration::ZERO)),
            taken: Vec::new(),
            over: Vec::new(),
        })
    }

    pub(in crate::store) async fn undo_lock(
        &self,
        id: &LockId,
        token: &LockToken,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let undo = || async {
            let mut round = self.round(undo(id, token, nonce, 0), deadline);
            round.collect(|_| true).await
        };
        self.rollbacks.run(deadline, undo).await
    }

    /// A queue position: the time on the first Redis clock that is known, which instances share.
    pub(super) fn ticket(&self, at: Instant) -> i64 {
        let stores = std::iter::once(&self.main).chain(self.members.iter().map(|m| &m.store));
        let mut stamps = stores.map(|store| store.stamp(at));
        stamps.find(|stamp| *stamp > 0).unwrap_or(1)
    }

    /// A quarantine outlasts only what fits into the maximum lease.
    pub(super) fn too_long(&self, what: &str) -> InvalidValue {
        InvalidValue::invalid(format!(
            "{what} must be at most {} on a lock quorum (--lock-quorum-max-lease)",
            humantime::format_duration(self.max_lease)
        ))
    }

    fn lock_delay(&self, request: &AcquireLock) -> Duration {
        let delay = duration(request.lock_delay.millis());
        if !request.is_delay_default {
            return delay;
        }
        let lease = duration(request.lease.millis());
        delay.min(self.max_lease.saturating_sub(lease))
    }

    fn validate(&self, request: &AcquireLock) -> Result<(), Failure> {
        let mut violations = Violations::default();
        let lease = duration(request.lease.millis());
        let delay = self.lock_delay(request);
        if lease + delay > self.max_lease {
            // Either may be a default that the caller does not know.
            let [lease, delay] = [lease, delay].map(humantime::format_duration);
            let sum = format!("lease ({lease}) plus lock_delay ({delay})");
            violations.check::<()>("lease", Err(self.too_long(&sum)));
        }
        if duration(request.hold_at_least.millis()) > self.max_lease {
            violations.check::<()>("hold_at_least", Err(self.too_long("hold_at_least")));
        }
        if request.mode == LockMode::Shared {
            let why = "mode must be EXCLUSIVE on a lock quorum, which has no shared locks";
            violations.check::<()>("mode", Err(InvalidValue::invalid(why)));
        }
        violations.finish(Some(()))
    }
}

impl Acquisition<'_> {
    async fn attempt(&self) -> Result<Decision, Failure> {
        let (quorum, AcquireLock { id, token, .. }) = (self.quorum, self.request);
        let (majority, number) = (
            quorum.majority(),
            quorum.attempts.fetch_add(1, Ordering::Relaxed),
        );
        let reserve = || {
            Call::new(&scripts::QUORUM_RESERVE, id, token.as_str(), |call| {
                call.arg(self.nonce.as_bytes())
                    .number(number)
                    .arg(self.policy.name())
                    .number(self.ticket)
                    .number(u8::from(matches!(self.policy, QueuePolicy::Join(None))))
                    .arg(self.request.holder.as_str());
            })
        };
        let began = Instant::now();
        let deadline = quorum.cap(began, self.deadline);
        let mut round = quorum.round(reserve(), deadline);
        let is_decided = |votes: &[Vote]| {
            let is_retry = votes.iter().any(|vote| self.own(vote).is_some());
            (count(votes, accepts) >= majority && (!is_retry || self.held_fence(votes).is_some()))
                || count(votes, is_blocked) >= majority
                || count(votes, denies) >= majority
        };
        let mut collected = round.collect_briefly(is_decided).await;
        if let Some(earlier) = round.votes.iter().filter_map(|v| v.earlier_ticket).min() {
            let micros = (self.ticket - earlier).try_into().unwrap_or(0);
            let _ = self.earlier_wait.set(Duration::from_micros(micros));
        }
        // A concurrent request with this token may have committed between the votes, and delivered
        // its fencing token. Only votes that are newer than that grant may lead to another.
        let mut known_fence = 0;
        while collected.is_ok()
            && self.own_fence(&round.votes) > known_fence
            && self.held_fence(&round.votes).is_none()
        {
            known_fence = self.own_fence(&round.votes);
            // Do not wait a second time for a member that is silent.
            let voters = round.votes.len();
            round = quorum.round(reserve(), deadline);
            collected = round.collect_briefly(|votes| votes.len() >= voters).await;
        }
        let decision = match collected {
            // A commit could raise the fencing token that the client's retry has delivered.
            Ok(()) if self.cancel.is_cancelled() => Err(Failure::Cancelled),
            Ok(()) if count(&round.votes, accepts) >= majority => {
                return self.commit(&round.votes, number, began).await;
            }
            Ok(()) => self.refusal(&round),
            Err(failure) => Err(failure),
        };
        let undo = undo(id, token, self.nonce, number);
        round.follow_up(undo, None, |vote| vote.is_none_or(accepts));
        decision
    }

    async fn commit(
        &self,
        reserved: &[Vote],
        number: u64,
        began: Instant,
    ) -> Result<Decision, Failure> {
        let (quorum, request) = (self.quorum, self.request);
        let (id, attempt) = (&request.id, Some((self.nonce.as_bytes(), number)));
        let grant = self.grant(reserved);
        let seen_fence = self.own_fence(reserved);
        let commit = |kind| Call::commit(id, &grant, attempt, kind, began);
        let sent = Instant::now();
        let deadline = quorum.cap(began, self.deadline);
        let mut round = quorum.round(commit(Commit::Proposed { seen_fence }), deadline);
        let decision = match quorum.confirm(&mut round).await {
            Ok(Some(confirmed)) => match validity(confirmed, sent) {
                Duration::ZERO => Err(unavailable("the lease expired during the commit")),
                lease_left => {
                    let expiry = began + without_drift(confirmed);
                    let confirmation = quorum.confirmation(id, &grant, began..expiry);
                    round.copy(commit(Commit::Confirmed), grant.fence, expiry, confirmation);
                    for member in &quorum.members {
                        member.store.saw_fence(grant.fence);
                    }
                    return Ok(Decision::Ended(AcquireOutcome::Acquired(Acquired {
                        token: request.token.clone(),
                        fencing_token: grant.fence,
                        lease_left,
                        waited: Duration::ZERO,
                        already_held: reserved.iter().any(Vote::holds),
                    })));
                }
            },
            Ok(None) => Ok(Decision::Contended(held(&[], None))),
            // The vote was split, and a member that found this attempt too old accepts a new one.
            Err(_) if round.votes.len() >= quorum.majority() && Instant::now() < deadline => {
                Ok(Decision::Contended(held(&[], None)))
            }
            Err(failure) => Err(failure),
        };
        round.follow_up(undo(id, &request.token, self.nonce, number), None, |_| true);
        decision
    }

    /// A retry keeps its grant. It keeps the fencing token too if a majority has it: otherwise a
    /// later grant may have come and gone.
    fn grant(&self, reserved: &[Vote]) -> Grant {
        let request = self.request;
        let lease = duration(request.lease.millis());
        let proposals = reserved.iter().filter(|v| accepts(v)).map(|v| v.value);
        let fence = self.held_fence(reserved).or(proposals.max()).unwrap_or(0);
        match reserved.iter().find_map(|vote| self.own(vote)) {
            Some(own) => Grant {
                fence,
                lease_left: lease.min(self.quorum.max_lease.saturating_sub(own.delay)),
                ..own.clone()
            },
            None => Grant {
                token: request.token.as_str().to_owned(),
                end: None,
                fence,
                holder: request.holder.as_str().to_owned(),
                lease,
                lease_left: lease,
                held_for: Duration::ZERO,
                hold_left: duration(request.hold_at_least.millis()),
                delay: self.quorum.lock_delay(request),
                blocks_for: lease,
            },
        }
    }

    /// The token's unexpired grant on a member.
    fn own<'a>(&self, vote: &'a Vote) -> Option<&'a Grant> {
        let token = self.request.token.as_str();
        (vote.grant.as_ref()).filter(|grant| grant.token == token && !grant.lease_left.is_zero())
    }

    /// The highest fencing token of this token's unexpired grants, or 0.
    fn own_fence(&self, votes: &[Vote]) -> i64 {
        let grants = votes.iter().filter_map(|vote| self.own(vote));
        grants.map(|grant| grant.fence).max().unwrap_or(0)
    }

    /// The fencing token with which a majority holds the lock for this token.
    fn held_fence(&self, votes: &[Vote]) -> Option<i64> {
        let grants = votes.iter().filter_map(|vote| self.own(vote));
        agreed(grants, self.quorum.majority()).map(|grant| grant.fence)
    }

    /// Decides a round in which a majority voted, but too few reserved the lock.
    fn refusal(&self, round: &Round) -> Result<Decision, Failure> {
        let (votes, majority) = (&round.votes[..], self.quorum.majority());
        // A holder is on a majority, so at least one of these votes would show it.
        let others = count(votes, |vote| self.own(vote).is_none());
        if others < votes.len() && others < majority {
            return Err(round.no_majority());
        }
        // On a minority, an expired grant may be the remains of a failed attempt.
        let is_spent = |reason: &LossReason| {
            matches!(reason, LossReason::Released | LossReason::Forced)
                || count(votes, denies) >= majority
                || votes.iter().all(|vote| denies(vote) || accepts(vote))
        };
        if let Some(reason) = loss_reason(votes).filter(is_spent) {
            return Ok(Decision::Ended(AcquireOutcome::Lost(reason)));
        }
        let blocked = votes.iter().filter(|vote| is_blocked(vote));
        let blockers = blocked.filter_map(Vote::blocker);
        let blocker = current(blockers.clone(), majority);
        let held = held(votes, blocker);
        let Some(blocker) = blocker else {
            return Ok(Decision::Contended(held));
        };
        let has_ended = |vote: &Vote| !is_blocked(vote) && vote.fence() >= blocker.fence;
        if count(votes, is_blocked) < majority && votes.iter().any(has_ended) {
            // Pass a release on to the members that missed it.
            let grants = votes.iter().filter_map(|vote| vote.grant.as_ref());
            let mut same = grants.filter(|grant| grant.token == blocker.token);
            if let Some(end) = same.find_map(|grant| grant.end) {
                let call = release_call(&self.request.id, &blocker.token, end);
                drop(self.quorum.round(call, self.deadline));
            }
            return Ok(Decision::Contended(held));
        }
        let is_first = votes.iter().any(|vote| is_blocked(vote) && vote.value == 1);
        // The longest copy may be on a member that missed the lease's early end.
        let try_after = blockers.map(|grant| grant.blocks_for).min();
        Ok(Decision::Held(held, try_after.filter(|_| is_first)))
    }
}

fn is_blocked(vote: &Vote) -> bool {
    vote.kind == Kind::Blocked
}

pub(super) fn denies(vote: &Vote) -> bool {
    matches!(vote.kind, Kind::Denied(_))
}

pub(super) fn accepts(vote: &Vote) -> bool {
    matches!(vote.kind, Kind::Accepted | Kind::Holding)
}

fn held(votes: &[Vote], blocker: Option<&Grant>) -> Held {
    let retry_after = blocker.map_or(MAX_BACKOFF, |grant| grant.blocks_for);
    Held {
        holders: blocker.map(Grant::holders).unwrap_or_default(),
        queue_length: votes.iter().map(|v| v.queue_length).max().unwrap_or(0),
        retry_after: retry_after.min(MAX_RETRY_AFTER),
    }
}

/// `attempt` 0 rolls back the whole request.
fn undo(id: &LockId, token: &LockToken, nonce: &Nonce, attempt: u64) -> Call {
    Call::new(&scripts::QUORUM_UNDO, id, token.as_str(), |call| {
        call.arg(nonce.as_bytes()).number(attempt);
    })
}

fn duration(millis: Millis) -> Duration {
    Duration::from_millis(millis.get())
}
