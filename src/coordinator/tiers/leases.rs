//! Keep-alive operations across tiers. Both tiers record which stream owns a claim's lease, but the
//! ledger is authoritative because Redis may have missed the last renewal.

use super::Tiers;
use crate::ledger::Ledger;
use crate::store::{CacheSubscribers, LeaseStatus, StreamRequest};
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{LeaseName, RenewOutcome};
use claimlock_domain::name::ClaimId;
use claimlock_domain::token::ClaimToken;
use std::time::Instant;

impl Tiers {
    /// Waits, at most until `limit`, for an estimate of the Redis clock.
    pub(in crate::coordinator) async fn wait_for_clock(&self, limit: Instant) {
        if self.is_imported() {
            self.store.wait_for_clock(self.redis_deadline(limit)).await;
        } else {
            Box::pin(self.while_importing(self.store.wait_for_clock(limit))).await;
        }
    }

    /// Detaches a lease from the stream, if attached, without ending it. Returns the time left.
    pub(in crate::coordinator) async fn detach(
        &self,
        stream_request: StreamRequest,
        (id, token): (&ClaimId, &ClaimToken),
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let lease = &LeaseName::Claim(id.clone(), token.clone());
        let keeper = &self.store.keeper(stream_request);
        let call = |ledger: Ledger| async move { ledger.detach(id, token, keeper, limit).await };
        let (outcome, record) = self.on_guarded_ledger(id, true, limit, call).await?;
        self.publish(id, record, CacheSubscribers::default()).await;
        if self.store.seems_up()
            && let Err(failure) = self
                .store
                .detach(stream_request, lease, self.redis_deadline(limit))
                .await
        {
            tracing::debug!(?failure, "failed to detach a lease from its stream");
        }
        Ok(outcome)
    }

    /// Reads a lease's status without changing it.
    pub(in crate::coordinator) async fn lease_status(
        &self,
        stream: u64,
        (id, token): (&ClaimId, &ClaimToken),
        limit: Instant,
    ) -> Result<LeaseStatus, Failure> {
        let lease = &LeaseName::Claim(id.clone(), token.clone());
        if self.store.seems_up() {
            let redis_deadline = self.redis_deadline(limit);
            match self.store.lease_status(stream, lease, redis_deadline).await {
                // Redis may have lost the entry or missed a renewal or takeover.
                Ok(LeaseStatus::Lost(_)) | Err(Failure::StoreUnavailable { .. }) => {}
                Ok(LeaseStatus::Kept { lease_left }) if lease_left.is_zero() => {}
                Ok(LeaseStatus::Elsewhere) => {
                    let limit = Instant::now() + self.ledger.timeout();
                    let stream = self.store.stream(stream);
                    if !self.ledger.is_kept_by(id, token, &stream, limit).await? {
                        return Ok(LeaseStatus::Elsewhere);
                    }
                }
                status => return status,
            }
        }
        let limit = Instant::now() + self.ledger.timeout();
        let call = |ledger: Ledger| async move { ledger.lease_status(id, token, limit).await };
        match self.on_guarded_ledger(id, true, limit, call).await?.0 {
            Ok(lease_left) => Ok(LeaseStatus::Kept { lease_left }),
            Err(reason) => Ok(LeaseStatus::Lost(reason)),
        }
    }

    /// Ends a closed stream's lease, unless another stream now owns it.
    pub(in crate::coordinator) async fn end_lease(
        &self,
        stream: u64,
        (id, token): (&ClaimId, &ClaimToken),
        limit: Instant,
    ) -> Result<(), Failure> {
        let stream = &self.store.stream(stream);
        let call = |ledger: Ledger| async move { ledger.end_lease(id, token, stream, limit).await };
        let record = self.on_guarded_ledger(id, true, limit, call).await?;
        self.publish(id, record, CacheSubscribers::default()).await;
        Ok(())
    }
}
