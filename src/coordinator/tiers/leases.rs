//! Keep-alive operations across tiers. Both tiers record which stream owns a claim's lease, but the
//! ledger is authoritative because Redis may have missed the last renewal.

use super::Tiers;
use crate::domain::failure::Failure;
use crate::domain::lease::{LeaseName, RenewOutcome, Renewal};
use crate::store::{CacheSubscribers, LeaseStatus, StreamRequest};
use std::time::Instant;

impl Tiers {
    /// Waits, at most until `limit`, for an estimate of the Redis clock.
    pub(in crate::coordinator) async fn wait_for_clock(&self, limit: Instant) {
        let limit = match &self.ledger {
            Some(_) => self.redis_deadline(limit),
            None => limit,
        };
        self.store.wait_for_clock(limit).await;
    }

    /// The earliest and latest Redis time at `at`.
    pub(in crate::coordinator) fn time_interval(&self, at: Instant) -> (i64, i64) {
        self.store.time_interval(at)
    }

    /// Renews a lease and makes the stream its owner.
    pub(in crate::coordinator) async fn renew_for(
        &self,
        stream_request: StreamRequest,
        renewal: &Renewal,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        match renewal {
            Renewal::Lock(renewal) => {
                self.locks
                    .renew_lock(renewal, Some(stream_request), limit)
                    .await
            }
            // Boxed to keep the future small for lock renewals.
            Renewal::Claim(renewal) => {
                Box::pin(self.renew_claim(renewal, Some(stream_request), limit)).await
            }
        }
    }

    /// Detaches a lease from the stream, if attached, without ending it. Returns the time left.
    pub(in crate::coordinator) async fn detach(
        &self,
        stream_request: StreamRequest,
        lease: &LeaseName,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let (ledger, id, token) = match (&self.ledger, lease) {
            (_, LeaseName::Lock(id, token)) => {
                return self.locks.detach(stream_request, (id, token), limit).await;
            }
            (None, _) => return self.store.detach(stream_request, lease, limit).await,
            (Some(ledger), LeaseName::Claim(id, token)) => (ledger, id, token),
        };
        self.ensure_imported(ledger, id, limit).await?;
        let keeper = self.store.keeper(stream_request);
        let (outcome, record) = ledger.detach(id, token, &keeper, limit).await?;
        self.mirror(id, &record, CacheSubscribers::default()).await;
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
        lease: &LeaseName,
        limit: Instant,
    ) -> Result<LeaseStatus, Failure> {
        let (ledger, id, token) = match (&self.ledger, lease) {
            (_, LeaseName::Lock(id, token)) => {
                return self.locks.lease_status(stream, (id, token), limit).await;
            }
            (None, _) => return self.store.lease_status(stream, lease, limit).await,
            (Some(ledger), LeaseName::Claim(id, token)) => (ledger, id, token),
        };
        if self.store.seems_up() {
            let redis_deadline = self.redis_deadline(limit);
            match self.store.lease_status(stream, lease, redis_deadline).await {
                // Redis may have lost the entry or missed a renewal or takeover.
                Ok(LeaseStatus::Lost(_)) | Err(Failure::StoreUnavailable { .. }) => {}
                Ok(LeaseStatus::Kept { lease_left }) if lease_left.is_zero() => {}
                Ok(LeaseStatus::Elsewhere) => {
                    let limit = Instant::now() + ledger.timeout();
                    let stream = self.store.stream(stream);
                    if !ledger.is_kept_by(id, token, &stream, limit).await? {
                        return Ok(LeaseStatus::Elsewhere);
                    }
                }
                status => return status,
            }
        }
        let limit = Instant::now() + ledger.timeout();
        match ledger.lease_status(id, token, limit).await?.0 {
            Ok(lease_left) => Ok(LeaseStatus::Kept { lease_left }),
            Err(reason) => Ok(LeaseStatus::Lost(reason)),
        }
    }

    /// Ends a closed stream's lease, unless another stream now owns it.
    pub(in crate::coordinator) async fn end_lease(
        &self,
        stream: u64,
        lease: &LeaseName,
        limit: Instant,
    ) -> Result<(), Failure> {
        match (&self.ledger, lease) {
            (Some(ledger), LeaseName::Claim(id, token)) => {
                let stream = self.store.stream(stream);
                let record = ledger.end_lease(id, token, &stream, limit).await?;
                self.mirror(id, &record, CacheSubscribers::default()).await;
                Ok(())
            }
            (_, LeaseName::Lock(id, token)) => {
                self.locks.end_lease(stream, (id, token), limit).await
            }
            (None, _) => self.store.end_lease(stream, lease, limit).await,
        }
    }
}
