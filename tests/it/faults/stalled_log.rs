//! The server and the gateway with stderr on a pipe that is full or closed.

use crate::support::calls::{
    Clients, Rpc, call_all, end_claim, force_release, inspect_claim, resolve_claim,
    resolve_inspected,
};
use crate::support::leases::long_claim;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request as _;
use crate::support::program::{Program, claimlock};
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, renew_claim};
use crate::support::responses::assert_unavailable;
use crate::support::service::{http_get, http_status};
use crate::support::shell::ClosedPort;
use crate::support::{BOUND, eventually};
use futures_util::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{self, PipeReader, PipeWriter, Write as _};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Their log lines overflow a pipe.
const DUPLICATES: usize = 800;
const DROPPED: &str = "claimlock_log_lines_dropped_total";

fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, writer) = io::pipe().unwrap();
    let mut filler = writer.try_clone().unwrap();
    // It blocks until the reader is dropped.
    std::thread::spawn(move || filler.write_all(&vec![b'\n'; 4 << 20]));
    (reader, writer)
}

/// Floods the log, and checks that only audited requests fail.
async fn flood(server: &Program) -> Clients {
    let clients = Clients::at(server.grpc).await;
    clients.call(long_claim("k", "a")).await.unwrap();
    for _ in 0..DUPLICATES {
        timeout(BOUND, clients.call(claim("k", "b")))
            .await
            .unwrap()
            .unwrap();
    }
    clients.call(renew_claim("k", "a")).await.unwrap();
    clients.call(inspect_claim("k", false)).await.unwrap();
    assert_eq!(http_status(server.http, "/readyz").await, Some(200));

    clients.call(acquire("r", "a")).await.unwrap();
    let audited = vec![
        Rpc::new("admin", force_release("r")),
        Rpc::new("resolve", resolve_claim("k", 1)),
        Rpc::new("resolve", resolve_inspected("k")),
        Rpc::new("resolve", end_claim("k", 1)),
        Rpc::new("resolve", inspect_claim("k", true)),
    ];
    for (method, result) in call_all(&clients, audited, None).await {
        assert_unavailable(&result.expect_err(method), "AUDIT_LOG_UNAVAILABLE");
    }
    let rival = acquire("r", "b").send(clients.coordination.clone());
    rival.await.unwrap().held();
    clients
}

#[tokio::test]
async fn server_outlives_its_log_reader() {
    for (format, is_closed) in [("--log-format=text", false), ("--log-format=json", true)] {
        let (redis, (reader, writer)) = (RedisServer::start().await, io::pipe().unwrap());
        let mut server = Program::logging_to(writer, &redis.url(), format).await;
        let _reader = (!is_closed).then_some(reader);
        flood(&server).await;
        let dropped = Scrape::at(server.http).await.value(DROPPED);
        assert_eq!(dropped >= DUPLICATES as f64, is_closed, "{dropped}");
        server.terminate().await;
    }
}

#[tokio::test]
async fn resumed_reader_gets_every_line() {
    const ACTIONS: usize = 300;
    let (redis, (reader, writer)) = (RedisServer::start().await, io::pipe().unwrap());
    let mut server = Program::logging_to(writer, &redis.url(), "--log-format=json").await;
    let clients = flood(&server).await;
    let log = spawn_blocking(|| io::read_to_string(reader).unwrap());
    let results = join_all((0..ACTIONS).map(|_| clients.call(force_release("r")))).await;
    results.into_iter().for_each(Result::unwrap);
    server.terminate().await;
    let log = log.await.unwrap();
    assert_eq!(log.matches("in_flight").count(), DUPLICATES);
    assert_eq!(log.matches("claimlock::audit").count(), ACTIONS);
    assert!(log.contains("\"stopped\""));
}

#[tokio::test]
async fn startup_error_is_last_and_does_not_block() {
    let home = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut serve = claimlock(&home);
    serve.args([
        "serve",
        "--grpc-addr",
        &taken.local_addr().unwrap().to_string(),
    ]);
    let output = serve
        .env("CLAIMLOCK_UNRELATED", "logs a warning")
        .output()
        .await;
    let log = String::from_utf8(output.unwrap().stderr).unwrap();
    let (earlier, last) = log.trim_end().rsplit_once('\n').unwrap();
    assert!(
        earlier.contains("WARN") && last.starts_with("claimlock: "),
        "{log}"
    );

    let (_reader, writer) = full_pipe();
    let status = timeout(BOUND, serve.stderr(writer).status()).await;
    assert_eq!(status.unwrap().unwrap().code(), Some(1));
}

#[tokio::test]
async fn gateway_outlives_its_log_reader() {
    let (home, port) = (tempfile::tempdir().unwrap(), ClosedPort::reserve());
    let absent = format!("http://{}", port.address);
    for is_closed in [false, true] {
        let (reader, writer) = full_pipe();
        let _reader = (!is_closed).then_some(reader);
        let mut gateway = claimlock(&home)
            .args([
                "gateway",
                "--listen=127.0.0.1:0",
                "--admin-listen=127.0.0.1:0",
            ])
            .args([
                "--scope-shared",
                "--upstream",
                &absent,
                "--endpoint",
                &absent,
            ])
            .stdout(Stdio::piped())
            .stderr(writer)
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(gateway.stdout.take().unwrap()).lines();
        let mut next_address = async || {
            let line = timeout(BOUND, lines.next_line()).await.unwrap().unwrap();
            line.unwrap().rsplit('/').next().unwrap().parse().unwrap()
        };
        let (address, admin) = (next_address().await, next_address().await);
        // The unreachable upstream is logged.
        let status = timeout(BOUND, http_status(address, "/")).await.unwrap();
        assert!(status >= Some(500), "{status:?}");
        let expected = format!("{DROPPED} {}\n", u8::from(is_closed));
        eventually(&expected, async || {
            http_get(admin, "/metrics").await?.find(&expected)
        })
        .await;
        kill(Pid::from_raw(gateway.id().unwrap() as i32), Signal::SIGTERM).unwrap();
        assert!(
            timeout(BOUND, gateway.wait())
                .await
                .unwrap()
                .unwrap()
                .success()
        );
    }
}
