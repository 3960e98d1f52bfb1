//! When a waiter is granted the lock, and when its wait ends.

use super::{LONG, TwoInstances, outcome, queue_length, turns, wait};
use crate::support::builders::*;
use crate::support::requests::{acquire, millis, release, to_millis};
use crate::support::{Backend, Outcome, behaviour};
use futures_util::future::join_all;
use std::time::Instant;

#[behaviour(locks)]
async fn realtime_granted_when_lock_frees(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    // Spread over a heartbeat interval, so that polling alone would be late for most.
    let lateness = async |cause: &str, time: u64| {
        let (r, time) = (&format!("{cause} {time}"), ms(time));
        let request = match (cause, acquire(r, "holder")) {
            ("lease", request) => request.lease(time),
            ("hold_at_least", request) => request.hold_at_least(time),
            (_, request) => request.lease(ms(250)).lock_delay(time - ms(250)),
        };
        let sent = Instant::now();
        f.call(request).await.acquired();
        let granted = Instant::now();
        if cause == "hold_at_least" {
            f.call(release(r, "holder")).await.released();
        }
        let grant = outcome(f.spawn(1, wait(r, "a"))).await.acquired();
        let waited = ms(to_millis(grant.waited));
        assert!(sent.elapsed() >= time, "{r}: too early");
        assert!(
            (time / 4..=sent.elapsed()).contains(&waited),
            "{r}: {waited:?}"
        );
        granted.elapsed().saturating_sub(time)
    };
    join_all(["lease", "hold_at_least", "lock_delay"].map(async |cause| {
        let times = [400, 550, 700, 850, 1000];
        let mut late = join_all(times.map(|time| lateness(cause, time))).await;
        late.sort_unstable();
        assert!(late[2] < ms(250) && late[4] < secs(1), "{cause}: {late:?}");
    }))
    .await;
}

#[behaviour(locks)]
async fn renewal_extends_the_wait(backend: Backend) {
    let mut f = TwoInstances::start(backend).await;
    let waiter = f.join(1, wait("r", "a")).await;
    f.call(renew_for("r", "holder", LONG * 2)).await.renewed();
    f.elapse(LONG).await;
    // One heartbeat, which polls the lock.
    tokio::time::sleep(ms(900)).await;
    assert_eq!(f.holders("r").await, ["holder holder"]);
    f.elapse(LONG).await;
    outcome(waiter).await.acquired();
    f.finish().await;
}

#[behaviour(locks)]
async fn timeout_returns_held(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let waiters = f.enqueue("r", 0..2).await;
    let sent = Instant::now();
    let held = f.call(wait("r", "short").wait(ms(300))).await.held();
    assert!((ms(300)..secs(5)).contains(&sent.elapsed()));
    assert_eq!(held.queue_length, 2, "excludes the caller");
    assert_eq!(held.holders[0].holder, "holder holder");
    assert!(to_millis(held.retry_after) > 0);
    assert_eq!(queue_length(&f, "r").await, 2);

    f.release("holder").await;
    turns(waiters).await;
    // The token is not spent, and a wait for a free lock takes no time.
    let grant = f.call(wait("r", "short")).await.acquired();
    assert_eq!((grant.waited, grant.already_held), (millis(0), false));
    let retried = outcome(f.spawn(1, wait("r", "short"))).await.acquired();
    assert!(retried.already_held);
    assert_eq!(retried.fencing_token, grant.fencing_token);
    f.finish().await;
}

#[behaviour(locks)]
async fn realtime_wait_fits_deadline(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    join_all([150, 400, 1200].map(async |time| {
        let (r, deadline) = (&time.to_string(), ms(time));
        f.call(wait(r, "holder")).await.acquired();
        let mut request = tonic::Request::new(wait(r, "a"));
        request.set_timeout(deadline);
        let sent = Instant::now();
        let response = f.client(1).acquire_lock(request).await.unwrap();
        let took = sent.elapsed();
        assert_eq!(Outcome::from(response.into_inner()).held().queue_length, 0);
        assert!((deadline * 6 / 10..=deadline).contains(&took), "{took:?}");
    }))
    .await;
    f.finish().await;
}
