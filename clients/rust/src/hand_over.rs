//! Passing a lock with a fixed lease to another process.

use crate::failure::{Failure, FailureKind};
use crate::held_lock::HeldLock;
use crate::lease_events::Loss;
use crate::lock::{DEFAULT_LOCK_DELAY, Lock, Mode};
use crate::pending_grant::{PendingGrant, WaitBudget, is_stale};
use crate::proto::transfer_lock_response::Outcome;
use crate::proto::{LockMode, TransferLockRequest};
use crate::{Client, internal, time};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The ticket contains the lock token, so this must not quote it.
const MALFORMED: &str = "the lock ticket is malformed: pass the result of hand_over() unchanged";
const SERVER_TOO_OLD: &str = "upgrade the server to 0.8.0 or later to adopt a lock";

/// The options of [`Client::adopt_lock_with`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Adoption {
    holder: String,
    lease: Option<Duration>,
    renew: bool,
}

impl Adoption {
    /// Like [`Lock::holder`].
    pub fn holder(mut self, holder: impl Into<String>) -> Self {
        self.holder = holder.into();
        self
    }

    /// Sets the lease, by default the ticket's. It never ends before the lease that it replaces.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Renews the lease in the background. By default it stays [fixed](Lock::fixed_lease). A renewed
    /// lock that has no [`Lock::lock_delay`] gets the default one.
    pub fn renew(mut self, renew: bool) -> Self {
        self.renew = renew;
        self
    }
}

impl HeldLock {
    /// Gives up this guard without releasing the lock, and returns a ticket for
    /// [`Client::adopt_lock`] in any client. Returns the [`Loss`] if the lock is no longer held.
    ///
    /// # Errors
    ///
    /// Fails, and releases the lock, unless it has a [fixed lease](Lock::fixed_lease).
    pub fn hand_over(self) -> Result<Result<String, Loss>, Failure> {
        if !self.is_fixed() {
            return Err(Status::invalid_argument("only a fixed lease can be handed over").into());
        }
        let ticket = self.loss().map_or_else(|| Ok(self.ticket()), Err);
        self.leave();
        Ok(ticket)
    }

    /// The ticket of [`Self::hand_over`], for a holder that [stops](crate::LeaseHandle::leave) the
    /// lease itself. It contains the lock token, so keep it secret.
    #[must_use]
    pub fn ticket(&self) -> String {
        let tenant = self.granted.tenant.as_deref();
        let tenant = tenant.unwrap_or(&self.client.shared.tenant);
        let mode = match self.message.mode() {
            LockMode::Shared => "shared",
            _ => "exclusive",
        };
        let lease_ms = self.lease().as_nanos().div_ceil(1_000_000);
        let (token, resource) = (self.token(), self.resource());
        format!("lock1:{tenant}:{mode}:{lease_ms}:{token}:{resource}")
    }
}

impl Client {
    /// Takes over a lock from its [ticket](HeldLock::hand_over), with a new token and a higher
    /// fencing token. Its lease stays fixed, and its fenced transactions have the default idle timeout.
    ///
    /// Returns the [`Loss`] if the lock has expired, or if the ticket is already
    /// [adopted](crate::LossReason::Adopted). The lock is never acquired anew.
    ///
    /// # Errors
    ///
    /// Fails if the ticket is malformed, or the request is rejected or times out. Then, as when the
    /// future is dropped, any undelivered grant goes back to the ticket in the background.
    pub async fn adopt_lock(&self, ticket: &str) -> Result<Result<HeldLock, Loss>, Failure> {
        self.adopt_lock_with(ticket, &Adoption::default()).await
    }

    /// Like [`Client::adopt_lock`], with options.
    ///
    /// # Errors
    ///
    /// See [`Client::adopt_lock`].
    pub async fn adopt_lock_with(
        &self,
        ticket: &str,
        options: &Adoption,
    ) -> Result<Result<HeldLock, Loss>, Failure> {
        let lock = parse(ticket).ok_or_else(|| Status::invalid_argument(MALFORMED))?;
        let mut lock = lock.holder(&options.holder);
        let from_lock_token = std::mem::take(&mut lock.message.lock_token);
        let mut message = lock.request_from(self);
        message.lease = options.lease.map(time::to_wire).or(message.lease);
        lock.hold.is_fixed = !options.renew;
        let transfer = TransferLockRequest {
            tenant: message.tenant.clone(),
            resource: message.resource.clone(),
            from_lock_token,
            lock_token: message.lock_token.clone(),
            holder: message.holder.clone(),
            lease: message.lease,
            roll_back: false,
            default_lock_delay: options.renew.then(|| time::to_wire(DEFAULT_LOCK_DELAY)),
        };
        let mut pending = PendingGrant::new(self, true, roll_back(self.clone(), transfer.clone()));
        let (no_wait, mut was_granted) = (WaitBudget::for_lock(Duration::ZERO), false);
        loop {
            let sent = Instant::now();
            let result = pending.rpc(self).transfer_lock(transfer.clone()).await;
            let response = pending.record(result, &no_wait, !was_granted, was_granted);
            match response.map_err(suggest_upgrade)?.and_then(|it| it.outcome) {
                Some(Outcome::Acquired(granted))
                    if !was_granted
                        && is_stale(sent, Duration::ZERO, time::from_wire(granted.lease_left)) =>
                {
                    was_granted = true;
                }
                Some(Outcome::Acquired(granted)) => {
                    let mut held = HeldLock::new(self, message, lock.hold, granted, sent);
                    if let Some(loss) = held.loss() {
                        return Ok(Err(loss));
                    }
                    pending.disarm();
                    held.transfer = Some(Box::new(transfer));
                    return Ok(Ok(held));
                }
                Some(Outcome::Lost(lost)) => {
                    pending.disarm();
                    return Ok(Err(lost.into()));
                }
                Some(Outcome::RolledBack(_)) | None => {
                    return Err(Failure::unknown_outcome("TransferLock"));
                }
            }
        }
    }
}

/// Returns an undelivered lock to its ticket. Releasing it would free it for a waiter.
pub(crate) async fn roll_back(client: Client, mut transfer: TransferLockRequest) {
    transfer.roll_back = true;
    if let Err(failure) = client.rpc().transfer_lock(transfer).await {
        tracing::debug!(%failure, "failed to roll back lock transfer");
    }
}

fn suggest_upgrade(mut failure: Failure) -> Failure {
    if failure.kind == FailureKind::Unimplemented {
        failure.message = format!("{SERVER_TOO_OLD} ({})", failure.message);
    }
    failure
}

fn parse(ticket: &str) -> Option<Lock> {
    let fields = Vec::from_iter(ticket.splitn(6, ':'));
    let ["lock1", tenant, mode, lease_ms, token, resource] = fields[..] else {
        return None;
    };
    let mode = match mode {
        "exclusive" => Mode::Exclusive,
        "shared" => Mode::Shared,
        _ => return None,
    };
    let is_word = |text: &str, symbols: &str| {
        let mut characters = text.chars();
        text.len() <= 64 && characters.all(|c| c.is_ascii_alphanumeric() || symbols.contains(c))
    };
    let is_valid = is_word(tenant, "._-")
        && is_word(token, "_-")
        && token.len() >= 16
        && lease_ms.len() <= 8
        && !lease_ms.starts_with(['0', '+'])
        && internal::is_valid_resource(resource);
    let lease = Duration::from_millis(lease_ms.parse().ok()?);
    let mut lock = Lock::new(resource)
        .token(token)
        .mode(mode)
        .fixed_lease(lease);
    tenant.clone_into(&mut lock.message.tenant);
    is_valid.then_some(lock)
}
