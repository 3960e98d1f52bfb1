//! Lock operations: encodes script arguments and decodes replies.

use super::history::Hold;
use super::history::sequence::Data;
use super::keys::Keys;
use super::leases::{MAX_RETRY_AFTER, StreamRequest, loss, optional, renewed};
use super::reply::{Fields, Reply, internal_error};
use super::topology::node::Node;
use super::{Store, keys, lock_traces, scripts};
use crate::admission::Admission;
use claimlock_common::trace;
use claimlock_domain::duration::Millis;
use claimlock_domain::failure::{Failure, InvalidValue};
use claimlock_domain::lease::{LossReason, RenewOutcome};
use claimlock_domain::lock::{
    AcquireLock, AcquireOutcome, Acquired, ForceReleaseLock, ForceReleased, Held, HolderInfo,
    LockInfo, LockMode, ReleaseLock, ReleaseOutcome, RenewLock,
};
use claimlock_domain::name::LockId;
use claimlock_domain::token::{LockToken, Nonce};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Maximum number of holders returned by `get_lock`.
const HOLDERS_SHOWN: usize = 1000;

/// What to do if the lock cannot be acquired immediately.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QueuePolicy {
    /// Return without queueing. Another request with the same token keeps its queue position.
    None,
    /// Join the FIFO queue, reusing the previous ticket, if any.
    Join(Option<i64>),
    /// Final attempt: leave the queue and return.
    Last,
}

impl QueuePolicy {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::None => "no",
            Self::Join(_) => "join",
            Self::Last => "last",
        }
    }

    fn ticket(self) -> i64 {
        match self {
            Self::Join(Some(ticket)) => ticket,
            _ => 0,
        }
    }
}

/// The result of one attempt to acquire a lock.
#[derive(Clone, Debug)]
pub(crate) enum Attempt {
    /// The request has a final outcome.
    Ended(AcquireOutcome),
    /// The request is queued.
    Waits(QueuePosition),
}

/// A position in a lock's FIFO queue.
#[derive(Clone, Debug)]
pub(crate) struct QueuePosition {
    /// The sort key in the queue.
    pub ticket: i64,
    /// The lock state that prevented the acquisition.
    pub held: Held,
    /// When to retry. Set only for the head of the queue; the others get a wake-up.
    pub try_after: Option<Duration>,
}

/// A queued request, as listed in its instance's heartbeat.
#[derive(Clone, Debug)]
pub(crate) struct Waiter {
    /// Identifies the acquisition.
    pub token: LockToken,
    /// Identifies the request.
    pub nonce: Nonce,
    /// The sort key in the queue.
    pub ticket: i64,
    /// The requested lock mode.
    pub mode: LockMode,
    /// Maximum number of holders; 0 means unlimited.
    pub max_holders: u32,
}

/// The reply to a queue heartbeat: the local waiters that need to act.
#[derive(Clone, Debug)]
pub(crate) struct QueueUpdate {
    /// The head of the queue and its retry delay, if it waits on this instance.
    pub first: Option<(LockToken, Duration)>,
    /// Zero-based indexes of waiters superseded by a later request with the same token.
    pub taken: Vec<usize>,
    /// Waiters whose tokens are spent.
    pub over: Vec<LockToken>,
}

impl Store {
    /// Tries to acquire a lock. `nonce` identifies the request for [`Store::undo_lock`].
    pub(crate) async fn acquire_lock(
        &self,
        request: &AcquireLock,
        nonce: &Nonce,
        policy: QueuePolicy,
        deadline: Instant,
    ) -> Result<Attempt, Failure> {
        self.attempt_lock(request, nonce, policy, &OnceLock::new(), deadline)
            .await
    }

    /// A request that resumes its token's queue position sets `earlier_wait` to that position's age.
    pub(super) async fn attempt_lock(
        &self,
        request: &AcquireLock,
        nonce: &Nonce,
        policy: QueuePolicy,
        earlier_wait: &OnceLock<Duration>,
        deadline: Instant,
    ) -> Result<Attempt, Failure> {
        let keys = &keys::lock(&request.id);
        self.grant_outside_pause(
            keys,
            deadline,
            || self.run_acquire(keys, request, nonce, policy, earlier_wait, deadline),
            |attempt| matches!(attempt, Attempt::Ended(AcquireOutcome::Acquired(_))),
            || self.undo_lock(&request.id, &request.token, nonce, deadline),
        )
        .await
    }

    /// Repeats `attempt` until no pause of new grants has overlapped it.
    pub(super) async fn grant_outside_pause<T, A, U>(
        &self,
        keys: &Keys,
        deadline: Instant,
        attempt: impl Fn() -> A,
        is_grant: fn(&T) -> bool,
        undo: impl Fn() -> U,
    ) -> Result<T, Failure>
    where
        A: Future<Output = Result<T, Failure>>,
        U: Future<Output = Result<(), Failure>>,
    {
        loop {
            let since = self.pause_count();
            if self.require_no_pause(keys, Data::LOCKS, since).is_err() {
                Box::pin(self.wait_out_pause(keys, Data::LOCKS, deadline)).await?;
            }
            let failure = match attempt().await {
                // Only now, because the blocks of a later pause will include this grant.
                Ok(outcome)
                    if is_grant(&outcome)
                        && let Err(failure) = self.require_no_pause(keys, Data::LOCKS, since) =>
                {
                    failure.in_doubt()
                }
                Err(failure) if failure.is_paused() => failure,
                result => return result,
            };
            // Redis may have granted it only because it has lost the holder.
            if failure.is_in_doubt() {
                Box::pin(undo()).await.map_err(|_| failure)?;
            }
        }
    }

    async fn run_acquire(
        &self,
        keys: &Keys,
        request: &AcquireLock,
        nonce: &Nonce,
        policy: QueuePolicy,
        earlier_wait: &OnceLock<Duration>,
        deadline: Instant,
    ) -> Result<Attempt, Failure> {
        let run = || {
            self.run_with_clock(&scripts::ACQUIRE_LOCK, keys, deadline, |call, clock| {
                call.arg(request.token.as_str())
                    .arg(nonce.as_bytes())
                    .arg(request.holder.as_str())
                    .number(request.lease.millis().get())
                    .arg(request.mode.name())
                    .arg(request.max_holders)
                    .number(request.hold_at_least.millis().get())
                    .number(request.lock_delay.millis().get())
                    .arg(policy.name())
                    .arg(self.instance_id.as_str())
                    .arg(policy.ticket())
                    .arg(u8::from(self.may_have_missed_heartbeats(clock)));
                let (is_new, origin) = (
                    matches!(policy, QueuePolicy::Join(None)),
                    trace::current_origin(),
                );
                if !origin.as_bytes().is_empty() {
                    call.number(u8::from(is_new)).arg(origin.as_bytes());
                } else if is_new {
                    call.number(1_u8);
                }
            })
        };
        let queue: fn(&Node) -> Option<&Admission> = match policy {
            // It is this waiter's turn, and the lock is idle until it acquires it.
            QueuePolicy::Join(Some(_)) => |_| None,
            _ => |node| Some(&node.grants),
        };
        let mut reply = self.admit(keys.tag(), queue, deadline, run).await?;
        match reply.kind.as_str() {
            "acquired" => {
                let already_held = reply.fields().flag()?;
                let fencing_token = reply.fields().integer()?;
                let lease_end = reply.fields().integer()?;
                self.saw_fence(fencing_token);
                let duration = |millis: Millis| Duration::from_millis(millis.get());
                let hold = Hold {
                    fencing_token,
                    mode: request.mode,
                    max_holders: request.max_holders,
                    lease_end: reply.instant(lease_end),
                    lock_delay: duration(request.lock_delay.millis()),
                    hold_until: Instant::now() + duration(request.hold_at_least.millis()),
                    source: None,
                };
                self.history.held_locks.insert(keys, &request.token, hold);
                self.record_hold_times(reply.fields().nested()?)?;
                if let Some(ticket) = reply.trailing_integer()? {
                    let _ = earlier_wait.set(reply.since(ticket));
                }
                lock_traces::report(&request.id, reply.fields(), LossReason::TakenOver)?;
                Ok(Attempt::Ended(AcquireOutcome::Acquired(Acquired {
                    token: request.token.clone(),
                    fencing_token,
                    lease_left: reply.left(lease_end),
                    waited: Duration::ZERO,
                    already_held,
                })))
            }
            "held" | "queued" => {
                let queue_length =
                    u32::try_from(reply.fields().integer()?).map_err(internal_error)?;
                let changes_at = reply.fields().integer()?;
                let at_least = Duration::from_millis(1);
                let holders = holders(&mut reply)?;
                self.record_hold_times(reply.fields().nested()?)?;
                let held = Held {
                    queue_length,
                    retry_after: reply.wait(changes_at).clamp(at_least, MAX_RETRY_AFTER),
                    holders,
                };
                if reply.kind == "held" {
                    lock_traces::report(&request.id, reply.fields(), LossReason::LeaseOver)?;
                    return Ok(Attempt::Ended(AcquireOutcome::Held(held)));
                }
                let ticket = reply.fields().integer()?;
                self.saw_fence(ticket);
                let _ = earlier_wait.set(reply.since(ticket));
                let is_first = reply.fields().flag()?;
                if let Some(ahead) = reply.trailing_integer()? {
                    trace::note_wait(
                        Instant::now(),
                        u32::try_from(ahead).map_err(internal_error)?,
                    );
                }
                lock_traces::report(&request.id, reply.fields(), LossReason::LeaseOver)?;
                Ok(Attempt::Waits(QueuePosition {
                    ticket,
                    held,
                    try_after: is_first.then(|| reply.wait(changes_at)),
                }))
            }
            "lost" => Ok(Attempt::Ended(AcquireOutcome::Lost(loss(&mut reply)?))),
            "other_mode" => Err(Failure::field(
                "mode",
                InvalidValue::invalid(
                    "mode must match the mode in which this token holds or is waiting for the lock",
                ),
            )),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Sends a heartbeat that keeps this instance's waiters in the lock's queue.
    pub(crate) async fn keep_waiting(
        &self,
        id: &LockId,
        waiters: &[Waiter],
        deadline: Instant,
    ) -> Result<QueueUpdate, Failure> {
        let mut reply = self
            .run_with_clock(
                &scripts::KEEP_WAITING,
                &keys::lock(id),
                deadline,
                |call, clock| {
                    call.arg(self.instance_id.as_str())
                        .arg(u8::from(self.may_have_missed_heartbeats(clock)));
                    for waiter in waiters {
                        call.arg(waiter.token.as_str())
                            .arg(waiter.nonce.as_bytes())
                            .arg(waiter.ticket)
                            .arg(waiter.mode.name())
                            .arg(waiter.max_holders);
                    }
                },
            )
            .await?;
        if reply.kind != "waiting" {
            return Err(reply.unexpected_kind());
        }
        let first = reply.fields().text()?;
        let wait = u64::try_from(reply.fields().integer()?).unwrap_or(0);
        Ok(QueueUpdate {
            first: LockToken::parse(first)
                .ok()
                .map(|token| (token, Duration::from_micros(wait))),
            taken: numbers(reply.fields().nested()?)?,
            over: tokens(reply.fields().nested()?)?,
        })
    }

    /// Rolls back the queue entry or grant created by the request `nonce`, unless a client has
    /// received the grant.
    pub(crate) async fn undo_lock(
        &self,
        id: &LockId,
        token: &LockToken,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let keys = keys::lock(id);
        let run = || {
            self.run(&scripts::UNDO_LOCK, &keys, deadline, |call| {
                call.arg(token.as_str()).arg(nonce.as_bytes());
            })
        };
        let reply = self
            .admit(keys.tag(), |node| Some(&node.rollbacks), deadline, run)
            .await?;
        match reply.kind.as_str() {
            "undone" => self.history.held_locks.remove(&keys, token),
            "kept" => {}
            _ => return Err(reply.unexpected_kind()),
        }
        Ok(())
    }

    /// Renews a lock's lease. `stream_request` is set for renewals from a keep-alive stream.
    pub(crate) async fn renew_lock(
        &self,
        renewal: &RenewLock,
        stream_request: Option<StreamRequest>,
        deadline: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let keys = keys::lock(&renewal.id);
        loop {
            let since = self.pause_count();
            let mut reply = self
                .run_with_clock(&scripts::RENEW_LOCK, &keys, deadline, |call, clock| {
                    call.arg(renewal.token.as_str())
                        .arg(optional(renewal.lease.map(|lease| lease.millis())))
                        .arg(self.owner(stream_request, clock));
                })
                .await?;
            let outcome = renewed(&mut reply)?;
            let RenewOutcome::Renewed {
                lease_left,
                fencing_token,
            } = outcome
            else {
                return Ok(outcome);
            };
            let hold = read_hold(&mut reply, fencing_token, lease_left)?;
            self.history.held_locks.insert(&keys, &renewal.token, hold);
            // Otherwise the blocks may have been written without this renewal.
            if since == self.pause_count() {
                return Ok(outcome);
            }
        }
    }

    /// Releases a lock that is held with this token.
    pub(crate) async fn release_lock(
        &self,
        release: &ReleaseLock,
        deadline: Instant,
    ) -> Result<ReleaseOutcome, Failure> {
        let keys = keys::lock(&release.id);
        let mut reply = self
            .run(&scripts::RELEASE_LOCK, &keys, deadline, |call| {
                call.arg(release.token.as_str());
            })
            .await?;
        self.history.held_locks.end(&keys, &release.token, true);
        match reply.kind.as_str() {
            "released" => {
                let free_at = reply.fields().integer()?;
                if let Some(held) = reply.duration()? {
                    self.metrics.lock_held(held);
                }
                Ok(ReleaseOutcome::Released {
                    free_in: reply.left(free_at),
                })
            }
            "lost" => Ok(ReleaseOutcome::Lost(loss(&mut reply)?)),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Returns a lock's details, or `None` if it is free.
    pub(crate) async fn get_lock(
        &self,
        id: &LockId,
        deadline: Instant,
    ) -> Result<Option<LockInfo>, Failure> {
        self.lock_info(id, HOLDERS_SHOWN, deadline).await
    }

    /// Like `get_lock`, with at most `holders_shown` holders.
    pub(super) async fn lock_info(
        &self,
        id: &LockId,
        holders_shown: usize,
        deadline: Instant,
    ) -> Result<Option<LockInfo>, Failure> {
        let mut reply = self
            .run(&scripts::GET_LOCK, &keys::lock(id), deadline, |call| {
                call.arg(holders_shown);
            })
            .await?;
        match reply.kind.as_str() {
            "free" => Ok(None),
            "lock" => {
                let fencing_token = reply.fields().integer()?;
                let queue_length =
                    u32::try_from(reply.fields().integer()?).map_err(internal_error)?;
                let free_at = reply.fields().integer()?;
                Ok(Some(LockInfo {
                    id: id.clone(),
                    fencing_token,
                    queue_length,
                    free_in: reply.left(free_at),
                    holders: holders(&mut reply)?,
                }))
            }
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Force-releases a lock, a few hundred holders per script call.
    pub(crate) async fn force_release_lock(
        &self,
        request: &ForceReleaseLock,
        deadline: Instant,
    ) -> Result<ForceReleased, Failure> {
        let keys = keys::lock(&request.id);
        let mut released = ForceReleased::default();
        let (mut cursor, mut newest) = ("0".to_owned(), 0);
        let mut server = self.topology.server_id(keys.tag());
        loop {
            let mut reply = self
                .run(&scripts::FORCE_RELEASE_LOCK, &keys, deadline, |call| {
                    call.arg(request.fencing_token).arg(&cursor).arg(newest);
                })
                .await?;
            if reply.kind != "released" {
                return Err(reply.unexpected_kind());
            }
            cursor = reply.fields().text()?;
            newest = reply.fields().integer()?;
            released.released_holders +=
                u32::try_from(reply.fields().integer()?).map_err(internal_error)?;
            released.ended.extend(holders(&mut reply)?);
            self.record_hold_times(reply.fields().nested()?)?;
            lock_traces::report(&request.id, reply.fields(), LossReason::LeaseOver)?;
            // A cursor is valid on one server only.
            let previous = std::mem::replace(&mut server, self.topology.server_id(keys.tag()));
            if previous != server {
                cursor = "0".to_owned();
            } else if cursor == "0" {
                return Ok(released);
            }
        }
    }

    /// Records the durations of ended holds in the metrics.
    fn record_hold_times(&self, mut held: Fields) -> Result<(), Failure> {
        while !held.is_empty() {
            let micros = u64::try_from(held.integer()?).unwrap_or(0);
            self.metrics.lock_held(Duration::from_micros(micros));
        }
        Ok(())
    }
}

/// Converts one-based Lua indexes to zero-based ones.
pub(super) fn numbers(mut fields: Fields) -> Result<Vec<usize>, Failure> {
    let mut numbers = Vec::new();
    while !fields.is_empty() {
        numbers.push(usize::try_from(fields.integer()? - 1).map_err(internal_error)?);
    }
    Ok(numbers)
}

pub(super) fn tokens(mut fields: Fields) -> Result<Vec<LockToken>, Failure> {
    let mut tokens = Vec::new();
    while !fields.is_empty() {
        tokens
            .push(LockToken::parse(fields.text()?).map_err(|invalid| internal_error(invalid.why))?);
    }
    Ok(tokens)
}

pub(super) fn mode(fields: &mut Fields) -> Result<LockMode, Failure> {
    match fields.text()?.as_str() {
        "EXCLUSIVE" => Ok(LockMode::Exclusive),
        "SHARED" => Ok(LockMode::Shared),
        other => Err(internal_error(format!(
            "unknown lock mode in script reply: {other}"
        ))),
    }
}

pub(super) fn holders(reply: &mut Reply) -> Result<Vec<HolderInfo>, Failure> {
    let mut fields = reply.fields().nested()?;
    let mut holders = Vec::new();
    while !fields.is_empty() {
        let holder = fields.text()?;
        let fencing_token = fields.integer()?;
        let mode = mode(&mut fields)?;
        let acquired_at = fields.integer()?;
        let lease_end = fields.integer()?;
        holders.push(HolderInfo {
            holder,
            fencing_token,
            mode,
            held_for: reply.since(acquired_at),
            lease_left: reply.left(lease_end),
        });
    }
    Ok(holders)
}

/// Reads the fields that end the reply to a renewal or transfer.
pub(super) fn read_hold(
    reply: &mut Reply,
    fencing_token: i64,
    lease_left: Duration,
) -> Result<Hold, Failure> {
    let hold_until = reply.fields().integer()?;
    Ok(Hold {
        fencing_token,
        lease_end: Instant::now() + lease_left,
        hold_until: reply.instant(hold_until),
        lock_delay: reply.duration()?.unwrap_or_default(),
        mode: mode(reply.fields())?,
        max_holders: u32::try_from(reply.fields().integer()?).map_err(internal_error)?,
        source: None,
    })
}
