//! A set of locks held for the duration of a benchmark.

use std::sync::Arc;
use std::time::Duration;

use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Response;
use claimlock_client::proto::{
    AcquireLockRequest, AcquireLockResponse, ReleaseLockRequest, ReleaseLockResponse,
    acquire_lock_response, release_lock_response,
};
use claimlock_client::wire;

use super::load::Load;
use super::runner::{Round, Workload};
use super::stats::RoundError;
use super::{Bench, numbered};
use crate::Error;

/// Concurrency for acquiring and releasing the set.
const CALLERS: u32 = 64;
pub(super) const CONNECTIONS: u32 = 4;

/// Locks numbered from 0 to `count - 1`.
pub(super) struct HeldLocks {
    name: String,
    pub(super) tenant: String,
    pub(super) count: u64,
    lease: Duration,
}

struct Acquire(Arc<HeldLocks>);
struct Release(Arc<HeldLocks>);

impl HeldLocks {
    pub(super) async fn acquire(
        bench: &mut Bench,
        count: u64,
        lease: Duration,
    ) -> Result<Arc<Self>, Error> {
        let locks = Arc::new(Self {
            name: bench.name.clone(),
            tenant: bench.tenant.clone(),
            count,
            lease,
        });
        let acquire = Arc::new(Acquire(locks.clone()));
        bench
            .prepare(&acquire, &load(), count, "locks acquired")
            .await?;
        Ok(locks)
    }

    /// Ignores failures: the remaining leases expire.
    pub(super) async fn release(self: Arc<Self>, bench: &mut Bench) {
        let count = self.count;
        let release = Arc::new(Release(self));
        let _ = bench
            .prepare(&release, &load(), count, "locks released")
            .await;
    }

    pub(super) fn resource(&self, number: u64) -> String {
        numbered(&self.name, number)
    }

    /// The resource name is unique, so it doubles as the token.
    pub(super) fn token(&self, number: u64) -> String {
        self.resource(number)
    }
}

fn load() -> Load {
    Load {
        callers: CALLERS,
        ..Load::default()
    }
}

impl Workload for Acquire {
    fn begin(&self, round: &Round) -> Call {
        Call::AcquireLock(AcquireLockRequest {
            tenant: self.0.tenant.clone(),
            resource: self.0.resource(round.number),
            lock_token: self.0.token(round.number),
            lease: Some(wire(self.0.lease)),
            ..Default::default()
        })
    }

    fn on_response(&self, _: &Round, response: Response) -> Result<Option<Call>, RoundError> {
        match response {
            Response::AcquireLock(AcquireLockResponse {
                outcome: Some(acquire_lock_response::Outcome::Acquired(_)),
            }) => Ok(None),
            _ => Err(RoundError::Unexpected("no lock to AcquireLock")),
        }
    }
}

impl Workload for Release {
    fn begin(&self, round: &Round) -> Call {
        Call::ReleaseLock(ReleaseLockRequest {
            tenant: self.0.tenant.clone(),
            resource: self.0.resource(round.number),
            lock_token: self.0.token(round.number),
        })
    }

    fn on_response(&self, _: &Round, response: Response) -> Result<Option<Call>, RoundError> {
        match response {
            Response::ReleaseLock(ReleaseLockResponse {
                outcome: Some(release_lock_response::Outcome::Released(_)),
            }) => Ok(None),
            _ => Err(RoundError::Unexpected("lost to ReleaseLock")),
        }
    }
}
