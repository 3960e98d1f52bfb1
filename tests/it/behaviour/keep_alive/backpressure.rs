//! Streams with many requests in flight.

use super::*;
use crate::support::service::client_with_window;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use tokio_stream::StreamExt as _;

#[behaviour(locks)]
async fn half_close_flushes_responses(f: &mut Fixture) {
    // More than can be in flight.
    const REQUESTS: i64 = 1200;
    let lease = hold_lock(f, "r").await;
    let renewal = keep(&lease);
    let requests = (1..=REQUESTS).map(move |request_id| KeepAliveRequest {
        request_id,
        ..renewal.clone()
    });
    let stream = f.client().keep_alive(tokio_stream::iter(requests)).await;
    let mut responses = stream.unwrap().into_inner();
    let mut ids = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        assert_eq!(response.lease_ref.as_ref(), Some(&lease));
        response.outcome.unwrap().renewed();
        ids.push(response.request_id);
    }
    ids.sort_unstable();
    assert!(ids.into_iter().eq(1..=REQUESTS));
}

#[behaviour(locks, redis_locks)]
async fn renewals_are_batched(f: &mut Fixture) {
    const TICKS: u64 = 250;
    let lease = hold_lock(f, "r").await;
    let mut stream = open(&f.service).await;
    let before = f.redis.reads().await;
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    for _ in 0..TICKS {
        ticks.tick().await;
        for _ in 0..4 {
            stream.send(keep(&lease)).await;
        }
    }
    for _ in 0..4 * TICKS {
        stream.next().await.outcome.unwrap().renewed();
    }
    let reads = f.redis.reads().await - before;
    assert!(reads < TICKS, "{reads}");
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_client_that_does_not_read() {
    const REQUESTS: i64 = 100_000;
    let f = Fixture::start(Backend::Redis).await;
    let lease = hold_lock(&f, "r").await;
    let sent = Arc::new(AtomicI64::new(0));
    let (counter, renewal) = (sent.clone(), keep(&lease));
    let requests = tokio_stream::iter(1..=REQUESTS).map(move |n| {
        counter.store(n, Ordering::Relaxed);
        renewal.clone()
    });
    let mut client = client_with_window(f.service.grpc, 16_384).await;
    let mut responses = client.keep_alive(requests).await.unwrap().into_inner();
    let blocked_at = plateau(1, async || sent.load(Ordering::Relaxed)).await;
    assert!(blocked_at < REQUESTS / 2, "{blocked_at}");

    open(&f.service).await.renew(&lease).await;
    // More than can be in flight, so the server must have resumed reading.
    for _ in 0..3000 {
        let response = timeout(BOUND, responses.message()).await.unwrap();
        response.unwrap().unwrap().outcome.unwrap().renewed();
    }
}

/// Many small unread DATA frames must not be mistaken for an attack.
#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_one_frame_per_request() {
    let f = Fixture::with(Backend::Redis, store_timeout(LONG)).await;
    let frame = framed_message(&keep(&hold_lock(&f, "r").await));
    let raw = Raw::to(&f.service).await;
    f.redis.stop_process();
    let burst = Sent::in_frames(std::iter::repeat_n(frame, 30_000));
    let (status, ()) = tokio::join!(raw.call("KeepAlive", &[], burst), async {
        sleep(Duration::from_secs(1)).await;
        f.redis.resume_process();
    });
    assert_eq!(status.code(), tonic::Code::Ok, "{status:?}");
}
