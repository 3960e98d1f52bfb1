//! Locks that are held while a load runs.

use std::sync::Arc;
use std::time::Duration;

use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Answer;
use claimlock_client::proto::{
    AcquireLockRequest, AcquireLockResponse, ReleaseLockRequest, ReleaseLockResponse,
    acquire_lock_response, release_lock_response,
};
use claimlock_client::wire;

use super::load::Load;
use super::run::{Job, Round};
use super::stats::Problem;
use super::{Bench, numbered};
use crate::cli::Error;

/// How many calls acquire them, and release them, at a time, and over how many connections.
const CALLERS: u32 = 64;
pub(super) const CONNECTIONS: u32 = 4;

/// The locks, by their numbers, which count from 0.
pub(super) struct Held {
    name: String,
    pub(super) tenant: String,
    pub(super) count: u64,
    lease: Duration,
}

/// Acquires each.
struct Acquire(Arc<Held>);
/// Releases each.
struct Release(Arc<Held>);

impl Held {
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

    /// What cannot be released ends with its lease.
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

    /// The name will do: nobody else has it.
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

impl Job for Acquire {
    fn begin(&self, round: &Round) -> Call {
        Call::AcquireLock(AcquireLockRequest {
            tenant: self.0.tenant.clone(),
            resource: self.0.resource(round.number),
            lock_token: self.0.token(round.number),
            lease: Some(wire(self.0.lease)),
            ..Default::default()
        })
    }

    fn hear(&self, _: &Round, answer: Answer) -> Result<Option<Call>, Problem> {
        match answer {
            Answer::AcquireLock(AcquireLockResponse {
                outcome: Some(acquire_lock_response::Outcome::Acquired(_)),
            }) => Ok(None),
            _ => Err(Problem::Unexpected("no lock to AcquireLock")),
        }
    }
}

impl Job for Release {
    fn begin(&self, round: &Round) -> Call {
        Call::ReleaseLock(ReleaseLockRequest {
            tenant: self.0.tenant.clone(),
            resource: self.0.resource(round.number),
            lock_token: self.0.token(round.number),
        })
    }

    fn hear(&self, _: &Round, answer: Answer) -> Result<Option<Call>, Problem> {
        match answer {
            Answer::ReleaseLock(ReleaseLockResponse {
                outcome: Some(release_lock_response::Outcome::Released(_)),
            }) => Ok(None),
            _ => Err(Problem::Unexpected("lost to ReleaseLock")),
        }
    }
}
