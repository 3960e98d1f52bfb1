//! Waiting through lost notifications, Redis outages and disconnected callers.

use super::*;
use crate::support::Stores;
use crate::support::redis::{RedisOptions, claim_redis_key};
use crate::support::service::coordination;

/// A poll interval, with a margin for a loaded machine.
const NEXT_POLL: Duration = Duration::from_secs(3);

async fn after_next_poll(waiter: Waiter) -> Outcome {
    timeout(NEXT_POLL, waiter.outcome()).await.unwrap()
}

async fn complete_eventually(f: &Fixture, key: &str) {
    let attempt = async || complete(key, "a", b"done").send(f.client()).await.ok();
    eventually("Redis to be available", attempt).await;
}

#[behaviour(claims, redis_claims)]
async fn poll_replaces_lost_notification(f: &mut Fixture) {
    hold(f, "unsubscribed").await;
    let waiter = Waiter::at(&f.service, waiting("unsubscribed", "b")).await;
    f.redis.run("CLIENT KILL TYPE pubsub").await;
    f.call(complete("unsubscribed", "a", b"done")).await;
    after_next_poll(waiter).await.replay();

    hold(f, "k").await;
    let waiter = Waiter::at(&f.service, waiting("k", "b")).await;
    let clear_waiters = "local r = cmsgpack.unpack(redis.call('GET', KEYS[1])) \
        r[34] = {} \
        redis.call('SET', KEYS[1], cmsgpack.pack(r), 'KEEPTTL')";
    let key = claim_redis_key("k");
    let mut connection = f.redis.owner(&key).await.connect().await;
    let mut eval = redis::cmd("EVAL");
    eval.arg((clear_waiters, 1, key));
    eval.exec_async(&mut connection).await.unwrap();
    check(f, abandon("k", "a", NONE), ABANDONED).await;
    FIRST.attempt(2).verify(after_next_poll(waiter).await);

    let waiter = Waiter::at(&f.service, waiting("k", "c")).await;
    f.lose_data().await;
    FIRST.verify(after_next_poll(waiter).await);
}

#[behaviour(claims, redis_claims)]
async fn redis_paused(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    // Only this instance has the default store timeout, so only its calls fail during the pause.
    let other = f.serve(Config::default()).await;
    hold(&f, "k").await;
    let completed = Waiter::at(&other, waiting("k", "b")).await;
    grant(&f, claim("short", "a").lease(3 * SECOND)).await;
    let expired = Waiter::at(&other, waiting("short", "b")).await;
    let impatient = Waiter::at(&other, claim("k", "c").wait(2 * SECOND)).await;

    f.redis.stop_process();
    let start = Instant::now();
    let newcomer = Waiter::start(other.coordination().await, waiting("k", "d"));
    for waiter in [newcomer, impatient] {
        let error = error_details(&waiter.result().await.unwrap_err());
        assert_eq!(error.code, Code::Unavailable);
        assert_eq!(error.reason, "STORE_UNAVAILABLE");
    }
    assert!(start.elapsed() < WAIT / 4);
    sleep((SECOND * 7 / 2).saturating_sub(start.elapsed())).await;
    assert!(!completed.0.is_finished() && !expired.0.is_finished());

    f.redis.resume_process();
    TAKEOVER.verify(expired.outcome().await);
    complete_eventually(&f, "k").await;
    completed.outcome().await.replay();
    wait_for_waiters(&other, 0).await;
    f.finish().await;
}

#[behaviour(claims, redis_claims)]
async fn redis_restarted(backend: Backend) {
    for appendonly in [true, false] {
        let options = RedisOptions {
            appendonly,
            ..RedisOptions::default()
        };
        let mut f = Fixture::on(Stores::with(backend, options).await, patient()).await;
        hold(&f, "k").await;
        let waiter = Waiter::at(&f.service, waiting("k", "b")).await;
        f.redis.restart().await;
        if appendonly {
            complete_eventually(&f, "k").await;
            waiter.outcome().await.replay();
        } else {
            let refusal = error_details(&waiter.result().await.unwrap_err());
            assert_eq!(refusal.reason, "DATA_LOSS_UNACKNOWLEDGED");
        }
        f.finish().await;
    }
}

#[behaviour(claims)]
async fn cancelled_waiter_is_skipped(f: &mut Fixture) {
    hold(f, "k").await;
    let cancelled = Waiter::at(&f.service, waiting("k", "b")).await;
    let next = Waiter::at(&f.service, waiting("k", "c")).await;
    cancelled.0.abort();
    wait_for_waiters(&f.service, 1).await;
    check(f, abandon("k", "a", NONE), ABANDONED).await;
    FIRST.attempt(2).verify(next.outcome().await);
}

/// A caller retries at another instance. Cleaning up its first call must not undo the retry's grant.
#[behaviour(claims, redis_claims, single_node)]
async fn late_disconnect_keeps_other_grant(f: &mut Fixture) {
    let to_redis = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let first = f.serve_at(&to_redis.redis_url(), Config::default()).await;
    let to_first = Proxy::start(Upstream::Tcp(first.grpc));
    for (key, redis_mode) in [("reachable", Mode::Pass), ("delayed", Mode::Hold)] {
        hold(f, key).await;
        let broken = Waiter::start(coordination(to_first.addr()).await, waiting(key, "b"));
        wait_for_waiters(&first, 1).await;
        to_first.set(Mode::BlackHole).await;
        to_redis.set(redis_mode).await;
        let retry = Waiter::at(&f.service, waiting(key, "b")).await;
        check(f, abandon(key, "a", NONE), ABANDONED).await;
        let granted = retry.outcome().await.claimed();

        to_first.set(Mode::Cut).await;
        let _ = broken.result().await;
        to_redis.set(Mode::Pass).await;
        to_first.set(Mode::Pass).await;
        wait_for_waiters(&first, 0).await;
        // A wrong undo would happen in the background, with no event to wait for.
        sleep(SECOND / 2).await;
        check(f, renew_claim(key, "b"), renewed(&granted, LEASE)).await;
        check(f, claim(key, "c"), Outcome::in_flight).await;
    }
}
