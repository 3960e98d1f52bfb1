//! Checks the reachability, health and version of each Claimlock server.

use std::error::Error;
use std::io;
use std::time::Instant;

use claimlock_client::{Client, Failure, FailureKind, Health};
use futures_util::future::join_all;

use super::{Check, Level};

const CHECK: &str = "service";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Checks each endpoint with its client. Also returns the first client whose server is serving.
pub(in crate::doctor) async fn run<'a>(
    instances: &'a [(&str, Client)],
) -> (Vec<Check>, Option<&'a Client>) {
    let results = instances
        .iter()
        .map(|(url, client)| check_instance(client, url));
    let (mut all, mut serving) = (Vec::new(), None);
    for ((url, client), checks) in instances.iter().zip(join_all(results).await) {
        if checks.iter().all(|check| check.level != Level::Fail) {
            serving.get_or_insert(client);
        }
        for mut check in checks {
            if instances.len() > 1 && check.check != CHECK {
                check.finding = format!("{url}: {}", check.finding);
            }
            all.push(check);
        }
    }
    (all, serving)
}

async fn check_instance(client: &Client, endpoint: &str) -> Vec<Check> {
    let sent = Instant::now();
    match client.health().await {
        Ok(health) => {
            let took = sent.elapsed().as_secs_f64() * 1000.0;
            vec![
                Check::ok(
                    CHECK,
                    format!("{endpoint} responded in {took:.1} ms, including connection setup"),
                ),
                check_health(&health),
                check_version(health.version.as_deref()),
            ]
        }
        Err(failure) => vec![unreachable(&failure, endpoint)],
    }
}

fn check_health(health: &Health) -> Check {
    const CHECK: &str = "health";
    if health.serving {
        return Check::ok(CHECK, "serving");
    }
    Check::fail(
        CHECK,
        "not serving: the store or ledger is unavailable, or the server is shutting down",
        "search the server log for \"redis is unavailable\" or \"ledger is unavailable\"",
    )
}

fn check_version(version: Option<&str>) -> Check {
    const CHECK: &str = "service version";
    match version {
        Some(VERSION) => Check::ok(CHECK, format!("{VERSION}, same as the CLI")),
        Some(other) => Check::warn(
            CHECK,
            format!("version mismatch: server {}, CLI {VERSION}", other),
            "use matching versions, or check the changelog for differences",
        ),
        None => Check::warn(
            CHECK,
            "the server did not report a version",
            "check that the server runs this version of Claimlock and that no proxy strips the \
             claimlock-version metadata",
        ),
    }
}

fn unreachable(failure: &Failure, endpoint: &str) -> Check {
    let message = &failure.message;
    let (finding, advice) = match Cause::classify(failure) {
        Cause::Refused => (
            format!("connection refused: {endpoint}"),
            "run claimlock serve, or check --endpoint; the server listens only on 127.0.0.1 \
             unless --grpc-addr is set",
        ),
        Cause::UnknownHost => (
            format!("cannot resolve host: {endpoint}"),
            "check the hostname in --endpoint, and DNS (getent hosts NAME)",
        ),
        Cause::Timeout => (
            format!("timed out: {endpoint}"),
            "check for a firewall or an unresponsive server; on a slow network, increase \
             --call-timeout",
        ),
        Cause::Tls => (
            format!("TLS error: {message}: {endpoint}"),
            "set the CA certificate with --ca-file and use a hostname that matches the server \
             certificate; for mutual TLS, set --client-cert-file and --client-key-file; if the \
             server does not use TLS, use http://",
        ),
        Cause::TlsRequired => (format!("TLS required: {endpoint}"), "use https://"),
        Cause::NotGrpc => (
            format!("not a gRPC server ({message}): {endpoint}"),
            "use the gRPC port (7420, not 7421), and https:// if TLS is enabled; any proxy must \
             forward HTTP/2",
        ),
        Cause::Closed => (
            format!("connection closed before a response: {endpoint}"),
            "use the gRPC port (7420, not 7421), and https:// if TLS is enabled; for mutual TLS, \
             set --client-cert-file and --client-key-file to a certificate that allows clientAuth; \
             check the server log for a failed handshake or a shutdown",
        ),
        Cause::NotClaimlock => (
            format!("gRPC health service not implemented: {endpoint}"),
            "check the host and port in --endpoint; this is not a Claimlock server",
        ),
        Cause::NotAllowed => (
            format!("access denied ({message}): {endpoint}"),
            "check --credential-file or CLAIMLOCK_CREDENTIAL",
        ),
        Cause::Other => (
            format!("request failed ({message}): {endpoint}"),
            "check the server log",
        ),
    };
    Check::fail(CHECK, finding, advice)
}

/// The reason a health check failed.
enum Cause {
    Refused,
    UnknownHost,
    Timeout,
    Tls,
    TlsRequired,
    NotGrpc,
    /// Closed during the handshake: the peer does not support HTTP/2 or is shutting down.
    Closed,
    NotClaimlock,
    NotAllowed,
    Other,
}

impl Cause {
    fn classify(failure: &Failure) -> Self {
        let message = &failure.message;
        match failure.kind {
            // Includes HTTP 404, which gRPC maps to UNIMPLEMENTED.
            FailureKind::NotGrpc => return Self::NotGrpc,
            FailureKind::Unimplemented => return Self::NotClaimlock,
            FailureKind::DeadlineExceeded => return Self::Timeout,
            FailureKind::Forbidden if failure.reason == "TLS_REQUIRED" => return Self::TlsRequired,
            FailureKind::Unauthenticated | FailureKind::Forbidden | FailureKind::Quota => {
                return Self::NotAllowed;
            }
            _ => {}
        }
        let mut cause = failure.source();
        while let Some(error) = cause {
            if let Some(cause) = Self::from_io(error) {
                return cause;
            }
            cause = error.source();
        }
        // These error types are not accessible here, so match on the message.
        if message.contains("lookup address") {
            Self::UnknownHost
        } else if message.contains("http2")
            || message.contains("h2 protocol")
            || message.contains("HTTP status")
        {
            Self::NotGrpc
        } else if message.contains("connection closed") {
            Self::Closed
        } else {
            Self::Other
        }
    }

    fn from_io(error: &(dyn Error + 'static)) -> Option<Self> {
        if error.is::<rustls::Error>() {
            return Some(Self::Tls);
        }
        let error = error.downcast_ref::<io::Error>()?;
        if error
            .get_ref()
            .is_some_and(|inner| inner.is::<rustls::Error>())
        {
            return Some(Self::Tls);
        }
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Some(Self::Refused),
            io::ErrorKind::TimedOut => Some(Self::Timeout),
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::NotConnected
            | io::ErrorKind::UnexpectedEof => Some(Self::Closed),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_another_version() {
        assert_eq!(check_version(Some(VERSION)).level, Level::Ok);
        let other = check_version(Some("0.0.9"));
        assert_eq!(other.level, Level::Warn);
        assert!(other.finding.contains("0.0.9"), "{other:?}");
        assert!(other.advice.is_some(), "{other:?}");
    }
}
