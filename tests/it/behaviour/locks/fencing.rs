//! Fencing tokens increase over all acquisitions of a resource.

use super::{LEASE, RETENTION};
use crate::support::builders::*;
use crate::support::outcome::Request;
use crate::support::requests::{acquire, release, renew_lock, share};
use crate::support::service::patient;
use crate::support::{Fixture, Outcome, behaviour};
use claimlock_client::proto::{AcquireLockRequest, LossReason};

/// Acquires through a new instance, which has seen no fencing token.
async fn fence_elsewhere(f: &Fixture, request: AcquireLockRequest) -> i64 {
    let other = f.serve(patient()).await;
    let outcome = request.send(other.coordination().await).await.unwrap();
    outcome.acquired().fencing_token
}

async fn fence(f: &Fixture, request: AcquireLockRequest) -> i64 {
    let fence = f.call(request.lease(LEASE)).await.acquired().fencing_token;
    assert!((1..1 << 53).contains(&fence), "{fence}");
    fence
}

#[behaviour(locks, shared)]
async fn shared_holders(f: &mut Fixture) {
    let mut fences = Vec::new();
    for name in ["a", "b", "c"] {
        fences.push(fence(f, share("r", name, 0)).await);
    }
    assert_eq!(f.force_release("r", 0).await, 3);
    fences.push(fence(f, acquire("r", "d")).await);
    assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
}

#[behaviour(locks)]
async fn after_record_expiry(f: &mut Fixture) {
    let first = fence(f, acquire("r", "a")).await;
    f.call(release("r", "a")).await.released();
    f.elapse(RETENTION * 300).await;
    assert!(f.dump_locks().await.iter().all(|dump| dump.is_empty()));
    assert!(fence_elsewhere(f, acquire("r", "b")).await > first);
}

#[behaviour(locks)]
async fn after_data_loss(f: &mut Fixture) {
    let first = fence(f, acquire("r", "a")).await;
    f.sync_members().await;
    f.lose_data().await;
    assert!(fence_elsewhere(f, acquire("r", "b")).await > first);
    let renewal = f.call(renew_lock("r", "a")).await;
    assert_eq!(renewal, Outcome::Lost(LossReason::NotFound));
}

#[behaviour(locks)]
async fn after_backward_jump(f: &mut Fixture) {
    let first = fence(f, acquire("r", "a")).await;
    for server in f.lock_servers() {
        server.set_clock_offset(-3600.0);
    }
    f.call(release("r", "a")).await.released();
    assert!(fence_elsewhere(f, acquire("r", "b")).await > first);
}
