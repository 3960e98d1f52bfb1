//! The one interface to claims, whether they are in Redis or in the ledger. See the methods of
//! [`Tiers`] for what each operation does.

mod refusal;
mod uncertain;

use super::tiers::Tiers;
use crate::store::{LeaseStatus, LockStore, Store, StreamRequest};
use claimlock_domain::claim::{
    Abandon, AbandonOutcome, Claim, ClaimInfo, ClaimOutcome, Complete, CompleteOutcome, EndClaim,
    ListClaims, RenewClaim, Resolved,
};
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{LeaseName, RenewOutcome};
use claimlock_domain::name::ClaimId;
use claimlock_domain::page::Page;
use claimlock_domain::record::Record;
use claimlock_domain::token::{ClaimToken, Nonce};
use claimlock_domain::uncertain::{Change, IndexPage, IndexPosition, Inspected, OnExpiry};
use std::pin::Pin;
use std::time::{Duration, Instant};

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(super) enum ClaimStore {
    Redis(Store),
    Ledger(Tiers),
}

/// Boxes the ledger future out of line, so that it does not enlarge the future or stack frame of
/// the Redis-only path.
#[inline(never)]
pub(super) fn boxed<'a, T, F: Future<Output = T> + Send + 'a>(
    begin: impl FnOnce() -> F,
) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(begin())
}

/// Forwards methods that both stores have.
macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        pub(super) async fn $name(&self, $($argument: $type),*) -> Result<$output, Failure> {
            match self {
                Self::Redis(store) => store.$name($($argument),*).await,
                Self::Ledger(tiers) => boxed(|| tiers.$name($($argument),*)).await,
            }
        }
    )*};
}

/// The same for the keep-alive methods, which pass a lock's lease on to `locks`.
macro_rules! forward_lease {
    ($(fn $name:ident($stream:ty) -> $output:ty;)*) => {$(
        pub(super) async fn $name(
            &self,
            locks: &LockStore,
            stream: $stream,
            lease: &LeaseName,
            limit: Instant,
        ) -> Result<$output, Failure> {
            match (self, lease) {
                (_, LeaseName::Lock(id, token)) => locks.$name(stream, (id, token), limit).await,
                (Self::Redis(store), _) => store.$name(stream, lease, limit).await,
                (Self::Ledger(tiers), LeaseName::Claim(id, token)) => {
                    boxed(|| tiers.$name(stream, (id, token), limit)).await
                }
            }
        }
    )*};
}

impl ClaimStore {
    forward! {
        fn renew_claim(renewal: &RenewClaim, stream: Option<StreamRequest>, limit: Instant) -> RenewOutcome;
        fn complete(completion: &Complete, limit: Instant) -> CompleteOutcome;
        fn abandon(abandonment: &Abandon, limit: Instant) -> AbandonOutcome;
        fn undo_claim(id: &ClaimId, token: &ClaimToken, nonce: &Nonce, limit: Instant) -> ();
        fn watch_claim(id: &ClaimId, limit: Instant) -> Option<Duration>;
        fn highest_fencing_token(limit: Instant) -> i64;
        fn get_claim(id: &ClaimId, limit: Instant) -> Option<ClaimInfo>;
        fn list_claims(list: &ListClaims, limit: Instant) -> Page<ClaimInfo>;
        fn inspect_claim(id: &ClaimId, with_checkpoint: bool, limit: Instant) -> Option<Inspected>;
        fn end_claim(request: &EndClaim, limit: Instant) -> Resolved;
        fn read_index(start: IndexPosition, size: usize, on_expiry: Option<OnExpiry<'_>>, limit: Instant) -> IndexPage;
        fn is_indexed(limit: Instant) -> bool;
        fn build_index() -> Duration;
    }

    forward_lease! {
        fn detach(StreamRequest) -> RenewOutcome;
        fn lease_status(u64) -> LeaseStatus;
        fn end_lease(u64) -> ();
    }

    pub(super) async fn claim(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        subscribe: bool,
        limit: Instant,
    ) -> Result<ClaimOutcome, Failure> {
        match self {
            Self::Redis(store) if store.must_check_eviction() => {
                boxed(|| store.claim_unless_evictable(claim, nonce, subscribe, limit)).await
            }
            Self::Redis(store) => store.claim(claim, nonce, subscribe, limit).await,
            Self::Ledger(tiers) => boxed(|| tiers.claim(claim, nonce, subscribe, limit)).await,
        }
    }

    pub(super) async fn resolve_claim(
        &self,
        request: &Change,
        limit: Instant,
    ) -> Result<(Resolved, Option<Record>), Failure> {
        let request = &self.check_etag_suffix(request, limit).await?;
        match self {
            Self::Redis(store) => Ok((store.change_claim(request, limit).await?, None)),
            Self::Ledger(tiers) => boxed(|| tiers.resolve_claim(request, limit)).await,
        }
    }

    pub(super) async fn wait_for_clock(&self, limit: Instant) {
        match self {
            Self::Redis(store) => store.wait_for_clock(limit).await,
            Self::Ledger(tiers) => tiers.wait_for_clock(limit).await,
        }
    }

    pub(super) fn seems_up(&self) -> bool {
        self.tiers()
            .map_or_else(|| self.redis().seems_up(), Tiers::seem_up)
    }

    pub(super) fn timeout(&self) -> Duration {
        self.tiers()
            .map_or_else(|| self.redis().timeout(), Tiers::timeout)
    }

    pub(super) fn encryptor(&self) -> &Encryptor {
        self.redis().encryptor()
    }

    /// The store or the ledger's cache.
    pub(super) fn redis(&self) -> &Store {
        match self {
            Self::Redis(store) => store,
            Self::Ledger(tiers) => &tiers.store,
        }
    }

    /// `None` without a ledger.
    pub(super) fn tiers(&self) -> Option<&Tiers> {
        match self {
            Self::Redis(_) => None,
            Self::Ledger(tiers) => Some(tiers),
        }
    }
}
