//! Waits that are cancelled at random moments leave nothing behind.

use super::{TwoInstances, outcome, queue_length, wait, wait_for_queue};
use crate::support::builders::*;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::requests::{acquire, release};
use crate::support::{Backend, behaviour};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use std::time::{Duration, Instant};

const LEASE: Duration = ms(600);

#[behaviour(locks, multi_thread)]
async fn while_joining(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let cancel = async |n: usize| {
        let call = wait("r", &n.to_string()).send(f.client(n));
        let result = tokio::time::timeout(ms(100).mul_f64(rand::random()), call).await;
        assert!(result.is_err(), "{result:?}");
    };
    let calls = futures_util::stream::iter(0..200);
    calls.for_each_concurrent(20, cancel).await;
    wait_for_queue(&f, "r", 0).await;

    let script = match backend {
        Backend::Quorum => "quorum_undo",
        _ => "undo_lock",
    };
    let series = format!("claimlock_store_duration_seconds_count{{script=\"{script}\"}}");
    assert!(Scrape::of(&f.service).await.value(&series) > 0.0);
    f.release("holder").await;
    f.call(wait("r", "next")).await.acquired();
    assert_eq!(queue_length(&f, "r").await, 0);
    f.finish().await;
}

/// Cancels the first waiter at about the time of its grant. Returns how long the second waited.
async fn race(f: &TwoInstances, r: &str) -> Duration {
    f.call(acquire(r, "holder")).await.acquired();
    let cancelled = f.join(1, wait(r, "cancelled").lease(LEASE)).await;
    let next = f.join(1, wait(r, "next")).await;
    let started = Instant::now();
    let (released, ()) = tokio::join!(f.call(release(r, "holder")), async {
        tokio::time::sleep(ms(6).mul_f64(rand::random())).await;
        cancelled.abort();
    });
    released.released();
    outcome(next).await.acquired();
    started.elapsed()
}

#[behaviour(locks, multi_thread)]
async fn stress_while_being_granted(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let mut waits = Vec::new();
    for round in 0..20 {
        let races = (0..10).map(async |lock| race(&f, &format!("{round} {lock}")).await);
        waits.extend(join_all(races).await);
    }
    // A grant that was already delivered stays until its lease expires.
    assert!(waits.iter().any(|time| *time < LEASE / 2), "{waits:?}");
    assert!(
        waits.iter().all(|time| *time < LEASE + secs(1)),
        "{waits:?}"
    );
    f.finish().await;
}
