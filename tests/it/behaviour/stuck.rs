//! The ages that reveal a stuck holder. `docs/stuck_holder.rs` tests the alerts and the runbook.

use crate::support::builders::*;
use crate::support::metrics::{OLDEST_CLAIM, STALLED_LOCK, Scrape};
use crate::support::requests::*;
use crate::support::service::{Service, patient};
use crate::support::stream::{Stream, claim_ref};
use crate::support::{Fixture, behaviour, eventually};
use claimlock_client::proto::*;
use futures_util::future::join_all;
use std::time::Instant;

const LONGEST_WAIT: &str = "claimlock_lock_longest_wait_seconds";

#[behaviour(claims)]
async fn claim_is_reported_until_it_ends_elsewhere(f: &mut Fixture) {
    let [unary, streamed, unrenewed] = &join_all([(); 3].map(|()| f.serve(patient()))).await[..]
    else {
        unreachable!()
    };
    let granted = f.call(claim("unary", "a").lease(secs(60))).await.claimed();
    f.call(claim("streamed", "a").lease(secs(60))).await;
    let request = claim("unrenewed", "a").lease(secs(3600));
    unrenewed.coordination().await.claim(request).await.unwrap();
    // Longer than any wait below, so the age cannot come from the instances' own clocks.
    f.elapse(secs(50)).await;
    let mut client = unary.coordination().await;
    client.renew_claim(renew_claim("unary", "a")).await.unwrap();
    let mut stream = Stream::open(&streamed.coordination().await).await;
    stream.renew(&claim_ref("streamed", "a")).await;

    for service in [unary, streamed, unrenewed] {
        let age = Scrape::nonzero(service, OLDEST_CLAIM).await;
        let age = age.value(OLDEST_CLAIM);
        assert!((50.0..200.0).contains(&age), "{age}");
    }
    for (tenant, expected) in [("default", &["unary"][..]), ("other", &[])] {
        let request = ListClaimsRequest {
            page_token: "oldest".to_owned(),
            ..ListClaimsRequest::default().tenant(tenant)
        };
        let page = unary.admin().await.list_claims(request).await.unwrap();
        let keys = page.get_ref().claims.iter().map(|claim| &claim.key);
        assert_eq!(Vec::from_iter(keys), expected);
    }

    assert!(f.end_claim("unary", granted.fencing_token).await.ended);
    f.call(abandon("streamed", "a", AbandonEffect::None)).await;
    f.call(complete("unrenewed", "a", b"done")).await;
    for service in [unary, streamed, unrenewed] {
        Scrape::wait_for(service, OLDEST_CLAIM, 0).await;
    }
}

async fn wait_on(service: &Service, mut request: AcquireLockRequest, monitor_wait: bool) {
    request.monitor_wait = Some(monitor_wait);
    let mut client = service.coordination().await;
    tokio::spawn(async move { client.acquire_lock(request.wait(secs(600))).await });
}

#[behaviour(locks)]
async fn wait_survives_a_move_and_a_new_holder_is_progress(f: &mut Fixture) {
    let (control, next) = (f.serve(patient()).await, f.serve(patient()).await);
    let lock = |name| acquire("r", name).lease(secs(50));
    let queued = async |length| {
        let is_queued = async || (f.get_lock("r").await?.queue_length == length).then_some(());
        eventually("the waiters", is_queued).await;
    };
    f.call(lock("a")).await.acquired();
    wait_on(&control, lock("standby"), false).await;
    queued(1).await;
    wait_on(&f.service, lock("b"), true).await;
    queued(2).await;
    wait_on(&control, lock("throttle").hold_at_least(secs(1)), true).await;
    queued(3).await;
    eventually("a stalled lock", async || {
        let scrape = Scrape::of(&f.service).await;
        (scrape.value(LONGEST_WAIT) >= 3.0 && scrape.value(STALLED_LOCK) >= 3.0).then_some(())
    })
    .await;

    let moved = Instant::now();
    f.call(release("r", "a")).await.released();
    wait_on(&next, lock("b"), true).await;
    let scrape = Scrape::nonzero(&next, STALLED_LOCK).await;
    let [waited, stalled] = [LONGEST_WAIT, STALLED_LOCK].map(|name| scrape.value(name));
    assert!(stalled <= moved.elapsed().as_secs_f64(), "{stalled}");
    assert!(waited >= stalled + 2.0, "{waited} {stalled}");
    let scrape = Scrape::of(&control).await;
    let ages = [LONGEST_WAIT, STALLED_LOCK].map(|name| scrape.value(name));
    assert_eq!(ages, [0.0; 2]);
}
