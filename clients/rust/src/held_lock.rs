//! The guard that holds a lock.

use crate::failure::Failure;
use crate::keep_alive::{EndOnClose, StreamLease};
use crate::lease::{LeaseHandle, LeaseTerms, OnExpiry, RenewalHandle};
use crate::lease_events::{Loss, Renewal};
use crate::pending_grant::DEFAULT_LEASE;
use crate::proto;
use crate::proto::lease_ref::Kind;
use crate::{Client, hand_over, time};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The options that apply once a lock has been acquired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HoldOptions {
    pub(crate) end_on_close: bool,
    pub(crate) is_fixed: bool,
    #[cfg(feature = "effects")]
    pub(crate) fence_idle_timeout: Option<Duration>,
}

pub(crate) async fn release(client: Client, message: proto::ReleaseLockRequest) {
    if let Err(failure) = client.rpc().release_lock(message).await {
        tracing::debug!(%failure, "failed to release lock");
    }
}

pub(crate) fn release_request(
    acquisition: &proto::AcquireLockRequest,
) -> proto::ReleaseLockRequest {
    proto::ReleaseLockRequest {
        tenant: acquisition.tenant.clone(),
        resource: acquisition.resource.clone(),
        lock_token: acquisition.lock_token.clone(),
    }
}

fn renewal_request(acquisition: &proto::AcquireLockRequest) -> proto::RenewLockRequest {
    proto::RenewLockRequest {
        tenant: acquisition.tenant.clone(),
        resource: acquisition.resource.clone(),
        lock_token: acquisition.lock_token.clone(),
        lease: acquisition.lease,
        has_default_lock_delay: acquisition.default_lock_delay.is_some(),
    }
}

/// A held lock. Dropping it releases it in the background, unless it was lost, in which case
/// dropping is equivalent to [`HeldLock::leave`].
#[derive(Debug)]
#[must_use = "dropping a lock releases it; bind it to a variable, or call `leave`"]
pub struct HeldLock {
    pub(crate) client: Client,
    pub(crate) message: proto::AcquireLockRequest,
    pub(crate) granted: proto::LockAcquired,
    pub(crate) renewer: Option<RenewalHandle>,
    /// Set if the lock was adopted.
    pub(crate) transfer: Option<Box<proto::TransferLockRequest>>,
    #[cfg(feature = "effects")]
    pub(crate) fence_idle_timeout: Option<Duration>,
}

impl HeldLock {
    pub(crate) fn new(
        client: &Client,
        message: proto::AcquireLockRequest,
        options: HoldOptions,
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
            transfer: None,
            #[cfg(feature = "effects")]
            fence_idle_timeout: options.fence_idle_timeout,
        };
        let renewer = match options.is_fixed {
            true => RenewalHandle::fixed(until),
            false => held.start_renewing(until, options.end_on_close),
        };
        held.renewer = Some(renewer.traced(client.loss_trace(held.fencing_token())));
        held
    }

    fn start_renewing(&self, until: Instant, end_on_close: bool) -> RenewalHandle {
        let (client, message) = (self.client.without_trace(), &self.message);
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

    /// The request that was granted, with its token.
    #[must_use]
    pub fn request(&self) -> &proto::AcquireLockRequest {
        &self.message
    }

    /// The server's response.
    #[must_use]
    pub fn granted(&self) -> &proto::LockAcquired {
        &self.granted
    }

    /// A handle to the lease, for another task or thread.
    #[must_use]
    pub fn lease_handle(&self) -> LeaseHandle {
        let renewer = self.renewer.as_ref();
        renewer.expect("only a consumed lock has none").view()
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

    /// Releases the lock in the background, even if it is lost. An adopted lock goes back to its
    /// ticket instead, or is left to expire if it has been renewed. Use it only if the work has not
    /// started.
    pub fn roll_back(&self) {
        self.lease_handle().leave();
        let client = self.client.clone();
        if let Some(transfer) = self.transfer.clone() {
            self.client
                .in_background(hand_over::roll_back(client, *transfer));
        } else {
            self.client
                .in_background(release(client, release_request(&self.message)));
        }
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
            .is_some_and(|renewer| renewer.loss().is_none() && !renewer.stop.is_cancelled())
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
