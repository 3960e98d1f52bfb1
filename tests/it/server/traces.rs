//! The spans that the server exports.

mod conflicts;
mod exporter;
mod gateway;

use crate::support::builders::*;
use crate::support::calls::{Clients, force_release};
use crate::support::canaries::{self, send_canaries};
use crate::support::claims::{HOUR, strict_claim};
use crate::support::collector::{Collector, ExportedSpan, PROTOCOLS};
use crate::support::pipeline::{Pipeline, Pipelined as _, pipeline_request};
use crate::support::program::Program;
use crate::support::raw::{Raw, Sent};
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::{acquire, claim, complete, token};
use crate::support::shell::Shell;
use crate::support::stream::{Stream, keep, lock_ref};
use crate::support::{Backend, Fixture, eventually};
use claimlock_client::proto::keep_alive_response::Outcome as StreamOutcome;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const SPAN: &str = "b7ad6b7169203331";
const CLAIM: &str = "claimlock.v1.CoordinationService/Claim";
const OUTCOME: &str = "claimlock.outcome";
const TOKEN: &str = "claimlock.fencing_token";
const REASON: &str = "claimlock.error_reason";
const SAMPLED: &str = "01";
const UNSAMPLED: &str = "00";

fn traced<T>(message: T, flags: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let traceparent = format!("00-{TRACE}-{SPAN}-{flags}");
    let metadata = request.metadata_mut();
    metadata.insert("traceparent", traceparent.parse().unwrap());
    metadata.append("tracestate", "vendor=test".parse().unwrap());
    metadata.append("tracestate", "other=1, vendor=again".parse().unwrap());
    request
}

/// Starts a server that exports to the collector, with more variables.
async fn serve(redis: &RedisServer, collector: &Collector, more: &[(&str, &str)]) -> Program {
    let mut variables = collector.variables();
    variables.push(("CLAIMLOCK_STORE_TIMEOUT", "10s".to_owned()));
    variables.extend(more.iter().map(|&(name, value)| (name, value.to_owned())));
    let server = Program::serve_with(&variables, &redis.url(), &[]).await;
    server.wait_until_ready().await;
    server
}

async fn setup(protocol: &'static str, more: &[(&str, &str)]) -> (RedisServer, Collector, Program) {
    let (redis, collector) = (RedisServer::start().await, Collector::start(protocol).await);
    let server = serve(&redis, &collector, more).await;
    (redis, collector, server)
}

#[track_caller]
fn assert_attributes(span: &ExportedSpan, expected: &[(&str, &str)]) {
    let expected = expected.iter().map(|&(k, v)| (k.to_owned(), v.to_owned()));
    assert_eq!(span.attributes, expected.collect());
}

#[tokio::test]
async fn server_span_with_script_child() {
    for (protocol, is_pipelined) in PROTOCOLS.into_iter().zip([false, true]) {
        let (_redis, collector, server) = setup(protocol, &[]).await;
        let mut client = server.coordination().await;
        if is_pipelined {
            let mut request = pipeline_request(1, claim("k", "a").into_call());
            request.traceparent = Some(format!("00-{TRACE}-{SPAN}-{SAMPLED}"));
            request.tracestate = Some("vendor=test,other=1".to_owned());
            Pipeline::open(&client)
                .await
                .call_raw(request)
                .await
                .unwrap();
        } else {
            client
                .claim(traced(claim("k", "a"), SAMPLED))
                .await
                .unwrap();
        }
        let (call, children) = collector.trace("rpc.method", CLAIM).await;
        assert_eq!(call.span.name, CLAIM);
        assert_eq!([call.trace_id(), call.parent_id()], [TRACE, SPAN]);
        assert_eq!(call.span.trace_state, "vendor=test,other=1");
        assert_eq!(call.status(), (0, None));
        for attribute in &call.span.attributes {
            let is_number = attribute.key.ends_with(".port") || attribute.key == TOKEN;
            match attribute.value.clone().and_then(|any| any.value) {
                Some(Value::IntValue(_)) if is_number => {}
                Some(Value::StringValue(_)) if !is_number => {}
                _ => panic!("wrong type: {attribute:?}"),
            }
        }
        let peer_port = &call.attributes["network.peer.port"];
        assert_ne!(peer_port.parse::<u16>().unwrap(), server.grpc.port());
        let expected = [
            ("rpc.system.name", "grpc"),
            ("rpc.method", CLAIM),
            ("rpc.response.status_code", "OK"),
            ("rpc.status_code", "OK"),
            ("server.address", &server.grpc.ip().to_string()),
            ("server.port", &server.grpc.port().to_string()),
            ("network.peer.address", "127.0.0.1"),
            ("network.peer.port", peer_port),
            ("claimlock.tenant", "default"),
            (OUTCOME, "claimed"),
            (TOKEN, &call.attributes[TOKEN]),
        ];
        assert_attributes(&call, &expected);
        assert_eq!(call.resource["service.name"], "claimlock");
        assert_eq!(call.resource["service.version"], env!("CARGO_PKG_VERSION"));
        uuid::Uuid::parse_str(&call.resource["service.instance.id"]).unwrap();

        let [script] = children.try_into().unwrap();
        let expected = [
            ("db.system.name", "redis"),
            ("db.operation.name", "EVALSHA"),
            ("db.stored_procedure.name", "claim"),
            ("db.namespace", "0"),
        ];
        assert_attributes(&script, &expected);
        let (call, script) = (call.span, script.span);
        assert_eq!(script.name, "EVALSHA claim");
        assert_eq!(script.kind(), SpanKind::Client);
        assert_eq!(script.parent_span_id, call.span_id);
        assert!(script.start_time_unix_nano >= call.start_time_unix_nano);
        assert!(script.end_time_unix_nano <= call.end_time_unix_nano);
        assert!(collector.headers().iter().all(|header| header == "here"));
    }
}

#[tokio::test]
async fn untraced_call_is_a_root_span() {
    let (_redis, collector, server) = setup("grpc", &[]).await;
    let mut client = server.coordination().await;
    client.acquire_lock(acquire("r", "a")).await.unwrap();
    let (call, _) = collector.trace(OUTCOME, "acquired").await;
    let name = "claimlock.v1.CoordinationService/AcquireLock";
    assert_eq!([call.parent_id(), call.span.name], ["", name]);
}

#[tokio::test]
async fn background_calls_start_no_trace() {
    let (_redis, collector, mut server) = setup("grpc", &[]).await;
    let (mut client, raw) = (server.coordination().await, Raw::at(server.grpc).await);
    for path in [
        "/grpc.health.v1.Health/Check",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/claimlock.v1.CoordinationService/KeepAlive",
        "/claimlock.v1.CoordinationService/Pipeline",
        "/claimlock.v1.CoordinationService/WatchLock",
    ] {
        raw.call_path(path, &[], Sent::nothing()).await;
    }
    let watch = traced(
        claimlock_client::proto::WatchLockRequest::default(),
        SAMPLED,
    );
    client.watch_lock(watch).await.unwrap_err();
    server.terminate().await;
    assert_eq!(
        Vec::from_iter(collector.spans().iter().map(|s| s.trace_id())),
        [TRACE]
    );
}

#[tokio::test]
async fn listings_have_no_span_per_key() {
    let (_redis, collector, mut server) = setup("grpc", &[]).await;
    let (mut client, sh) = (server.coordination().await, Shell::new(server.grpc));
    let (claim, lock) = (
        strict_claim("k7", "a").lease(ms(1)),
        acquire("k7", "a").lease(HOUR),
    );
    client.claim(traced(claim, UNSAMPLED)).await.unwrap();
    client.acquire_lock(traced(lock, UNSAMPLED)).await.unwrap();
    for line in ["claims ls", "locks ls", "claims ls --state uncertain"] {
        assert!(sh.stdout(0, line).await.contains("k7"));
    }
    server.terminate().await;
    let mut kinds = Vec::from_iter(collector.spans().iter().map(|s| s.span.kind()));
    kinds.dedup();
    assert_eq!(kinds, [SpanKind::Server]);
}

#[tokio::test]
async fn replay_links_to_the_original_claim() {
    let (_redis, collector, server) = setup("http/protobuf", &[]).await;
    let mut c = server.coordination().await;
    c.claim(traced(claim("k", "a"), SAMPLED)).await.unwrap();
    // The holder's retry must not become the link's target.
    c.claim(claim("k", "a")).await.unwrap();
    c.complete(complete("k", "a", b"done")).await.unwrap();
    c.claim(claim("k", "b")).await.unwrap();
    let (replay, _) = collector.trace(OUTCOME, "replay").await;
    let (first, _) = collector.trace(OUTCOME, "claimed").await;
    assert_eq!(first.trace_id(), TRACE);
    assert_ne!(replay.trace_id(), TRACE);
    let [link] = replay.span.links.try_into().unwrap();
    assert_eq!(link.trace_id, first.span.trace_id);
    assert_eq!(link.span_id, first.span.span_id);
    assert_eq!(collector.trace(OUTCOME, "completed").await.0.span.links, []);
}

#[tokio::test]
async fn grant_stores_its_trace_id() {
    let f = Fixture::start(Backend::Redis).await;
    let collector = Collector::start("grpc").await;
    let server = serve(&f.redis, &collector, &[]).await;
    let mut exporting = server.coordination().await;
    exporting.claim(claim("exported", "a")).await.unwrap();
    let unsampled = traced(claim("unsampled", "a"), UNSAMPLED);
    exporting.claim(unsampled).await.unwrap();
    let no_exporter = traced(claim("no-exporter", "a"), SAMPLED);
    f.client().claim(no_exporter).await.unwrap();
    f.call(claim("untraced", "a")).await.claimed();
    let (exported, _) = collector.trace("rpc.method", CLAIM).await;
    for (key, trace_id) in [
        ("exported", &*exported.trace_id()),
        ("unsampled", TRACE),
        ("no-exporter", TRACE),
        ("untraced", ""),
    ] {
        assert_eq!(f.get_claim(key).await.unwrap().trace_id, trace_id, "{key}");
    }
    let no_exporter = traced(acquire("no-exporter", "a"), SAMPLED);
    f.client().acquire_lock(no_exporter).await.unwrap();
    f.call(acquire("untraced", "a")).await.acquired();
    for (resource, trace_id) in [("no-exporter", Some(TRACE)), ("untraced", None)] {
        f.call(renew_for(resource, "a", HOUR)).await.renewed();
        let lock = f.get_lock(resource).await.unwrap();
        assert_eq!(lock.holders[0].trace_id.as_deref(), trace_id);
    }
}

#[tokio::test]
async fn only_server_faults_are_errors() {
    let (redis, collector, server) = setup("grpc", &[("CLAIMLOCK_STORE_TIMEOUT", "1s")]).await;
    let (mut client, raw) = (server.coordination().await, Raw::at(server.grpc).await);
    let pipeline = Pipeline::open(&client).await;
    pipeline.try_call(claim("", "a")).await.unwrap_err();
    raw.call("Unclaim", &[], Sent::nothing()).await;
    redis.stop_process();
    client.claim(claim("k", "a")).await.unwrap_err();

    let with_code = |code| collector.trace("rpc.response.status_code", code);
    let (invalid, children) = with_code("INVALID_ARGUMENT").await;
    assert_eq!((invalid.status(), children.len()), ((0, None), 0));
    assert_eq!(invalid.attribute(REASON), Some("INVALID_FIELD"));
    let (unknown, _) = with_code("UNIMPLEMENTED").await;
    assert_eq!((&*unknown.span.name, unknown.status().0), ("_OTHER", 2));
    assert_eq!(unknown.attribute("rpc.method"), Some("_OTHER"));
    let (failed, children) = with_code("UNAVAILABLE").await;
    assert_eq!(failed.status(), (2, Some("UNAVAILABLE")));
    assert_eq!(failed.attribute(REASON), Some("STORE_UNAVAILABLE"));
    assert_eq!(children.last().unwrap().status(), (2, Some("timeout")));
}

#[tokio::test]
async fn each_store_attempt_is_a_span() {
    let options = RedisOptions {
        tcp: true,
        ..RedisOptions::default()
    };
    let (redis, collector) = (
        RedisServer::with(options).await,
        Collector::start("grpc").await,
    );
    let server = Program::serve_with(&collector.variables(), &redis.tcp_url(), &[]).await;
    server.wait_until_ready().await;
    let mut client = server.coordination().await;
    let mut attempts = eventually("a call whose connection broke", async || {
        redis.run("CLIENT KILL TYPE normal SKIPME yes").await;
        client.claim(claim("k", "a")).await.unwrap();
        let mut spans = collector.spans();
        spans.retain(|span| span.span.kind() == SpanKind::Client);
        let is_broken = |span: &&ExportedSpan| span.status().1 == Some("connection_broken");
        let parent = spans.iter().find(is_broken)?.parent_id();
        spans.retain(|span| span.parent_id() == parent);
        (spans.len() > 1).then_some(spans)
    })
    .await;
    attempts.sort_by_key(|attempt| attempt.span.start_time_unix_nano);
    assert_eq!(attempts.last().unwrap().status().0, 0);
}

#[tokio::test]
async fn unsampled_parent_is_only_logged() {
    let (_redis, collector, server) = setup("grpc", &[]).await;
    let mut c = server.coordination().await;
    for name in ["a", "b"] {
        c.claim(traced(claim("k", name), UNSAMPLED)).await.unwrap();
    }
    c.claim(claim("k", "c")).await.unwrap();
    collector.trace("rpc.method", CLAIM).await;
    assert!(collector.spans().iter().all(|s| s.trace_id() != TRACE));
    server.wait_for_log(TRACE).await;
}

#[tokio::test]
async fn sampled_parent_overrides_the_sampler() {
    let sampler = [("OTEL_TRACES_SAMPLER", "parentbased_always_off")];
    let (_redis, collector, server) = setup("grpc", &sampler).await;
    let mut c = server.coordination().await;
    c.claim(claim("k", "a")).await.unwrap();
    c.claim(traced(claim("k", "a"), SAMPLED)).await.unwrap();
    collector.trace("rpc.method", CLAIM).await;
    assert!(collector.spans().iter().all(|s| s.trace_id() == TRACE));
}

#[tokio::test]
async fn no_identifiers_in_spans() {
    let (_redis, collector, server) = setup("grpc", &[]).await;
    send_canaries(&mut Clients::at(server.grpc).await).await;
    let raw = Raw::at(server.grpc).await;
    raw.call(canaries::KEY, &[], Sent::nothing()).await;
    collector.trace("rpc.method", "_OTHER").await;
    let spans = collector.spans();
    assert!(spans.len() > 20, "{}", spans.len());
    for text in spans.iter().map(|span| format!("{span:?}")) {
        assert!(!text.contains(canaries::MARK), "{text}");
    }
}

#[tokio::test]
async fn identifiers_on_request() {
    let (_redis, collector, server) =
        setup("grpc", &[("CLAIMLOCK_TRACE_IDENTIFIERS", "true")]).await;
    send_canaries(&mut Clients::at(server.grpc).await).await;
    for (name, value) in [
        ("key", canaries::KEY),
        ("scope", "ZZscopeZZ"),
        ("resource", "ZZresourceZZ"),
    ] {
        collector.trace(&format!("claimlock.{name}"), value).await;
    }
    for text in collector.spans().iter().map(|span| format!("{span:?}")) {
        assert!(!text.contains(&token("ZZholderZZ")), "a token is in {text}");
    }
}

#[tokio::test]
async fn lease_lost_on_a_stream_is_in_the_holders_trace() {
    let (redis, collector, mut server) = setup("grpc", &[]).await;
    let mut clients = Clients::at(server.grpc).await;
    let mut stream = Stream::open(&server.coordination().await).await;
    // The stream is notified of the first loss, and finds the second when it renews.
    for resource in ["notified", "found", "kept"] {
        let request = traced(acquire(resource, "a").lease(HOUR), SAMPLED);
        clients.coordination.acquire_lock(request).await.unwrap();
    }
    for resource in ["notified", "kept", "kept"] {
        stream.renew(&lock_ref(resource, "a")).await;
    }
    // An instance that exports nothing ends them, so that only the stream can record the losses.
    let other = Program::ready(&redis.url(), &[]).await;
    for resource in ["notified", "found"] {
        let operator = Clients::at(other.grpc).await;
        operator.call(force_release(resource)).await.unwrap();
    }
    stream.next_lost().await;
    let outcome = stream.call(keep(&lock_ref("found", "a"))).await;
    assert!(matches!(outcome, StreamOutcome::Lost(_)), "{outcome:?}");
    drop(stream);
    server.terminate().await;

    let mut spans = collector.spans();
    spans.retain(|it| it.trace_id() == TRACE && it.span.kind() != SpanKind::Client);
    let [first, second, _kept, lost @ ..] = &spans[..] else {
        panic!("{spans:#?}");
    };
    let parents = Vec::from_iter(lost.iter().map(|it| &it.span.parent_span_id));
    assert_eq!(parents, [&first.span.span_id, &second.span.span_id]);
    for span in lost {
        assert_eq!(span.span.name, "lease lost");
        let expected = [
            ("claimlock.tenant", "default"),
            (OUTCOME, "lost"),
            ("claimlock.loss_reason", "forced"),
            ("error.type", "lease_lost"),
        ];
        assert_attributes(span, &expected);
    }
    let renewals = collector
        .spans()
        .into_iter()
        .filter(|it| it.span.name.contains("renew"));
    assert_eq!(renewals.count(), 0);
}
