//! A lease belongs to the stream that renewed it last, however well each instance knows the Redis clock.

use super::*;
use crate::support::redis::{RedisServer, as_admin};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::time::sleep_until;

/// Makes an instance's estimate of the Redis clock this much too early.
const REPLY_DELAY: Duration = Duration::from_millis(20);
/// Several, because a handover that a busy machine stretches beyond the delay proves nothing.
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Returns a URL of `redis` on which requests pass immediately and replies are delayed.
fn with_slow_replies(redis: &RedisServer) -> String {
    let socket = redis.socket_path();
    let front = socket.with_extension("slow");
    let listener = UnixListener::bind(&front).unwrap();
    let name = |path: &std::path::Path| path.display().to_string();
    let url = redis.url().replace(&name(&socket), &name(&front));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = UnixStream::connect(&socket).await.unwrap();
            let (mut requests, mut to_client) = client.into_split();
            let (mut replies, mut to_server) = server.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_server).await });
            let (sender, mut delayed) = mpsc::channel(1000);
            tokio::spawn(async move {
                let mut buffer = vec![0; 65_536];
                while let Ok(length @ 1..) = replies.read(&mut buffer).await {
                    let due = tokio::time::Instant::now() + REPLY_DELAY;
                    let _ = sender.send((due, buffer[..length].to_vec())).await;
                }
            });
            tokio::spawn(async move {
                while let Some((due, bytes)) = delayed.recv().await {
                    sleep_until(due).await;
                    let _ = to_client.write_all(&bytes).await;
                }
            });
        }
    });
    url
}

async fn slow_instance(f: &Fixture) -> Service {
    let service = f.serve_at(&with_slow_replies(&f.redis), patient()).await;
    // Order is guaranteed up to 100 ms of clock error. The estimate uses the fastest reply, which startup may have delayed.
    let client = service.coordination().await;
    f.call(claim("done", "a")).await.claimed();
    f.call(complete("done", "a", b"")).await;
    for _ in 0..20 {
        // A replay comes from Redis on every backend.
        claim("done", "b")
            .send(client.clone())
            .await
            .unwrap()
            .replay();
    }
    service
}

async fn hand_over(old: &mut Stream, new: &mut Stream, lease: &LeaseRef) {
    old.call(keep_until_close(lease)).await.renewed();
    new.renew(lease).await;
}

async fn assert_owns(f: &Fixture, stream: &mut Stream, resource: &str) {
    f.force_release(resource, 0).await;
    let expected = (lock_ref(resource, "a"), LossReason::Forced);
    assert_eq!(stream.next_lost().await, expected);
}

#[behaviour(locks, single_node)]
async fn lock_loss_reaches_a_slow_instance(f: &mut Fixture) {
    let slow = slow_instance(f).await;
    let (mut old, mut new) = (open(&f.service).await, open(&slow).await);
    for name in NAMES {
        hand_over(&mut old, &mut new, &hold_lock(f, name).await).await;
        assert_owns(f, &mut new, name).await;
    }
}

#[behaviour(claims, single_node)]
async fn claim_loss_reaches_a_slow_instance(f: &mut Fixture) {
    let slow = slow_instance(f).await;
    let (mut old, mut new) = (open(&f.service).await, open(&slow).await);
    for name in NAMES {
        let request = ClaimRequest {
            lease: millis(100),
            ..claim(name, "a")
        };
        f.call(request).await.claimed();
        let lease = claim_ref(name, "a");
        hand_over(&mut old, &mut new, &lease).await;
        when_free(f, claim(name, "b")).await.claimed();
        assert_eq!(new.next_lost().await, (lease, LossReason::TakenOver));
    }
}

#[behaviour(claims, single_node)]
async fn old_stream_does_not_end_a_moved_claim(f: &mut Fixture) {
    let (first, slow) = (f.serve(patient()).await, slow_instance(f).await);
    let (mut old, mut new) = (open(&first).await, open(&slow).await);
    let unmoved = hold_claim(f, "unmoved").await;
    old.call(keep_until_close(&unmoved)).await.renewed();
    for name in NAMES {
        hand_over(&mut old, &mut new, &hold_claim(f, name).await).await;
    }
    old.finish().await.1.unwrap();
    // Stopping waits for the stream's cleanup.
    first.stop().await.unwrap();
    f.call(claim("unmoved", "b")).await.claimed();
    for name in NAMES {
        f.call(claim(name, "b")).await.in_flight();
    }
}

#[behaviour(locks)]
async fn renewal_long_after_a_batch(f: &mut Fixture) {
    let (mut old, mut new) = (open(&f.service).await, open(&f.service).await);
    let (lease, other) = (hold_lock(f, "r").await, hold_lock(f, "other").await);
    new.renew(&other).await;
    for _ in 0..10 {
        new.send(keep(&other)).await;
    }
    for _ in 0..10 {
        new.next().await;
    }
    // Outlasts the 30 ms for which a stream pauses after a batch, which cannot be observed.
    sleep(Duration::from_millis(300)).await;
    hand_over(&mut old, &mut new, &lease).await;
    assert_owns(f, &mut new, "r").await;
}

#[behaviour(locks, redis_locks, single_node)]
async fn delayed_renewal_does_not_take_the_lease(f: &mut Fixture) {
    let proxy = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let stalled = f.serve_at(&as_admin(&proxy.redis_url()), patient()).await;
    let (mut old, mut new) = (open(&stalled).await, open(&f.service).await);
    let lease = hold_lock(f, "r").await;
    old.renew(&lease).await;
    proxy.set(Mode::Hold).await;
    old.send(keep(&lease)).await;
    // Renewals that overlap by less than the clock error, at most 100 ms, have no defined order.
    sleep(Duration::from_millis(600)).await;
    new.renew(&lease).await;
    proxy.set(Mode::Pass).await;
    old.next().await.outcome.unwrap().renewed();
    assert_owns(f, &mut new, "r").await;
}
