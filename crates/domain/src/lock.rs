//! Lock requests and outcomes.

use super::duration::{HoldAtLeast, LockDelay, LockLease, LockWait};
use super::failure::{Failure, InvalidValue};
use super::loss::LossReason;
use super::name::{Holder, LockId, OperatorReason, Prefix};
use super::page::Position;
use super::permit::TenantFilter;
use super::token::LockToken;
use std::time::Duration;

/// How a lock is shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// One holder, and no shared ones.
    Exclusive,
    /// Many shared holders, and no exclusive one.
    Shared,
}

impl LockMode {
    /// The name used in the Lua scripts.
    pub fn name(self) -> &'static str {
        match self {
            Self::Exclusive => "EXCLUSIVE",
            Self::Shared => "SHARED",
        }
    }
}

/// Acquires a lock.
#[derive(Clone, Debug)]
pub struct AcquireLock {
    /// The lock's name.
    pub id: LockId,
    /// Identifies the acquisition.
    pub token: LockToken,
    /// Human-readable holder name.
    pub holder: Holder,
    /// Lease duration.
    pub lease: LockLease,
    /// Exclusive or shared.
    pub mode: LockMode,
    /// Maximum number of concurrent holders; 0 for no limit.
    pub max_holders: u32,
    /// Minimum time the lock stays taken after it is acquired.
    pub hold_at_least: HoldAtLeast,
    /// How long the lock stays unavailable after its lease expires.
    pub lock_delay: LockDelay,
    /// Whether `lock_delay` is a library's default, which is reduced to fit a limit.
    pub is_delay_default: bool,
    /// Maximum time to wait in the FIFO queue.
    pub wait: LockWait,
    /// Whether a long wait indicates a stuck holder. False for a standby or a throttle.
    pub monitor_wait: bool,
}

/// Renews a lock.
#[derive(Clone, Debug)]
pub struct RenewLock {
    /// The lock's name.
    pub id: LockId,
    /// Identifies the acquisition.
    pub token: LockToken,
    /// New lease duration, counted from now; `None` reuses the acquisition's.
    pub lease: Option<LockLease>,
    /// As in [`AcquireLock`].
    pub is_delay_default: bool,
}

/// Releases a lock.
#[derive(Clone, Debug)]
pub struct ReleaseLock {
    /// The lock's name.
    pub id: LockId,
    /// Identifies the acquisition.
    pub token: LockToken,
}

/// Moves a held lock to a new token.
#[derive(Clone, Debug)]
pub struct TransferLock {
    /// The lock's name.
    pub id: LockId,
    /// The token that holds the lock.
    pub from: LockToken,
    /// Identifies the new grant.
    pub token: LockToken,
    /// Human-readable name of the new holder.
    pub holder: Holder,
    /// New lease duration, counted from now; `None` reuses the acquisition's.
    pub lease: Option<LockLease>,
    /// The lock delay if the lock has none.
    pub default_lock_delay: LockDelay,
}

impl TransferLock {
    /// The error for a new token that already holds the lock, or waits for it.
    pub fn token_in_use() -> Failure {
        let message = "lock_token must be new: it already holds or is waiting for the lock";
        Failure::field("lock_token", InvalidValue::invalid(message))
    }
}

/// The outcome of [`AcquireLock`] or [`TransferLock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AcquireOutcome {
    /// The token holds the lock.
    Acquired(Acquired),
    /// The lock is held by others.
    Held(Held),
    /// The token is spent.
    Lost(LossReason),
}

impl AcquireOutcome {
    /// Outcome names for metrics, logs and traces, indexed by [`Self::number`].
    pub const NAMES: [&str; 3] = ["acquired", "held", "lost"];

    /// The index into [`Self::NAMES`].
    pub fn number(&self) -> usize {
        match self {
            Self::Acquired(_) => 0,
            Self::Held(_) => 1,
            Self::Lost(_) => 2,
        }
    }

    /// The name used in metrics, logs and traces.
    pub fn name(&self) -> &'static str {
        Self::NAMES[self.number()]
    }
}

/// A grant of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acquired {
    /// The token that holds it.
    pub token: LockToken,
    /// Higher than that of every earlier acquisition of this resource.
    pub fencing_token: i64,
    /// Time left on the lease.
    pub lease_left: Duration,
    /// Time spent in the queue.
    pub waited: Duration,
    /// True if the token already held the lock, as on a retry.
    pub already_held: bool,
}

/// Others hold the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// Up to ten holders; empty if the lock is taken but has no holder.
    pub holders: Vec<HolderInfo>,
    /// Number of waiters.
    pub queue_length: u32,
    /// Suggested retry delay.
    pub retry_after: Duration,
}

/// A holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderInfo {
    /// Human-readable holder name.
    pub holder: String,
    /// Its fencing token.
    pub fencing_token: i64,
    /// Exclusive or shared.
    pub mode: LockMode,
    /// Time since the acquisition.
    pub held_for: Duration,
    /// Time left on its lease.
    pub lease_left: Duration,
}

/// The outcome of [`ReleaseLock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseOutcome {
    /// The lock was released.
    Released {
        /// Time during which the lock stays taken because of hold_at_least.
        free_in: Duration,
    },
    /// The token did not hold it.
    Lost(LossReason),
}

/// The admin view of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockInfo {
    /// The lock's name.
    pub id: LockId,
    /// Current holders.
    pub holders: Vec<HolderInfo>,
    /// Number of waiters.
    pub queue_length: u32,
    /// The highest fencing token issued so far.
    pub fencing_token: i64,
    /// How long the lock stays taken without a holder.
    pub free_in: Duration,
}

/// A request in a lock's queue.
#[derive(Debug)]
pub struct WaiterInfo {
    pub holder: String,
    pub mode: LockMode,
    pub waiting_for: Duration,
}

/// A request for a lock's exclusive holder.
#[derive(Debug)]
pub struct WatchLock {
    pub id: LockId,
    /// 0 for no holder.
    pub known_fencing_token: i64,
    pub wait: Duration,
}

/// Lists locks, a page at a time.
#[derive(Clone, Debug)]
pub struct ListLocks {
    /// The tenants to list.
    pub whose: TenantFilter,
    /// Resource name prefix.
    pub prefix: Prefix,
    /// Maximum number of items per page.
    pub page_size: usize,
    /// Where the page starts.
    pub start: Position,
}

impl ListLocks {
    /// Whether the lock matches the tenant and prefix filters.
    pub fn covers(&self, id: &LockId) -> bool {
        self.whose.has(id.tenant.as_str()) && id.resource.as_str().starts_with(self.prefix.as_str())
    }
}

/// Force-releases a lock.
#[derive(Clone, Debug)]
pub struct ForceReleaseLock {
    /// The lock's name.
    pub id: LockId,
    /// Releases only the holder with this fencing token; 0 releases all.
    pub fencing_token: i64,
    /// Recorded in the audit log.
    pub reason: OperatorReason,
}

/// The result of [`ForceReleaseLock`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForceReleased {
    /// Number of active holders released.
    pub released_holders: u32,
    /// All removed holders, including former holders that still kept the lock taken.
    pub ended: Vec<HolderInfo>,
}
