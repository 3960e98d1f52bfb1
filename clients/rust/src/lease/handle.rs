//! A handle to a lease that is independent of its guard.

use super::LeaseState;
use crate::keep_alive::StreamLease;
use crate::{Loss, LossReason};
use std::fmt;
use std::sync::Weak;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Watches or stops the lease of a claim or lock from any task or thread. It does not keep the
/// lease renewed.
#[derive(Clone)]
pub struct LeaseHandle {
    pub(super) state: watch::Receiver<LeaseState>,
    pub(super) stop: CancellationToken,
    pub(super) stream_lease: Option<Weak<StreamLease>>,
}

impl fmt::Debug for LeaseHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseHandle")
            .field("loss", &self.loss())
            .finish()
    }
}

impl LeaseHandle {
    /// The loss, if one was reported or the lease has expired on the local clock.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        self.state.borrow().loss()
    }

    /// Whether a renewal found the claim completed by its own holder, which then has no lease to lose.
    #[must_use]
    pub fn is_completed(&self) -> bool {
        self.state.borrow().completion.is_some()
    }

    /// Waits for a loss that this handle has not returned yet. A claim can be lost several times,
    /// because it recovers if it is renewed before it is taken over. Cancel-safe.
    pub async fn next_loss(&mut self) -> Loss {
        while self.state.changed().await.is_ok() {
            if let Some(loss) = self.loss() {
                return loss;
            }
        }
        std::future::pending().await
    }

    /// Lets the lease expire. Dropping its guard then neither releases nor abandons it. An
    /// `end_on_close` lease still ends with its connection.
    pub fn stop_renewing(&self) {
        self.stop.cancel();
    }

    /// Like [`Self::stop_renewing`], but the lease does not end with its connection. Call it within
    /// a Tokio runtime.
    pub fn leave(&self) {
        self.stop_renewing();
        if let Some(stream_lease) = self.stream_lease.as_ref().and_then(Weak::upgrade) {
            stream_lease.detach();
        }
    }

    /// Why no effect may start. A lease that is not renewed may have been released.
    pub(crate) fn ended(&self) -> Option<Loss> {
        let stopped = self.stop.is_cancelled().then(|| Loss {
            reason: LossReason::Released,
            detail: "the holder released the lease or stopped renewing it".to_owned(),
        });
        let state = self.state.borrow();
        state.loss().or(state.completion.clone()).or(stopped)
    }
}
