//! Renewal outcomes and losses, and their delivery from the stream task to a lease.

use crate::escape::escaped;
use crate::proto;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Why a claim or lock is no longer held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossReason {
    /// The server has no record of it: it expired some time ago or never existed.
    NotFound,
    /// It has since been granted to another caller.
    TakenOver,
    /// It was released or abandoned with this token.
    Released,
    /// An operator revoked it.
    Forced,
    /// The claim is completed.
    Completed,
    /// The server reported that the lease expired.
    LeaseOver,
    /// The lease expired on the local clock because no renewal succeeded, or the connection of an
    /// `end_on_close` lease broke. The server has not confirmed the loss.
    NotRenewed,
    /// A reason that this client does not know.
    Unknown,
    /// Another process has adopted the lock.
    Adopted,
}

/// The loss of a claim or lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", escaped(.detail))]
pub struct Loss {
    /// The cause.
    pub reason: LossReason,
    /// A human-readable description.
    pub detail: String,
}

impl From<proto::Lost> for Loss {
    fn from(lost: proto::Lost) -> Self {
        use proto::LossReason as Wire;
        Self {
            reason: match lost.reason() {
                Wire::Unspecified => LossReason::Unknown,
                Wire::NotFound => LossReason::NotFound,
                Wire::TakenOver => LossReason::TakenOver,
                Wire::Released => LossReason::Released,
                Wire::Forced => LossReason::Forced,
                Wire::Completed => LossReason::Completed,
                Wire::LeaseOver => LossReason::LeaseOver,
                Wire::Adopted => LossReason::Adopted,
            },
            detail: lost.detail,
        }
    }
}

/// The outcome of a renewal.
#[derive(Clone, Debug)]
pub(crate) enum Renewal {
    Renewed {
        lease_left: Duration,
    },
    Lost(Loss),
    /// The holder completed its claim in SQL. That ends the lease, but must not stop the work.
    CompletedByHolder(Loss),
}

impl From<proto::Lost> for Renewal {
    fn from(lost: proto::Lost) -> Self {
        match lost.completed_by_holder() {
            true => Self::CompletedByHolder(lost.into()),
            false => Self::Lost(lost.into()),
        }
    }
}

impl Renewal {
    /// Returns `None` for an unknown outcome, which must not extend the lease.
    pub(crate) fn from_outcome(
        renewed: Option<proto::Renewed>,
        lost: Option<proto::Lost>,
    ) -> Option<Self> {
        match (renewed, lost) {
            (Some(renewed), _) => Some(Self::Renewed {
                lease_left: crate::time::from_wire(renewed.lease_left),
            }),
            (_, Some(lost)) => Some(lost.into()),
            (None, None) => None,
        }
    }
}

/// Delivers events from the stream task to a lease's renewal task.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    events: Mutex<LeaseEvents>,
    notify: Notify,
}

/// Pending events, coalesced.
#[derive(Debug, Default)]
pub(crate) struct LeaseEvents {
    /// The server reported the end of the lease.
    pub(crate) ended: Option<Renewal>,
    /// The lease may have ended with its stream.
    pub(crate) disconnected: Option<Disconnect>,
    /// The lease should be renewed immediately.
    pub(crate) renew: bool,
}

/// The stream of an `end_on_close` lease broke.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disconnect {
    pub(crate) at: Instant,
    /// No other caller can be granted the claim or lock before this time.
    pub(crate) valid_until: Instant,
}

impl Mailbox {
    pub(crate) fn publish(&self, update: impl FnOnce(&mut LeaseEvents)) {
        update(&mut self.lock());
        self.notify.notify_one();
    }

    /// Waits for events. Cancel-safe.
    pub(crate) async fn next(&self) -> LeaseEvents {
        self.notify.notified().await;
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, LeaseEvents> {
        self.events.lock().expect("mutex poisoned")
    }
}
