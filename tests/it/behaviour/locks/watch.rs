//! WatchLock.

use crate::support::builders::*;
use crate::support::calls::watch_lock;
use crate::support::failures::error_details;
use crate::support::metrics::Scrape;
use crate::support::requests::{acquire, release, share};
use crate::support::{Backend, Fixture, behaviour, eventually};
use futures_util::future::{join_all, select_all};
use std::time::{Duration, Instant};

const READS: &str = "claimlock_store_duration_seconds_count{script=\"watch_lock\"}";

async fn watch(f: &Fixture, known: i64, wait: Duration) -> i64 {
    f.watch_lock("r", known, wait).await.unwrap()
}

#[behaviour(locks)]
async fn reports_each_change(f: &mut Fixture) {
    let started = Instant::now();
    for wait in [ms(0), ms(1), ms(300)] {
        assert_eq!(watch(f, 0, wait).await, 0);
    }
    assert!(started.elapsed() > ms(300));
    let (seen, grant) = tokio::join!(watch(f, 0, secs(60)), f.call(acquire("r", "a")));
    assert_eq!(seen, grant.acquired().fencing_token);
    assert_eq!(watch(f, i64::MAX, secs(60)).await, seen);
    f.call(release("r", "a")).await.released();

    // The poller's latest read shows "a", but it began before the next request.
    let next = f.call(acquire("r", "b").lock_delay(secs(60))).await;
    let next = next.acquired().fencing_token;
    assert_eq!(watch(f, next, ms(300)).await, next);
    f.elapse(secs(31)).await;
    assert_eq!(watch(f, next, secs(60)).await, 0);
    assert!(started.elapsed() < secs(50));
}

#[tokio::test]
async fn shared_holder_is_no_leader() {
    let f = Fixture::start(Backend::Redis).await;
    f.call(share("r", "a", 1)).await.acquired();
    assert_eq!(watch(&f, 0, ms(0)).await, 0);
}

#[tokio::test]
async fn watchers_share_one_poller() {
    let f = Fixture::start(Backend::Redis).await;
    let fence = f.call(acquire("r", "a")).await.acquired().fencing_token;
    let reads = async || Scrape::of(&f.service).await.value(READS);
    let release = async {
        eventually("three polls", async || (reads().await >= 3.0).then_some(())).await;
        f.call(release("r", "a")).await
    };
    let watchers = join_all((0..100).map(|_| watch(&f, fence, secs(60))));
    assert_eq!(tokio::join!(watchers, release).0, [0; 100]);
    assert!(reads().await < 50.0);
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_watched_resources_are_limited() {
    let f = Fixture::start(Backend::Redis).await;
    let clients = join_all((0..11).map(|_| f.service.coordination())).await;
    let watchers = (0..1001).map(|n| {
        let (mut client, request) = (
            clients[n % 11].clone(),
            watch_lock(&n.to_string(), 0, secs(60)),
        );
        Box::pin(async move { client.watch_lock(request).await })
    });
    let (rejected, _, admitted) = select_all(watchers).await;
    assert_eq!(
        error_details(&rejected.unwrap_err()).reason,
        "QUOTA_EXCEEDED"
    );
    let mut of_other_tenant = watch_lock("r", 0, ms(1));
    of_other_tenant.tenant = "other".to_owned();
    f.client().watch_lock(of_other_tenant).await.unwrap();
    drop(admitted);
    eventually("the pollers to end", async || {
        f.watch_lock("r", 0, ms(1)).await.ok()
    })
    .await;
}
