//! Many waiters for one key, at two instances.

use super::*;
use futures_util::future::{join_all, select_all};
use std::sync::atomic::{AtomicBool, Ordering};

async fn script_calls(services: [&Service; 2], script: &str) -> f64 {
    let series = format!("claimlock_store_duration_seconds_count{{script=\"{script}\"}}");
    let scrapes = join_all(services.map(Scrape::of)).await;
    scrapes.iter().map(|scrape| scrape.value(&series)).sum()
}

#[behaviour(claims, multi_thread)]
async fn no_thundering_herd(f: &mut Fixture) {
    const WAITERS: u32 = 100;
    let other = f.serve(patient()).await;
    let services = [&f.service, &other];
    hold(f, "k").await;
    let mut waiters = Vec::new();
    for service in services {
        let client = service.coordination().await;
        for _ in 0..WAITERS / 2 {
            let request = waiting("k", &waiters.len().to_string());
            waiters.push(Waiter::start(client.clone(), request).0);
        }
        wait_for_waiters(service, WAITERS / 2).await;
    }
    let start = Instant::now();
    let claims = script_calls(services, "claim").await;
    let polls = script_calls(services, "watch_claim").await;

    check(f, abandon("k", "a", NONE), ABANDONED).await;
    let (first, _, others) = select_all(waiters).await;
    let granted = first.unwrap().unwrap().expect_grant(FIRST.attempt(2));
    sleep(POLL_INTERVAL * 3 / 2).await;
    assert!(!others.iter().any(JoinHandle::is_finished));
    let retries = script_calls(services, "claim").await - claims;
    assert!(retries <= 4.0, "{retries}");
    let polls = script_calls(services, "watch_claim").await - polls;
    assert!(
        polls <= 4.0 * start.elapsed().as_secs_f64() + 4.0,
        "{polls}"
    );

    let mut completion = complete("k", "", b"done");
    completion.claim_token = granted.claim_token;
    check(f, completion, completed(RETENTION)).await;
    for other in others {
        replay(b"done", 2, RETENTION).verify(Waiter(other).outcome().await);
    }
    let retries = script_calls(services, "claim").await - claims;
    assert!(retries <= f64::from(WAITERS + 8), "{retries}");
    join_all(services.map(|service| wait_for_waiters(service, 0))).await;
}

#[behaviour(claims, multi_thread)]
async fn each_waiter_gets_one_turn(f: &mut Fixture) {
    let other = f.serve(patient()).await;
    let clients = [f.client(), other.coordination().await];
    grant(f, claim("k", "a").lease(SECOND / 2)).await;
    let turns = (0..40).map(async |number: usize| {
        let (client, name) = (&clients[number % 2], number.to_string());
        let granted = waiting("k", &name).send(client.clone()).await.unwrap();
        check(f, abandon("k", &name, NONE), ABANDONED).await;
        granted.claimed().attempt
    });
    let mut attempts = join_all(turns).await;
    attempts.sort_unstable();
    assert_eq!(attempts, Vec::from_iter(2..42));
}

#[behaviour(claims, multi_thread)]
async fn stress_cancellation_leaves_nothing(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    let other = f.serve(patient()).await;
    let clients = [f.client(), other.coordination().await];
    let up_to = |millis: u64| Duration::from_micros(rand::random_range(0..millis * 1000));
    let is_done = AtomicBool::new(false);
    // Claims and abandons the key repeatedly, so that cancellations race with grants.
    let churn = async {
        for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let name = format!("holder-{number}");
            let outcome = f.call(claim("k", &name)).await;
            sleep(Duration::from_millis(3)).await;
            if matches!(outcome, Outcome::Claimed(_)) {
                check(&f, abandon("k", &name, NONE), ABANDONED).await;
            }
        }
    };
    let calls = (0..200).map(async |number: usize| {
        let name = number.to_string();
        sleep(up_to(300)).await;
        let request = waiting("k", &name).lease(8 * SECOND);
        let call = request.send(clients[number % 2].clone());
        let result = timeout(up_to(60), call).await.ok()?;
        result.unwrap().claimed();
        Some(check(&f, abandon("k", &name, NONE), ABANDONED).await)
    });
    let callers = async {
        assert!(join_all(calls).await.contains(&None), "none was cancelled");
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(churn, callers);

    // A response that was already sent counts as delivered, so this may have to wait for one lease.
    join_all([&f.service, &other].map(|service| wait_for_waiters(service, 0))).await;
    f.call(waiting("k", "next")).await.claimed();
    check(&f, complete("k", "next", b"done"), completed(RETENTION)).await;
    f.finish().await;
}
