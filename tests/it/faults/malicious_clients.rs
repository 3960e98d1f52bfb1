//! Peers that take too much, or mean harm, and what others notice of it.

mod peers;

use crate::support::answers::{acquired, assert_unavailable, claimed, completed, replay};
use crate::support::logs::Logs;
use crate::support::metrics::{Scrape, handled};
use crate::support::pipeline::Pipeline;
use crate::support::raw::{Raw, Sent, claim_headers, frame, greeting};
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, complete, proto_duration};
use crate::support::service::{Coordination, Service, health, http_status, patient};
use crate::support::{BOUND, eventually};
use claimlock::config::Settings;
use claimlock::rpc::proto::AcquireLockRequest;
use futures_util::future::join_all;
use hyper_util::rt::TokioIo;
use peers::{flood_of_resets, half_open};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// A service for so many connections.
async fn with_connections(redis: &RedisServer, connections: u32) -> Service {
    let settings = Settings {
        max_connections: connections,
        ..patient()
    };
    Service::with(redis, settings).await
}

/// Waits until the service has closed a connection.
async fn closed(mut stream: TcpStream) {
    eventually("the connection to be closed", async || {
        let mut heard = [0; 1024];
        let read = tokio::time::timeout(Duration::from_millis(100), stream.read(&mut heard));
        // Closed or reset.
        matches!(read.await, Ok(Ok(0) | Err(_))).then_some(())
    })
    .await;
}

#[tokio::test]
async fn connections_that_never_called_make_room_for_callers_and_health_checks() {
    const MOST: u32 = 20;
    let redis = RedisServer::start().await;
    let service = with_connections(&redis, MOST).await;
    let mut caller = service.coordination().await;
    claimed(caller.claim(claim("before", "a")).await);

    let silent = half_open(service.grpc, 3 * MOST as usize).await;
    claimed(caller.claim(claim("beside", "a")).await);
    let mut newcomer = service.coordination().await;
    claimed(newcomer.claim(claim("new", "a")).await);
    let channel = service.channel().await;
    assert_eq!(health(&channel, "").await, ServingStatus::Serving);

    join_all(silent.into_iter().take(MOST as usize).map(closed)).await;
    let scrape = Scrape::of(&service).await;
    let displaced = "claimlock_connections_turned_away_total{how=\"displaced\"}";
    assert!(scrape.value(displaced) >= f64::from(2 * MOST), "{scrape:?}");
    assert!(scrape.value("claimlock_connections") <= f64::from(MOST));
}

#[tokio::test]
async fn where_all_connections_are_of_use_a_new_one_is_refused_and_they_go_on() {
    const MOST: u32 = 10;
    let redis = RedisServer::start().await;
    let service = with_connections(&redis, MOST).await;
    let mut callers = Vec::new();
    for number in 0..MOST {
        let mut caller = service.coordination().await;
        claimed(caller.claim(claim(&format!("k{number}"), "a")).await);
        callers.push(caller);
    }
    closed(TcpStream::connect(service.grpc).await.expect("it listens")).await;
    let refused = "claimlock_connections_turned_away_total{how=\"refused\"}";
    assert_eq!(Scrape::of(&service).await.value(refused), 1.0);

    let mut last = callers.pop().expect("there are some");
    claimed(last.claim(claim("more", "a")).await);
    drop((last, callers.pop()));
    eventually("a place that was left", async || {
        let stream = TcpStream::connect(service.grpc).await.ok()?;
        let io = TokioIo::new(stream);
        let mut io = Some(io);
        let connector = tower::service_fn(move |_| {
            let io = io.take().ok_or(std::io::ErrorKind::NotConnected);
            async move { io.map_err(std::io::Error::from) }
        });
        let endpoint = Endpoint::from_static("http://test");
        let channel = endpoint.connect_with_connector(connector).await.ok()?;
        Coordination::new(channel)
            .claim(claim("left", "a"))
            .await
            .ok()
    })
    .await;
}

#[tokio::test]
async fn the_http_port_answers_a_probe_whatever_others_hold_open() {
    let redis = RedisServer::start().await;
    let service = Service::start(&redis).await;
    let mut open = half_open(service.http, 600).await;
    assert_eq!(http_status(service.http, "/healthz").await, Some(200));
    closed(open.swap_remove(0)).await;
}

/// With this much for requests and answers beside what each connection has.
async fn with_memory(redis: &RedisServer, bytes: usize) -> Service {
    let settings = Settings {
        request_memory: bytes,
        ..patient()
    };
    Service::with(redis, settings).await
}

#[tokio::test]
async fn requests_that_never_end_take_no_more_memory_than_there_is_and_small_calls_get_through() {
    const CALLS: usize = 30;
    const EACH: usize = 200 * 1024;
    let redis = RedisServer::start().await;
    let service = with_memory(&redis, 10 * EACH).await;
    let raw = Raw::to(&service).await;
    let unfinished = [&[0, 0, 16, 0, 0][..], &[b'x'; EACH]].concat();
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..CALLS {
        let (raw, sent) = (raw.clone(), Sent::without_end(unfinished.clone()));
        calls.spawn(async move { raw.call("Complete", &[], sent).await });
    }
    // What is left are those for which there is room.
    for _ in 0..CALLS - 12 {
        let refused = tokio::time::timeout(crate::support::BOUND, calls.join_next()).await;
        let refused = refused.expect("it is answered").expect("there are more");
        assert_unavailable(&refused.expect("no panic"), "OVERLOADED");
    }
    let mut other = service.coordination().await;
    claimed(other.claim(claim("k", "a")).await);
    drop((raw, calls));
    let whole = vec![b'x'; 3 * EACH];
    eventually("the memory to be given back", async || {
        other.complete(complete("k", "a", &whole)).await.ok()
    })
    .await;
}

#[tokio::test]
async fn calls_that_wait_leave_the_memory_for_requests_to_others() {
    const WAIT: usize = 600;
    let redis = RedisServer::start().await;
    let service = with_memory(&redis, 1024 * 1024).await;
    let mut other = service.coordination().await;
    let held = AcquireLockRequest {
        lease: proto_duration(BOUND * 10),
        ..acquire("busy", "holder")
    };
    acquired(other.acquire_lock(held).await);
    let waits = service.coordination().await;
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..WAIT {
        let request = AcquireLockRequest {
            wait: proto_duration(BOUND * 10),
            ..acquire("busy", &format!("waits-{number}"))
        };
        let mut waits = waits.clone();
        calls.spawn(async move { waits.acquire_lock(request).await });
        if (number + 1) % 50 == 0 {
            eventually("all to wait", async || {
                let refused = calls.try_join_next();
                assert!(refused.is_none(), "one is refused: {refused:?}");
                let waiters = Scrape::of(&service).await.value("claimlock_waiters");
                (waiters >= (number + 1) as f64).then_some(())
            })
            .await;
        }
    }
    claimed(other.claim(claim("k", "a")).await);
    let large = vec![b'x'; 600 * 1024];
    completed(other.complete(complete("k", "a", &large)).await);
}

/// Whoever asks for health has shown nothing.
#[tokio::test]
async fn stress_health_checks_of_what_there_is_not_are_slowed_down_and_fill_no_log() {
    let logs = Logs::capture();
    let redis = RedisServer::start().await;
    let service = Service::start(&redis).await;
    let channel = service.channel().await;
    let began = Instant::now();
    let mut asked = 0;
    while began.elapsed() < Duration::from_secs(3) {
        let mut client = HealthClient::new(channel.clone());
        let check = HealthCheckRequest {
            service: "nothing".to_owned(),
        };
        let status = client.check(check).await.expect_err("it is not there");
        assert_eq!(status.code(), Code::NotFound);
        asked += 1;
    }
    let seconds = began.elapsed().as_secs_f64();
    let lines = logs.of("claimlock::refusals").len();
    eprintln!("{asked} checks in {seconds} s, {lines} lines");
    // What an address has to give, and what its connection may have sent before that is known.
    assert!(f64::from(asked) <= 200.0 + 100.0 * seconds + 100.0);
    assert!(
        lines as f64 <= 20.0 * (seconds / 10.0 + 1.0),
        "{lines} lines"
    );
}

#[tokio::test]
async fn a_large_response_is_stored_over_a_stream_of_calls_though_there_is_no_memory_left() {
    let redis = RedisServer::start().await;
    let service = with_memory(&redis, 0).await;
    let stream = Pipeline::open(&service.coordination().await).await;
    claimed(stream.ask(claim("k", "a")).await);
    let large = vec![b'x'; 1 << 20];
    completed(stream.ask(complete("k", "a", &large)).await);
    // By itself it is refused to whom nobody knows.
    let mut newcomer = service.coordination().await;
    let refused = newcomer.complete(complete("k", "a", &large)).await;
    assert_unavailable(&refused.expect_err("there is none"), "OVERLOADED");
    stream.finish().await.expect("it ends well");
}

#[tokio::test]
async fn answers_that_nobody_reads_take_no_more_memory_than_there_is() {
    const CALLS: usize = 30;
    const EACH: usize = 200 * 1024;
    let redis = RedisServer::start().await;
    let service = with_memory(&redis, 10 * EACH).await;
    let mut caller = service.coordination().await;
    claimed(caller.claim(claim("k", "a")).await);
    completed(caller.complete(complete("k", "a", &vec![b'x'; EACH])).await);

    // No byte of an answer's messages may be sent to it.
    let greedy = Endpoint::from_shared(format!("http://{}", service.grpc)).expect("an address");
    let greedy = greedy.initial_stream_window_size(0).connect().await;
    let greedy = Coordination::new(greedy.expect("it listens"));
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..CALLS {
        let mut greedy = greedy.clone();
        calls.spawn(async move { greedy.claim(claim("k", &format!("b{number}"))).await });
    }
    for _ in 0..CALLS - 12 {
        let refused = tokio::time::timeout(crate::support::BOUND, calls.join_next()).await;
        let refused = refused.expect("it is answered").expect("there are more");
        let refused = refused.expect("no panic").expect_err("it reads nothing");
        assert_unavailable(&refused, "OVERLOADED");
    }
    drop((greedy, calls));
    eventually("the memory to be given back", async || {
        let answer = caller.claim(claim("k", "c")).await.ok()?;
        Some(replay(Ok(answer)))
    })
    .await;
}

#[tokio::test]
async fn headers_that_go_on_and_on_end_their_connection() {
    const CONTINUATION: u8 = 0x9;
    let redis = RedisServer::start().await;
    let service = Service::start(&redis).await;
    let mut stream = TcpStream::connect(service.grpc).await.expect("it listens");
    let mut headers = claim_headers(1);
    // Without the flag that says that they end.
    headers[4] = 0;
    let more = frame(
        CONTINUATION,
        0,
        1,
        &[&[0, 1, b'a', 100][..], &[b'x'; 100]].concat(),
    );
    let flood = [greeting(), headers, more.repeat(1000)].concat();
    // It may be cut before it has said all.
    let _ = stream.write_all(&flood).await;
    closed(stream).await;
}

/// The p99 latency of sequential calls.
async fn p99(caller: &mut Coordination, name: &str) -> Duration {
    let mut took = Vec::new();
    for number in 0..300 {
        let began = Instant::now();
        claimed(caller.claim(claim(&format!("{name}-{number}"), "a")).await);
        took.push(began.elapsed());
    }
    took.sort();
    took[took.len() * 99 / 100]
}

/// `benches/hostile/run.sh` says how much exactly.
#[tokio::test]
async fn stress_others_are_answered_beside_a_thousand_half_open_connections() {
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, patient()).await;
    let mut caller = service.coordination().await;
    let alone = p99(&mut caller, "alone").await;
    let open = half_open(service.grpc, 1000).await;
    let beside = p99(&mut caller, "beside").await;
    drop(open);
    eprintln!("p99 alone {alone:?}, beside them {beside:?}");
    assert!(beside < alone * 10 + Duration::from_millis(50));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stress_a_flood_of_resets_is_slowed_down_and_others_are_answered() {
    const PEERS: usize = 8;
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, patient()).await;
    let mut caller = service.coordination().await;
    for number in 0..10 {
        claimed(caller.claim(claim(&format!("first{number}"), "a")).await);
    }
    let began = Instant::now();
    let flood = flood_of_resets(service.grpc, PEERS);
    let mut number = 0;
    while began.elapsed() < Duration::from_secs(4) {
        claimed(caller.claim(claim(&format!("k{number}"), "a")).await);
        number += 1;
    }
    let given_up = handled("CoordinationService", "Claim", "Canceled");
    let given_up = Scrape::of(&service).await.value(&given_up);
    let seconds = began.elapsed().as_secs_f64();
    drop(flood);
    eprintln!("{given_up} calls were given up in {seconds} s, and {number} others answered");
    assert!(number > 10, "{number}");
    // What an address has to give, and what each connection may have under way before that is known. Without a pause it is a multiple.
    let most = 200.0 + 100.0 * seconds + 1000.0 * PEERS as f64;
    assert!(given_up <= most, "{given_up} were, and not {most} at most");
}
