//! A cache that responds but refuses writes.

use super::common::*;
use crate::support::service::health;
use tonic_health::pb::health_check_response::ServingStatus::{self, NotServing, Serving};

cases! { claims_continue:
    realtime_full("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", Serving),
    // No primary listens there, so the replica keeps its data.
    realtime_demoted("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE", NotServing),
}

async fn claims_continue(refuse: &str, accept: &str, expected: ServingStatus) {
    let f = start_with(Config::default()).await;
    f.call(long_claim("long")).await.claimed();
    f.charge("done").await;

    f.redis.run(refuse).await;
    f.assert_replay("done").await;
    f.complete_done("long").await;
    acquire("lock", "a").send(f.client()).await.unwrap_err();
    let channel = f.service.channel().await;
    eventually("the health of Redis", async || {
        (health(&channel, "redis").await == expected).then_some(())
    })
    .await;
    // Waiting for the cache would take a quarter of the store timeout.
    let start = Instant::now();
    f.charge("new").await;
    assert!(start.elapsed() < 200 * MILLISECOND, "{:?}", start.elapsed());
    f.assert_replay("new").await;

    f.redis.run(accept).await;
    f.poll_claim(claim("long", "b")).await.replay();
    f.retry(acquire("lock", "a")).await.acquired();
}
