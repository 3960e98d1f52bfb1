//! The Prometheus metrics.

use crate::support::calls::{Clients, each_call};
use crate::support::metrics::{Scrape, handled};
use crate::support::program::Program;
use crate::support::raw::{Raw, Sent, framed};
use crate::support::redis::RedisServer;
use crate::support::requests::*;
use crate::support::service::{patient, store_timeout};
use crate::support::shell::{RunOutput, run_with_stdin};
use crate::support::{BOUND, Backend, Fixture, eventually};
use claimlock_client::proto::*;
use std::time::Duration;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

const MINUTE: Duration = Duration::from_secs(60);
const HELD: &str = "claimlock_lock_held_seconds_count";
const HELD_SUM: &str = "claimlock_lock_held_seconds_sum";
const COORDINATION: &str = "claimlock.v1.CoordinationService";

fn claims(outcome: &str) -> String {
    format!("claimlock_claims_total{{outcome=\"{outcome}\"}}")
}

fn acquires(outcome: &str) -> String {
    format!("claimlock_lock_acquire_total{{outcome=\"{outcome}\"}}")
}

fn lost(reason: &str) -> String {
    format!("claimlock_lease_lost_total{{reason=\"{reason}\"}}")
}

fn labels(kind: &str, service: &str, method: &str) -> String {
    format!("grpc_type=\"{kind}\",grpc_service=\"{service}\",grpc_method=\"{method}\"")
}

fn responses(labels: &str, code: &str) -> String {
    format!("grpc_server_handled_total{{{labels},grpc_code=\"{code}\"}}")
}

async fn assert_values(f: &Fixture, expected: &[(String, u32)]) -> Scrape {
    let scrape = Scrape::of(&f.service).await;
    for (series, value) in expected {
        assert_eq!(scrape.value(series), f64::from(*value), "{series}");
    }
    scrape
}

#[tokio::test]
async fn claim_outcomes() {
    let mut f = Fixture::start(Backend::Redis).await;
    let (mut mismatch, mut strict) = (claim("k", "c"), claim("strict", "a"));
    mismatch.operation = "another".to_owned();
    strict.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
    for request in [claim("k", "a"), claim("k", "b"), mismatch, strict] {
        f.call(request).await;
    }
    f.call(complete("k", "a", b"done")).await;
    f.call(claim("k", "b")).await.replay();
    f.call(abandon("spent", "a", AbandonEffect::None)).await;
    f.call(claim("spent", "a")).await;
    f.advance(MINUTE);
    f.call(claim("strict", "b")).await.uncertain();

    let once = ["in_flight", "mismatch", "replay", "uncertain", "lost"];
    assert_values(&f, &once.map(|outcome| (claims(outcome), 1))).await;
    assert_values(&f, &[(claims("claimed"), 2), (lost("released"), 1)]).await;
}

#[tokio::test]
async fn losses_from_every_call() {
    let f = Fixture::start(Backend::Redis).await;
    f.call(claim("k", "a")).await.claimed();
    f.call(acquire("r", "a")).await.acquired();
    f.call(renew_claim("k", "b")).await;
    f.call(complete("k", "b", b"x")).await;
    f.call(abandon("k", "b", AbandonEffect::None)).await;
    f.call(renew_lock("r", "b")).await;
    f.call(release("r", "b")).await;
    f.call(acquire("r", "b")).await;
    assert_values(&f, &[(lost("taken_over"), 3), (lost("not_found"), 2)]).await;
    assert_values(&f, &[(lost("released"), 1), (acquires("lost"), 1)]).await;
}

#[tokio::test]
async fn only_new_grants_count_as_waits() {
    let f = Fixture::start(Backend::Redis).await;
    for name in ["a", "a", "b"] {
        f.call(acquire("r", name)).await;
    }
    let scrape = assert_values(&f, &[(acquires("acquired"), 2), (acquires("held"), 1)]).await;
    assert_eq!(scrape.value("claimlock_lock_wait_seconds_count"), 1.0);
    let waited = scrape.value("claimlock_lock_wait_seconds_sum");
    assert!(waited > 0.0 && waited < BOUND.as_secs_f64(), "{waited}");
}

#[tokio::test]
async fn hold_time_is_recorded_once() {
    let mut f = Fixture::start(Backend::Redis).await;
    // An expired lease counts with its duration, when the next caller finds it.
    f.call(acquire("expired", "a")).await.acquired();
    f.advance(MINUTE);
    f.call(acquire("expired", "b")).await.acquired();
    f.call(acquire("expired", "c")).await.held();
    assert_values(&f, &[(HELD.into(), 1), (HELD_SUM.into(), 30)]).await;

    // Neither a repeated release nor the minimum hold time counts.
    let mut lingering = acquire("released", "a");
    lingering.hold_at_least = millis(100_000);
    f.call(lingering).await.acquired();
    for _ in 0..2 {
        f.call(release("released", "a")).await.released();
    }
    assert_eq!(f.force_release("released", 0).await, 0);
    let scrape = assert_values(&f, &[(HELD.into(), 2)]).await;
    assert!(scrape.value(HELD_SUM) < 30.0 + BOUND.as_secs_f64());

    for name in ["a", "b"] {
        f.call(share("forced", name, 0)).await.acquired();
    }
    assert_eq!(f.force_release("forced", 0).await, 2);
    assert_values(&f, &[(HELD.into(), 4)]).await;
    f.finish().await;
}

#[tokio::test]
async fn rpcs_by_method_and_code() {
    let f = Fixture::start(Backend::Redis).await;
    let raw = Raw::to(&f.service).await;
    f.call(claim("k", "a")).await.claimed();
    f.error(claim("", "a")).await;
    let no_resource = GetLockRequest::default();
    f.admin().get_lock(no_resource).await.unwrap_err();
    raw.call("Claim", &[], Sent::all(framed(b"\xff"))).await;
    let late = Sent::without_end(vec![]);
    raw.call("Claim", &[("grpc-timeout", "1m")], late).await;
    raw.call("KeepAlive", &[], Sent::nothing()).await;
    raw.call("KeepAlive", &[], Sent::all(framed(b"\xff"))).await;
    raw.call("Unclaim", &[], Sent::nothing()).await;

    let claim = labels("unary", COORDINATION, "Claim");
    let stream = labels("bidi_stream", COORDINATION, "KeepAlive");
    let unknown = labels("unknown", "unknown", "unknown");
    let expected = [
        (responses(&claim, "OK"), 1),
        (responses(&claim, "InvalidArgument"), 2),
        (responses(&claim, "DeadlineExceeded"), 1),
        (handled("AdminService", "GetLock", "InvalidArgument"), 1),
        (responses(&stream, "OK"), 1),
        (responses(&stream, "InvalidArgument"), 1),
        (responses(&unknown, "Unimplemented"), 1),
        (format!("grpc_server_handling_seconds_count{{{claim}}}"), 4),
    ];
    assert_values(&f, &expected).await;
}

#[tokio::test]
async fn cancelled_call() {
    let f = Fixture::start(Backend::Redis).await;
    let series = handled("CoordinationService", "Claim", "Canceled");
    f.redis.stop_process();
    // A call may be cancelled before it reaches the server.
    eventually("a cancelled call to be counted", async || {
        let call = f.call(claim("k", "a"));
        let timeout = tokio::time::timeout(Duration::from_millis(20), call);
        timeout.await.unwrap_err();
        (Scrape::of(&f.service).await.value(&series) >= 1.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn drained_stream_is_unavailable() {
    let mut settings = patient();
    settings.drain_grace = 10 * BOUND;
    let f = Fixture::with(Backend::Redis, settings).await;
    let (raw, http) = (Raw::to(&f.service).await, f.service.http);
    // Keeps the drain from finishing.
    let open = tokio::spawn(async move { raw.call("Claim", &[], Sent::without_end(vec![])).await });
    let mut health = HealthClient::new(f.service.channel().await);
    let watch = health.watch(HealthCheckRequest::default()).await;
    let mut watch = watch.unwrap().into_inner();
    let stopping = tokio::spawn(f.service.stop());
    while watch.message().await.is_ok() {}

    let labels = labels("server_stream", "grpc.health.v1.Health", "Watch");
    let series = responses(&labels, "Unavailable");
    assert_eq!(Scrape::at(http).await.value(&series), 1.0);
    open.abort();
    stopping.await.unwrap().unwrap();
}

#[tokio::test]
async fn store_duration_and_health() {
    const UP: &str = "claimlock_store_up";
    let f = Fixture::with(Backend::Redis, store_timeout(Duration::from_secs(3))).await;
    let timed = |script| format!("claimlock_store_duration_seconds_count{{script=\"{script}\"}}");
    f.call(claim("k", "a")).await.claimed();
    let scrape = assert_values(&f, &[(timed("claim"), 1), (timed("release_lock"), 0)]).await;
    assert_eq!(scrape.value(UP), 1.0);

    f.redis.stop_process();
    f.error(claim("k", "b")).await;
    Scrape::wait_for(&f.service, UP, 0).await;
    assert!(Scrape::of(&f.service).await.value(&timed("claim")) >= 2.0);
    f.redis.resume_process();
    Scrape::wait_for(&f.service, UP, 1).await;
}

#[tokio::test]
async fn tenant_label_is_bounded() {
    let mut settings = patient();
    settings.metrics_tenants = 2;
    let f = Fixture::with(Backend::Redis, settings).await;
    for tenant in ["one", "two", "three", "four", "one"] {
        let (mut claim, mut acquire) = (claim("k", "a"), acquire("r", "a"));
        (claim.tenant, acquire.tenant) = (tenant.to_owned(), tenant.to_owned());
        f.call(claim).await.claimed();
        f.call(acquire).await.acquired();
    }
    for (tenant, count) in [("one", 2), ("two", 1), ("other", 2)] {
        let label = format!(",tenant=\"{tenant}\"}}");
        let series = [claims("claimed"), acquires("acquired")];
        let scrape = assert_values(&f, &series.map(|s| (s.replace('}', &label), count))).await;
        assert!(!scrape.text.contains("three") && !scrape.text.contains("four"));
    }
}

#[tokio::test]
async fn series_are_fixed_at_startup() {
    let f = Fixture::start(Backend::Redis).await;
    let version = env!("CARGO_PKG_VERSION");
    let initial = [
        (claims("uncertain"), 0),
        (lost("forced"), 0),
        (handled("CoordinationService", "Claim", "Internal"), 0),
        (handled("AdminService", "ResolveClaim", "Unavailable"), 0),
        (HELD.to_owned(), 0),
        (format!("claimlock_build_info{{version=\"{version}\"}}"), 1),
    ];
    let before = assert_values(&f, &initial).await;

    f.call(claim("k", "a")).await.claimed();
    f.call(complete("k", "a", b"x")).await;
    f.call(acquire("r", "a")).await.acquired();
    f.call(release("r", "a")).await.released();
    each_call(&Clients::of(&f.service).await, None).await;
    let raw = Raw::to(&f.service).await;
    for path in [&format!("/{COORDINATION}/Bogus"), "/Bogus.v1.Service/Claim"] {
        let status = raw.call_path(path, &[], Sent::nothing()).await;
        assert_eq!(status.code(), tonic::Code::Unimplemented);
    }
    let after = Scrape::of(&f.service).await;
    assert_eq!(after.names(), before.names());
    assert!(!after.text.contains("Bogus"));
}

#[tokio::test]
async fn process_and_commit_are_reported() {
    let redis = RedisServer::start().await;
    let server = Program::serve_with(&[], &redis.url(), &[]).await;
    let scrape = Scrape::at(server.http).await;
    let value = |name| scrape.value(&format!("process_{name}"));
    assert!((0.001..60.0).contains(&value("cpu_seconds_total")));
    assert!((1e6..value("virtual_memory_bytes")).contains(&value("resident_memory_bytes")));
    assert!((5.0..value("max_fds")).contains(&value("open_fds")));
    assert!(value("start_time_seconds") > 1.7e9 && value("threads") > 1.0);
    let commit = env!("BUILD_COMMIT");
    assert_eq!(
        scrape.value(&format!("claimlock_commit_info{{commit=\"{commit}\"}}")),
        1.0
    );
    server.wait_for_log(commit).await;
}

#[tokio::test]
#[ignore = "make test-rest"]
async fn promtool_accepts_the_metrics() {
    let f = Fixture::start(Backend::Redis).await;
    f.call(claim("k", "a")).await.claimed();
    let mut promtool = tokio::process::Command::new("promtool");
    promtool.args(["check", "metrics"]);
    let output = run_with_stdin(promtool, &Scrape::of(&f.service).await.text).await;
    assert_eq!(output, RunOutput::printing(0, ""));
}
