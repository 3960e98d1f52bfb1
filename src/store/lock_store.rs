//! The one interface to locks, whether they are in the main store or on a quorum. See the methods
//! of [`Store`] for what each operation does.

use super::{
    Attempt, LeaseStatus, QueuePolicy, QueuePosition, QueueUpdate, Quorum, Store, StreamRequest,
    Waiter, WakeUp,
};
use claimlock_common::trace;
use claimlock_common::trace::Holder;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{LeaseName, RenewOutcome};
use claimlock_domain::lock::{
    AcquireLock, AcquireOutcome, ForceReleaseLock, ForceReleased, HolderInfo, ListLocks, LockInfo,
    ReleaseLock, ReleaseOutcome, RenewLock, TransferLock, WaiterInfo,
};
use claimlock_domain::name::LockId;
use claimlock_domain::page::Page;
use claimlock_domain::token::{LockToken, Nonce};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) enum LockStore {
    Main(Store),
    Quorum(Quorum),
}

/// Forwards methods that both stores have. The quorum's futures are boxed, so that they do not
/// enlarge those of the main store.
macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        pub(crate) async fn $name(
            &self,
            $($argument: $type,)*
            deadline: Instant,
        ) -> Result<$output, Failure> {
            match self {
                Self::Main(store) => store.$name($($argument,)* deadline).await,
                Self::Quorum(quorum) => Box::pin(quorum.$name($($argument,)* deadline)).await,
            }
        }
    )*};
}

/// The same for the keep-alive methods, which in the main store also accept a claim's lease.
macro_rules! forward_lease {
    ($(fn $name:ident($stream:ty) -> $output:ty;)*) => {$(
        pub(crate) async fn $name(
            &self,
            stream: $stream,
            (id, token): (&LockId, &LockToken),
            deadline: Instant,
        ) -> Result<$output, Failure> {
            match self {
                Self::Main(store) => {
                    let lease = LeaseName::Lock(id.clone(), token.clone());
                    store.$name(stream, &lease, deadline).await
                }
                Self::Quorum(quorum) => Box::pin(quorum.$name(stream, (id, token), deadline)).await,
            }
        }
    )*};
}

impl LockStore {
    forward! {
        fn keep_waiting(id: &LockId, waiters: &[Waiter]) -> QueueUpdate;
        fn undo_lock(id: &LockId, token: &LockToken, nonce: &Nonce) -> ();
        fn renew_lock(renewal: &RenewLock, stream: Option<StreamRequest>) -> RenewOutcome;
        fn release_lock(release: &ReleaseLock) -> ReleaseOutcome;
        fn transfer_lock(request: &TransferLock, nonce: &Nonce) -> AcquireOutcome;
        fn undo_transfer(request: &TransferLock, nonce: Option<&Nonce>) -> ();
        fn get_lock(id: &LockId) -> Option<LockInfo>;
        fn exclusive_holder(id: &LockId) -> Option<HolderInfo>;
        fn list_waiters(id: &LockId) -> Vec<WaiterInfo>;
        fn list_locks(list: &ListLocks) -> Page<LockInfo>;
        fn force_release_lock(request: &ForceReleaseLock) -> ForceReleased;
    }

    forward_lease! {
        fn detach(StreamRequest) -> RenewOutcome;
        fn lease_status(u64) -> LeaseStatus;
        fn end_lease(u64) -> ();
    }

    /// Only a quorum needs `cancel`, because its attempt has several steps.
    pub(crate) async fn attempt_lock(
        &self,
        request: &AcquireLock,
        nonce: &Nonce,
        policy: QueuePolicy,
        earlier_wait: &OnceLock<Duration>,
        cancel: &CancellationToken,
        deadline: Instant,
    ) -> Result<Attempt, Failure> {
        match self {
            Self::Main(store) => {
                if store.must_check_eviction() {
                    Box::pin(store.require_lasting_lock(&request.id, deadline)).await?;
                }
                store
                    .attempt_lock(request, nonce, policy, earlier_wait, deadline)
                    .await
            }
            Self::Quorum(quorum) => {
                let attempt =
                    quorum.attempt_lock(request, nonce, policy, earlier_wait, cancel, deadline);
                let attempt = Box::pin(attempt).await?;
                if let Attempt::Ended(AcquireOutcome::Held(held))
                | Attempt::Waits(QueuePosition { held, .. }) = &attempt
                {
                    let named = |it: &HolderInfo| Holder::new(Vec::new(), it.holder.clone());
                    trace::note_holders(&Vec::from_iter(held.holders.iter().map(named)));
                }
                Ok(attempt)
            }
        }
    }

    /// A quorum does not store the trace of a grant.
    pub(crate) async fn traced_holders(
        &self,
        id: &LockId,
        most: u32,
        deadline: Instant,
    ) -> Result<Vec<(i64, Holder)>, Failure> {
        match self {
            Self::Main(store) => store.traced_holders(id, most, deadline).await,
            Self::Quorum(_) => Ok(Vec::new()),
        }
    }

    /// Subscribes to the wake-ups that the main store does not deliver.
    pub(crate) fn listen(
        &self,
        handle: impl Fn(WakeUp) + Clone + Send + Sync + 'static,
    ) -> Vec<AbortOnDropHandle<()>> {
        match self {
            Self::Main(_) => Vec::new(),
            Self::Quorum(quorum) => quorum.listen(handle),
        }
    }

    pub(crate) fn timeout(&self) -> Duration {
        match self {
            Self::Main(store) => store.timeout(),
            Self::Quorum(quorum) => quorum.timeout(),
        }
    }
}
