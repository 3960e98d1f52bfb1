//! Cancellations at random moments, in bulk, and while Redis is unavailable.

use super::{Proxied, Stage, long_acquire, long_claim};
use crate::support::builders::*;
use crate::support::outcome::Request;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::requests::{abandon, acquire, claim, complete, release, response};
use crate::support::service::{Coordination, patient, settle, store_timeout, unbatched};
use crate::support::{Backend, Fixture, Outcome, behaviour, eventually};
use claimlock_client::proto::AbandonEffect;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

const CALLS: usize = 60;

fn random(limit: Duration) -> Duration {
    limit.mul_f64(rand::random())
}

/// Returns whether the call was cancelled before it returned.
async fn cancel_soon(client: &Coordination, request: impl Request) -> bool {
    let call = request.send(client.clone());
    // An optimised build can respond within the timer's resolution.
    let is_immediate = rand::random_ratio(1, 4);
    tokio::select! {
        biased;
        result = timeout(random(ms(20)), call) => result.is_err(),
        () = tokio::task::yield_now(), if is_immediate => true,
    }
}

/// Runs callers at random times on two instances. Each returns whether it cancelled a call.
async fn race(f: &Fixture, caller: impl AsyncFn(&Coordination, &str) -> bool) {
    let other = f.serve(patient()).await;
    let clients = [f.client(), other.coordination().await];
    let cancelled = join_all((0..CALLS).map(async |number| {
        sleep(random(ms(30))).await;
        caller(&clients[number % 2], &number.to_string()).await
    }));
    assert!(cancelled.await.contains(&true));
    other.stop().await.unwrap();
}

/// Waits for a rollback, which must leave no trace of an earlier attempt.
async fn claim_when_free(f: &Fixture, key: &str) -> i64 {
    let attempt = async || match f.call(claim(key, "next")).await {
        Outcome::InFlight(_) => None,
        outcome => Some(outcome.claimed()),
    };
    let grant = eventually("the key to be free", attempt).await;
    assert!(!grant.taken_over);
    grant.attempt
}

async fn acquire_when_free(f: &Fixture, resource: &str) {
    let attempt = async || match f.call(acquire(resource, "next")).await {
        Outcome::Held(_) => None,
        outcome => Some(outcome.acquired()),
    };
    eventually("the lock to be free", attempt).await;
}

#[tokio::test]
async fn many_before_their_replies() {
    let (f, mut p) = Proxied::start().await;
    let channel = p.service.channel().await;
    let client = Coordination::new(channel.clone());
    p.stall(&f, Stage::Executed).await;
    let mut survivor = Box::pin(long_claim("survivor", "a").send(client.clone()));
    p.drive(&f, "survivor", &mut survivor).await;
    let names = Vec::from_iter((0..CALLS).map(|number| number.to_string()));
    join_all(names.iter().map(async |name| {
        sleep(random(ms(20))).await;
        assert!(cancel_soon(&client, long_claim(name, "gone")).await);
        assert!(cancel_soon(&client, long_acquire(name, "gone")).await);
    }))
    .await;
    // A burst of resets must not make the server close the connection.
    let burst = (0..200).map(|number| {
        let call = acquire(&format!("burst-{number}"), "gone").send(client.clone());
        timeout(Duration::from_micros(100), call)
    });
    assert!(join_all(burst).await.iter().all(Result::is_err));
    settle(&channel).await;
    p.to_redis.set(Mode::Pass).await;

    assert!(!survivor.await.unwrap().claimed().already_held);
    for name in &names {
        assert_eq!(claim_when_free(&f, name).await, 1);
        acquire_when_free(&f, name).await;
    }
    f.finish().await;
}

/// A caller that does not know its outcome abandons with the same token.
#[behaviour(claims, multi_thread)]
async fn claim_races_its_abandon(f: &mut Fixture) {
    race(f, async |client, name| {
        let cancelled = cancel_soon(client, long_claim("k", name)).await;
        let abandon = abandon("k", name, AbandonEffect::None);
        abandon.send(client.clone()).await.unwrap();
        cancelled
    })
    .await;
    claim_when_free(f, "k").await;
    f.call(claim("k", "last")).await.in_flight();
}

#[behaviour(locks, multi_thread)]
async fn acquire_races_its_release(f: &mut Fixture) {
    race(f, async |client, name| {
        let cancelled = cancel_soon(client, long_acquire("r", name)).await;
        release("r", name).send(client.clone()).await.unwrap();
        cancelled
    })
    .await;
    acquire_when_free(f, "r").await;
    f.call(acquire("r", "last")).await.held();
}

#[behaviour(claims, multi_thread)]
async fn complete_can_be_retried(f: &mut Fixture) {
    race(f, async |client, key| {
        f.call(claim(key, "a")).await.claimed();
        let request = complete(key, "a", key.as_bytes());
        let cancelled = cancel_soon(client, request.clone()).await;
        assert!(matches!(f.call(request).await, Outcome::Completed(_)));
        let replay = f.call(claim(key, "b")).await.replay();
        assert_eq!(replay.response, Some(response(key.as_bytes())));
        cancelled
    })
    .await;
}

#[behaviour(locks, multi_thread)]
async fn release_can_be_retried(f: &mut Fixture) {
    race(f, async |client, r| {
        f.call(acquire(r, "a")).await.acquired();
        let cancelled = cancel_soon(client, release(r, "a")).await;
        f.call(release(r, "a")).await.released();
        f.call(long_acquire(r, "b")).await.acquired();
        cancelled
    })
    .await;
    for number in 0..CALLS {
        assert_eq!(f.holders(&number.to_string()).await, ["holder b"]);
    }
}

/// The response is ready, but flow control keeps every byte of it in the server.
#[behaviour(claims, locks)]
async fn unsent_response_is_rolled_back(f: &mut Fixture) {
    let endpoint = Endpoint::from_shared(format!("http://{}", f.service.grpc)).unwrap();
    let channel = endpoint.initial_stream_window_size(0).connect().await;
    let client = Coordination::new(channel.unwrap());
    let granted = async {
        eventually("the claim", async || f.get_claim("k").await).await;
        eventually("the lock", async || f.get_lock("r").await).await;
        settle(&f.service.channel().await).await;
    };
    tokio::select! {
        result = long_claim("k", "gone").send(client.clone()) => panic!("{result:?}"),
        result = long_acquire("r", "gone").send(client.clone()) => panic!("{result:?}"),
        () = granted => {}
    }
    assert_eq!(claim_when_free(f, "k").await, 1);
    acquire_when_free(f, "r").await;
}

#[tokio::test]
async fn rollback_outlasts_an_outage() {
    // The callers must leave within this time, because a call that has failed is not rolled back.
    const TIMEOUT: Duration = secs(3);
    let f = Fixture::start(Backend::Redis).await;
    let proxy = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let settings = unbatched(store_timeout(TIMEOUT));
    let service = f.serve_at(&proxy.redis_url(), settings).await;
    let client = service.coordination().await;
    proxy.set(Mode::HoldReplies).await;
    let granted = async {
        eventually("the claim", async || f.get_claim("k").await).await;
        eventually("the lock", async || f.get_lock("r").await).await;
        f.redis.stop_process();
    };
    tokio::select! {
        result = long_claim("k", "gone").send(client.clone()) => panic!("{result:?}"),
        result = long_acquire("r", "gone").send(client.clone()) => panic!("{result:?}"),
        () = granted => {}
    }
    proxy.set(Mode::Pass).await;
    sleep(TIMEOUT + secs(1)).await;
    f.redis.resume_process();
    claim_when_free(&f, "k").await;
    acquire_when_free(&f, "r").await;
    f.finish().await;
}
