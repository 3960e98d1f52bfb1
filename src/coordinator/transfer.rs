//! Moves a held lock to a new token. An undelivered transfer is rolled back like any other grant.

use super::cleanup::{Grant, Undo, UndoTarget};
use super::locks::{grant_name, is_new_grant};
use super::report::{Report, Subject};
use super::{CallTime, Coordinator};
use claimlock_common::trace;
use claimlock_domain::failure::Failure;
use claimlock_domain::lock::{AcquireOutcome, TransferLock};
use claimlock_domain::token::Nonce;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a rollback is retried during an outage. The lease that a transfer inherits is not known
/// until Redis replies, so this is the longest one.
const ROLLBACK_TIME: Duration = Duration::from_hours(24);

impl Coordinator {
    /// A new grant comes with a [`Grant`] guard, which must be kept until the response is delivered.
    pub(crate) async fn transfer_lock(
        &self,
        request: TransferLock,
        time: CallTime,
    ) -> Result<(AcquireOutcome, Option<Grant>), Failure> {
        let (request, nonce, limit) = (Arc::new(request), Nonce::new(), time.limit);
        let undo = Undo {
            target: UndoTarget::Transfer(request.clone()),
            nonce: nonce.clone(),
            client_deadline: time.client_deadline(),
            until: limit + ROLLBACK_TIME,
        };
        let report = Report::begin(
            &self.metrics,
            self.claims.encryptor(),
            "transfer_lock",
            Subject::Lock(&request.id),
        );
        let (locks, transfer) = (self.locks.clone(), request.clone());
        let call = async move { locks.transfer_lock(&transfer, &nonce, limit).await };
        let result = self.cleanups.run_with_rollback(undo, call, is_new_grant);
        let result = result.await;
        if let Ok((AcquireOutcome::Acquired(acquired), _)) = &result {
            self.holders.remove(grant_name(&request.id, &request.from));
            self.holders.insert(grant_name(&request.id, &request.token));
            trace::forget_grant((&request.id, &request.from));
            trace::note_grant((&request.id, &request.token), acquired.fencing_token);
        }
        report.end(result.as_ref().map(|(outcome, _)| outcome));
        result
    }

    /// Cancels a transfer whose response the client never received.
    pub(crate) async fn roll_back_transfer(
        &self,
        request: &TransferLock,
        limit: Instant,
    ) -> Result<(), Failure> {
        self.locks.undo_transfer(request, None, limit).await
    }
}
