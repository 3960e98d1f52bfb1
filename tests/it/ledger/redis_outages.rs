//! Streams, waiters and operators while the cache is down, and after it returns with stale entries.

use super::common::*;
use crate::support::stream::{Expect as _, Stream, claim_ref, keep, keep_until_close};

#[tokio::test]
async fn stream_renews_without_redis() {
    let mut f = start_restartable().await;
    f.call(claim("k", "a")).await.expect_grant(FIRST);
    let (mut stream, lease) = (Stream::open(&f.client()).await, claim_ref("k", "a"));
    stream.call(keep_until_close(&lease)).await.renewed();

    f.redis.kill();
    for _ in 0..2 {
        f.advance(LEASE * 2 / 3);
        let renewed = stream.call(keep(&lease)).await.renewed();
        Outcome::Renewed(renewed).expect_renewed(renewed.fencing_token, LEASE);
        let duplicate = f.call(claim("k", "b")).await;
        duplicate.expect_in_flight(1, "holder a", LEASE);
    }

    // The cached lease has expired.
    f.redis.restart().await;
    let duplicate = f.call(claim("k", "b")).await;
    duplicate.expect_in_flight(1, "holder a", LEASE);
    stream.call(keep(&lease)).await.renewed();
    drop(stream);
    f.poll_claim(claim("k", "b")).await.expect_grant(TAKEOVER);
}

#[tokio::test]
async fn stream_learns_of_uncached_takeover() {
    let mut f = start_restartable().await;
    f.call(claim("k", "a")).await.expect_grant(FIRST);
    let (mut stream, lease) = (Stream::open(&f.client()).await, claim_ref("k", "a"));
    stream.call(keep(&lease)).await.renewed();

    // The other instance exits before it can update the cache.
    let other = f.serve(Config::default()).await;
    f.redis.kill();
    f.advance(MINUTE);
    let client = other.coordination().await;
    client.call(claim("k", "b")).await.expect_grant(TAKEOVER);
    drop(other);
    f.redis.restart().await;
    assert_eq!(stream.next_lost().await, (lease, LossReason::TakenOver));
}

#[tokio::test]
async fn lease_attached_in_outage_ends_on_close() {
    let mut f = start_restartable().await;
    f.call(long_claim("k")).await.claimed();
    let (mut stream, lease) = (Stream::open(&f.client()).await, claim_ref("k", "a"));
    f.redis.kill();
    stream.call(keep_until_close(&lease)).await.renewed();

    // The poll after a new subscription uses Redis only if the last health check passed.
    Scrape::wait_for(&f.service, "claimlock_store_up", 0).await;
    f.redis.restart().await;
    Scrape::wait_for(&f.service, "claimlock_store_up", 1).await;
    let polls = r#"claimlock_store_duration_seconds_count{script="look_at_claim"}"#;
    let before = metric(&f.service, polls).await;
    f.redis.run("CLIENT KILL TYPE pubsub").await;
    wait_until_above(&f.service, polls, before).await;

    drop(stream);
    f.poll_claim(claim("k", "b")).await.claimed();
}

#[tokio::test]
async fn waiters_see_completions() {
    let mut f = start_restartable().await;
    for key in ["during", "after", "no waiter"] {
        f.call(long_claim(key)).await.claimed();
    }
    let wait = |key| tokio::spawn(waiting_claim(key, "b").send(f.client()));
    let (during, after) = (wait("during"), wait("after"));
    Scrape::wait_for(&f.service, "claimlock_waiters", 2).await;

    f.redis.kill();
    f.complete_done("no waiter").await;
    f.complete_done("during").await;
    during.await.unwrap().unwrap().replay();
    f.redis.restart().await;
    f.complete_done("after").await;
    after.await.unwrap().unwrap().replay();

    // The cache still has an hour's lease for this key.
    let replay = f.call(waiting_claim("no waiter", "b")).await.replay();
    assert_eq!(replay.response, Some(response(b"done")));
}

#[tokio::test]
async fn erasure_reaches_the_cache_later() {
    let mut f = start_restartable().await;
    for key in ["forgotten", "erased"] {
        f.call(claim(key, "a")).await.claimed();
        f.call(complete(key, "a", b"secret")).await;
    }
    // A replay repeats a cache write that timed out.
    eventually("both responses to be cached", async || {
        f.call(claim("forgotten", "b")).await.replay();
        f.call(claim("erased", "b")).await.replay();
        (f.keys_with(b"secret").await.len() == 2).then_some(())
    })
    .await;

    f.redis.kill();
    resolve(&f, "forgotten", FORGET).await;
    resolve(&f, "erased", ERASE).await;
    f.redis.restart().await;
    eventually("both responses to leave the cache", async || {
        f.keys_with(b"secret").await.is_empty().then_some(())
    })
    .await;
}

#[tokio::test]
async fn correction_overrides_stale_cache() {
    let mut f = start_restartable().await;
    f.charge("k").await;
    f.redis.kill();
    resolve(&f, "k", Resolution::Complete(response(b"corrected"))).await;
    f.redis.restart().await;
    let replay = f.call(claim("k", "b")).await;
    replay.expect_replay(Some(&response(b"corrected")), 1, RETENTION);
}

#[tokio::test]
async fn corrupt_cache_entry_is_repaired() {
    let f = start().await;
    f.charge("k").await;
    let key = crate::support::redis::claim_redis_key("k");
    for (command, value) in [("SET", "garbage"), ("SET", ""), ("LPUSH", "list")] {
        f.redis.delete(&key).await;
        f.redis.run(&format!("{command} {key} {value}")).await;
        // Until the import has finished, an unreadable entry fails the call.
        let call = async || claim("k", "b").send(f.client()).await.ok();
        let replay = eventually("an outcome", call).await.replay();
        assert_eq!(replay.response, Some(response(b"done")));
    }
    truncate(&connect(&f).await).await;
    f.assert_replay("k").await;
}
