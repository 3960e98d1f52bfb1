//! The server process: binding its ports, draining on a signal, and restarting.

use crate::support::outcome::Request;
use crate::support::program::Program;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::raw::{acknowledge_pings, preface, unfinished_request};
use crate::support::redis::RedisServer;
use crate::support::requests::*;
use crate::support::service::{Coordination, health, http_status, settle};
use crate::support::shell::{ClosedPort, Shell};
use crate::support::{Backend, Fixture, Outcome, eventually};
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use std::any::Any;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Endpoint;
use tonic_health::pb::health_check_response::ServingStatus;

const SIGNALS: [Signal; 2] = [Signal::SIGTERM, Signal::SIGINT];
/// Longer than a test waits for an exit, so waiting for the grace period fails the test.
const LONG_GRACE: &str = "--drain-grace=10m";

async fn call(server: &Program, request: impl Request) -> Outcome {
    request.send(server.coordination().await).await.unwrap()
}

async fn assert_clean_exit(server: &mut Program) {
    assert_eq!(server.wait().await.code(), Some(0), "{}", server.log());
}

/// Sends SIGTERM, and waits until the server reports that it is not ready.
async fn start_drain(server: &Program) {
    server.signal(Signal::SIGTERM);
    eventually("the drain to start", async || {
        (http_status(server.http, "/readyz").await? == 503).then_some(())
    })
    .await;
}

async fn wait_for_bytes(proxy: &Proxy, text: &str, since: usize) {
    let has_passed = || proxy.has_passed(text.as_bytes(), since);
    eventually(text, async || has_passed().then_some(())).await;
}

#[tokio::test]
async fn in_flight_calls_finish_after_sigterm() {
    let f = Fixture::start(Backend::Redis).await;
    let proxy = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    // Without batching, every call is sent to Redis immediately.
    let flags = ["--store-timeout=30s", "--redis-calls-at-once=1", LONG_GRACE];
    let mut server = Program::ready(&proxy.redis_url(), &flags).await;
    let names = |number| ["new", "taken", "done", "freed"].map(|kind| format!("{kind}-{number}"));
    let names = [0, 1, 2, 3, 4].map(names);
    for [_, _, done, freed] in &names {
        f.call(claim(done, "a")).await.claimed();
        f.call(acquire(freed, "a")).await.acquired();
    }

    f.redis.stop_process();
    let (since, client) = (proxy.passed(), server.coordination().await);
    let calls = names.iter().map(async |[new, taken, done, freed]| {
        let outcomes = tokio::try_join!(
            claim(new, "a").send(client.clone()),
            acquire(taken, "a").send(client.clone()),
            complete(done, "a", b"done").send(client.clone()),
            release(freed, "a").send(client.clone()),
        );
        let (claimed, acquired, completed, released) = outcomes.unwrap();
        assert!(!claimed.claimed().already_held && !acquired.acquired().already_held);
        assert!(matches!(completed, Outcome::Completed(_)));
        released.released();
    });
    let drain = async {
        for name in names.as_flattened() {
            wait_for_bytes(&proxy, &format!("/{name}}}"), since).await;
        }
        start_drain(&server).await;
        let is_closed = async || TcpStream::connect(server.grpc).await.err();
        eventually("the port to close", is_closed).await;
        f.redis.resume_process();
    };
    tokio::join!(join_all(calls), drain);
    assert_clean_exit(&mut server).await;

    // The shutdown rolled nothing back.
    for [new, taken, done, freed] in &names {
        f.call(claim(new, "b")).await.in_flight();
        f.call(acquire(taken, "b")).await.held();
        f.call(claim(done, "b")).await.replay();
        f.call(acquire(freed, "b")).await.acquired();
    }
    f.finish().await;
}

#[tokio::test]
async fn unready_but_serving_during_drain_delay() {
    let redis = RedisServer::start().await;
    let mut server = Program::ready(&redis.url(), &["--drain-delay=4s", LONG_GRACE]).await;
    let (channel, client) = (server.channel().await, server.coordination().await);
    assert_eq!(health(&channel, "").await, ServingStatus::Serving);

    let start = Instant::now();
    start_drain(&server).await;
    eventually("NOT_SERVING", async || {
        (health(&channel, "").await == ServingStatus::NotServing).then_some(())
    })
    .await;
    for name in ["CoordinationService", "AdminService"] {
        let status = health(&channel, &format!("claimlock.v1.{name}")).await;
        assert_eq!(status, ServingStatus::NotServing, "{name}");
    }
    assert_eq!(health(&channel, "liveness").await, ServingStatus::Serving);
    assert_eq!(http_status(server.http, "/healthz").await, Some(200));
    claim("k", "a").send(client).await.unwrap().claimed();
    // New connections are accepted too.
    call(&server, claim("k", "b")).await.in_flight();

    assert_clean_exit(&mut server).await;
    assert!(start.elapsed() >= Duration::from_secs(4));
}

/// Sends these bytes on a new connection, and returns once the server has accepted it.
async fn connect_and_send(server: &Program, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(server.grpc).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    // Connections are accepted in order.
    health(&server.channel().await, "").await;
    stream
}

#[tokio::test]
async fn idle_connections_do_not_delay_exit() {
    let redis = RedisServer::start().await;
    for signal in SIGNALS {
        let mut server = Program::ready(&redis.url(), &["--drain-grace=15s"]).await;
        let mut used = server.coordination().await;
        used.claim(claim("k", "a")).await.unwrap();
        let _unused = (server.channel().await, connect_and_send(&server, b"").await);
        // Responds to pings, but never closes its side.
        let mut open = connect_and_send(&server, &preface()).await;
        open.peek(&mut [0]).await.unwrap();

        let start = Instant::now();
        server.signal(signal);
        let ((), closed) =
            tokio::join!(assert_clean_exit(&mut server), acknowledge_pings(&mut open));
        closed.expect("the server closes the connection without a reset");
        assert!(start.elapsed() < Duration::from_secs(10));
    }
}

/// A client that keeps a drain from finishing.
#[derive(Clone, Copy, Debug)]
enum Stall {
    SlowReader,
    PartialRequest,
    PartialPreface,
    NeverCloses,
    BlockedOnRedis,
}

/// The stall lasts until the result is dropped.
async fn stall(kind: Stall, server: &Program, redis: &RedisServer) -> Box<dyn Any> {
    match kind {
        Stall::SlowReader => {
            call(server, claim("large", "a")).await.claimed();
            call(server, complete("large", "a", &vec![b'x'; 1 << 20])).await;
            let proxy = Proxy::start(Upstream::Tcp(server.grpc));
            let endpoint = Endpoint::from_shared(format!("http://{}", proxy.addr())).unwrap();
            let endpoint = endpoint.initial_stream_window_size(65_535);
            let endpoint = endpoint.initial_connection_window_size(65_535);
            let channel = endpoint.connect().await.unwrap();
            health(&channel, "").await;
            proxy.set(Mode::HoldReplies).await;
            let since = proxy.passed();
            tokio::spawn(claim("large", "b").send(Coordination::new(channel)));
            wait_for_bytes(&proxy, "large", since).await;
            Box::new(proxy)
        }
        Stall::PartialRequest => {
            let mut stream = connect_and_send(server, &unfinished_request()).await;
            // The server sends its SETTINGS before it reads the request, so wait for another round trip.
            stream.read_u64().await.unwrap();
            health(&server.channel().await, "").await;
            Box::new(stream)
        }
        Stall::PartialPreface => Box::new(connect_and_send(server, b"PRI * HTTP/2.0").await),
        Stall::NeverCloses => {
            let stream = connect_and_send(server, &preface()).await;
            stream.peek(&mut [0]).await.unwrap();
            Box::new(stream)
        }
        Stall::BlockedOnRedis => {
            let channel = server.channel().await;
            redis.stop_process();
            tokio::spawn(claim("k", "a").send(Coordination::new(channel.clone())));
            settle(&channel).await;
            Box::new(channel)
        }
    }
}

/// The seconds between the signal and the exit.
async fn time_to_exit(kind: Stall, signal: Signal, flags: &[&str]) -> f64 {
    let redis = RedisServer::start().await;
    let flags = [&["--store-timeout=60s"], flags].concat();
    let mut server = Program::ready(&redis.url(), &flags).await;
    let _stall = stall(kind, &server, &redis).await;
    let start = Instant::now();
    server.signal(signal);
    assert_clean_exit(&mut server).await;
    start.elapsed().as_secs_f64()
}

#[tokio::test]
async fn stalled_clients_end_with_grace_period() {
    let cases = [
        (Stall::SlowReader, Signal::SIGTERM),
        (Stall::PartialRequest, Signal::SIGINT),
        (Stall::PartialPreface, Signal::SIGTERM),
        (Stall::NeverCloses, Signal::SIGINT),
        (Stall::BlockedOnRedis, Signal::SIGTERM),
    ];
    let cases = cases.map(async |(kind, signal)| {
        let seconds = time_to_exit(kind, signal, &["--drain-grace=3s"]).await;
        // The lower bound shows that the client did stall the drain.
        assert!((1.5..5.0).contains(&seconds), "{kind:?}: {seconds}");
    });
    join_all(cases).await;
}

#[tokio::test]
async fn drain_delay_is_part_of_grace_period() {
    let flags = ["--drain-delay=4s", "--drain-grace=5s"];
    let seconds = time_to_exit(Stall::PartialRequest, Signal::SIGTERM, &flags).await;
    // In sequence, they would take at least eight seconds.
    assert!((4.0..8.0).contains(&seconds), "{seconds}");
}

#[tokio::test]
async fn undelivered_grant_rolled_back_on_exit() {
    let f = Fixture::start(Backend::Redis).await;
    let proxy = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let flags = ["--store-timeout=30s", LONG_GRACE];
    let mut server = Program::ready(&proxy.redis_url(), &flags).await;
    let channel = server.channel().await;

    proxy.set(Mode::HoldReplies).await;
    let call = tokio::spawn(claim("k", "a").send(Coordination::new(channel.clone())));
    eventually("the grant", async || f.get_claim("k").await).await;
    call.abort();
    let _ = call.await;
    settle(&channel).await;
    start_drain(&server).await;
    proxy.set(Mode::Pass).await;
    assert_clean_exit(&mut server).await;

    let grant = f.call(claim("k", "b")).await.claimed();
    assert_eq!((grant.attempt, grant.taken_over), (1, false));
    f.finish().await;
}

#[tokio::test]
async fn signal_while_waiting_for_redis() {
    let port = ClosedPort::reserve();
    for signal in SIGNALS {
        let mut server = Program::serve(&format!("redis://{}", port.address), &[LONG_GRACE]).await;
        assert_eq!(http_status(server.http, "/readyz").await, Some(503));
        assert_eq!(http_status(server.http, "/healthz").await, Some(200));
        server.signal(signal);
        assert_clean_exit(&mut server).await;
    }
}

#[tokio::test]
async fn instances_share_state_and_survive_sigkill() {
    let f = Fixture::start(Backend::Redis).await;
    let mut other = Program::ready(&f.redis.url(), &[]).await;
    let grant = call(&other, claim("k", "a")).await.claimed();
    let lock = call(&other, acquire("r", "a")).await.acquired();
    f.call(claim("done", "a")).await.claimed();
    call(&other, complete("done", "a", b"result")).await;
    assert_eq!(f.call(claim("k", "b")).await.in_flight().holder, "holder a");
    other.signal(Signal::SIGKILL);
    assert_eq!(other.wait().await.code(), None);

    let next = Program::ready(&f.redis.url(), &[]).await;
    call(&next, claim("k", "b")).await.in_flight();
    let held = call(&next, acquire("r", "b")).await.held();
    assert_eq!(held.holders[0].fencing_token, lock.fencing_token);
    let replay = call(&next, claim("done", "b")).await.replay();
    assert_eq!(replay.response, Some(response(b"result")));
    let retry = call(&next, claim("k", "a")).await.claimed();
    assert_eq!((retry.already_held, retry.attempt), (true, 1));
    assert_eq!(retry.fencing_token, grant.fencing_token);
    let renewed = call(&next, renew_claim("k", "a")).await.renewed();
    assert_eq!(renewed.fencing_token, grant.fencing_token);
    let renewed = call(&next, renew_lock("r", "a")).await.renewed();
    assert_eq!(renewed.fencing_token, lock.fencing_token);
    call(&next, complete("k", "a", b"late")).await;
    call(&next, release("r", "a")).await.released();
    f.call(claim("k", "b")).await.replay();
    assert!(f.call(acquire("r", "b")).await.acquired().fencing_token > lock.fencing_token);
    call(&next, acquire("r", "c")).await.held();
    f.finish().await;
}

#[tokio::test]
async fn port_in_use() {
    let (listener, redis) = (
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        ClosedPort::reserve(),
    );
    let taken = listener.local_addr().unwrap();
    let serve = format!("serve --redis-url=redis://{}", redis.address);
    for (flag, other) in [
        ("--grpc-addr", "--http-addr"),
        ("--http-addr", "--grpc-addr"),
    ] {
        let line = format!("{serve} {flag}={taken} {other}=127.0.0.1:0");
        let stderr = Shell::new(taken).fails(1, &line, &[flag]).await.stderr;
        let start = format!("claimlock: cannot listen on {taken}: Address already in use");
        assert!(stderr.starts_with(&start), "{stderr}");
        assert_eq!(stderr.lines().count(), 1, "{stderr}");
    }
}

#[tokio::test]
async fn listens_on_the_configured_port() {
    let redis = RedisServer::start().await;
    // `Program` chooses both ports, and asserts that the server announces them.
    let server = Program::serve(&redis.url(), &[]).await;
    server.wait_until_ready().await;
    call(&server, claim("k", "a")).await.claimed();
}
