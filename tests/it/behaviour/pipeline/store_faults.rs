//! Redis faults while a stream has calls in flight.

use super::*;
use crate::support::redis::claim_redis_key;

#[behaviour(claims, redis_claims, single_node)]
async fn error_spares_the_rest_of_its_batch(f: &mut Fixture) {
    let pipe = open(f).await;
    let key = claim_redis_key("k150");
    f.redis.run(&format!("LPUSH {key} wrong-type")).await;
    let mut sent = send_claims(&pipe, "k", 300);
    let status = sent.remove(150).result().await.unwrap_err();
    assert_eq!(status.code(), Code::Internal, "{status}");
    assert_new_grants(sent).await;
    assert!(scripts_run(f).await < 150, "calls were not batched");
    f.evict(&key).await;
}

#[behaviour(claims, redis_claims)]
async fn script_flush_between_calls(f: &mut Fixture) {
    let pipe = open(f).await;
    let (mut connection, loads) = (f.connection(), f.redis.calls("script|load").await);
    f.redis.stop_process();
    let before = send_claims(&pipe, "before", 300);
    let mut flush = redis::cmd("SCRIPT");
    let flush = tokio::spawn(async move { flush.arg("FLUSH").exec_async(&mut connection).await });
    sleep(Duration::from_millis(50)).await;
    let after = send_claims(&pipe, "after", 300);
    f.redis.resume_process();
    flush.await.unwrap().unwrap();
    assert_new_grants(before).await;
    assert_new_grants(after).await;
    assert!(f.redis.calls("script|load").await > loads);
}

#[behaviour(claims, redis_claims)]
async fn stream_survives_an_outage(backend: Backend) {
    let f = Fixture::with(backend, store_timeout(Duration::from_millis(300))).await;
    let pipe = open(&f).await;
    f.redis.stop_process();
    for sent in send_claims(&pipe, "k", 300) {
        assert_eq!(
            error_details(&sent.result().await.unwrap_err()).reason,
            "STORE_UNAVAILABLE"
        );
    }
    f.redis.resume_process();
    eventually("a claim", async || {
        pipe.try_call(claim("k", "a")).await.ok()
    })
    .await;
    pipe.finish().await.unwrap();
    f.finish().await;
}
