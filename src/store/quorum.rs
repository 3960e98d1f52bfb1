//! Locks on a majority of independent Redis primaries. `docs/internals/quorum-protocol.md` describes the
//! protocol, and `lua/shared/quorum.lua` what a member stores.

mod acquire;
mod admin;
mod leases;
mod member;
mod membership;
mod repair;
mod round;
mod transfer;
mod vote;

use super::{BadUrl, ConnectOptions, LeaseStatus, Store, WakeUp};
use crate::admission::Admission;
use claimlock_domain::failure::Tier;
use claimlock_domain::lease::{LeaseName, LossReason};
use member::Member;
pub(crate) use member::{MemberState, member_name};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// The same limits as on a single primary.
const MAX_CONCURRENT_GRANTS: usize = 512;
const MAX_CONCURRENT_ROLLBACKS: usize = 256;
/// A member's clock may run fast by one part in this many.
const DRIFT_DIVISOR: u32 = 100;

/// A handle to the locks on a quorum. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Quorum(Arc<Inner>);

pub(crate) struct Inner {
    members: Vec<Member>,
    max_lease: Duration,
    /// The store of the claims. It provides settings and metrics, and the clock that orders
    /// keep-alive requests.
    main: Store,
    /// Numbers the attempts to acquire, from 1.
    attempts: AtomicU64,
    grants: Admission,
    rollbacks: Admission,
}

impl Deref for Quorum {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl std::fmt::Debug for Quorum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Quorum").finish_non_exhaustive()
    }
}

impl Quorum {
    /// Connects in the background. No member votes until [`Quorum::watch`] has admitted it.
    pub(crate) fn open(
        members: Vec<ConnectOptions>,
        max_lease: Duration,
        main: Store,
    ) -> Result<Self, BadUrl> {
        Ok(Self(Arc::new(Inner {
            members: Member::open_all(members, max_lease, &main.settings, &main.metrics)?,
            max_lease,
            attempts: AtomicU64::new(1),
            grants: Admission::new(Tier::Redis, MAX_CONCURRENT_GRANTS, main.timeout()),
            rollbacks: Admission::new(Tier::Redis, MAX_CONCURRENT_ROLLBACKS, main.timeout()),
            main,
        })))
    }

    /// Like [`Store::listen`], on every member.
    pub(super) fn listen(
        &self,
        handle: impl Fn(WakeUp) + Clone + Send + Sync + 'static,
    ) -> Vec<AbortOnDropHandle<()>> {
        let quorum = self.clone();
        let filter = move |wake_up| match wake_up {
            WakeUp::LeaseLost {
                stream,
                lease: LeaseName::Lock(id, token),
                ..
            } => {
                let (quorum, handle) = (quorum.clone(), handle.clone());
                // The member may be behind the others, so only a majority can report a loss.
                tokio::spawn(async move {
                    let deadline = Instant::now() + quorum.timeout();
                    let status = quorum.lease_status(stream, (&id, &token), deadline).await;
                    if let Ok(LeaseStatus::Lost(reason)) = status
                        && reason != LossReason::Released
                    {
                        let lease = LeaseName::Lock(id, token);
                        handle(WakeUp::LeaseLost {
                            stream,
                            lease,
                            reason,
                        });
                    }
                });
            }
            other => handle(other),
        };
        let listen = |member: &Member| member.store.listen(filter.clone());
        self.members.iter().map(listen).collect()
    }

    pub(super) fn timeout(&self) -> Duration {
        self.main.timeout()
    }

    /// The deadline for all rounds of an attempt or a renewal. A member refuses an outdated commit
    /// only while it has the later grant's record or is in quarantine, and either may last no longer
    /// than the maximum lease. Members enforce the deadline, so it holds if this process pauses.
    fn cap(&self, began: Instant, deadline: Instant) -> Instant {
        deadline.min(began + self.max_lease)
    }

    /// Counted from the configured members, whichever are reachable.
    fn majority(&self) -> usize {
        self.members.len() / 2 + 1
    }
}

/// How long a lease is certain to last on this process's clock.
fn without_drift(lease: Duration) -> Duration {
    lease - lease / DRIFT_DIVISOR
}

/// How much of a lease is certain to remain, if it was requested at `sent`.
fn validity(lease_left: Duration, sent: Instant) -> Duration {
    let left = without_drift(lease_left).saturating_sub(sent.elapsed());
    left - Duration::from_nanos(u64::from(left.subsec_nanos() % 1_000_000))
}
