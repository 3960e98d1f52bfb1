//! Each refused or failed call logs one line, without the caller's identifiers.

use crate::support::calls::{Clients, force_release, resolve_claim};
use crate::support::canaries::{self, canary_claim, send_canaries};
use crate::support::logs::{Logs, passed_in_new_process};
use crate::support::metrics::Scrape;
use crate::support::program::Program;
use crate::support::raw::{Raw, Sent, framed, framed_message};
use crate::support::redis::RedisServer;
use crate::support::requests::*;
use crate::support::service::store_timeout;
use crate::support::{Backend, Fixture};
use claimlock_client::proto::*;
use serde_json::{Value, json};
use std::time::Duration;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

const REFUSALS: &str = "claimlock::refusals";
const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const SPAN: &str = "b7ad6b7169203331";
const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
/// printf '%s\0%s\0%s' default '' k | sha256sum | cut -c 1-16
const HASH_OF_K: &str = "88c743657f18ecc6";
/// printf '%s\0%s' default r | sha256sum | cut -c 1-16
const HASH_OF_R: &str = "f888de8844ee5274";

fn traced<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let value = TRACEPARENT.parse().unwrap();
    request.metadata_mut().insert("traceparent", value);
    request
}

/// The refusals so far, without timestamp, target and message.
fn refusals(logs: &Logs) -> Vec<Value> {
    let mut events = logs.of(REFUSALS);
    for fields in events.iter_mut().filter_map(Value::as_object_mut) {
        fields.retain(|name, _| !["timestamp", "target", "message"].contains(&&**name));
    }
    events
}

/// A traced INFO event with these fields, except the empty ones.
fn event(mut fields: Value) -> Value {
    (fields["level"], fields["trace_id"]) = ("INFO".into(), TRACE.into());
    fields["span_id"] = SPAN.into();
    fields.as_object_mut().unwrap().retain(|_, v| v != "");
    fields
}

#[tokio::test]
async fn one_line_per_refusal() {
    let f = Fixture::start(Backend::Redis).await;
    let (mut c, logs) = (f.client(), Logs::capture());
    f.call(claim("k", "a")).await.claimed();
    f.call(acquire("r", "a")).await.acquired();
    f.call(renew_claim("k", "a")).await.renewed();

    let mut mismatch = claim("k", "b");
    mismatch.operation = "another".to_owned();
    let abandon = abandon("k", "b", AbandonEffect::None);
    c.claim(traced(claim("k", "b"))).await.unwrap();
    c.claim(traced(mismatch)).await.unwrap();
    c.renew_claim(traced(renew_claim("k", "b"))).await.unwrap();
    c.complete(traced(complete("k", "b", b"x"))).await.unwrap();
    c.abandon(traced(abandon)).await.unwrap();
    c.acquire_lock(traced(acquire("r", "b"))).await.unwrap();
    c.renew_lock(traced(renew_lock("r", "b"))).await.unwrap();
    c.release_lock(traced(release("r", "b"))).await.unwrap();
    c.acquire_lock(traced(acquire("r", "b"))).await.unwrap();

    f.call(complete("k", "a", b"x")).await;
    f.call(claim("k", "c")).await.replay();
    f.call(release("r", "a")).await.released();
    let expected = [
        ("claim", "in_flight", "", HASH_OF_K),
        ("claim", "mismatch", "", HASH_OF_K),
        ("renew_claim", "lost", "taken_over", HASH_OF_K),
        ("complete", "lost", "taken_over", HASH_OF_K),
        ("abandon", "lost", "taken_over", HASH_OF_K),
        ("acquire_lock", "held", "", HASH_OF_R),
        ("renew_lock", "lost", "not_found", HASH_OF_R),
        ("release_lock", "lost", "not_found", HASH_OF_R),
        ("acquire_lock", "lost", "released", HASH_OF_R),
    ];
    let expected = expected.map(|(call, outcome, reason, subject)| {
        event(json!({
            "call": call, "outcome": outcome, "reason": reason, "tenant": "default", "subject": subject,
        }))
    });
    assert_eq!(refusals(&logs), expected);
}

#[tokio::test]
async fn uncertain_claim_without_a_trace() {
    let (mut f, logs) = (Fixture::start(Backend::Redis).await, Logs::capture());
    let mut request = claim("k", "a");
    request.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
    f.call(request).await.claimed();
    f.advance(Duration::from_secs(60));
    f.call(claim("k", "b")).await.uncertain();
    let expected = json!({
        "level": "INFO", "call": "claim", "outcome": "uncertain", "tenant": "default", "subject": HASH_OF_K,
    });
    assert_eq!(refusals(&logs), [expected]);
}

#[tokio::test]
async fn one_line_per_error_from_any_layer() {
    if passed_in_new_process() {
        return;
    }
    let f = Fixture::start(Backend::Redis).await;
    let (raw, logs) = (Raw::to(&f.service).await, Logs::capture());
    let mut invalid = claim("", "a");
    invalid.claim_token = "short".to_owned();
    f.client().claim(traced(invalid)).await.unwrap_err();
    let no_resource = traced(GetLockRequest::default());
    f.admin().get_lock(no_resource).await.unwrap_err();
    let late = [("traceparent", TRACEPARENT), ("grpc-timeout", "1m")];
    let headers = &late[..1];
    raw.call("Claim", headers, Sent::all(framed(b"\xff"))).await;
    raw.call("Claim", &late, Sent::without_end(vec![])).await;
    let empty = framed_message(&PipelineRequest::default());
    raw.call("Pipeline", headers, Sent::all(empty)).await;
    raw.call("Unclaim", headers, Sent::nothing()).await;

    let invalid = ["INVALID_ARGUMENT", "INVALID_FIELD"];
    #[rustfmt::skip]
    let expected = [
        ("claimlock.v1.CoordinationService/Claim", invalid, "key claim_token"),
        ("claimlock.v1.AdminService/GetLock", invalid, "resource"),
        ("claimlock.v1.CoordinationService/Claim", invalid, ""),
        ("claimlock.v1.CoordinationService/Claim", ["DEADLINE_EXCEEDED"; 2], ""),
        ("claimlock.v1.CoordinationService/Pipeline", invalid, "request_id call"),
        ("_OTHER", ["UNIMPLEMENTED", ""], ""),
    ];
    let expected = expected.map(|(method, [code, reason], fields)| {
        event(json!({"method": method, "code": code, "reason": reason, "fields": fields}))
    });
    assert_eq!(refusals(&logs), expected);
}

#[tokio::test]
async fn store_timeout_has_a_cause() {
    if passed_in_new_process() {
        return;
    }
    let f = Fixture::with(Backend::Redis, store_timeout(Duration::from_millis(200))).await;
    f.redis.stop_process();
    let logs = Logs::capture();
    f.client().claim(traced(claim("k", "a"))).await.unwrap_err();
    let lines = refusals(&logs);
    let cause = lines[0]["cause"].as_str().unwrap();
    assert_ne!(cause, "");
    let line = json!({"level": "WARN", "cause": cause, "subject": HASH_OF_K, "trace_id": TRACE, "span_id": SPAN});
    assert_eq!(lines, [line]);
    assert_eq!(logs.of("claimlock::rpc::status"), [""; 0]);
}

#[tokio::test]
async fn internal_error_has_id_and_trace() {
    let (f, logs) = (Fixture::start(Backend::Redis).await, Logs::capture());
    f.redis.run("SET cl:c:{default//k} corrupt").await;
    let status = f.client().claim(traced(claim("k", "a"))).await.unwrap_err();
    let [line] = logs.of("claimlock::rpc::status").try_into().unwrap();
    assert!(status.message().contains(line["id"].as_str().unwrap()));
    let fields = ["level", "trace_id", "subject"].map(|name| &line[name]);
    assert_eq!(fields, ["ERROR", TRACE, HASH_OF_K]);
    assert_eq!(refusals(&logs), [""; 0]);
}

#[tokio::test]
async fn drained_stream_has_a_reason() {
    if passed_in_new_process() {
        return;
    }
    let (f, logs) = (Fixture::start(Backend::Redis).await, Logs::capture());
    let mut health = HealthClient::new(f.service.channel().await);
    let watch = health.watch(HealthCheckRequest::default()).await;
    let mut watch = watch.unwrap().into_inner();
    let stopping = tokio::spawn(f.service.stop());
    while watch.message().await.is_ok() {}
    stopping.await.unwrap().unwrap();
    let expected = json!({
        "level": "INFO", "method": "grpc.health.v1.Health/Watch", "code": "UNAVAILABLE", "reason": "DRAINING",
    });
    assert_eq!(refusals(&logs), [expected]);
}

#[tokio::test]
async fn audit_lines_have_the_trace() {
    let (f, logs) = (Fixture::start(Backend::Redis).await, Logs::capture());
    let (resolve, release) = (traced(resolve_claim("k", 1)), traced(force_release("r")));
    f.admin().resolve_claim(resolve).await.unwrap();
    f.admin().force_release_lock(release).await.unwrap();
    let audit = logs.of("claimlock::audit");
    let traces: Vec<_> = audit.iter().map(|line| &line["trace_id"]).collect();
    assert_eq!(traces, [TRACE; 2]);
}

#[tokio::test]
async fn no_identifiers_in_logs_or_metrics() {
    let f = Fixture::start(Backend::Redis).await;
    let impatient = f.serve(store_timeout(Duration::from_millis(200))).await;
    let logs = Logs::capture();
    send_canaries(&mut Clients::of(&f.service).await).await;
    f.redis.stop_process();
    let mut client = impatient.coordination().await;
    client.claim(canary_claim("ZZlateZZ")).await.unwrap_err();

    // The verbose levels of libraries are off by default.
    let mut lines = logs.all();
    lines.retain(|line| {
        let target = line["target"].as_str().unwrap();
        let is_verbose = line["level"] == "DEBUG" || line["level"] == "TRACE";
        target != "claimlock::audit" && (target.starts_with("claimlock") || !is_verbose)
    });
    assert!(lines.len() >= 10, "{lines:?}");
    let scrapes = [Scrape::of(&f.service).await, Scrape::of(&impatient).await];
    let lines = lines.iter().map(Value::to_string);
    for text in lines.chain(scrapes.map(|scrape| scrape.text)) {
        assert!(!text.contains(canaries::MARK), "{text}");
    }
    let audit = logs.of("claimlock::audit");
    assert!(audit.iter().any(|line| line["key"] == canaries::KEY));
}

#[tokio::test]
async fn refusals_can_be_silenced() {
    let redis = RedisServer::start().await;
    for (level, is_logged) in [("info,claimlock::refusals=off", false), ("info", true)] {
        let flags = ["--log-format=json", "--log-level", level];
        let mut server = Program::ready(&redis.url(), &flags).await;
        let mut client = server.coordination().await;
        client.renew_lock(renew_lock("r", "a")).await.unwrap();
        client.claim(claim("", "a")).await.unwrap_err();
        server.terminate().await;
        let log = server.log();
        let found = ["INFO", "\"outcome\":", "INVALID_ARGUMENT"].map(|text| log.contains(text));
        assert_eq!(found, [true, is_logged, is_logged], "{log}");
    }
}
