//! Moves a held lock to a new token, and back if the new grant is not delivered.

use super::leases::{loss, optional};
use super::locks::read_hold;
use super::{Store, keys, scripts};
use claimlock_common::trace;
use claimlock_domain::failure::Failure;
use claimlock_domain::lock::{AcquireOutcome, Acquired, TransferLock};
use claimlock_domain::token::Nonce;
use std::time::{Duration, Instant};

impl Store {
    /// Never returns [`AcquireOutcome::Held`]. `nonce` identifies the request for a rollback.
    pub(crate) async fn transfer_lock(
        &self,
        request: &TransferLock,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<AcquireOutcome, Failure> {
        // After a failover, Redis may have lost an earlier transfer from the same token.
        self.grant_outside_pause(
            &keys::lock(&request.id),
            deadline,
            || self.run_transfer(request, nonce, deadline),
            |outcome| matches!(outcome, AcquireOutcome::Acquired(_)),
            || self.undo_transfer(request, Some(nonce), deadline),
        )
        .await
    }

    async fn run_transfer(
        &self,
        request: &TransferLock,
        nonce: &Nonce,
        deadline: Instant,
    ) -> Result<AcquireOutcome, Failure> {
        let keys = keys::lock(&request.id);
        let mut reply = self
            .run(&scripts::TRANSFER_LOCK, &keys, deadline, |call| {
                call.arg(request.from.as_str())
                    .arg(request.token.as_str())
                    .arg(nonce.as_bytes())
                    .arg(request.holder.as_str())
                    .arg(optional(request.lease.map(|lease| lease.millis())))
                    .arg(trace::current_origin().as_bytes())
                    .arg(request.default_lock_delay.millis().get());
            })
            .await?;
        match reply.kind.as_str() {
            "acquired" => {
                let already_held = reply.fields().flag()?;
                let fencing_token = reply.fields().integer()?;
                let lease_end = reply.fields().integer()?;
                let lease_left = reply.left(lease_end);
                self.saw_fence(fencing_token);
                let mut hold = read_hold(&mut reply, fencing_token, lease_left)?;
                hold.source = Some(request.from.clone());
                self.history.held_locks.remove(&keys, &request.from);
                self.history.held_locks.insert(&keys, &request.token, hold);
                Ok(AcquireOutcome::Acquired(Acquired {
                    token: request.token.clone(),
                    fencing_token,
                    lease_left,
                    waited: Duration::ZERO,
                    already_held,
                }))
            }
            "lost" => Ok(AcquireOutcome::Lost(loss(&mut reply)?)),
            "in_use" => Err(TransferLock::token_in_use()),
            _ => Err(reply.unexpected_kind()),
        }
    }

    /// Rolls back the transfer made by the request `nonce`, unless a retry or renewal has seen it.
    /// Without a nonce, only a renewal prevents that, and the new token is spent.
    pub(crate) async fn undo_transfer(
        &self,
        request: &TransferLock,
        nonce: Option<&Nonce>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let keys = keys::lock(&request.id);
        let reply = self
            .run(&scripts::UNDO_TRANSFER, &keys, deadline, |call| {
                call.arg(request.from.as_str())
                    .arg(request.token.as_str())
                    .arg(nonce.map_or(&[][..], |nonce| nonce.as_bytes()));
            })
            .await?;
        match reply.kind.as_str() {
            "undone" => self.history.held_locks.remove(&keys, &request.token),
            "kept" => {}
            _ => return Err(reply.unexpected_kind()),
        }
        Ok(())
    }
}
