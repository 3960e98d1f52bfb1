//! The OTLP exporter: its variables, TLS, shutdown and outages.

use super::*;
use crate::support::certificates::{TlsProxy, certificates, self_signed};
use crate::support::metrics::Scrape;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::shell::{ClosedPort, assert_contains};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// The level and target of the log line for a failed export.
const EXPORT_FAILED: &str = "WARN claimlock::trace::export: span export failed";

async fn claim_once(redis: &RedisServer, collector: &Collector, more: &[(&str, &str)]) -> Program {
    let server = serve(redis, collector, more).await;
    let mut client = server.coordination().await;
    client.claim(claim("k", "a")).await.unwrap();
    server
}

fn file(directory: &TempDir, name: &str) -> String {
    directory.path().join(name).display().to_string()
}

/// Asserts that exports fail when `variable` has the first value, and succeed with the second. Returns the failure's log.
async fn assert_required(
    collector: &Collector,
    common: &[(&str, &str)],
    variable: &str,
    [wrong, right]: [String; 2],
) -> String {
    let redis = RedisServer::start().await;
    let failing = claim_once(&redis, collector, &[common, &[(variable, &wrong)]].concat()).await;
    failing.wait_for_log("span export failed").await;
    assert_eq!(collector.spans().len(), 0);
    let _server = claim_once(&redis, collector, &[common, &[(variable, &right)]].concat()).await;
    collector.trace("rpc.method", CLAIM).await;
    failing.log()
}

async fn assert_trust(variable: &str, [other, own]: [TempDir; 2]) {
    for protocol in PROTOCOLS {
        let collector = Collector::start(protocol).await;
        let proxy = TlsProxy::open(own.path(), collector.address).await;
        let endpoint = format!("https://{}", proxy.address);
        let ca_files = [&other, &own].map(|directory| file(directory, "ca.pem"));
        assert_required(&collector, &[(ENDPOINT, &endpoint)], variable, ca_files).await;
    }
}

#[tokio::test]
async fn system_trust_store() {
    assert_trust("SSL_CERT_FILE", [certificates(), certificates()]).await;
}

#[tokio::test]
async fn self_signed_collector() {
    let certificates = [(); 2].map(|()| self_signed("-subj /CN=127.0.0.1"));
    assert_trust("OTEL_EXPORTER_OTLP_CERTIFICATE", certificates).await;
}

#[tokio::test]
async fn mutual_tls() {
    let certificates = certificates();
    let file = |name| file(&certificates, name);
    // A gRPC endpoint without a scheme uses TLS.
    for (protocol, scheme) in [("grpc", ""), ("http/protobuf", "https://")] {
        let collector = Collector::start(protocol).await;
        let proxy = TlsProxy::mutual(certificates.path(), collector.address).await;
        let common = [
            (ENDPOINT, &*format!("{scheme}{}", proxy.address)),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", &file("missing.pem")),
            ("OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", &file("ca.pem")),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &file("client.pem")),
        ];
        let keys = ["server.key", "client.key"].map(file);
        let log = assert_required(&collector, &common, "OTEL_EXPORTER_OTLP_CLIENT_KEY", keys).await;
        assert_contains(&log, &["CLIENT_CERTIFICATE is ignored", "server.key"]);
    }
}

#[tokio::test]
async fn variables_follow_the_specification() {
    let redis = RedisServer::start().await;
    for protocol in PROTOCOLS {
        let collector = Collector::start(protocol).await;
        let variables = [
            ("OTEL_EXPORTER_OTLP_PROTOCOL", &*protocol.to_uppercase()),
            ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "thrift"),
            ("OTEL_EXPORTER_OTLP_COMPRESSION", "GZIP"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "x-test=a%20b%2541"),
            ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", ""),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "0"),
            ("OTEL_BSP_MAX_QUEUE_SIZE", "0"),
            ("OTEL_TRACES_EXPORTER", "OTLP"),
            ("OTEL_TRACES_SAMPLER", "ALWAYS_ON"),
            ("OTEL_SERVICE_NAME", "preferred"),
            ("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,team=a%2Cb"),
        ];
        let server = claim_once(&redis, &collector, &variables).await;
        let (call, _) = collector.trace("rpc.method", CLAIM).await;
        assert_eq!(call.resource["service.name"], "preferred");
        assert_eq!(call.resource["team"], "a,b");
        assert_eq!(collector.headers()[0], "a b%41");
        assert!(collector.is_gzip());
        let log = server.log();
        assert_eq!(log.matches("OTEL_").count(), 2, "{log}");
        assert_contains(&log, &["_TRACES_PROTOCOL", "_QUEUE_SIZE"]);
    }
}

#[tokio::test]
async fn variables_disable_export() {
    let (redis, collector) = (RedisServer::start().await, Collector::start("grpc").await);
    let ratio = ("OTEL_TRACES_SAMPLER_ARG", "0");
    for variables in [
        &[("OTEL_SDK_DISABLED", "true")][..],
        &[("OTEL_TRACES_EXPORTER", "none")],
        &[("OTEL_TRACES_SAMPLER", "always_off")],
        &[("OTEL_TRACES_SAMPLER", "traceidratio"), ratio],
        &[("OTEL_TRACES_SAMPLER", "parentbased_traceidratio"), ratio],
    ] {
        let mut server = claim_once(&redis, &collector, variables).await;
        server.terminate().await;
        assert_eq!(collector.spans().len(), 0, "{variables:?}");
    }
}

#[tokio::test]
async fn shutdown_flushes_spans() {
    let redis = RedisServer::start().await;
    for protocol in PROTOCOLS {
        let collector = Collector::start(protocol).await;
        let hourly = [("OTEL_BSP_SCHEDULE_DELAY", "3600000")];
        let mut server = claim_once(&redis, &collector, &hourly).await;
        assert_eq!(collector.spans().len(), 0);
        server.terminate().await;
        assert!(collector.spans().iter().any(|s| s.span.name == CLAIM));
    }
}

#[tokio::test]
async fn silent_collector_delays_shutdown_briefly() {
    let redis = RedisServer::start().await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", silent.local_addr().unwrap());
    let check = async |protocol| {
        let variables = [
            (ENDPOINT, &*endpoint),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "30000"),
            ("CLAIMLOCK_DRAIN_GRACE", "60s"),
        ];
        let mut server = claim_once(&redis, &Collector::start(protocol).await, &variables).await;
        let start = Instant::now();
        server.terminate().await;
        assert!(start.elapsed() < Duration::from_secs(9));
        assert!(server.log().contains("spans on shutdown"));
    };
    futures_util::future::join_all(PROTOCOLS.map(check)).await;
}

#[tokio::test]
async fn outage_blocks_nothing_and_logs_once() {
    let (redis, closed) = (RedisServer::start().await, ClosedPort::reserve());
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let check = async |protocol, address| {
        let variables = [
            (ENDPOINT, &*format!("http://{address}")),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "300"),
            ("OTEL_BSP_MAX_QUEUE_SIZE", "16"),
            ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "4"),
            ("CLAIMLOCK_DRAIN_GRACE", "3s"),
        ];
        let mut server = serve(&redis, &Collector::start(protocol).await, &variables).await;
        let (mut client, start) = (server.coordination().await, Instant::now());
        // Each call has two spans, so these overflow the queue. Waiting for exports would take 150 ms per call.
        for _ in 0..100 {
            client.claim(claim("k", "a")).await.unwrap();
        }
        assert!(start.elapsed() < Duration::from_secs(10));
        server.wait_for_log(EXPORT_FAILED).await;
        assert_eq!(server.log().matches(EXPORT_FAILED).count(), 1);
        eventually("every span to be counted", async || {
            let dropped = dropped_spans(&server).await;
            (dropped[0] + dropped[1] == 200.0).then_some(())
        })
        .await;
        let start = Instant::now();
        server.terminate().await;
        assert!(start.elapsed() < Duration::from_secs(8));
        let log = server.log();
        let about_spans = log.lines().filter(|line| line.contains("span"));
        assert!(about_spans.count() <= 3, "{log}");
    };
    for address in [silent.local_addr().unwrap(), closed.address] {
        futures_util::future::join_all(PROTOCOLS.map(|protocol| check(protocol, address))).await;
    }
}

async fn dropped_spans(server: &Program) -> [f64; 3] {
    let scrape = Scrape::at(server.http).await;
    ["queue_full", "export_failed", "rejected"].map(|reason| {
        scrape.value(&format!(
            "claimlock_spans_dropped_total{{reason=\"{reason}\"}}"
        ))
    })
}

#[tokio::test]
async fn rejected_spans_are_counted_and_logged_once() {
    let redis = RedisServer::start().await;
    for protocol in PROTOCOLS {
        let collector = Collector::start(protocol).await;
        collector.reject(CLAIM);
        let server = serve(&redis, &collector, &[]).await;
        let mut client = server.coordination().await;
        for calls in 1..=3 {
            client.claim(claim("k", "a")).await.unwrap();
            eventually("only the rejected spans to be counted", async || {
                (dropped_spans(&server).await == [0.0, 0.0, f64::from(calls)]).then_some(())
            })
            .await;
        }
        server.wait_for_log("over quota").await;
        assert_eq!(server.log().matches("over quota").count(), 1);
    }
}

#[tokio::test]
async fn slow_collector() {
    for queue in ["8", "2048"] {
        let collector = Collector::start("http/protobuf").await;
        let link = Proxy::start(Upstream::Tcp(collector.address));
        let redis = RedisServer::start().await;
        let variables = [
            (ENDPOINT, &*format!("http://{}", link.addr())),
            ("OTEL_BSP_MAX_QUEUE_SIZE", queue),
        ];
        let server = serve(&redis, &collector, &variables).await;
        let mut client = server.coordination().await;
        link.set(Mode::Hold).await;
        for _ in 0..100 {
            client.claim(claim("k", "a")).await.unwrap();
        }
        link.set(Mode::Pass).await;
        let dropped = eventually("every span to be exported or counted", async || {
            let dropped = dropped_spans(&server).await;
            (collector.spans().len() as f64 + dropped[0] == 200.0).then_some(dropped)
        })
        .await;
        let is_small = queue == "8";
        assert_eq!((dropped[0] > 0.0, dropped[1]), (is_small, 0.0));
        let advice = server
            .log()
            .matches("raise OTEL_BSP_MAX_EXPORT_BATCH_SIZE")
            .count();
        assert_eq!(advice, usize::from(is_small));
    }
}
