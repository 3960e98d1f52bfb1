//! A new ledger imports the claims that Redis already has.

use super::common::*;
use crate::support::requests::{proto_duration, renew_lock};
use crate::support::service::{http_status, patient};

/// More than one page of the import.
const COMPLETED: usize = 250;
const FREE: usize = 20;

async fn restart(f: Fixture, settings: Config) -> Fixture {
    f.service.stop().await.unwrap();
    Fixture::on(f.stores, settings).await
}

/// Leaves a claim in each state, and a lock. Returns a late completion of the forgotten claim.
async fn populate(f: &Fixture) -> CompleteRequest {
    let claim_and_abandon = async |request: ClaimRequest, effect| {
        let abandon = abandon(&request.key, "a", effect);
        let grant = f.call(request).await.expect_grant(FIRST);
        assert_eq!(f.call(abandon).await, Outcome::Abandoned);
        grant
    };
    for_keys("done", COMPLETED, async |key| f.charge(key).await).await;
    for_keys("free", FREE, async |key| {
        claim_and_abandon(claim(key, "a"), AbandonEffect::None).await
    })
    .await;
    f.call(long_claim("in flight")).await.claimed();
    let ended = f.call(long_claim("ended")).await.claimed();
    assert!(f.end_claim("ended", ended.fencing_token).await.ended);
    claim_and_abandon(claim("abandoned", "a"), AbandonEffect::None).await;
    claim_and_abandon(strict_claim("uncertain", "a"), AbandonEffect::Unknown).await;
    let forgotten = claim_and_abandon(claim("forgotten", "a"), AbandonEffect::Unknown).await;
    resolve(f, "forgotten", FORGET).await;

    let mut lock = acquire("lock", "a");
    lock.lease = proto_duration(HOUR);
    f.call(lock).await.acquired();
    CompleteRequest {
        receipt: forgotten.receipt,
        ..complete("forgotten", "a", b"late")
    }
}

async fn assert_states(client: &Coordination, late: &CompleteRequest) {
    client.call(claim("in flight", "b")).await.in_flight();
    client.call(renew_claim("in flight", "a")).await.renewed();
    client.call(claim("ended", "b")).await.in_flight();
    let ended = client.call(renew_claim("ended", "a")).await;
    assert_eq!(ended, Outcome::Lost(LossReason::Forced));
    let abandoned = client.call(claim("abandoned", "a")).await;
    assert_eq!(abandoned, Outcome::Lost(LossReason::Released));
    let uncertain = client.call(claim("uncertain", "b")).await;
    uncertain.expect_uncertain(1, "holder a", b"");
    let late = client.call(late.clone()).await;
    assert_eq!(late, Outcome::Lost(LossReason::Forced));
    for_keys("done", 10, async |key| client.assert_replay(key).await).await;
}

#[tokio::test]
async fn every_state_survives_redis() {
    let f = start_on(patient()).await;
    let late = populate(&f).await;
    f.service.stop().await.unwrap();

    let database = Database::create().await;
    let services = join_all([(); 2].map(|()| f.stores.serve(on_ledger(&database.url())))).await;
    let (one, other) = tokio::join!(services[0].coordination(), services[1].coordination());
    // Each free key is granted once, although both instances are still importing.
    for_keys("free", FREE, async |key| {
        let (b, c) = tokio::join!(one.call(claim(key, "b")), other.call(claim(key, "c")));
        let granted = [&b, &c].map(|outcome| matches!(outcome, Outcome::Claimed(_)));
        assert_ne!(granted[0], granted[1], "{key}: {b:?}, {c:?}");
    })
    .await;
    for client in [&one, &other] {
        assert_states(client, &late).await;
    }

    let sql = database.connect().await;
    wait_for_row(&sql, IMPORTED).await;
    let completed =
        "SELECT FROM claimlock.claims WHERE state = 'completed' AND response_body = 'done'";
    assert_eq!(count_rows(&sql, completed).await, COMPLETED);
    one.call(renew_lock("lock", "a")).await.renewed();
    one.call(acquire("lock", "b")).await.held();

    for client in [&one, &other] {
        flush(&f.stores.redis).await;
        assert_states(client, &late).await;
    }
    one.assert_replay(&format!("done-{}", COMPLETED - 1)).await;
    one.complete_done("in flight").await;
    let next = one.call(claim("abandoned", "b")).await;
    next.expect_grant(Grant {
        attempt: 2,
        ..FIRST
    });
}

cases! { rolling_update_waits_for_instances_without_ledger:
    redis(Backend::Redis),
    cluster(Backend::Cluster),
}

async fn rolling_update_waits_for_instances_without_ledger(backend: Backend) {
    let old = Fixture::with(backend, patient()).await;
    old.charge("before").await;
    eventually("the subscription", async || {
        let shards = old.redis.shards().map(|it| it.list("PUBSUB CHANNELS"));
        join_all(shards).await.concat().pop()
    })
    .await;

    let database = Database::create().await;
    let settings = with_timeout(&database.url(), 2 * SECOND);
    let new = Service::at(&old.redis.url(), settings).await;
    let sql = database.connect().await;
    Scrape::wait_for(&new, "claimlock_ledger_up", 1).await;
    let client = new.coordination().await;
    client
        .assert_unavailable(claim("during", "b"), UNAVAILABLE)
        .await;
    assert_eq!(http_status(new.http, "/readyz").await, Some(503));
    old.charge("during").await;

    old.service.stop().await.unwrap();
    wait_for_row(&sql, IMPORTED).await;
    assert_eq!(count_rows(&sql, "SELECT FROM claimlock.claims").await, 2);
    new.wait_until_ready().await;
    for key in ["before", "during"] {
        client.retry(claim(key, "b")).await.replay();
    }
}

#[tokio::test]
async fn work_done_with_ledger_disabled_is_kept() {
    let settings = on_ledger(&Database::create().await.url());
    let f = start_on(settings.clone()).await;
    f.call(leased(claim("k", "old"), MILLISECOND))
        .await
        .claimed();

    f.service.stop().await.unwrap();
    let cached = crate::support::redis::claim_redis_key("k");
    f.stores.redis.run(&format!("DEL {cached}")).await;
    let f = Fixture::on(f.stores, patient()).await;
    f.charge("k").await;
    restart(f, settings).await.assert_replay("k").await;
}

/// A new instance is ready before it has read that the import finished.
#[cfg(feature = "faults")]
#[tokio::test]
async fn early_calls_stop_waiting_for_redis() {
    let mut f = start_restartable().await;
    f.call(long_claim("held")).await.claimed();
    f.redis.kill();
    let directory = tempfile::tempdir().unwrap();
    let pause = directory.path().join("pause");
    let faults = faults(&format!("import.before-done=stand@{}", pause.display()));
    let flags = ["--ledger-url", ledger_url(&f), "--ledger-timeout=20s"];
    let server = Program::serve_with(&faults, &f.redis.url(), &flags).await;
    eventually("the pause", async || pause.exists().then_some(())).await;

    let client = server.coordination().await;
    let calls = async { tokio::join!(client.charge("new"), client.complete_done("held")) };
    let mut calls = std::pin::pin!(calls);
    let early = tokio::time::timeout(300 * MILLISECOND, &mut calls).await;
    assert!(early.is_err(), "served without checking Redis");
    std::fs::remove_file(pause).unwrap();
    calls.await;
}
