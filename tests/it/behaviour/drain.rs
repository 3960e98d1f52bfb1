//! Graceful close of connections, at their maximum age or at shutdown.

use crate::support::leases::{wait_for_waiters, waiting_lock};
use crate::support::outcome::Request as _;
use crate::support::raw::{Raw, Sent, unfinished_request};
use crate::support::requests::{acquire, claim, complete, release};
use crate::support::service::{Coordination, counting_client, health, patient};
use crate::support::stream::{Stream, assert_draining};
use crate::support::{BOUND, Backend, Fixture, behaviour, eventually};
use claimlock::testing::Config;
use claimlock_client::{Attempt, Client, Policy, Request};
use futures_util::future::join_all;
use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

/// A grace period that no test outlasts.
fn graceful() -> Config {
    Config {
        drain_grace: 10 * BOUND,
        ..patient()
    }
}

fn max_age(millis: u64) -> Config {
    Config {
        max_connection_age: Some(Duration::from_millis(millis)),
        ..graceful()
    }
}

async fn watch(channel: &Channel) -> Result<Streaming<HealthCheckResponse>, Status> {
    let mut client = HealthClient::new(channel.clone());
    Ok(client
        .watch(HealthCheckRequest::default())
        .await?
        .into_inner())
}

async fn end_of(mut watch: Streaming<HealthCheckResponse>) -> Result<(), Status> {
    while timeout(BOUND, watch.message()).await.unwrap()?.is_some() {}
    Ok(())
}

#[tokio::test]
async fn max_age_applies_to_each_connection() {
    let f = Fixture::start(Backend::Redis).await;
    let unlimited = watch(&f.service.channel().await).await.unwrap();
    let unlimited = tokio::spawn(end_of(unlimited));
    let server = f.serve(max_age(300)).await;
    let channel = server.channel().await;
    for _ in 0..2 {
        let stream = eventually("a connection", async || watch(&channel).await.ok()).await;
        assert_draining(end_of(stream).await);
    }
    server.stop().await.unwrap();
    assert!(!unlimited.is_finished());
}

#[behaviour(claims, locks, redis_claims)]
async fn max_age_drains_streams_and_waiters(f: &mut Fixture) {
    f.call(acquire("r", "a")).await.acquired();
    let server = f.serve(max_age(2000)).await;
    let client = server.coordination().await;
    let stream = Stream::open(&client).await;
    let waiter = tokio::spawn(waiting_lock("r", "b").send(client.clone()));
    wait_for_waiters(server.http, 1).await;
    f.redis.stop_process();
    let in_flight = tokio::spawn(claim("k", "a").send(client));
    assert_eq!(stream.drained().await, []);
    f.redis.resume_process();
    in_flight.await.unwrap().unwrap().claimed();
    assert_draining(waiter.await.unwrap());

    let waiter = tokio::spawn(waiting_lock("r", "b").send(f.client()));
    f.call(release("r", "a")).await.released();
    waiter.await.unwrap().unwrap().acquired();
}

#[tokio::test]
async fn stuck_connection_is_closed() {
    let mut settings = max_age(1500);
    settings.drain_grace = Duration::from_secs(4);
    let f = Fixture::with(Backend::Redis, settings).await;
    let started = Instant::now();
    // This peer ignores GOAWAY and pings.
    let mut stuck = TcpStream::connect(f.service.grpc).await.unwrap();
    stuck.write_all(&unfinished_request()).await.unwrap();
    let raw = Raw::to(&f.service).await;
    let unfinished = raw.call("Claim", &[], Sent::without_end(vec![0]));
    let (status, closed_after) = tokio::join!(timeout(BOUND, unfinished), async {
        // A reset counts as closed.
        let _ = timeout(BOUND, stuck.read_to_end(&mut vec![]))
            .await
            .unwrap();
        started.elapsed()
    });
    assert_draining::<()>(Err(status.unwrap()));
    assert!(closed_after > Duration::from_secs(2), "{closed_after:?}");
    let channel = f.service.channel().await;
    assert_eq!(health(&channel, "liveness").await, ServingStatus::Serving);
}

async fn store_response(f: &Fixture, key: &str, bytes: usize) {
    f.call(claim(key, "a")).await.claimed();
    f.call(complete(key, "a", &vec![b'x'; bytes])).await;
}

/// Requests a replay, which may fail only without having been sent. tonic reports that with one of
/// these codes, and a lost response as UNKNOWN.
async fn replay_or_unsent(client: &Coordination, key: &str) -> Code {
    let result = claim(key, "b").send(client.clone()).await;
    let Err(status) = result.map(|outcome| outcome.replay()) else {
        return Code::Ok;
    };
    assert!(status.source().is_some(), "a server error: {status:?}");
    let unsent = [Code::Cancelled, Code::Internal, Code::Unavailable];
    assert!(unsent.contains(&status.code()), "{status:?}");
    status.code()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_age_loses_no_response() {
    let f = Fixture::start(Backend::Redis).await;
    // Large enough to be in transit for a while.
    store_response(&f, "k", 50_000).await;
    let server = f.serve(max_age(20)).await;
    let connections = Arc::new(AtomicUsize::new(0));
    let stub = counting_client(server.grpc, &connections).await.unwrap();
    let client = Client::connect_lazily(format!("http://{}", server.grpc)).unwrap();
    let callers = (0..8).map(async |_| {
        while connections.load(Ordering::Relaxed) < 15 {
            replay_or_unsent(&stub, "k").await;
            // The library retries what was not sent.
            let request = Request::new("k")
                .on_lease_over(Policy::TakeOver)
                .operation("POST /v1/charges");
            let attempt = client.begin(&request).await;
            assert!(matches!(attempt, Ok(Attempt::Replay(_))), "{attempt:?}");
        }
    });
    timeout(BOUND, join_all(callers)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_loses_no_response() {
    let f = Fixture::start(Backend::Redis).await;
    for (round, bytes) in [10, 300_000, 900_000].repeat(2).into_iter().enumerate() {
        let key = round.to_string();
        store_response(&f, &key, bytes).await;
        let server = f.serve(graceful()).await;
        let (address, shared) = (server.grpc, server.coordination().await);
        let callers = (0..8).map(async |n| {
            loop {
                // Half of the callers reconnect each time, so that some arrive during the shutdown.
                let client = match n % 2 {
                    0 => counting_client(address, &Arc::default()).await,
                    _ => Some(shared.clone()),
                };
                let Some(client) = client else { break };
                if replay_or_unsent(&client, &key).await == Code::Unavailable {
                    break;
                }
            }
        });
        tokio::join!(join_all(callers), async {
            sleep(Duration::from_millis(50)).await;
            server.stop().await.unwrap();
        });
    }
}

#[behaviour(locks)]
async fn shutdown_drains_streams_and_waiters(f: &mut Fixture) {
    const EACH: usize = 30;
    f.call(acquire("r", "a")).await.acquired();
    let server = f.serve(graceful()).await;
    let channels = join_all((0..3).map(|_| server.channel())).await;
    let (mut watches, mut waiters) = (Vec::new(), Vec::new());
    for (n, channel) in channels.iter().cycle().take(EACH).enumerate() {
        watches.push(watch(channel).await.unwrap());
        let client = Coordination::new(channel.clone());
        waiters.push(tokio::spawn(waiting_lock("r", &n.to_string()).send(client)));
    }
    wait_for_waiters(server.http, EACH).await;
    timeout(BOUND, server.stop()).await.unwrap().unwrap();
    for (watch, waiter) in watches.into_iter().zip(waiters) {
        assert_draining(end_of(watch).await);
        assert_draining(waiter.await.unwrap());
    }
}
