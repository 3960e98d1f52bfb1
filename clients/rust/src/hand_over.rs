//! Passing a lock with a fixed lease to another process.

use crate::failure::Failure;
use crate::held_lock::{HeldLock, renewal_request};
use crate::lease_events::Loss;
use crate::lock::{Lock, Mode};
use crate::proto::renew_lock_response::Outcome;
use crate::proto::{self, LockMode};
use crate::{Client, internal};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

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
    /// Takes on a lock from its [ticket](HeldLock::hand_over) and renews it once. Its lease stays
    /// fixed. Returns the [`Loss`] if it has expired or was released; it is never acquired again.
    ///
    /// Everyone who adopts a ticket holds the lock. If the ticket comes in a message that can be
    /// delivered twice, claim the message first. Its fenced transactions have the default idle timeout.
    ///
    /// # Errors
    ///
    /// Fails if the ticket is malformed, or the request is rejected or times out.
    pub async fn adopt_lock(&self, ticket: &str) -> Result<Result<HeldLock, Loss>, Failure> {
        // The ticket contains the lock token, so the error must not quote it.
        let malformed = || Status::invalid_argument("malformed lock ticket");
        let lock = parse(ticket).ok_or_else(malformed)?;
        let (message, sent) = (lock.message.clone(), Instant::now());
        let response = self.rpc().renew_lock(renewal_request(&message)).await?;
        let renewed = match response.outcome {
            Some(Outcome::Renewed(renewed)) => renewed,
            Some(Outcome::Lost(lost)) => return Ok(Err(lost.into())),
            None => return Err(Failure::unknown_outcome("RenewLock")),
        };
        let granted = proto::LockAcquired {
            lock_token: message.lock_token.clone(),
            fencing_token: renewed.fencing_token,
            lease_left: renewed.lease_left,
            tenant: Some(message.tenant.clone()).filter(|tenant| !tenant.is_empty()),
            ..Default::default()
        };
        let held = HeldLock::new(self, message, lock.hold, granted, sent);
        Ok(held.loss().map_or(Ok(held), Err))
    }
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
