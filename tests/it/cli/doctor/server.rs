//! The checks of the Claimlock server.

use super::*;
use crate::support::certificates::tls_settings;
use tokio::net::TcpListener;

#[tokio::test]
async fn connection_errors() {
    let ((f, sh), port, certificates) = (setup().await, ClosedPort::reserve(), certificates());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let secure = f.serve(tls_settings(certificates.path(), None)).await;
    let (closed, silent) = (port.address.to_string(), listener.local_addr().unwrap());
    let (http, plain, tls) = (f.service.http, f.service.grpc, secure.grpc);
    let diagnose = async |flags: &str| {
        diagnose(&sh, &format!("{} --endpoint {flags}", f.redis.admin_url())).await
    };
    #[rustfmt::skip]
    let cases = [
        (format!("http://{closed}"), &*closed, "claimlock serve"),
        (format!("http://{UNRESOLVABLE}:7420"), UNRESOLVABLE, "DNS"),
        (format!("http://{silent} --call-timeout 1s"), "", "--call-timeout"),
        (format!("http://{http}"), "gRPC", "7420"),
        (format!("http://{tls}"), "TLS", "https://"),
        (format!("https://{plain}"), "TLS", "http://"),
        (format!("https://{tls}"), "TLS", "--ca-file"),
    ];
    for (flags, finding, advice) in cases {
        let start = Instant::now();
        let report = diagnose(&flags).await;
        report.has_only("fail service", finding, advice);
        assert!(start.elapsed() < Duration::from_secs(15), "{flags}");
    }
    let ca_file = certificates.path().join("ca.pem");
    let trusted = format!("https://{tls} --ca-file {}", ca_file.display());
    diagnose(&trusted).await.assert_faults(&[]);
}

#[tokio::test]
async fn not_serving() {
    let (redis, port) = (RedisServer::with(options(&[])).await, ClosedPort::reserve());
    let service = Service::at(&format!("redis://{}", port.address), patient()).await;
    let report = diagnose(&Shell::new(service.grpc), &redis.admin_url()).await;
    report.has_only("fail health", "", "");
    report.has("ok service version", env!("CARGO_PKG_VERSION"), "");
}

#[tokio::test]
async fn missing_version() {
    let redis = RedisServer::with(options(&[])).await;
    let (_reporter, health) = tonic_health::server::health_reporter();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sh = Shell::new(listener.local_addr().unwrap());
    let stub = tonic::transport::Server::builder().add_service(health);
    tokio::spawn(stub.serve_with_incoming(tonic::transport::server::TcpIncoming::from(listener)));
    let report = diagnose(&sh, &redis.admin_url()).await;
    report.has("ok health", "serving", "");
    report.has("warn service version", "", "claimlock-version");
    // The stub has no other service.
    report.assert_faults(&["warn service version", "warn uncertain claims"]);
    assert_eq!(report.output.code, 0);
}
