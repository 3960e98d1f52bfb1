//! Holding several locks. Every client waits for them in byte order, so groups cannot deadlock.

mod batch;

use crate::Client;
use crate::escape::escaped;
use crate::failure::Failure;
use crate::held_lock::HeldLock;
use crate::internal::resource_name;
use crate::lease::MIN_RENEWAL_INTERVAL;
use crate::lease_events::Loss;
use crate::lock::{Acquisition, Lock, LockError};
use batch::Batches;
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, poll_fn, select_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::collections::BTreeMap;
use std::mem::take;
use std::pin::pin;
use std::sync::OnceLock;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

const MAX_LOCKS: usize = 1000;

/// An error from [`Client::lock_all`], after which no lock is held.
#[derive(Debug, thiserror::Error)]
#[error("{}{}{cause}", escaped(.resource), if .resource.is_empty() { "" } else { ": " })]
#[non_exhaustive]
pub struct GroupError {
    /// The name, as given, of the lock that failed; empty if the group as a whole is invalid.
    pub resource: String,
    /// Why it failed.
    pub cause: LockError,
}

impl Client {
    /// Acquires up to 1,000 locks, waiting at most `wait` in total. Dropping the future releases
    /// those already acquired. Fixed leases are renewed until it returns.
    ///
    /// # Errors
    ///
    /// Fails if a lock is held, lost or invalid, or a request fails. Repeats of a name must have
    /// the same options, and no lock may have a token, wait or minimum hold time.
    pub async fn lock_all(&self, locks: &[Lock], wait: Duration) -> Result<LockGroup, GroupError> {
        let locks = sorted(locks).map_err(|failure| GroupError {
            resource: String::new(),
            cause: LockError::NotStarted(failure),
        })?;
        let slots = Vec::from_iter(locks.iter().map(|_| OnceLock::new()));
        let mut batches = Batches::new(self, &locks);
        let result = self.acquire_each(&locks, &slots, &mut batches, wait).await;
        let held = Vec::from_iter(slots.into_iter().filter_map(OnceLock::into_inner));
        match result {
            Ok(()) => Ok(LockGroup::new(held)),
            Err((index, cause)) => {
                let releases = join_all(held.into_iter().map(HeldLock::send_release));
                let _ = join(releases, batches.roll_back()).await;
                let resource = locks[index].name.clone();
                Err(GroupError { resource, cause })
            }
        }
    }

    /// Puts each lock in its slot. An error comes with the index of the lock that it concerns.
    async fn acquire_each(
        &self,
        locks: &[&Lock],
        slots: &[OnceLock<HeldLock>],
        batches: &mut Batches<'_>,
        wait: Duration,
    ) -> Result<(), (usize, LockError)> {
        let (started, mut losses) = (Instant::now(), FuturesUnordered::new());
        for (index, &lock) in locks.iter().enumerate() {
            let acquiring = async {
                if let Some(held) = batches.next(index, started.elapsed() < wait).await? {
                    return Ok(Acquisition::Acquired(held));
                }
                let lock = lock.clone().wait(wait.saturating_sub(started.elapsed()));
                self.acquire(&lock)
                    .await
                    .map_err(|failure| (index, failure))
            };
            let acquisition = tokio::select! {
                biased;
                Some(error) = losses.next() => return Err(error),
                acquisition = acquiring => acquisition,
            };
            let held = match acquisition {
                Ok(Acquisition::Acquired(held)) => slots[index].get_or_init(|| held),
                Ok(Acquisition::Held(by)) => return Err((index, LockError::Held(by))),
                Ok(Acquisition::Lost(loss)) => return Err((index, LockError::Lost(loss))),
                Err((index, failure)) => return Err((index, LockError::NotStarted(failure))),
            };
            losses.push(async move { (index, LockError::Lost(keep_until_lost(held).await)) });
        }
        drop(losses);
        let held = Vec::from_iter(slots.iter().filter_map(OnceLock::get));
        let renewals = join_all(held.iter().copied().map(renew_if_fixed)).await;
        for (index, (lock, renewal)) in held.iter().zip(renewals).enumerate() {
            if let Some(loss) = lock.loss() {
                return Err((index, LockError::Lost(loss)));
            }
            renewal.map_err(|failure| (index, LockError::NotStarted(failure)))?;
        }
        Ok(())
    }
}

async fn keep_until_lost(lock: &HeldLock) -> Loss {
    while lock.is_fixed() && lock.loss().is_none() {
        let left = Instant::from_std(lock.valid_until()).saturating_duration_since(Instant::now());
        tokio::time::sleep((left / 3).max(MIN_RENEWAL_INTERVAL)).await;
        if let Err(failure) = renew_if_fixed(lock).await {
            tracing::debug!(%failure, "failed to renew lease");
        }
    }
    lock.lost().await
}

/// The lock itself records a loss.
async fn renew_if_fixed(lock: &HeldLock) -> Result<(), Failure> {
    match lock.is_fixed() {
        true => lock.renew(None).await.map(drop),
        false => Ok(()),
    }
}

fn sorted(locks: &[Lock]) -> Result<Vec<&Lock>, Failure> {
    let invalid = |message: String| Err(Status::invalid_argument(message).into());
    let mut sorted = BTreeMap::new();
    for lock in locks {
        lock.check_managed("a lock group")?;
        let first = sorted.entry(&lock.message.resource).or_insert(lock);
        if !lock.is_repeat_of(first) {
            let name = &lock.name;
            return invalid(format!(
                "resource {name:?} is listed twice with different options"
            ));
        }
    }
    match sorted.len() {
        ..=MAX_LOCKS => Ok(sorted.into_values().collect()),
        count => invalid(format!(
            "a lock group can have at most {MAX_LOCKS} resources, not {count}"
        )),
    }
}

/// Held locks, released in the background on drop. If one is lost, the others are neither renewed
/// nor released, so that their `lock_delay` applies.
#[derive(Debug)]
#[must_use = "dropping a group releases its locks; bind it to a variable, or call `leave`"]
pub struct LockGroup {
    pub(crate) locks: Vec<HeldLock>,
    first_loss: watch::Receiver<Option<Loss>>,
    _monitor: AbortOnDropHandle<()>,
}

impl LockGroup {
    fn new(locks: Vec<HeldLock>) -> Self {
        let (sender, first_loss) = watch::channel(None);
        let mut losses = FuturesUnordered::from_iter(locks.iter().map(HeldLock::lost_owned));
        let renewals = Vec::from_iter(locks.iter().filter_map(HeldLock::renewal_token));
        let monitor = tokio::spawn(async move {
            sender.send_replace(losses.next().await);
            for renewal in renewals {
                renewal.cancel();
            }
        });
        Self {
            locks,
            first_loss,
            _monitor: AbortOnDropHandle::new(monitor),
        }
    }

    /// The fencing token of one resource. Tokens of different resources are not comparable.
    #[must_use]
    pub fn fencing_token(&self, resource: &str) -> Option<i64> {
        let resource = resource_name(resource);
        let index = self
            .locks
            .binary_search_by_key(&&*resource, HeldLock::resource);
        Some(self.locks[index.ok()?].fencing_token())
    }

    /// The first loss, if any lock has been lost.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        let first = self.first_loss.borrow().clone();
        first.or_else(|| self.locks.iter().find_map(HeldLock::loss))
    }

    /// Waits until any lock is lost. Losses after the group is dropped are not reported.
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + use<> {
        let (mut first, lost) = (self.first_loss.clone(), any_lost(&self.locks));
        let first = async move { first.wait_for(Option::is_some).await.ok()?.clone() };
        async move {
            let (mut first, mut lost) = (pin!(first), pin!(lost));
            // Each poll checks every lease against the clock. Only the monitor wakes this task,
            // because a wake-up for each renewal would take quadratic time.
            let found = poll_fn(|context| match first.poll_unpin(context) {
                Poll::Pending => (&mut lost)
                    .now_or_never()
                    .map_or(Poll::Pending, |loss| Poll::Ready(Some(loss))),
                ready => ready,
            });
            match found.await {
                Some(loss) => loss,
                None => lost.await,
            }
        }
    }

    /// Runs `work` and releases the locks, like [`Client::with_lock`].
    ///
    /// # Errors
    ///
    /// Fails if a lock is lost, in which case the work's future is dropped.
    pub async fn run<T>(self, work: impl AsyncFnOnce(&Self) -> T) -> Result<T, Loss> {
        let done = tokio::select! {
            biased;
            loss = self.lost() => return Err(loss),
            done = work(&self) => done,
        };
        // A lock whose release fails is left to expire.
        self.release().await.unwrap_or(Ok(())).map(|()| done)
    }

    /// Releases the locks, or returns the [`Loss`] if one was no longer held.
    ///
    /// # Errors
    ///
    /// Fails if a request is rejected or times out. That lock is then left to expire.
    pub async fn release(self) -> Result<Result<(), Loss>, Failure> {
        if let Some(loss) = self.loss() {
            return Ok(Err(loss));
        }
        combine(join_all(self.into_locks().into_iter().map(HeldLock::release)).await)
    }

    /// Like [`HeldLock::renew`], for every lock.
    ///
    /// # Errors
    ///
    /// Fails if a request is rejected or times out. That lock then keeps its expiry.
    pub async fn renew(&self, lease: Option<Duration>) -> Result<Result<(), Loss>, Failure> {
        if let Some(loss) = self.loss() {
            return Ok(Err(loss));
        }
        combine(join_all(self.locks.iter().map(|lock| lock.renew(lease))).await)
    }

    /// Like [`HeldLock::leave`], for every lock.
    pub fn leave(self) {
        self.into_locks().into_iter().for_each(HeldLock::leave);
    }

    /// Splits the group into independent locks, in byte order.
    #[must_use]
    pub fn into_locks(mut self) -> Vec<HeldLock> {
        take(&mut self.locks)
    }
}

impl Drop for LockGroup {
    fn drop(&mut self) {
        if self.loss().is_some() {
            self.locks.drain(..).for_each(HeldLock::leave);
        }
    }
}

/// A loss takes precedence over a failed request.
fn combine(
    results: Vec<Result<Result<Duration, Loss>, Failure>>,
) -> Result<Result<(), Loss>, Failure> {
    let mut outcome = Ok(Ok(()));
    for result in results {
        match result {
            Ok(Ok(_)) => {}
            Ok(Err(loss)) => return Ok(Err(loss)),
            Err(failure) => outcome = Err(failure),
        }
    }
    outcome
}

fn any_lost(locks: &[HeldLock]) -> impl Future<Output = Loss> + Send + use<> {
    let losses = Vec::from_iter(locks.iter().map(|lock| Box::pin(lock.lost_owned())));
    async move {
        if losses.is_empty() {
            return std::future::pending().await;
        }
        select_all(losses).await.0
    }
}
