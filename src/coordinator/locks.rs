//! Lock operations: acquire (with optional waiting), renew and release.

use super::cleanup::{Cleanups, Grant, Undo, UndoTarget};
use super::holder_traces::poll_holders;
use super::queue::{WaitHandle, WakeReason};
use super::report::{Report, Subject};
use super::{CallTime, Coordinator, GrantName};
use crate::store::{Attempt, LockStore, QueuePolicy, QueuePosition};
use claimlock_common::trace;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::RenewOutcome;
use claimlock_domain::lock::{AcquireLock, AcquireOutcome, ReleaseLock, ReleaseOutcome, RenewLock};
use claimlock_domain::name::LockId;
use claimlock_domain::token::{LockToken, Nonce};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

impl Coordinator {
    /// Acquires a lock, optionally waiting in its FIFO queue. A new grant comes with a [`Grant`]
    /// guard, which must be kept until the response is delivered. Dropping the future removes the
    /// request from the queue.
    pub(crate) async fn acquire_lock(
        &self,
        request: AcquireLock,
        time: CallTime,
    ) -> Result<(AcquireOutcome, Option<Grant>), Failure> {
        let (request, nonce) = (Arc::new(request), Nonce::new());
        let max_hold = [
            request.lease.millis(),
            request.lock_delay.millis(),
            request.hold_at_least.millis(),
        ];
        let max_hold: Duration = max_hold
            .iter()
            .map(|m| Duration::from_millis(m.get()))
            .sum();
        // Register first: a wake-up can arrive before the reply to the enqueue.
        let waits = request.wait.millis().get() > 0;
        let waiting = waits.then(|| self.queue.enter(&request, &nonce));
        let heartbeat = waiting.as_ref().map(WaitHandle::heartbeat);
        let undo = Undo {
            target: UndoTarget::Lock(request.clone(), heartbeat),
            nonce: nonce.clone(),
            client_deadline: time.client_deadline(),
            until: time.limit + max_hold,
        };
        let earlier_wait = Arc::new(OnceLock::new());
        let mut report = Report::begin(
            &self.metrics,
            self.claims.encryptor(),
            "acquire_lock",
            Subject::Lock(&request.id),
        );
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let acquisition = Acquisition {
            locks: self.locks.clone(),
            request: request.clone(),
            nonce,
            time,
            earlier_wait: earlier_wait.clone(),
            cancel,
        };
        let cleanups = &self.cleanups;
        let name = grant_name(&request.id, &request.token);
        let requester = self.holders.requester(name);
        // Separate futures keep each one small, which matters with thousands of waiters.
        let result = match waiting {
            Some(waiting) => {
                let call = acquisition.wait_in_queue(waiting, cleanups.clone(), undo.clone());
                let call = requester.scope(call);
                cleanups.run_with_rollback(undo, call, is_new_grant).await
            }
            None => {
                let call = requester.scope(acquisition.try_once());
                cleanups.run_with_rollback(undo, call, is_new_grant).await
            }
        };
        if let Ok((AcquireOutcome::Acquired(acquired), _)) = &result {
            self.holders.insert(name);
            trace::note_grant((&request.id, &request.token), acquired.fencing_token);
        }
        report.backdate(earlier_wait.get().copied().unwrap_or_default());
        report.end(result.as_ref().map(|(outcome, _)| outcome));
        result
    }

    /// Extends the lease on a lock.
    pub(crate) async fn renew_lock(
        &self,
        renewal: RenewLock,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let report = Report::begin(
            &self.metrics,
            self.claims.encryptor(),
            "renew_lock",
            Subject::Lock(&renewal.id),
        );
        let result = self.locks.renew_lock(&renewal, None, limit).await;
        report.end_for((&renewal.id, &renewal.token), result.as_ref());
        result
    }

    /// Releases a lock.
    pub(crate) async fn release_lock(
        &self,
        release: ReleaseLock,
        limit: Instant,
    ) -> Result<ReleaseOutcome, Failure> {
        let report = Report::begin(
            &self.metrics,
            self.claims.encryptor(),
            "release_lock",
            Subject::Lock(&release.id),
        );
        let result = self.locks.release_lock(&release, limit).await;
        report.end_for((&release.id, &release.token), result.as_ref());
        if result.is_ok() {
            self.holders.remove(grant_name(&release.id, &release.token));
            trace::forget_grant((&release.id, &release.token));
        }
        result
    }
}

pub(super) fn grant_name<'a>(id: &'a LockId, token: &'a LockToken) -> GrantName<'a> {
    [id.tenant.as_str(), id.resource.as_str(), token.as_str()]
}

pub(super) fn is_new_grant(outcome: &AcquireOutcome) -> bool {
    matches!(outcome, AcquireOutcome::Acquired(acquired) if !acquired.already_held)
}

/// An acquire request. It runs to completion if the client disconnects, and its grant is then
/// rolled back.
struct Acquisition {
    locks: LockStore,
    request: Arc<AcquireLock>,
    nonce: Nonce,
    time: CallTime,
    /// How long the token waited before a rotation or reconnect. Only for metrics: the response's
    /// `waited` must exclude it, because clients add that to the time at which they sent this request.
    earlier_wait: Arc<OnceLock<Duration>>,
    /// Cancelled when the client disconnects.
    cancel: CancellationToken,
}

/// Delay before a waiter retries if the store is unavailable.
const UNAVAILABLE_RETRY_DELAY: Duration = Duration::from_millis(100);

impl Acquisition {
    async fn try_once(self) -> Result<AcquireOutcome, Failure> {
        match self.attempt(QueuePolicy::None, self.time.limit).await? {
            Attempt::Ended(outcome) => Ok(outcome),
            Attempt::Waits(position) => Ok(AcquireOutcome::Held(position.held)),
        }
    }

    async fn attempt(&self, policy: QueuePolicy, limit: Instant) -> Result<Attempt, Failure> {
        self.locks
            .attempt_lock(
                &self.request,
                &self.nonce,
                policy,
                &self.earlier_wait,
                &self.cancel,
                limit,
            )
            .await
    }

    /// The deadline for one script call. The request's own deadline may be much later.
    fn attempt_deadline(&self) -> Instant {
        (Instant::now() + self.locks.timeout()).min(self.time.limit)
    }

    /// LockStore calls are boxed, so that an idle waiter holds no memory for them.
    async fn wait_in_queue(
        self,
        waiting: WaitHandle,
        cleanups: Cleanups,
        undo: Undo,
    ) -> Result<AcquireOutcome, Failure> {
        let started = Instant::now();
        let wait = Duration::from_millis(self.request.wait.millis().get());
        let wait_until = self.time.wait_until(started, wait);
        let mut position: Option<QueuePosition> = None;
        let (mut last_failure, mut poller) = (None, None);
        loop {
            // The client may already have retried, and the retry now owns the queue position.
            if self.cancel.is_cancelled() {
                return Err(Failure::Cancelled);
            }
            let join = QueuePolicy::Join(waiting.ticket());
            let waited = started.elapsed();
            let has_waited = position.is_some() || last_failure.is_some();
            match Box::pin(self.attempt(join, self.attempt_deadline())).await {
                Ok(Attempt::Ended(outcome)) => {
                    return Ok(with_wait_time(outcome, has_waited.then_some(waited)));
                }
                Ok(Attempt::Waits(new)) => {
                    // Only a quorum has not yet recorded the exact position.
                    trace::note_wait(started, new.held.queue_length.saturating_sub(1));
                    if poller.is_none() && new.try_after.is_none() {
                        poller = poll_holders(&self.locks, &self.request.id);
                    }
                    if self.request.monitor_wait {
                        let earlier = self.earlier_wait.get().copied().unwrap_or_default();
                        waiting.monitor(started.checked_sub(earlier).unwrap_or(started));
                    }
                    waiting.set_queued(new.ticket, new.try_after);
                    position = Some(new);
                }
                // Every request keeps waiting through an overload, and one that is already queued
                // also through an outage.
                Err(failure @ Failure::StoreUnavailable { .. })
                    if position.is_some() || failure.is_overload() =>
                {
                    waiting.try_after(UNAVAILABLE_RETRY_DELAY);
                    last_failure = Some(failure);
                }
                Err(failure) => return Err(failure),
            }
            tokio::select! {
                biased;
                () = self.cancel.cancelled() => return Err(Failure::Cancelled),
                // The position is kept until it expires, so that the token can resume it.
                () = self.time.drain.cancelled() => return Err(Failure::Draining),
                woken = waiting.woken() => if woken == WakeReason::Superseded {
                    waiting.depart(self.time.limit).await;
                    // An in-flight heartbeat may have requeued this request if the newer one has
                    // since left.
                    let (id, token) = (&self.request.id, &self.request.token);
                    let limit = self.attempt_deadline();
                    let _ = Box::pin(self.locks.undo_lock(id, token, &self.nonce, limit)).await;
                    let held = position.map(|position| AcquireOutcome::Held(position.held));
                    return held.ok_or_else(|| last_failure.unwrap_or(Failure::Cancelled));
                },
                () = tokio::time::sleep_until(wait_until.into()) => break,
            }
        }
        let left = self.time.limit.saturating_duration_since(Instant::now());
        waiting.depart(Instant::now() + left / 2).await;
        let waited = started.elapsed();
        match (
            Box::pin(self.attempt(QueuePolicy::Last, self.time.limit)).await,
            position,
        ) {
            (Ok(Attempt::Ended(outcome)), _) => Ok(with_wait_time(outcome, Some(waited))),
            (Ok(Attempt::Waits(position)), _) => Ok(AcquireOutcome::Held(position.held)),
            // The wait ended without the lock. The rollback removes the queue entry, and any grant
            // whose reply did not arrive.
            (Err(failure), Some(position)) if failure.is_overload() => {
                cleanups.start(undo);
                Ok(AcquireOutcome::Held(position.held))
            }
            (Err(failure), _) => Err(failure),
        }
    }
}

/// Sets the wait time if the request waited. It is measured up to the start of the successful
/// attempt, because the client counts the lease from then.
fn with_wait_time(outcome: AcquireOutcome, waited: Option<Duration>) -> AcquireOutcome {
    match (outcome, waited) {
        (AcquireOutcome::Acquired(mut acquired), Some(waited)) => {
            acquired.waited = waited;
            AcquireOutcome::Acquired(acquired)
        }
        (other, _) => other,
    }
}
