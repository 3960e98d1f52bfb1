//! Acquiring a lock.

use crate::escape::escaped;
use crate::failure::Failure;
use crate::held_lock::{HeldLock, HoldOptions, release, release_request};
use crate::internal::resource_name;
use crate::lease_events::Loss;
use crate::pending_grant::{PendingGrant, WaitBudget, is_stale};
use crate::proto::acquire_lock_response::Outcome;
use crate::proto::{self, LockMode};
use crate::{Client, time};
use std::fmt;
use std::time::Duration;
use tokio::time::Instant;

/// Time for a holder that has lost its lease to stop, before its successor starts.
pub(crate) const DEFAULT_LOCK_DELAY: Duration = Duration::from_secs(5);
/// Also covers the time that the holder needs to notice the broken connection.
const END_ON_CLOSE_LOCK_DELAY: Duration = Duration::from_secs(10);

/// The lock mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// A single holder.
    #[default]
    Exclusive,
    /// Any number of shared holders, but no exclusive holder.
    Shared,
}

/// A request for a lock.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Lock {
    pub(crate) message: proto::AcquireLockRequest,
    /// The name as the caller gave it.
    pub(crate) name: String,
    wait: Duration,
    is_standby: bool,
    pub(crate) hold: HoldOptions,
}

/// Gives access to every field, such as the tenant. The message's `wait` and `monitor_wait` are ignored.
impl From<proto::AcquireLockRequest> for Lock {
    fn from(mut message: proto::AcquireLockRequest) -> Self {
        let sent = resource_name(&message.resource);
        Self {
            name: std::mem::replace(&mut message.resource, sent),
            message,
            ..Self::default()
        }
    }
}

impl Lock {
    /// Creates a request for an exclusive lock. The name can be any text without control
    /// characters. Unless it is at most 255 printable ASCII characters, its hash is sent.
    pub fn new(resource: impl Into<String>) -> Self {
        Self::from(proto::AcquireLockRequest {
            resource: resource.into(),
            ..Default::default()
        })
    }

    /// Sets the lock token, which is random by default. Callers with the same token share the lock,
    /// so use it for one execution only. The client does not release an undelivered grant for this
    /// token; retry with the token to recover it.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.message.lock_token = token.into();
        self
    }

    /// Sets a human-readable holder name. The default is the hostname and process ID.
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.message.holder = holder.into();
        self
    }

    /// Sets the lease, which is renewed every third of its duration. Default 30 s; at most 24 h.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.message.lease = Some(time::to_wire(lease));
        self
    }

    /// Sets a lease that only [`HeldLock::renew`] extends, so that a hung holder loses the lock.
    /// Dropping the guard still releases the lock; [`HeldLock::leave`] lets it expire instead.
    /// Cannot be combined with [`Lock::end_on_close`].
    pub fn fixed_lease(mut self, lease: Duration) -> Self {
        self.hold.is_fixed = true;
        self.lease(lease)
    }

    /// Sets how long to wait in the FIFO queue. A wait of over an hour rejoins the back of the
    /// queue every hour.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Declares that a long wait is normal, so that it does not raise the alert for a stuck holder.
    /// The wait of an election or of a fixed lease never does.
    pub fn standby(mut self, standby: bool) -> Self {
        self.is_standby = standby;
        self
    }

    /// Sets the lock mode.
    pub fn mode(mut self, mode: Mode) -> Self {
        self.message.set_mode(match mode {
            Mode::Exclusive => LockMode::Exclusive,
            Mode::Shared => LockMode::Shared,
        });
        self
    }

    /// Limits the number of [`Mode::Shared`] holders, making the lock a semaphore. 0 means no
    /// limit.
    pub fn max_holders(mut self, max_holders: i32) -> Self {
        self.message.max_holders = max_holders;
        self
    }

    /// Sets a minimum hold time, which applies even if the lock is released sooner.
    pub fn hold_at_least(mut self, hold_at_least: Duration) -> Self {
        self.message.hold_at_least = Some(time::to_wire(hold_at_least));
        self
    }

    /// Sets how long the lock stays unavailable if the lease expires without a release. The default
    /// is 5 s, or 10 s with [`Lock::end_on_close`], and a lock quorum may reduce it. A fixed lease has
    /// none. Pass [`Duration::ZERO`] for no delay.
    pub fn lock_delay(mut self, lock_delay: Duration) -> Self {
        self.message.lock_delay = Some(time::to_wire(lock_delay));
        self
    }

    /// Ends the lease and starts `lock_delay` when the connection breaks, so that the lock is freed
    /// soon after this process is killed. Off by default.
    ///
    /// A connection can also break while the process keeps running. The lock is then lost, unless
    /// it is renewed on a new connection before the server notices. If the server is unreachable,
    /// the client reports the loss 2 s after it detects the break, which can be 3 s after the
    /// server did. Set `lock_delay` to 5 s plus the time needed to stop the work. Below 5 s the
    /// loss is reported sooner, and at 3 s or less immediately. It is also immediate with the
    /// default delay, which the server may have reduced.
    pub fn end_on_close(mut self, end_on_close: bool) -> Self {
        self.hold.end_on_close = end_on_close;
        self
    }

    /// Like [`Step::idle_timeout`](crate::effects::Step::idle_timeout), for fenced transactions.
    #[cfg(feature = "effects")]
    pub fn fence_idle_timeout(mut self, timeout: Duration) -> Self {
        self.hold.fence_idle_timeout = Some(timeout);
        self
    }

    /// The request to send, with the defaults and no wait.
    pub(crate) fn request_from(&self, client: &Client) -> proto::AcquireLockRequest {
        let mut message = self.message.clone();
        message.wait = None;
        if message.holder.is_empty() {
            message.holder = crate::internal::default_holder();
        }
        if message.lock_delay.is_none() && !self.hold.is_fixed {
            message.default_lock_delay = Some(time::to_wire(match self.hold.end_on_close {
                true => END_ON_CLOSE_LOCK_DELAY,
                false => DEFAULT_LOCK_DELAY,
            }));
        }
        if message.lock_token.is_empty() {
            message.lock_token = client.new_token();
        }
        message
    }

    /// Whether both would acquire the same lock in the same way.
    pub(crate) fn is_repeat_of(&self, other: &Self) -> bool {
        let options = |lock: &Self| {
            let mut message = lock.message.clone();
            message.set_mode(message.mode().max(LockMode::Exclusive));
            (message, lock.is_standby, lock.hold)
        };
        options(self) == options(other)
    }

    /// Rejects the options that conflict with an election or a group, which `user` names.
    pub(crate) fn check_managed(&self, user: &str) -> Result<(), Failure> {
        let hold_at_least = time::from_wire(self.message.hold_at_least);
        if self.message.lock_token.is_empty() && self.wait.is_zero() && hold_at_least.is_zero() {
            return Ok(());
        }
        let message = format!("a lock in {user} cannot set token, wait or hold_at_least");
        Err(tonic::Status::invalid_argument(message).into())
    }
}

/// The outcome of [`Client::acquire`].
#[derive(Debug)]
#[must_use = "the lock may be held by someone else, and dropping an acquired one releases it"]
#[expect(
    clippy::large_enum_variant,
    reason = "short-lived; boxing would add an allocation to the common case"
)]
pub enum Acquisition {
    /// The lock was acquired.
    Acquired(HeldLock),
    /// The lock is held by other callers.
    Held(proto::LockHeld),
    /// The caller-supplied token is spent.
    Lost(Loss),
}

/// An error from [`Client::with_lock`].
#[derive(Debug)]
pub enum LockError {
    /// The lock is held by other callers, so the work was not started.
    Held(proto::LockHeld),
    /// The lock was lost or its token is spent. If the work had started, it was either cancelled or
    /// finished before the loss was detected.
    Lost(Loss),
    /// The AcquireLock request failed, so the work was not started.
    NotStarted(Failure),
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held(held) => match held.holders.first() {
                Some(holder) if !holder.holder.is_empty() => {
                    write!(f, "the lock is held by {}", escaped(&holder.holder))
                }
                _ => f.write_str("the lock is held"),
            },
            Self::Lost(loss) => write!(f, "the lock was lost: {loss}"),
            Self::NotStarted(failure) => write!(f, "failed to acquire the lock: {failure}"),
        }
    }
}

impl std::error::Error for LockError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Held(_) => None,
            Self::Lost(loss) => Some(loss),
            Self::NotStarted(failure) => Some(failure),
        }
    }
}

impl Client {
    /// Acquires a lock, runs `work` while holding it, and releases it.
    ///
    /// If the lock is lost, the work's future is dropped and the lock is not released, so its
    /// `lock_delay` applies. The protected resource should also check [`HeldLock::fencing_token`].
    ///
    /// # Errors
    ///
    /// Fails if the lock is held, the request fails, or the lock is lost before the work finishes.
    pub async fn with_lock<T>(
        &self,
        lock: &Lock,
        work: impl AsyncFnOnce(&HeldLock) -> T,
    ) -> Result<T, LockError> {
        let held = match self.acquire(lock).await.map_err(LockError::NotStarted)? {
            Acquisition::Acquired(held) => held,
            Acquisition::Held(by) => return Err(LockError::Held(by)),
            Acquisition::Lost(loss) => return Err(LockError::Lost(loss)),
        };
        let done = tokio::select! {
            biased;
            loss = held.lost() => {
                // Releasing would cancel the lock delay, which lets in-flight operations finish.
                held.leave();
                return Err(LockError::Lost(loss));
            }
            done = work(&held) => done,
        };
        let loss = held.loss();
        match held.release().await {
            Ok(Ok(_)) => Ok(done),
            // The work blocked without yielding, or finished before the loss was detected.
            Ok(Err(loss)) => Err(LockError::Lost(loss)),
            Err(failure) => {
                tracing::debug!(%failure, "failed to release lock");
                // Succeed unless a loss was detected before the release. The lease will expire.
                loss.map_or(Ok(done), |loss| Err(LockError::Lost(loss)))
            }
        }
    }

    /// Acquires a lock. Unless its lease is fixed, the [`HeldLock`] is renewed in the background
    /// until it is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out. Any undelivered grant is released in the
    /// background, unless [`Lock::token`] was set.
    pub async fn acquire(&self, lock: &Lock) -> Result<Acquisition, Failure> {
        self.acquire_with(lock, |_| {}).await
    }

    /// Like [`Client::acquire`], but calls `on_wait` with the current holders before each wait.
    ///
    /// # Errors
    ///
    /// See [`Client::acquire`].
    pub async fn acquire_with(
        &self,
        lock: &Lock,
        mut on_wait: impl FnMut(&proto::LockHeld) + Send,
    ) -> Result<Acquisition, Failure> {
        if lock.hold.is_fixed && lock.hold.end_on_close {
            let message = "a fixed lease cannot be combined with end_on_close";
            return Err(tonic::Status::invalid_argument(message).into());
        }
        let is_generated_token = lock.message.lock_token.is_empty();
        let mut message = lock.request_from(self);
        let releasing = release(self.clone(), release_request(&message));
        let mut pending = PendingGrant::new(self, is_generated_token, releasing);
        let mut wait = WaitBudget::for_lock(lock.wait);
        let mut first = None;
        loop {
            message.wait = wait.next_wait();
            let is_monitored = message.wait.is_some() && !lock.is_standby && !lock.hold.is_fixed;
            message.monitor_wait = is_monitored.then_some(true);
            let sent = Instant::now();
            let is_new_work = lock.wait.is_zero() && first.is_none();
            let client = self.with_load_shedding(self.sheds_load && is_new_work);
            let result = pending.rpc(&client).acquire_lock(message.clone()).await;
            let Some(response) = pending.record(result, &wait, is_new_work, first.is_some())?
            else {
                wait.pause(None).await;
                continue;
            };
            match response.outcome {
                Some(Outcome::Acquired(acquired))
                    if first.is_none()
                        && is_stale(
                            sent,
                            time::from_wire(acquired.waited),
                            time::from_wire(acquired.lease_left),
                        ) =>
                {
                    first = Some(acquired);
                }
                Some(Outcome::Acquired(mut acquired)) => {
                    pending.disarm();
                    // If the lease expired before the request was resent, this is a new grant.
                    let is_same =
                        |first: &proto::LockAcquired| first.fencing_token == acquired.fencing_token;
                    if let Some(first) = first.filter(is_same) {
                        let lease_left = acquired.lease_left.take();
                        acquired = proto::LockAcquired {
                            lease_left,
                            waited: None,
                            ..first
                        };
                    }
                    let held = HeldLock::new(self, message, lock.hold, acquired, sent);
                    return Ok(Acquisition::Acquired(held));
                }
                Some(Outcome::Held(held)) if !wait.is_exhausted() => {
                    first = None;
                    on_wait(&held);
                    wait.pause(held.retry_after).await;
                }
                Some(Outcome::Held(held)) => {
                    pending.disarm();
                    return Ok(Acquisition::Held(held));
                }
                Some(Outcome::Lost(lost)) => {
                    pending.disarm();
                    return Ok(Acquisition::Lost(lost.into()));
                }
                None => return Err(Failure::unknown_outcome("AcquireLock")),
            }
        }
    }
}
