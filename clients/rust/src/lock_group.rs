//! Holding several locks. Every client acquires them in byte order, so groups cannot deadlock.

use crate::Client;
use crate::failure::Failure;
use crate::lease_events::Loss;
use crate::lock::{Acquisition, HeldLock, Lock, LockError};
use futures_util::future::{join_all, select_all};
use std::mem::take;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

const MAX_LOCKS: usize = 64;

/// An error from [`Client::lock_all`], after which no lock is held.
#[derive(Debug, thiserror::Error)]
#[error("{resource}{}{cause}", if .resource.is_empty() { "" } else { ": " })]
#[non_exhaustive]
pub struct GroupError {
    /// The resource that failed; empty if the group as a whole is invalid.
    pub resource: String,
    /// Why it failed.
    pub cause: LockError,
}

impl Client {
    /// Acquires 1 to 64 locks, waiting at most `wait` in total. Dropping the future releases those
    /// already acquired.
    ///
    /// # Errors
    ///
    /// Fails if a lock is held, lost or invalid, or a request fails. The resources must differ, and
    /// no lock may have a token, wait or minimum hold time.
    pub async fn lock_all(&self, locks: &[Lock], wait: Duration) -> Result<LockGroup, GroupError> {
        let sorted = sorted(locks).map_err(|failure| GroupError {
            resource: String::new(),
            cause: LockError::NotStarted(failure),
        })?;
        let (started, mut held) = (Instant::now(), Vec::new());
        for lock in sorted {
            let lock = lock.wait(wait.saturating_sub(started.elapsed()));
            let resource = lock.message.resource.as_str();
            let acquisition = tokio::select! {
                biased;
                loss = async { any_lost(&held).await }, if !held.is_empty() => Ok(Acquisition::Lost(loss)),
                acquisition = self.acquire(&lock) => acquisition,
            };
            let cause = match acquisition {
                Ok(Acquisition::Acquired(lock)) => {
                    held.push(lock);
                    match held.iter().find_map(HeldLock::loss) {
                        Some(loss) => LockError::Lost(loss),
                        None => continue,
                    }
                }
                Ok(Acquisition::Held(by)) => LockError::Held(by),
                Ok(Acquisition::Lost(loss)) => LockError::Lost(loss),
                Err(failure) => LockError::NotStarted(failure),
            };
            let lost = held.iter().find(|lock| lock.loss().is_some());
            let lost = lost.filter(|_| matches!(cause, LockError::Lost(_)));
            let resource = lost.map_or(resource, HeldLock::resource).to_owned();
            join_all(held.into_iter().map(HeldLock::release)).await;
            return Err(GroupError { resource, cause });
        }
        Ok(LockGroup::new(held))
    }
}

fn sorted(locks: &[Lock]) -> Result<Vec<Lock>, Failure> {
    let invalid = |message: String| Err(Status::invalid_argument(message).into());
    if !(1..=MAX_LOCKS).contains(&locks.len()) {
        return invalid(format!(
            "a lock group needs 1 to {MAX_LOCKS} resources, not {}",
            locks.len()
        ));
    }
    locks
        .iter()
        .try_for_each(|lock| lock.check_managed("a lock group"))?;
    let mut locks = locks.to_vec();
    locks.sort_by(|a, b| a.message.resource.cmp(&b.message.resource));
    match locks
        .windows(2)
        .find(|pair| pair[0].message.resource == pair[1].message.resource)
    {
        Some(pair) => invalid(format!(
            "resource {:?} is listed twice",
            pair[0].message.resource
        )),
        None => Ok(locks),
    }
}

/// Held locks, released in the background on drop. If one is lost, the others are neither renewed
/// nor released, so that their `lock_delay` applies.
#[derive(Debug)]
pub struct LockGroup {
    pub(crate) locks: Vec<HeldLock>,
    first_loss: watch::Receiver<Option<Loss>>,
    _monitor: AbortOnDropHandle<()>,
}

impl LockGroup {
    fn new(locks: Vec<HeldLock>) -> Self {
        let (sender, first_loss) = watch::channel(None);
        let lost = any_lost(&locks);
        let renewals = Vec::from_iter(locks.iter().filter_map(HeldLock::renewal_token));
        let monitor = tokio::spawn(async move {
            sender.send_replace(Some(lost.await));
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
        let lock = self.locks.iter().find(|lock| lock.resource() == resource);
        lock.map(HeldLock::fencing_token)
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
            tokio::select! {
                biased;
                Some(loss) = first => loss,
                loss = lost => loss,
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
        let mut outcome = Ok(Ok(()));
        for result in join_all(self.into_locks().into_iter().map(HeldLock::release)).await {
            match result {
                Ok(Ok(_)) => {}
                Ok(Err(loss)) => return Ok(Err(loss)),
                Err(failure) => outcome = Err(failure),
            }
        }
        outcome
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

fn any_lost(locks: &[HeldLock]) -> impl Future<Output = Loss> + Send + use<> {
    let any = select_all(locks.iter().map(|lock| Box::pin(lock.lost_owned())));
    async move { any.await.0 }
}
