//! Background cleanup: rolls back undelivered grants, ends the leases of closed streams and retries
//! cache invalidations.

use super::claim_store::ClaimStore;
use super::queue::HeartbeatLock;
use crate::store::LockStore;
use claimlock_common::trace;
use claimlock_domain::claim::Claim;
use claimlock_domain::failure::{Cause, Failure};
use claimlock_domain::lease::LeaseName;
use claimlock_domain::lock::{AcquireLock, TransferLock};
use claimlock_domain::name::ClaimId;
use claimlock_domain::record::Record;
use claimlock_domain::token::Nonce;
use futures_util::{FutureExt as _, StreamExt as _};
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum concurrent rollbacks. During a Redis outage any cancelled request may have been granted,
/// most likely the earliest ones. Grants beyond this limit expire with their lease.
const MAX_CONCURRENT_UNDOS: usize = 20_000;
/// Maximum leases of one stream that are ended concurrently.
const END_LEASE_CONCURRENCY: usize = 256;

/// Guards an actual or possible grant. Dropping it rolls the grant back unless it was marked as
/// delivered.
#[derive(Debug)]
#[must_use = "dropping an undelivered grant rolls it back"]
pub(crate) struct Grant {
    undo: Option<Undo>,
    cleanups: Cleanups,
    /// Delays shutdown until the grant is delivered or its rollback task is spawned.
    _shutdown_guard: TaskTrackerToken,
}

impl Grant {
    /// Keeps the grant: the response is being sent, or the client knows that it must retry.
    pub(crate) fn mark_delivered(mut self) {
        self.undo = None;
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if let Some(undo) = self.undo.take() {
            self.cleanups.start(undo);
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Undo {
    pub(super) target: UndoTarget,
    /// Identifies the request that created the grant.
    pub(super) nonce: Nonce,
    /// The client's deadline, if it set one.
    pub(super) client_deadline: Option<Instant>,
    /// No rollback is attempted after this.
    pub(super) until: Instant,
}

#[derive(Clone, Debug)]
pub(super) enum UndoTarget {
    Claim(Arc<Claim>),
    /// Includes a waiter's heartbeat lock, because an in-flight heartbeat could requeue it.
    Lock(Arc<AcquireLock>, Option<HeartbeatLock>),
    Transfer(Arc<TransferLock>),
}

/// Tracks pending cleanups. Cloned for every request, so cloning must be cheap.
#[derive(Clone, Debug)]
pub(super) struct Cleanups(Arc<Inner>);

#[derive(Debug)]
pub(super) struct Inner {
    locks: LockStore,
    claims: ClaimStore,
    tasks: TaskTracker,
    /// One permit per running rollback.
    undos: Arc<Semaphore>,
    /// Number of resolved claims that still have stale data in Redis.
    pending_invalidations: AtomicUsize,
}

impl Deref for Cleanups {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Cleanups {
    pub(super) fn new(locks: LockStore, claims: ClaimStore) -> Self {
        Self(Arc::new(Inner {
            locks,
            claims,
            tasks: TaskTracker::new(),
            undos: Arc::new(Semaphore::new(MAX_CONCURRENT_UNDOS)),
            pending_invalidations: AtomicUsize::new(0),
        }))
    }

    /// Runs `call` to completion even if the client disconnects: what to roll back is known only
    /// once Redis has replied or can no longer execute the command. Returns a guard only for a new
    /// grant.
    pub(super) fn run_with_rollback<T: Send + 'static>(
        &self,
        undo: Undo,
        call: impl Future<Output = Result<T, Failure>> + Send + 'static,
        is_new_grant: fn(&T) -> bool,
    ) -> impl Future<Output = Result<(T, Option<Grant>), Failure>> + Send {
        let client_deadline = undo.client_deadline;
        let deadline_passed = move || client_deadline.is_some_and(|at| at <= Instant::now());
        let grant = Grant {
            undo: Some(undo),
            cleanups: self.clone(),
            _shutdown_guard: self.shutdown_guard(),
        };
        // Uses `map` because an async block would store the future twice.
        let running = self.spawn_on_drop(call.map(move |result| {
            let may_be_granted = match &result {
                Ok(outcome) => is_new_grant(outcome),
                Err(failure) => matches!(
                    failure,
                    Failure::StoreUnavailable { .. } | Failure::Cancelled
                ),
            };
            if may_be_granted {
                return (result, Some(grant));
            }
            grant.mark_delivered();
            (result, None)
        }));
        async move {
            match running.await? {
                (Ok(outcome), grant) => Ok((outcome, grant)),
                (Err(failure), grant) => {
                    // The result is unknown. Keep the grant for the client's retry, unless it
                    // cancelled or ran out of time. A commit in doubt can outlast all retries.
                    let will_retry = !matches!(failure, Failure::Cancelled) && !deadline_passed();
                    if let Some(grant) = grant.filter(|_| will_retry && !failure.is_in_doubt()) {
                        grant.mark_delivered();
                    }
                    Err(failure)
                }
            }
        }
    }

    /// Runs `call` to completion even if the client disconnects.
    pub(super) fn run_to_completion<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> impl Future<Output = Result<T, Failure>> + Send {
        let running = self.spawn_on_drop(call);
        async move { running.await? }
    }

    /// Boxes `call` immediately to keep the enclosing futures small.
    fn spawn_on_drop<F: Future<Output: Send> + Send + 'static>(
        &self,
        call: F,
    ) -> SpawnOnDrop<'_, F> {
        SpawnOnDrop {
            call: Some(Box::pin(call)),
            tasks: &self.tasks,
        }
    }

    /// Rolls back in the background.
    pub(super) fn start(&self, undo: Undo) {
        // There is no runtime during process exit; the grant then expires with its lease.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let Ok(permit) = self.undos.clone().try_acquire_owned() else {
            return;
        };
        let cleanups = self.clone();
        self.tasks.spawn(async move {
            let _permit = permit;
            let (cleanups, undo) = (&cleanups, &undo);
            let timeout = cleanups.claims.timeout();
            let done =
                retry_with_backoff(timeout, undo.until, |limit| undo.run(cleanups, limit)).await;
            if let Err(failure) = done {
                tracing::error!(?failure, "failed to roll back an undelivered grant");
            }
        });
    }

    /// Ends the leases of a closed stream, retrying each until it would have expired anyway.
    pub(super) fn end_leases(&self, stream: u64, leases: Vec<(LeaseName, Instant)>) {
        let cleanups = self.clone();
        self.tasks.spawn(async move {
            let Inner { claims, locks, .. } = &*cleanups;
            let end = async |(lease, until): (LeaseName, Instant)| {
                let lease = &lease;
                let end_it = |limit| claims.end_lease(locks, stream, lease, limit);
                if let Err(failure) = retry_with_backoff(claims.timeout(), until, end_it).await {
                    tracing::error!(?failure, "failed to end a lease after its stream closed");
                }
            };
            // Try each once first, so that retries for a failed shard do not hold up the others.
            let first_attempt = async |(lease, until): (LeaseName, Instant)| {
                let limit = (Instant::now() + claims.timeout()).min(until);
                let result = claims.end_lease(locks, stream, &lease, limit).await;
                result.is_err().then_some((lease, until))
            };
            let attempts = futures_util::stream::iter(leases).map(first_attempt);
            let attempts = attempts.buffer_unordered(END_LEASE_CONCURRENCY);
            let failed: Vec<_> = attempts.filter_map(std::future::ready).collect().await;
            futures_util::stream::iter(failed)
                .for_each_concurrent(END_LEASE_CONCURRENCY, end)
                .await;
        });
    }

    /// Retries a cache update that failed after an operator removed a claim's data, until Redis
    /// recovers or the stale entry expires.
    pub(super) fn invalidate_later(&self, id: ClaimId, record: Record, ttl: Duration) {
        let Some(tiers) = self.claims.tiers().cloned() else {
            return;
        };
        tracing::warn!("redis unavailable: cache invalidation for a resolved claim deferred");
        self.pending_invalidations.fetch_add(1, Ordering::Relaxed);
        let cleanups = self.clone();
        self.tasks.spawn(async move {
            let until = Instant::now() + ttl;
            let write = |limit| tiers.write_cache(&id, &record, limit);
            match retry_with_backoff(tiers.timeout(), until, write).await {
                Ok(()) => tracing::info!("deferred cache invalidation complete"),
                Err(failure) => tracing::error!(
                    ?failure,
                    "deferred cache invalidation failed: removed data is still in redis"
                ),
            }
            cleanups
                .pending_invalidations
                .fetch_sub(1, Ordering::Relaxed);
        });
    }

    /// Delays shutdown until the returned token is dropped.
    pub(super) fn shutdown_guard(&self) -> TaskTrackerToken {
        self.tasks.token()
    }

    pub(super) async fn finish(&self, limit: Instant) {
        self.tasks.close();
        // Grants not rolled back by then expire with their lease.
        let _ = tokio::time::timeout_at(limit.into(), self.tasks.wait()).await;
        let claims = self.pending_invalidations.load(Ordering::Relaxed);
        if claims > 0 {
            tracing::error!(
                claims,
                "shutting down with cache invalidations pending: removed data stays in redis until it expires or the key is claimed again"
            );
        }
    }
}

/// Polls a future inline and spawns it if dropped before completion. Spawning every request would
/// cost more than most requests do.
struct SpawnOnDrop<'a, F: Future<Output: Send> + Send + 'static> {
    call: Option<Pin<Box<F>>>,
    tasks: &'a TaskTracker,
}

impl<F: Future<Output: Send> + Send + 'static> Future for SpawnOnDrop<'_, F> {
    type Output = Result<F::Output, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(call) = &mut self.call else {
            return Poll::Pending;
        };
        // A panic must fail only this request, not the others on its stream.
        let polled = catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(cx)));
        let result = match polled {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(output)) => Ok(output),
            Err(_) => Err(Failure::Defect(Cause::new("request handler panicked"))),
        };
        self.call = None;
        Poll::Ready(result)
    }
}

impl<F: Future<Output: Send> + Send + 'static> Drop for SpawnOnDrop<'_, F> {
    fn drop(&mut self) {
        let Some(call) = self.call.take() else { return };
        // There is no runtime during process exit; any grant then expires with its lease.
        if tokio::runtime::Handle::try_current().is_ok() {
            self.tasks.spawn(trace::in_current_call(call));
        }
    }
}

/// Retries with exponential backoff while the store is unavailable. Returns `Ok` once `until` has
/// passed, as nothing is left to clean up.
async fn retry_with_backoff<F>(
    timeout: Duration,
    until: Instant,
    attempt: impl Fn(Instant) -> F,
) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    let mut backoff = INITIAL_BACKOFF;
    while Instant::now() < until {
        match attempt((Instant::now() + timeout).min(until)).await {
            Err(Failure::StoreUnavailable { .. }) => {
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
            done => return done,
        }
    }
    Ok(())
}

impl Undo {
    async fn run(&self, cleanups: &Cleanups, limit: Instant) -> Result<(), Failure> {
        match &self.target {
            UndoTarget::Claim(claim) => {
                cleanups
                    .claims
                    .undo_claim(&claim.id, &claim.token, &self.nonce, limit)
                    .await
            }
            UndoTarget::Transfer(request) => {
                let nonce = Some(&self.nonce);
                cleanups.locks.undo_transfer(request, nonce, limit).await
            }
            UndoTarget::Lock(request, heartbeat) => {
                if let Some(heartbeat) = heartbeat {
                    heartbeat.wait_idle().await;
                }
                cleanups
                    .locks
                    .undo_lock(&request.id, &request.token, &self.nonce, limit)
                    .await
            }
        }
    }
}
