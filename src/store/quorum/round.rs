//! Sends a script call to all members and collects their votes.
//!
//! A request proceeds as soon as its outcome is known, so a slow member does not delay it. The
//! remaining calls finish in the background.

use super::Quorum;
use super::vote::{Grant, Vote, count};
use crate::store::arguments::Arguments;
use crate::store::keys::{self, Keys};
use crate::store::reply::Reply;
use crate::store::scripts::{self, Lua};
use crate::store::{StreamRequest, unavailable};
use claimlock_domain::failure::Failure;
use claimlock_domain::name::LockId;
use futures_util::future::{BoxFuture, join_all};
use std::future::poll_fn;
use std::sync::{Arc, Once};
use std::task::Poll;
use std::time::Instant;

/// Once a majority has voted, [`Round::collect_briefly`] waits for this fraction of the timeout.
const GRACE_DIVISOR: u32 = 4;

/// A script call that is the same for all members.
pub(super) struct Call {
    script: &'static Lua,
    keys: Keys,
    stream: Option<StreamRequest>,
    arguments: Arguments,
    /// Becomes the last argument, on each member's own clock.
    began: Option<Instant>,
}

pub(super) enum Commit {
    /// May replace the token's own fencing tokens up to `seen_fence`.
    Proposed { seen_fence: i64 },
    /// A majority confirmed it to an earlier request, so it replaces any older grant.
    Repair,
    /// A majority confirmed it to this request, so a member in quarantine accepts it too.
    Confirmed,
}

impl Call {
    pub(super) fn new(
        script: &'static Lua,
        id: &LockId,
        token: &str,
        arguments: impl FnOnce(&mut Arguments),
    ) -> Self {
        let mut packed = Arguments::new();
        arguments(packed.arg(token));
        Self {
            script,
            keys: keys::quorum_lock(id),
            stream: None,
            arguments: packed,
            began: None,
        }
    }

    /// `attempt` is the nonce and number of the attempt that may roll the grant back.
    pub(super) fn commit(
        id: &LockId,
        grant: &Grant,
        attempt: Option<(&[u8], u64)>,
        kind: Commit,
        began: Instant,
    ) -> Self {
        let (nonce, number) = attempt.unwrap_or_default();
        let (kind, seen_fence) = match kind {
            Commit::Proposed { seen_fence } => (0_u8, seen_fence),
            Commit::Repair => (1, 0),
            Commit::Confirmed => (2, 0),
        };
        Self::new(&scripts::QUORUM_COMMIT, id, &grant.token, |call| {
            call.arg(nonce)
                .number(number)
                .number(kind)
                .number(grant.fence)
                .arg(&grant.holder)
                .number(grant.lease.as_micros())
                .number(grant.lease_left.as_micros())
                .number(grant.held_for.as_micros())
                .number(grant.hold_left.as_micros())
                .number(grant.delay.as_micros())
                .number(seen_fence);
        })
        .since(began)
    }

    /// Dates the call, so that a delay does not make the votes behind it seem more recent.
    pub(super) fn since(self, began: Instant) -> Self {
        let began = Some(began);
        Self { began, ..self }
    }

    pub(super) fn for_stream(self, stream: Option<StreamRequest>) -> Self {
        Self { stream, ..self }
    }
}

type Response = (usize, Result<Vote, Failure>);

pub(super) struct Round {
    quorum: Quorum,
    pending: Vec<BoxFuture<'static, Response>>,
    /// The votes that count, in the order of their arrival.
    pub(super) votes: Vec<Vote>,
    /// Failures, and the votes of members in quarantine.
    others: Vec<Response>,
}

impl Quorum {
    /// While a majority votes, unavailable members are skipped, so that their calls do not pile up.
    pub(super) fn round(&self, call: Call, deadline: Instant) -> Round {
        let deadline = deadline.min(Instant::now() + self.timeout());
        let (call, may_skip) = (Arc::new(call), self.has_majority());
        let members = self.members.iter().enumerate();
        let members = members.filter(|(_, member)| !(may_skip && member.is_unavailable()));
        Round {
            quorum: self.clone(),
            pending: members
                .map(|(index, _)| self.send(index, call.clone(), deadline))
                .collect(),
            votes: Vec::new(),
            others: Vec::new(),
        }
    }

    fn send(
        &self,
        index: usize,
        call: Arc<Call>,
        deadline: Instant,
    ) -> BoxFuture<'static, Response> {
        let quorum = self.clone();
        Box::pin(async move {
            let reply = quorum.run_on(index, &call, deadline).await;
            (index, reply.and_then(|reply| Vote::parse(index, reply)))
        })
    }

    pub(super) async fn run_on(
        &self,
        index: usize,
        call: &Call,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let member = &self.members[index];
        let (store, keys) = (&member.store, &call.keys);
        let reply = store.run_on_server(call.script, keys, deadline, |packed, server| {
            packed
                .arg(server.run_id().unwrap_or_default())
                .arg(&member.settings_digest)
                .arg(store.instance_id.as_str())
                .arg(store.owner_stamped_by(&self.main, call.stream, &server.clock))
                .extend(&call.arguments);
            if let Some(began) = call.began {
                packed.number(server.clock.not_after(began));
            }
        });
        reply.await
    }
}

impl Round {
    /// The next response. With so few calls, polling all is cheaper than a `FuturesUnordered`.
    async fn next(&mut self) -> Option<Response> {
        poll_fn(|context| {
            for index in 0..self.pending.len() {
                if let Poll::Ready(response) = self.pending[index].as_mut().poll(context) {
                    drop(self.pending.swap_remove(index));
                    return Poll::Ready(Some(response));
                }
            }
            match self.pending.is_empty() {
                true => Poll::Ready(None),
                false => Poll::Pending,
            }
        })
        .await
    }

    /// Collects votes until `is_decided`, or until all calls have ended. Fails unless a majority
    /// has voted.
    pub(super) async fn collect(
        &mut self,
        is_decided: impl Fn(&[Vote]) -> bool,
    ) -> Result<(), Failure> {
        let majority = self.quorum.majority();
        while self.votes.len() < majority || !is_decided(&self.votes) {
            match self.next().await {
                Some((_, Ok(vote))) if vote.counts => self.votes.push(vote),
                Some(other) => self.others.push(other),
                None if self.votes.len() < majority => return Err(self.no_majority()),
                None => break,
            }
        }
        Ok(())
    }

    /// Like `collect`, if a majority's votes are enough and the others only improve the outcome.
    pub(super) async fn collect_briefly(
        &mut self,
        is_decided: impl Fn(&[Vote]) -> bool,
    ) -> Result<(), Failure> {
        self.collect(|_| true).await?;
        if is_decided(&self.votes) {
            return Ok(());
        }
        let grace = self.quorum.timeout() / GRACE_DIVISOR;
        let rest = tokio::time::timeout(grace, self.collect(is_decided)).await;
        rest.unwrap_or(Ok(()))
    }

    /// The error for a round in which too few members agreed.
    pub(super) fn no_majority(&self) -> Failure {
        let describe = |(index, result): &Response| {
            let cause = match result {
                Ok(_) => "in quarantine",
                Err(Failure::StoreUnavailable { cause, .. } | Failure::Defect(cause)) => {
                    cause.for_log()
                }
                Err(_) => "failed",
            };
            format!("; {}: {cause}", self.quorum.members[*index].name)
        };
        let causes: String = self.others.iter().map(describe).collect();
        unavailable(format!("no majority in the lock quorum{causes}"))
    }

    /// Sends `call` in the background to each member that `needs_it`, given its vote if it had one.
    /// A member receives it only after its own call in this round has ended, and not after `expiry`.
    pub(super) fn follow_up(
        mut self,
        call: Call,
        expiry: Option<Instant>,
        needs_it: impl Fn(Option<&Vote>) -> bool + Send + Sync + 'static,
    ) {
        let (quorum, call) = (self.quorum.clone(), Arc::new(call));
        let send_if_needed = move |index, vote: Option<&Vote>| {
            if needs_it(vote) {
                let deadline = Instant::now() + quorum.timeout();
                let deadline = expiry.map_or(deadline, |expiry| expiry.min(deadline));
                tokio::spawn(quorum.send(index, call.clone(), deadline));
            }
        };
        for vote in &self.votes {
            send_if_needed(vote.member, Some(vote));
        }
        for (index, vote) in &self.others {
            send_if_needed(*index, vote.as_ref().ok());
        }
        if !self.pending.is_empty() {
            tokio::spawn(async move {
                while let Some((index, vote)) = self.next().await {
                    send_if_needed(index, vote.as_ref().ok());
                }
            });
        }
    }

    /// Waits for the remaining votes in the background, and calls `notify` if any member may lack the grant.
    pub(super) fn if_incomplete(mut self, notify: impl FnOnce() + Send + 'static) {
        tokio::spawn(async move {
            _ = self.collect(|_| false).await;
            if count(&self.votes, Vote::holds) < self.quorum.members.len() {
                notify();
            }
        });
    }

    /// Copies a grant that a majority has confirmed to the members that responded without it. If
    /// any member may lack it, calls `if_incomplete` once. `expiry` is the end of the confirmed lease.
    pub(super) fn copy(
        self,
        commit: Call,
        fence: i64,
        expiry: Instant,
        if_incomplete: impl Fn() + Send + Sync + 'static,
    ) {
        let once = Once::new();
        if self.pending.len() + self.votes.len() + self.others.len() < self.quorum.members.len() {
            once.call_once(&if_incomplete);
        }
        self.follow_up(commit, Some(expiry), move |vote| {
            let lacks_it = vote.is_none_or(|vote| !vote.holds() || vote.fence() < fence);
            if lacks_it {
                once.call_once(&if_incomplete);
            }
            lacks_it && vote.is_some()
        });
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        // There is no runtime during process exit.
        if !self.pending.is_empty() && tokio::runtime::Handle::try_current().is_ok() {
            tokio::spawn(join_all(std::mem::take(&mut self.pending)));
        }
    }
}
