//! Claims that wait for an in-flight claim to end.

mod faults;
mod many;

use super::*;
use crate::support::failures::error_details;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::service::{Coordination, Service, settle};
use crate::support::{BOUND, eventually};
use std::time::Instant;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

/// Longer than [`BOUND`], so a waiter that is never woken fails its test.
const WAIT: Duration = MINUTE;
/// The shortest interval at which an instance polls a key that has waiters.
const POLL_INTERVAL: Duration = Duration::from_millis(800);

fn waiting(key: &str, name: &str) -> ClaimRequest {
    claim(key, name).wait(WAIT)
}

/// Holds a key with a lease that does not expire during the test.
async fn hold(f: &Fixture, key: &str) -> Claimed {
    grant(f, claim(key, "a").lease(HOUR)).await
}

/// A Claim call in the background.
struct Waiter(JoinHandle<Result<Outcome, Status>>);

impl Waiter {
    fn start(client: Coordination, request: ClaimRequest) -> Self {
        Self(tokio::spawn(request.send(client)))
    }

    /// Returns once the call waits. No other call may be leaving the instance's waiters.
    async fn at(service: &Service, request: ClaimRequest) -> Self {
        let before = Scrape::of(service).await.value("claimlock_waiters");
        let waiter = Self::start(service.coordination().await, request);
        wait_for_waiters(service, before as u32 + 1).await;
        waiter
    }

    async fn result(self) -> Result<Outcome, Status> {
        timeout(BOUND, self.0).await.expect("never woken").unwrap()
    }

    async fn outcome(self) -> Outcome {
        self.result().await.unwrap()
    }
}

async fn wait_for_waiters(service: &Service, count: u32) {
    Scrape::wait_for(service, "claimlock_waiters", count).await;
}

/// A response before the first poll can only come from a notification or from the lease timer.
#[behaviour(claims)]
async fn realtime_woken_before_first_poll(f: &mut Fixture) {
    let other = f.serve(patient()).await;
    hold(f, "k").await;
    let start = Instant::now();
    let remote = Waiter::at(&other, waiting("k", "b")).await;
    let local = Waiter::at(&f.service, waiting("k", "c")).await;
    check(f, complete("k", "a", b"done"), completed(RETENTION)).await;
    for waiter in [remote, local] {
        replay(b"done", 1, RETENTION).verify(waiter.outcome().await);
    }
    assert!(start.elapsed() < POLL_INTERVAL, "{:?}", start.elapsed());

    let (start, lease) = (Instant::now(), SECOND / 5);
    grant(f, claim("lax", "a").lease(lease)).await;
    grant(f, strict_claim("strict", "a").lease(lease)).await;
    let strict = Waiter::start(other.coordination().await, waiting("strict", "b"));
    check(f, waiting("lax", "b"), TAKEOVER).await;
    assert!(start.elapsed() >= lease);
    uncertain(1, "a", b"").verify(strict.outcome().await);
    assert!(start.elapsed() < POLL_INTERVAL, "{:?}", start.elapsed());
}

/// The lease expires just after the first poll, and long before the second.
#[behaviour(claims)]
async fn realtime_poll_keeps_lease_timer(f: &mut Fixture) {
    let (start, lease) = (Instant::now(), Duration::from_millis(1050));
    grant(f, claim("k", "a").lease(lease)).await;
    let granted = Instant::now();
    check(f, waiting("k", "b"), TAKEOVER).await;
    assert!(start.elapsed() >= lease);
    let waited = granted.elapsed();
    assert!(waited < lease + SECOND / 2, "{waited:?}");
}

#[behaviour(claims)]
async fn woken_by_abandon(f: &mut Fixture) {
    let other = f.serve(patient()).await;
    for (request, effect, expected) in [
        (claim("1", "a"), NONE, Some(FIRST.attempt(2))),
        (strict_claim("2", "a"), NONE, Some(FIRST.attempt(2))),
        (claim("3", "a"), UNKNOWN, Some(TAKEOVER)),
        (strict_claim("4", "a"), UNKNOWN, None),
    ] {
        let key = &request.key.clone();
        grant(f, request.lease(HOUR)).await;
        let waiter = Waiter::at(&other, waiting(key, "b")).await;
        check(f, abandon(key, "a", effect), ABANDONED).await;
        match expected {
            Some(granted) => granted.verify(waiter.outcome().await),
            None => uncertain(1, "a", b"").verify(waiter.outcome().await),
        }
    }
    wait_for_waiters(&other, 0).await;
}

#[behaviour(claims)]
async fn renewal_prolongs_wait(f: &mut Fixture) {
    // The waiter's timer fires after 300 ms, but the lease cannot expire while the clock is frozen.
    f.freeze();
    grant(f, claim("k", "a").lease(SECOND * 3 / 10)).await;
    let waiter = Waiter::at(&f.service, waiting("k", "b")).await;
    f.call(renew_claim("k", "a").lease(SECOND)).await.renewed();
    f.advance(SECOND / 2);
    sleep(SECOND / 2).await;
    assert!(!waiter.0.is_finished());
    f.advance(SECOND);
    TAKEOVER.verify(waiter.outcome().await);
}

#[behaviour(claims, redis_claims, single_node)]
async fn woken_by_undelivered_grant(f: &mut Fixture) {
    let proxy = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let delayed = f.serve_at(&proxy.redis_url(), patient()).await;
    proxy.set(Mode::HoldReplies).await;
    let request = claim("k", "a").lease(HOUR);
    let cancelled = Waiter::start(delayed.coordination().await, request);
    eventually("the grant", async || f.get_claim("k").await).await;
    let waiter = Waiter::at(&f.service, waiting("k", "b")).await;
    cancelled.0.abort();
    settle(&delayed.channel().await).await;
    proxy.set(Mode::Pass).await;
    FIRST.verify(waiter.outcome().await);
}

#[behaviour(claims)]
async fn only_in_flight_waits(f: &mut Fixture) {
    hold(f, "k").await;
    check(f, abandon("k", "spent", NONE), LOST_TAKEN_OVER).await;
    let start = Instant::now();
    check(f, waiting("k", "b").operation("other"), mismatch()).await;
    check(f, waiting("k", "a"), FIRST.held().lease(HOUR)).await;
    check(f, waiting("k", "spent"), LOST_TAKEN_OVER).await;
    grant(f, waiting("free", "a")).await;
    assert!(start.elapsed() < WAIT / 4);
}

/// Polling cannot detect this, because the claim stays in flight.
#[behaviour(claims)]
async fn woken_when_own_token_is_spent(f: &mut Fixture) {
    let other = f.serve(patient()).await;
    hold(f, "k").await;
    let spent = Waiter::at(&other, waiting("k", "b")).await;
    let remaining = Waiter::at(&other, waiting("k", "c")).await;
    check(f, abandon("k", "b", NONE), LOST_TAKEN_OVER).await;
    assert_eq!(spent.outcome().await, LOST_TAKEN_OVER);
    wait_for_waiters(&other, 1).await;
    check(f, complete("k", "a", b"done"), completed(RETENTION)).await;
    remaining.outcome().await.replay();
    wait_for_waiters(&other, 0).await;
}

#[behaviour(claims)]
async fn timeout_returns_current_lease(f: &mut Fixture) {
    hold(f, "k").await;
    let (start, wait) = (Instant::now(), SECOND);
    check(
        f,
        claim("k", "b").wait(wait),
        in_flight(1, "a", HOUR - wait),
    )
    .await;
    assert!(start.elapsed() >= wait);
    wait_for_waiters(&f.service, 0).await;
}

#[behaviour(claims)]
async fn realtime_returns_before_deadline(f: &mut Fixture) {
    hold(f, "k").await;
    let call = async |deadline: Duration| {
        let mut request = tonic::Request::new(waiting("k", "b"));
        request.set_timeout(deadline);
        let start = Instant::now();
        let response = f.client().claim(request).await.unwrap();
        Outcome::from(response.into_inner()).in_flight();
        assert!(start.elapsed() >= deadline / 2, "{:?}", start.elapsed());
    };
    tokio::join!(call(SECOND), call(SECOND * 3 / 10));
}

#[behaviour(claims)]
async fn drain_redirects_waiters(f: &mut Fixture) {
    let settings = Config {
        drain_grace: WAIT,
        ..patient()
    };
    let draining = f.serve(settings).await;
    hold(f, "k").await;
    let waiter = Waiter::at(&draining, waiting("k", "b")).await;
    timeout(WAIT / 4, draining.stop()).await.unwrap().unwrap();
    let error = error_details(&waiter.result().await.unwrap_err());
    assert_eq!(
        (error.code, &*error.reason),
        (Code::Unavailable, "DRAINING")
    );
    assert!(error.retry_after.is_some());

    let retry = Waiter::at(&f.service, waiting("k", "b")).await;
    check(f, complete("k", "a", b"done"), completed(RETENTION)).await;
    retry.outcome().await.replay();
}
