//! Clients that hog connections or memory, and their effect on other clients.

mod peers;

use crate::support::leases::{hold_lock, wait_for_waiters, waiting_lock};
use crate::support::logs::Logs;
use crate::support::metrics::{Scrape, handled};
use crate::support::outcome::Request as _;
use crate::support::pipeline::Pipeline;
use crate::support::raw::{Raw, Sent, claim_headers, frame, preface};
use crate::support::requests::{claim, complete};
use crate::support::responses::assert_unavailable;
use crate::support::service::*;
use crate::support::{BOUND, Backend, Fixture, Outcome, Stores, eventually};
use futures_util::future::join_all;
use peers::{flood_of_resets, half_open};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const MAX_CONNECTIONS: usize = 10;
const LARGE: usize = 200 * 1024;

/// A server without the fixture's own connections.
async fn with_connection_limit() -> (Stores, Service) {
    let (stores, mut settings) = (Stores::start(Backend::Redis).await, patient());
    settings.max_connections = MAX_CONNECTIONS as u32;
    let server = stores.serve(settings).await;
    (stores, server)
}

async fn with_request_memory(bytes: usize) -> Fixture {
    let mut settings = patient();
    settings.request_memory = bytes;
    Fixture::with(Backend::Redis, settings).await
}

async fn assert_served(client: &Coordination, key: &str) {
    claim(key, "a")
        .send(client.clone())
        .await
        .unwrap()
        .claimed();
}

/// Waits until the server closes or resets the connection.
async fn closed(mut stream: TcpStream) {
    let _ = timeout(BOUND, stream.read_to_end(&mut vec![]))
        .await
        .unwrap();
}

async fn turned_away(server: &Service, how: &str) -> usize {
    let series = format!("claimlock_connections_turned_away_total{{how=\"{how}\"}}");
    Scrape::of(server).await.value(&series) as usize
}

#[tokio::test]
async fn unused_connections_are_evicted() {
    let (_stores, server) = with_connection_limit().await;
    let client = server.coordination().await;
    assert_served(&client, "before").await;
    let silent = half_open(server.grpc, 3 * MAX_CONNECTIONS).await;
    assert_served(&client, "during").await;
    let newcomer = server.coordination().await;
    assert_served(&newcomer, "new").await;
    let channel = server.channel().await;
    assert_eq!(health(&channel, "").await, ServingStatus::Serving);

    join_all(silent.into_iter().take(MAX_CONNECTIONS).map(closed)).await;
    assert!(turned_away(&server, "displaced").await >= 2 * MAX_CONNECTIONS);
    let open = Scrape::of(&server).await.value("claimlock_connections");
    assert!(open <= MAX_CONNECTIONS as f64, "{open}");
}

#[tokio::test]
async fn used_connections_are_not_evicted() {
    let (_stores, server) = with_connection_limit().await;
    let mut clients = Vec::new();
    for n in 0..MAX_CONNECTIONS {
        clients.push(server.coordination().await);
        assert_served(&clients[n], "k").await;
    }
    closed(TcpStream::connect(server.grpc).await.unwrap()).await;
    assert_eq!(turned_away(&server, "refused").await, 1);
    assert_served(&clients.pop().unwrap(), "k").await;
    eventually("a free slot", async || {
        let client = counting_client(server.grpc, &Arc::default()).await?;
        claim("k", "a").send(client).await.ok()
    })
    .await;
}

#[tokio::test]
async fn http_probe_despite_idle_connections() {
    let f = Fixture::start(Backend::Redis).await;
    let mut idle = half_open(f.service.http, 600).await;
    assert_eq!(http_status(f.service.http, "/healthz").await, Some(200));
    closed(idle.swap_remove(0)).await;
}

/// Starts 30 calls that each pin [`LARGE`] bytes, and asserts that at most 12 are admitted.
async fn exhaust_memory<F>(call: impl Fn() -> F) -> JoinSet<Status>
where
    F: Future<Output = Status> + Send + 'static,
{
    let mut calls: JoinSet<_> = (0..30).map(|_| call()).collect();
    while calls.len() > 12 {
        let refused = timeout(BOUND, calls.join_next()).await.unwrap();
        assert_unavailable(&refused.unwrap().unwrap(), "OVERLOADED");
    }
    calls
}

#[tokio::test]
async fn unfinished_requests_are_bounded() {
    let f = with_request_memory(10 * LARGE).await;
    let raw = Raw::to(&f.service).await;
    let calls = exhaust_memory(|| {
        let body = Sent::without_end([&[0, 0, 16, 0, 0][..], &[b'x'; LARGE]].concat());
        let raw = raw.clone();
        async move { raw.call("Complete", &[], body).await }
    })
    .await;
    f.call(claim("k", "a")).await.claimed();
    drop((raw, calls));
    let large = complete("k", "a", &vec![b'x'; 3 * LARGE]);
    eventually("free memory", async || {
        large.clone().send(f.client()).await.ok()
    })
    .await;
}

#[tokio::test]
async fn unread_responses_are_bounded() {
    let f = with_request_memory(10 * LARGE).await;
    f.call(claim("k", "a")).await.claimed();
    f.call(complete("k", "a", &vec![b'x'; LARGE])).await;
    let blocked = client_with_window(f.service.grpc, 0).await;
    let calls = exhaust_memory(|| {
        let replay = claim("k", "b").send(blocked.clone());
        async move { replay.await.unwrap_err() }
    })
    .await;
    drop((blocked, calls));
    let replay = async || claim("k", "c").send(f.client()).await.ok();
    eventually("free memory", replay).await.replay();
}

#[tokio::test]
async fn waiters_hold_no_request_memory() {
    let f = with_request_memory(1024 * 1024).await;
    hold_lock(&f, "r").await;
    let (client, mut waiters) = (f.service.coordination().await, JoinSet::new());
    for n in 1..=600 {
        waiters.spawn(waiting_lock("r", &n.to_string()).send(client.clone()));
        if n % 50 == 0 {
            wait_for_waiters(f.service.http, n).await;
        }
    }
    f.call(claim("k", "a")).await.claimed();
    let outcome = f.call(complete("k", "a", &vec![b'x'; 3 * LARGE])).await;
    assert!(matches!(outcome, Outcome::Completed(_)), "{outcome:?}");
}

#[tokio::test]
async fn pipeline_completes_without_request_memory() {
    let f = with_request_memory(0).await;
    let pipe = Pipeline::open(&f.service.coordination().await).await;
    pipe.call(claim("k", "a")).await.claimed();
    let large = complete("k", "a", &vec![b'x'; 1 << 20]);
    assert!(matches!(
        pipe.call(large.clone()).await,
        Outcome::Completed(_)
    ));
    // The same request on a connection that has not been served yet.
    assert_unavailable(&large.send(f.client()).await.unwrap_err(), "OVERLOADED");
    pipe.finish().await.unwrap();
}

#[tokio::test]
async fn continuation_flood() {
    const CONTINUATION: u8 = 0x9;
    let f = Fixture::start(Backend::Redis).await;
    let mut stream = TcpStream::connect(f.service.grpc).await.unwrap();
    let mut headers = claim_headers(1);
    // Clears END_HEADERS.
    headers[4] = 0;
    let header = [&[0, 1, b'a', 100][..], &[b'x'; 100]].concat();
    let flood = frame(CONTINUATION, 0, 1, &header).repeat(1000);
    // The server may close the connection during the write.
    let _ = stream
        .write_all(&[preface(), headers, flood].concat())
        .await;
    closed(stream).await;
}

/// Health checks need no credential.
#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_failing_health_checks_are_throttled() {
    let logs = Logs::capture();
    let f = Fixture::start(Backend::Redis).await;
    let mut client = HealthClient::new(f.service.channel().await);
    let (started, mut checks) = (Instant::now(), 0.0);
    while started.elapsed() < Duration::from_secs(3) {
        let service = "unknown".to_owned();
        let result = client.check(HealthCheckRequest { service }).await;
        assert_eq!(result.unwrap_err().code(), Code::NotFound);
        checks += 1.0;
    }
    let seconds = started.elapsed().as_secs_f64();
    // The address's burst and rate, plus what the connection sends before it is throttled.
    assert!(checks <= 200.0 + 100.0 * seconds + 100.0, "{checks} checks");
    let lines = logs.of("claimlock::refusals").len() as f64;
    assert!(lines <= 20.0 * (seconds / 10.0 + 1.0), "{lines} lines");
}

/// The p99 latency of sequential calls.
async fn p99(f: &Fixture, prefix: &str) -> Duration {
    let mut latencies = Vec::new();
    for n in 0..300 {
        let started = Instant::now();
        f.call(claim(&format!("{prefix}{n}"), "a")).await.claimed();
        latencies.push(started.elapsed());
    }
    latencies.sort();
    latencies[latencies.len() * 99 / 100]
}

/// `benches/hostile/run.sh` measures this precisely.
#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_latency_with_half_open_connections() {
    let f = Fixture::start(Backend::Redis).await;
    let before = p99(&f, "before").await;
    let _idle = half_open(f.service.grpc, 1000).await;
    let during = p99(&f, "during").await;
    let limit = before * 10 + Duration::from_millis(50);
    assert!(during < limit, "{before:?} before, {during:?} during");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-stress"]
async fn stress_rapid_reset_is_throttled() {
    const PEERS: usize = 8;
    let f = Fixture::start(Backend::Redis).await;
    for _ in 0..10 {
        f.call(claim("k", "a")).await.claimed();
    }
    let (started, mut served) = (Instant::now(), 0);
    let _flood = flood_of_resets(f.service.grpc, PEERS);
    while started.elapsed() < Duration::from_secs(4) {
        f.call(claim(&format!("k{served}"), "a")).await.claimed();
        served += 1;
    }
    assert!(served > 10, "{served}");
    let scrape = Scrape::of(&f.service).await;
    let count = |code| scrape.value(&handled("CoordinationService", "Claim", code));
    let reset = count("Canceled") + count("DeadlineExceeded");
    // The address's burst and rate, plus the streams that each peer opens before it is throttled.
    let limit = 200.0 + 100.0 * started.elapsed().as_secs_f64() + 1000.0 * PEERS as f64;
    assert!(reset <= limit, "{reset} resets, limit {limit}");
}
