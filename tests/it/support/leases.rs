//! Leases and waits that outlast any test, and polling for their effects.

use super::metrics::Scrape;
use super::outcome::Request;
use super::requests::{acquire, claim, proto_duration};
use super::stream::{claim_ref, lock_ref};
use super::{Fixture, Outcome, Stores, eventually};
use claimlock_client::proto::*;
use std::net::SocketAddr;
use std::time::Duration;

pub const LONG: Duration = Duration::from_secs(120);

pub fn long_claim(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        lease: proto_duration(LONG),
        ..claim(key, name)
    }
}

/// Waits for as long as a claim may.
pub fn waiting_claim(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        wait: proto_duration(Duration::from_secs(60)),
        ..long_claim(key, name)
    }
}

pub fn long_lock(resource: &str, name: &str) -> AcquireLockRequest {
    AcquireLockRequest {
        lease: proto_duration(LONG),
        ..acquire(resource, name)
    }
}

pub fn waiting_lock(resource: &str, name: &str) -> AcquireLockRequest {
    AcquireLockRequest {
        wait: proto_duration(LONG),
        ..long_lock(resource, name)
    }
}

/// Acquires a lock with the token `a`.
pub async fn hold_lock(f: &Fixture, resource: &str) -> LeaseRef {
    f.call(long_lock(resource, "a")).await.acquired();
    lock_ref(resource, "a")
}

/// Claims a key with the token `a`.
pub async fn hold_claim(f: &Fixture, key: &str) -> LeaseRef {
    f.call(long_claim(key, "a")).await.claimed();
    claim_ref(key, "a")
}

/// Repeats a request while the lock is held or the claim is in flight.
pub async fn when_free(f: &Fixture, request: impl Request + Clone) -> Outcome {
    eventually("the lease to end", async || {
        let outcome = f.call(request.clone()).await;
        (!matches!(outcome, Outcome::Held(_) | Outcome::InFlight(_))).then_some(outcome)
    })
    .await
}

pub async fn wait_for_queue(f: &Fixture, resource: &str, length: usize) {
    eventually(&format!("a queue of {length}"), async || {
        let lock = f.get_lock(resource).await.unwrap_or_default();
        (lock.queue_length as usize == length).then_some(())
    })
    .await;
    // Redis can reply to that lookup before it replies to the waiter, but not to a later one.
    f.get_lock(resource).await;
}

pub async fn wait_for_waiters(http: SocketAddr, count: usize) {
    eventually(&format!("{count} waiters"), async || {
        (Scrape::at(http).await.value("claimlock_waiters") == count as f64).then_some(())
    })
    .await;
}

/// Pauses every Redis process, including quorum members.
pub fn pause_redis(stores: &Stores) {
    stores.redis.stop_process();
    stores.members.iter().for_each(|one| one.stop_process());
}

pub fn resume_redis(stores: &Stores) {
    stores.redis.resume_process();
    stores.members.iter().for_each(|one| one.resume_process());
}

/// Waits until a counter has reached `minimum` and stopped growing, and returns its value.
pub async fn plateau<N: Copy + PartialOrd>(minimum: N, mut read: impl AsyncFnMut() -> N) -> N {
    let mut previous = read().await;
    eventually("a counter to stop growing", async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let value = read().await;
        (std::mem::replace(&mut previous, value) == value && value >= minimum).then_some(value)
    })
    .await
}
