//! Acquiring a lock, and the guard that holds it.

use crate::failure::Failure;
use crate::internal::proto::acquire_lock_response::Outcome;
use crate::internal::proto::lease_ref::Kind;
use crate::internal::proto::{self, LockMode};
use crate::internal::{resource_name, transcode};
use crate::keep_alive::{EndOnClose, StreamLease};
use crate::lease::{LeaseTerms, OnExpiry, RenewalHandle};
use crate::lease_events::{Loss, Renewal};
use crate::pending_grant::{DEFAULT_LEASE, PendingGrant, WaitBudget, is_stale};
use crate::{Client, time};
use std::fmt;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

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
    end_on_close: bool,
    pub(crate) is_fixed: bool,
    #[cfg(feature = "effects")]
    fence_idle_timeout: Option<Duration>,
}

impl Lock {
    /// Creates a request for an exclusive lock. The name can be any text without control
    /// characters. Unless it is at most 255 printable ASCII characters, its hash is sent.
    pub fn new(resource: impl Into<String>) -> Self {
        let name = resource.into();
        Self {
            message: proto::AcquireLockRequest {
                resource: resource_name(&name),
                ..Default::default()
            },
            name,
            ..Self::default()
        }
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
        self.is_fixed = true;
        self.lease(lease)
    }

    /// Sets how long to wait in the FIFO queue. A wait of over an hour rejoins the back of the
    /// queue every hour.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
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

    /// Sets how long the lock stays unavailable if the lease expires without a release.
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
    /// loss is reported sooner, and at 3 s or less immediately.
    pub fn end_on_close(mut self, end_on_close: bool) -> Self {
        self.end_on_close = end_on_close;
        self
    }

    /// Like [`Step::idle_timeout`](crate::effects::Step::idle_timeout), for fenced transactions.
    #[cfg(feature = "effects")]
    pub fn fence_idle_timeout(mut self, timeout: Duration) -> Self {
        self.fence_idle_timeout = Some(timeout);
        self
    }

    /// Whether both would acquire the same lock in the same way.
    pub(crate) fn is_repeat_of(&self, other: &Self) -> bool {
        #[cfg(feature = "effects")]
        if self.fence_idle_timeout != other.fence_idle_timeout {
            return false;
        }
        let options = |lock: &Self| {
            let mut message = lock.message.clone();
            message.set_mode(message.mode().max(LockMode::Exclusive));
            (message, lock.end_on_close, lock.is_fixed)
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
#[expect(
    clippy::large_enum_variant,
    reason = "short-lived; boxing would add an allocation to the common case"
)]
pub enum Acquisition {
    /// The lock was acquired.
    Acquired(HeldLock),
    /// The lock is held by other callers.
    Held(crate::proto::LockHeld),
    /// The caller-supplied token is spent.
    Lost(Loss),
}

/// An error from [`Client::with_lock`].
#[derive(Debug)]
pub enum LockError {
    /// The lock is held by other callers, so the work was not started.
    Held(crate::proto::LockHeld),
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
                    write!(f, "the lock is held by {}", holder.holder)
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
        mut on_wait: impl FnMut(&crate::proto::LockHeld) + Send,
    ) -> Result<Acquisition, Failure> {
        if lock.is_fixed && lock.end_on_close {
            let message = "a fixed lease cannot be combined with end_on_close";
            return Err(tonic::Status::invalid_argument(message).into());
        }
        let mut message = lock.message.clone();
        if message.holder.is_empty() {
            message.holder = crate::internal::default_holder();
        }
        let is_generated_token = message.lock_token.is_empty();
        if is_generated_token {
            message.lock_token = crate::new_token();
        }
        let releasing = release(self.clone(), release_request(&message));
        let mut pending = PendingGrant::new(self, is_generated_token, releasing);
        let mut wait = WaitBudget::for_lock(lock.wait);
        let mut first = None;
        loop {
            message.wait = wait.next_wait();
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
                    let held = HeldLock::new(self, message, lock, acquired, sent);
                    return Ok(Acquisition::Acquired(held));
                }
                Some(Outcome::Held(held)) if !wait.is_exhausted() => {
                    first = None;
                    on_wait(&transcode(&held));
                    wait.pause(held.retry_after).await;
                }
                Some(Outcome::Held(held)) => {
                    pending.disarm();
                    return Ok(Acquisition::Held(transcode(&held)));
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

async fn release(client: Client, message: proto::ReleaseLockRequest) {
    if let Err(failure) = client.rpc().release_lock(message).await {
        tracing::debug!(%failure, "failed to release lock");
    }
}

fn release_request(acquisition: &proto::AcquireLockRequest) -> proto::ReleaseLockRequest {
    proto::ReleaseLockRequest {
        tenant: acquisition.tenant.clone(),
        resource: acquisition.resource.clone(),
        lock_token: acquisition.lock_token.clone(),
    }
}

pub(crate) fn renewal_request(acquisition: &proto::AcquireLockRequest) -> proto::RenewLockRequest {
    proto::RenewLockRequest {
        tenant: acquisition.tenant.clone(),
        resource: acquisition.resource.clone(),
        lock_token: acquisition.lock_token.clone(),
        lease: acquisition.lease,
    }
}

/// A held lock. Dropping it releases it in the background, unless it was lost, in which case
/// dropping is equivalent to [`HeldLock::leave`].
#[derive(Debug)]
pub struct HeldLock {
    pub(crate) client: Client,
    pub(crate) message: proto::AcquireLockRequest,
    pub(crate) granted: proto::LockAcquired,
    pub(crate) renewer: Option<RenewalHandle>,
    #[cfg(feature = "effects")]
    pub(crate) fence_idle_timeout: Option<Duration>,
}

impl HeldLock {
    pub(crate) fn new(
        client: &Client,
        message: proto::AcquireLockRequest,
        lock: &Lock,
        granted: proto::LockAcquired,
        sent: Instant,
    ) -> Self {
        // The lease started after the wait in the queue, not when the request was sent.
        let until = time::later(
            sent,
            time::from_wire(granted.waited).saturating_add(time::from_wire(granted.lease_left)),
        );
        let mut held = Self {
            client: client.clone(),
            message,
            granted,
            renewer: None,
            #[cfg(feature = "effects")]
            fence_idle_timeout: lock.fence_idle_timeout,
        };
        held.renewer = Some(match lock.is_fixed {
            true => RenewalHandle::fixed(until),
            false => held.start_renewing(until, lock.end_on_close),
        });
        held
    }

    fn start_renewing(&self, until: Instant, end_on_close: bool) -> RenewalHandle {
        let (client, message) = (self.client.clone(), &self.message);
        let terms = LeaseTerms {
            lease: self.lease(),
            until,
            on_expiry: OnExpiry::Stop,
            renew_immediately: end_on_close,
        };
        let kind = Kind::Lock(proto::LockRef {
            resource: message.resource.clone(),
            lock_token: message.lock_token.clone(),
        });
        let end_on_close = end_on_close.then(|| EndOnClose {
            delay: time::from_wire(message.lock_delay),
        });
        let stream_lease =
            StreamLease::new(&client, &message.tenant, kind, message.lease, end_on_close);
        let renewal = renewal_request(message);
        RenewalHandle::start(terms, stream_lease, move |deadline| {
            let client = client.with_deadline(deadline);
            let renewal = renewal.clone();
            async move { parse_renewal(client.rpc().renew_lock(renewal).await?) }
        })
    }

    pub(crate) fn lease(&self) -> Duration {
        let lease = self.message.lease;
        lease.map_or(DEFAULT_LEASE, |lease| time::from_wire(Some(lease)))
    }

    pub(crate) fn is_fixed(&self) -> bool {
        self.renewer.as_ref().is_some_and(RenewalHandle::is_fixed)
    }

    /// Cancelling this token stops the renewals.
    pub(crate) fn renewal_token(&self) -> Option<CancellationToken> {
        self.renewer.as_ref().map(|renewer| renewer.stop.clone())
    }

    /// The lock's name as it was sent, which may be a hash.
    #[must_use]
    pub fn resource(&self) -> &str {
        &self.message.resource
    }

    /// The lock token.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.granted.lock_token
    }

    /// The fencing token, which is higher than that of every earlier acquisition. Pass it to the
    /// protected resource, which should reject tokens lower than the highest it has seen.
    #[must_use]
    pub fn fencing_token(&self) -> i64 {
        self.granted.fencing_token
    }

    /// The earliest time at which the lease can expire if it is not renewed again. It can be lost sooner in other ways,
    /// which [`Self::lost`] reports.
    #[must_use]
    pub fn valid_until(&self) -> std::time::Instant {
        self.renewer
            .as_ref()
            .map_or_else(Instant::now, RenewalHandle::until)
            .into_std()
    }

    /// Waits until the server reports a loss or the lease expires on the local monotonic clock.
    pub async fn lost(&self) -> Loss {
        match &self.renewer {
            Some(renewer) => renewer.lost().await,
            None => std::future::pending().await,
        }
    }

    /// Like [`HeldLock::lost`], but does not borrow the lock, so it can be spawned. Losses after
    /// the lock is dropped are not reported.
    pub fn lost_owned(&self) -> impl Future<Output = Loss> + Send + use<> {
        let lost = self.renewer.as_ref().map(RenewalHandle::lost_owned);
        async move {
            match lost {
                Some(lost) => lost.await,
                None => std::future::pending().await,
            }
        }
    }

    /// The loss, if the lock has been lost.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        self.renewer.as_ref().and_then(RenewalHandle::loss)
    }

    /// Extends the lease to at least `lease` from now, by default the original one. Returns the
    /// time left, or the [`Loss`] if the lock is no longer held.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out. The lock then keeps its expiry.
    pub async fn renew(&self, lease: Option<Duration>) -> Result<Result<Duration, Loss>, Failure> {
        let mut request = renewal_request(&self.message);
        request.lease = lease.map(time::to_wire).or(request.lease);
        let (rpc, sent) = (self.client.rpc(), Instant::now());
        let renewal = tokio::select! {
            biased;
            loss = self.lost() => return Ok(Err(loss)),
            response = rpc.renew_lock(request) => parse_renewal(response?)?,
        };
        let until = match renewal {
            Renewal::Renewed { lease_left } => Ok(time::later(sent, lease_left)),
            Renewal::Lost(loss) | Renewal::CompletedByHolder(loss) => Err(loss),
        };
        if let Some(renewer) = &self.renewer {
            renewer.record(until.clone());
        }
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        Ok(self.loss().map_or(left, Err))
    }

    /// Stops renewing without releasing, so the lock stays held until its lease and lock delay
    /// expire. Use it for a throttle, or when operations started by the work may still be running.
    pub fn leave(mut self) {
        self.renewer = None;
    }

    /// Releases the lock. Returns the remaining `hold_at_least` time, or the [`Loss`] if the lock
    /// was no longer held. An expired fixed lease is not released, so its lock delay applies.
    ///
    /// # Errors
    ///
    /// Fails if the request is rejected or times out. The lock is then left to expire.
    pub async fn release(self) -> Result<Result<Duration, Loss>, Failure> {
        match self.loss().filter(|_| self.is_fixed()) {
            Some(loss) => Ok(Err(loss)),
            None => self.send_release().await,
        }
    }

    pub(crate) async fn send_release(mut self) -> Result<Result<Duration, Loss>, Failure> {
        use proto::release_lock_response::Outcome;
        let message = release_request(&self.message);
        let response = self.client.rpc().release_lock(message).await;
        self.renewer = None;
        match response?.outcome {
            Some(Outcome::Released(released)) => Ok(Ok(time::from_wire(released.free_in))),
            Some(Outcome::Lost(lost)) => Ok(Err(lost.into())),
            None => Err(Failure::unknown_outcome("ReleaseLock")),
        }
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if self
            .renewer
            .take()
            .is_some_and(|renewer| renewer.loss().is_none())
        {
            let releasing = release(self.client.clone(), release_request(&self.message));
            self.client.in_background(releasing);
        }
    }
}

fn parse_renewal(response: proto::RenewLockResponse) -> Result<Renewal, Failure> {
    use proto::renew_lock_response::Outcome;
    let (renewed, lost) = match response.outcome {
        Some(Outcome::Renewed(renewed)) => (Some(renewed), None),
        Some(Outcome::Lost(lost)) => (None, Some(lost)),
        None => (None, None),
    };
    Renewal::from_outcome(renewed, lost).ok_or_else(|| Failure::unknown_outcome("RenewLock"))
}
