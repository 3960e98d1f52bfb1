//! Bursts of large Completes wait for memory: none fails, and the process stays within its bound.

use crate::support::cases::cases;
use crate::support::client_ext::ClientExt as _;
use crate::support::outcome::Request as _;
use crate::support::pipeline::Pipeline;
use crate::support::postgres::Postgres;
use crate::support::program::Program;
use crate::support::raw::{Raw, Sent};
use crate::support::redis::RedisServer;
use crate::support::requests::{claim, complete};
use crate::support::service::{Coordination, patient};
use crate::support::{Backend, Fixture, Stores};
use bytes::Bytes;
use claimlock_client::json;
use claimlock_client::proto::CompleteRequest;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use prost::Message as _;
use std::time::Duration;
use tonic::codec::CompressionEncoding;

const LIMIT_MIB: usize = 48;
const CALLS: usize = 150;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Transport {
    Json,
    Chunked,
    Http2,
    Grpc,
    Gzip,
    Pipeline,
}

async fn post_all(server: &Program, transport: Transport, request: CompleteRequest) {
    let (mut body, mut content_type) = (request.encode_to_vec(), "application/proto");
    if transport == Transport::Json {
        body = json::from_bytes("CompleteRequest", &body)
            .unwrap()
            .to_string()
            .into();
        content_type = "application/json";
    }
    let mut client = Client::builder(TokioExecutor::new());
    let client = client
        .http2_only(transport == Transport::Http2)
        .build_http();
    let url = format!(
        "http://{}/claimlock.v1.CoordinationService/Complete",
        server.grpc
    );
    let mut post = http::Request::post(url).header("content-type", content_type);
    if transport == Transport::Chunked {
        post = post.header("transfer-encoding", "chunked");
    }
    let post = post.body(Full::new(Bytes::from(body))).unwrap();
    for response in join_all((0..CALLS).map(|_| client.request(post.clone()))).await {
        let (head, body) = response.unwrap().into_parts();
        assert_eq!(
            head.status,
            200,
            "{transport:?}: {:?}",
            body.collect().await
        );
    }
}

async fn send_all(client: Coordination, transport: Transport, request: CompleteRequest) {
    let send = async |_| {
        let (client, request) = (client.clone(), request.clone());
        let result = match transport {
            Transport::Pipeline => Pipeline::open(&client).await.try_call(request).await,
            Transport::Gzip => {
                request
                    .send(client.send_compressed(CompressionEncoding::Gzip))
                    .await
            }
            _ => request.send(client).await,
        };
        result.unwrap_or_else(|status| panic!("{transport:?}: {status}"));
    };
    join_all((0..CALLS).map(send)).await;
}

async fn burst(backend: Backend, transport: Transport) {
    let stores = Stores::start(backend).await;
    let limit = format!("--request-memory={LIMIT_MIB}MiB");
    let mut flags = vec![limit.as_str()];
    if let Some(url) = &stores.ledger_url {
        flags.extend(["--ledger-url", url, "--ledger-timeout=10s"]);
    }
    let server = Program::ready(&stores.redis.url(), &flags).await;
    let client = server.coordination().await;
    claim("k", "a")
        .send(client.clone())
        .await
        .unwrap()
        .claimed();
    let (idle, request) = (
        server.peak_memory_mib(),
        complete("k", "a", &vec![7; 1_000_000]),
    );
    match transport {
        Transport::Json | Transport::Chunked | Transport::Http2 => {
            post_all(&server, transport, request).await
        }
        _ => send_all(client.clone(), transport, request).await,
    }
    let used = server.peak_memory_mib() - idle;
    assert!(used <= 2 * LIMIT_MIB, "{transport:?}: {used} MiB");
    claim("k", "b").send(client).await.unwrap().replay();
}

#[tokio::test]
async fn burst_stays_within_the_memory_bound() {
    burst(Backend::Redis, Transport::Chunked).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-stress"]
async fn stress_bursts_on_other_transports() {
    burst(Backend::Ledger, Transport::Json).await;
    for transport in [
        Transport::Http2,
        Transport::Grpc,
        Transport::Pipeline,
        Transport::Gzip,
    ] {
        burst(Backend::Redis, transport).await;
    }
}

#[tokio::test]
async fn stalled_uploads_do_not_block_others() {
    let mut settings = patient();
    settings.request_memory = 16 << 20;
    let f = Fixture::with(Backend::Redis, settings).await;
    let raw = Raw::to(&f.service).await;
    // Together they announce more than all the memory.
    let stalled = || Sent::without_end([&[0, 0, 16, 0, 0][..], &[b'x'; 20_000]].concat());
    let others = async {
        for key in ["a", "b", "c"] {
            f.call(claim(key, "a")).await.claimed();
            f.call(complete(key, "a", &vec![7; 500_000])).await;
        }
    };
    tokio::select! {
        ended = join_all((0..20).map(|_| raw.call("Complete", &[], stalled()))) => panic!("{ended:?}"),
        // Well before the stalled requests time out.
        finished = tokio::time::timeout(Duration::from_secs(20), others) => finished.unwrap(),
    }
}

cases! { outage_ends_the_wait_for_memory:
    unary(Transport::Grpc, 300_000, false),
    one_at_a_time(Transport::Grpc, 3_000_000, false),
    pipeline(Transport::Pipeline, 1_000_000, false),
    ledger(Transport::Grpc, 300_000, true),
}

/// One timeout after another would take about `COUNT` of them.
async fn outage_ends_the_wait_for_memory(transport: Transport, size: usize, has_ledger: bool) {
    const COUNT: usize = 12;
    const TIMEOUT: Duration = Duration::from_secs(4);
    let (redis, pg) = tokio::join!(RedisServer::start(), Postgres::start());
    let ledger = format!("--ledger-url={}", pg.url("postgres"));
    let mut flags = vec![
        "--request-memory=16MiB",
        "--max-response-body=4MiB",
        "--store-timeout=4s",
    ];
    flags.extend(has_ledger.then_some(ledger.as_str()));
    let server = Program::ready(&redis.url(), &flags).await;
    let client = server.coordination().await;
    let pipeline = Pipeline::open(&client).await;
    client.retry(claim("k", "a")).await.claimed();
    let request = complete("k", "a", &vec![7; size]);
    let send = async |_| match transport {
        Transport::Pipeline => pipeline.try_call(request.clone()).await,
        _ => request.clone().send(client.clone()).await,
    };
    match has_ledger {
        true => pg.stop_processes(),
        false => redis.stop_process(),
    }
    let results = tokio::time::timeout(4 * TIMEOUT, join_all((0..COUNT).map(send))).await;
    pg.resume_processes();
    redis.resume_process();
    for result in results.unwrap() {
        assert_eq!(result.unwrap_err().code(), tonic::Code::Unavailable);
    }
    client.retry(request).await;
    client.call(claim("k", "b")).await.replay();
}
