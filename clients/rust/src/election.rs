//! Leader election on an exclusive lock, and watching its holder.

use crate::backoff::Backoff;
use crate::failure::{Failure, FailureKind};
use crate::held_lock::HeldLock;
use crate::internal::resource_name;
use crate::lease_events::Loss;
use crate::lock::{Acquisition, Lock};
use crate::proto::{LockHolder, LockMode, WatchLockRequest};
use crate::{Client, time};
use std::fmt::Display;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

const DEFAULT_LEASE: Duration = Duration::from_secs(15);
const MIN_DELAY: Duration = Duration::from_millis(100);
const MAX_CAMPAIGN_DELAY: Duration = Duration::from_secs(5);
const MAX_WATCH_DELAY: Duration = Duration::from_secs(1);
/// Shorter than the server's stream rotation and the usual proxy timeouts.
const WATCH_WAIT: Duration = Duration::from_secs(15);
const GRANT_LOST: &str = "the lock was lost before its term began; the lease may be too short";

/// An error after which [`Client::lead`] campaigns again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeadError<E> {
    /// A request for the lock failed.
    #[error("the campaign failed: {0}")]
    Campaign(Failure),
    /// The lease was lost, and the work's future was dropped.
    #[error("leadership was lost: {0}")]
    Lost(Loss),
    /// The work failed.
    #[error("the leader's work failed: {0}")]
    Work(E),
}

impl Client {
    /// Runs `work` whenever this caller is the leader, until it returns `Ok`. Its argument is the
    /// term, a fencing token. Errors that are retried are logged as warnings.
    ///
    /// The work's future is dropped if the lease is lost. Dropping this future also drops it, and
    /// resigns. If the work needs time to stop, as spawned tasks do, use [`Client::campaign`].
    ///
    /// # Errors
    ///
    /// See [`Client::campaign`].
    pub async fn lead<T, E: Display, F: Future<Output = Result<T, E>>>(
        &self,
        lock: &Lock,
        work: impl FnMut(i64) -> F,
    ) -> Result<T, Failure> {
        let log = |error| tracing::warn!(%error, "campaigning again");
        self.lead_with(lock, work, log).await
    }

    /// Like [`Client::lead`], but passes the errors that are retried to `on_error`.
    ///
    /// # Errors
    ///
    /// See [`Client::campaign`].
    pub async fn lead_with<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        lock: &Lock,
        mut work: impl FnMut(i64) -> F,
        on_error: impl FnMut(LeadError<E>),
    ) -> Result<T, Failure> {
        let work = move |held: &HeldLock| work(held.fencing_token());
        self.lead_terms(lock, work, on_error).await
    }

    pub(crate) async fn lead_terms<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        lock: &Lock,
        mut work: impl FnMut(&HeldLock) -> F,
        mut on_error: impl FnMut(LeadError<E>),
    ) -> Result<T, Failure> {
        let mut backoff = Backoff::default();
        loop {
            let report = |failure| on_error(LeadError::Campaign(failure));
            let held = self.campaign(lock, report).await?;
            let elected = Instant::now();
            let result = tokio::select! {
                biased;
                loss = held.lost() => Err(loss),
                result = work(&held) => held.loss().map_or(Ok(result), Err),
            };
            match result {
                Ok(result) => {
                    if let Err(failure) = held.release().await {
                        tracing::debug!(%failure, "failed to release lock");
                    }
                    match result {
                        Ok(value) => return Ok(value),
                        Err(error) => on_error(LeadError::Work(error)),
                    }
                }
                Err(loss) => {
                    held.leave();
                    on_error(LeadError::Lost(loss));
                }
            }
            if elected.elapsed() > MAX_CAMPAIGN_DELAY {
                backoff = Backoff::default();
            }
            pause(&mut backoff, MAX_CAMPAIGN_DELAY).await;
        }
    }

    /// Waits, through any outage, until this caller is the leader for one term. The default lease
    /// is 15 s. Failures that are retried are passed to `on_error`.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or not authorized. The lock must be exclusive, and have no
    /// token, wait, minimum hold time or fixed lease.
    pub async fn campaign(
        &self,
        lock: &Lock,
        mut on_error: impl FnMut(Failure),
    ) -> Result<HeldLock, Failure> {
        lock.check_managed("an election")?;
        if lock.message.mode() == LockMode::Shared {
            return Err(Status::invalid_argument("an election needs an exclusive lock").into());
        }
        if lock.hold.is_fixed {
            return Err(Status::invalid_argument("an election cannot have a fixed lease").into());
        }
        let mut lock = lock.clone().wait(Duration::MAX).standby(true);
        lock.message
            .lease
            .get_or_insert(time::to_wire(DEFAULT_LEASE));
        let (client, mut backoff) = (self.reporting_outages(), Backoff::default());
        loop {
            match client.acquire(&lock).await {
                Ok(Acquisition::Acquired(held)) if held.loss().is_none() => return Ok(held),
                Ok(_) => on_error(Status::deadline_exceeded(GRANT_LOST).into()),
                Err(failure) if is_permanent(&failure) => return Err(failure),
                Err(failure) => on_error(failure),
            }
            pause(&mut backoff, MAX_CAMPAIGN_DELAY).await;
        }
    }

    /// Returns a lock's exclusive holder. This is a routing hint, not permission to act.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out. An outage is never reported as `None`.
    pub async fn leader(&self, name: &str) -> Result<Option<LockHolder>, Failure> {
        self.watch(name, None).await
    }

    /// Follows a lock's exclusive holder.
    pub fn observe(&self, name: impl Into<String>) -> Observer {
        Observer {
            client: self.reporting_outages(),
            name: name.into(),
            known: None,
        }
    }

    async fn watch(&self, name: &str, known: Option<i64>) -> Result<Option<LockHolder>, Failure> {
        let request = WatchLockRequest {
            resource: resource_name(name),
            known_fencing_token: known.unwrap_or(0),
            wait: known.map(|_| time::to_wire(WATCH_WAIT)),
            ..Default::default()
        };
        Ok(self.watch_lock(request).await?.holder)
    }
}

/// Reports the latest leader of an election. A short term may be skipped.
#[derive(Debug)]
#[must_use]
pub struct Observer {
    client: Client,
    name: String,
    /// The fencing token last reported; 0 for a vacancy.
    known: Option<i64>,
}

impl Observer {
    /// Returns the current leader on the first call, and then each change. `None` is a vacancy.
    /// Failures that are retried are logged as warnings. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or not authorized.
    pub async fn changed(&mut self) -> Result<Option<LockHolder>, Failure> {
        let log = |failure| tracing::warn!(%failure, "failed to watch lock; retrying");
        self.changed_with(log).await
    }

    /// Like [`Observer::changed`], but passes the failures that are retried to `on_error`.
    ///
    /// # Errors
    ///
    /// See [`Observer::changed`].
    pub async fn changed_with(
        &mut self,
        mut on_error: impl FnMut(Failure),
    ) -> Result<Option<LockHolder>, Failure> {
        let mut backoff = Backoff::default();
        loop {
            let sent = Instant::now();
            match self.client.watch(&self.name, self.known).await {
                Ok(leader) => {
                    let token = leader.as_ref().map_or(0, |leader| leader.fencing_token);
                    if self.known.replace(token) != Some(token) {
                        return Ok(leader);
                    }
                    sleep_until(sent + MIN_DELAY).await;
                }
                Err(failure) if is_permanent(&failure) => return Err(failure),
                Err(failure) => {
                    on_error(failure);
                    pause(&mut backoff, MAX_WATCH_DELAY).await;
                }
            }
        }
    }
}

fn is_permanent(failure: &Failure) -> bool {
    use FailureKind::{Forbidden, Invalid, Unauthenticated};
    matches!(failure.kind, Invalid | Unauthenticated | Forbidden)
}

async fn pause(backoff: &mut Backoff, max: Duration) {
    sleep(
        backoff
            .next(Some(MIN_DELAY), Duration::MAX, max)
            .unwrap_or(max),
    )
    .await;
}
