//! Leases on the KeepAlive stream, with and without `end_on_close`.

use super::{HOUR, Proxied, acquire, begin, bounded, connect, take_over};
use crate::support::metrics::{Scrape, on_streams};
use crate::support::proxy::Mode;
use crate::support::redis::RedisOptions;
use crate::support::service::patient;
use crate::support::{BOUND, Backend, Fixture, Stores, eventually};
use claimlock_client::proto::ClaimState;
use claimlock_client::{Lock, LossReason};
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const DELAY: Duration = Duration::from_secs(5);

fn ends_on_close() -> Lock {
    let lock = Lock::new("disk").lease(HOUR);
    lock.lock_delay(DELAY).end_on_close(true)
}

async fn wait_for_ended_streams(t: &Proxied, count: f64) {
    eventually("the stream to end", async || {
        let scrape = Scrape::of(&t.fixture.service).await;
        let ended = scrape.names().into_iter().filter(|name| {
            name.starts_with("grpc_server_handled_total{") && name.contains("\"KeepAlive\"")
        });
        (ended.map(|name| scrape.value(name)).sum::<f64>() == count).then_some(())
    })
    .await;
}

/// No renewal is due, so only the loss of the stream can move the leases.
#[tokio::test]
async fn idle_leases_move_to_a_new_stream() {
    let t = Proxied::start().await;
    let leases = join_all((0..20).map(async |number: i32| {
        let name = number.to_string();
        let claim = begin(&t.client, &take_over(&name).lease(HOUR / 2)).await;
        (
            acquire(&t.client, &Lock::new(name).lease(HOUR / 2)).await,
            claim,
        )
    }));
    let leases = leases.await;
    for (mode, ended) in [(Mode::Cut, 1.0), (Mode::Strand, 2.0)] {
        on_streams(&t.fixture.service, 20, 20).await;
        t.proxy.set(mode).await;
        t.proxy.set(Mode::Pass).await;
        wait_for_ended_streams(&t, ended).await;
    }
    on_streams(&t.fixture.service, 20, 20).await;
    let t = t.restart().await;
    on_streams(&t.fixture.service, 20, 20).await;
    assert!(leases.iter().all(|(held, _)| held.loss().is_none()));
}

#[tokio::test]
async fn lease_survives_a_short_redis_outage() {
    let options = RedisOptions {
        appendonly: true,
        ..RedisOptions::default()
    };
    let mut f = Fixture::on(Stores::with(Backend::Redis, options).await, patient()).await;
    let lease = Duration::from_secs(10);
    let held = acquire(&connect(f.service.grpc), &Lock::new("disk").lease(lease)).await;
    on_streams(&f.service, 1, 0).await;
    f.redis.kill();
    // The first renewal is due after a third of the lease.
    sleep(lease * 2 / 5).await;
    f.redis.restart().await;
    sleep(lease * 7 / 10).await;
    assert_eq!(held.loss(), None);
}

#[tokio::test]
async fn holder_stops_before_the_next_starts() {
    join_all([Mode::Cut, Mode::BlackHole].map(async |mode| {
        let t = Proxied::start().await;
        let held = acquire(&t.client, &ends_on_close()).await;
        on_streams(&t.fixture.service, 1, 0).await;
        let disconnected = Instant::now();
        t.proxy.set(mode).await;
        let _next = bounded(acquire(&t.direct, &Lock::new("disk").wait(HOUR))).await;
        assert!(disconnected.elapsed() >= DELAY, "{mode:?}");
        let reason = held.loss().map(|loss| loss.reason);
        assert_eq!(reason, Some(LossReason::NotRenewed), "{mode:?}");
    }))
    .await;
}

#[tokio::test]
async fn reconnect_reports_the_ended_lease() {
    let t = Proxied::start().await;
    let held = acquire(&t.client, &ends_on_close().lock_delay(DELAY * 6)).await;
    on_streams(&t.fixture.service, 1, 0).await;
    t.proxy.set(Mode::Cut).await;
    on_streams(&t.fixture.service, 0, 0).await;
    t.proxy.set(Mode::Pass).await;
    assert_eq!(bounded(held.lost()).await.reason, LossReason::LeaseOver);
}

#[tokio::test]
async fn end_on_close_survives_a_restart() {
    let t = Proxied::start().await;
    let held = acquire(&t.direct, &ends_on_close()).await;
    on_streams(&t.fixture.service, 1, 0).await;
    let t = t.restart().await;
    on_streams(&t.fixture.service, 1, 0).await;
    assert_eq!(held.loss(), None);
    held.release().await.unwrap().unwrap();
}

#[tokio::test]
async fn detached_lock_outlives_the_stream() {
    let t = Proxied::start().await;
    let client = connect(t.fixture.service.grpc);
    let held = acquire(&client, &ends_on_close()).await;
    on_streams(&t.fixture.service, 1, 0).await;
    held.leave();
    client.finish(BOUND).await;
    on_streams(&t.fixture.service, 0, 0).await;
    drop(client);
    wait_for_ended_streams(&t, 1.0).await;
    // The drain waits for the closed stream's cleanup.
    let t = t.restart().await;
    let other = t.direct.acquire(&Lock::new("disk")).await.unwrap();
    assert!(matches!(other, claimlock_client::Acquisition::Held(held) if held.holders.len() == 1));
}

#[tokio::test]
async fn claim_resumes_unless_taken_over() {
    let t = Proxied::start().await;
    let mut claim = begin(&t.client, &take_over("k").lease(HOUR).end_on_close(true)).await;
    on_streams(&t.fixture.service, 0, 1).await;
    t.proxy.set(Mode::Cut).await;
    eventually("the lease to end", async || {
        let info = t.fixture.get_claim("k").await;
        info.filter(|info| info.state() == ClaimState::LeaseOver)
    })
    .await;
    assert_eq!(bounded(claim.lost()).await.reason, LossReason::NotRenewed);
    t.proxy.set(Mode::Pass).await;
    on_streams(&t.fixture.service, 0, 1).await;
    claim.complete(None, None).await.unwrap().unwrap();
}
