//! Lease types shared by claims and locks.

use super::claim::RenewClaim;
use super::lock::RenewLock;
pub use super::loss::LossReason;
use super::name::{ClaimId, LockId, Tenant};
use super::token::{ClaimToken, LockToken};
use std::time::Duration;

/// Identifies a lease by its claim or lock and the holder's token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LeaseName {
    /// A lock lease.
    Lock(LockId, LockToken),
    /// A claim lease.
    Claim(ClaimId, ClaimToken),
}

impl LeaseName {
    /// The tenant that owns the lease.
    pub fn tenant(&self) -> &Tenant {
        match self {
            Self::Lock(id, _) => &id.tenant,
            Self::Claim(id, _) => &id.tenant,
        }
    }
}

/// A lease renewal request.
#[derive(Clone, Debug)]
pub enum Renewal {
    /// Renews a lock.
    Lock(RenewLock),
    /// Renews a claim.
    Claim(RenewClaim),
}

impl Renewal {
    /// The lease to renew.
    pub fn name(&self) -> LeaseName {
        match self {
            Self::Lock(renewal) => LeaseName::Lock(renewal.id.clone(), renewal.token.clone()),
            Self::Claim(renewal) => LeaseName::Claim(renewal.id.clone(), renewal.token.clone()),
        }
    }
}

/// A request on a keep-alive stream.
#[derive(Clone, Debug)]
pub enum KeepAlive {
    /// Renews a lease and subscribes the stream to its loss.
    Renew {
        /// The lease and its new duration.
        renewal: Renewal,
        /// Whether to end the lease when the stream closes.
        end_on_close: bool,
    },
    /// Detaches a lease from the stream without ending it.
    Detach(LeaseName),
}

/// The stream that attaches or detaches a lease, as recorded in the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeepAliveOwner {
    /// Stream ID, unique across instances.
    pub stream: String,
    /// Request time in microseconds on the Redis clock; strictly increasing per stream.
    pub asked: i64,
    /// Estimated current Redis time; 0 if unknown.
    pub now: i64,
}

/// The outcome of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewOutcome {
    /// The lease was extended.
    Renewed {
        /// Time left on the lease.
        lease_left: Duration,
        /// The grant's fencing token.
        fencing_token: i64,
    },
    /// The token does not hold it.
    Lost(LossReason),
}
