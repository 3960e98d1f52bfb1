//! TLS on the gRPC port.

mod rotation;
mod self_signed;

use crate::support::certificates::{
    caller, certificates, connection, expired_certificates, tls_settings,
};
use crate::support::credentials::CredentialsFile;
use crate::support::failures::error_details;
use crate::support::pages::{blocks, page};
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim};
use crate::support::responses::claimed;
use crate::support::service::Service;
use crate::support::shell::{RunOutput, Shell, run};
use claimlock::testing::Config;
use claimlock_common::tls::ClientCertificates;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

/// The start of a longer ClientHello.
const PARTIAL_HELLO: [u8; 6] = [22, 3, 1, 1, 0, 1];

fn file(dir: &Path, name: &str) -> String {
    dir.join(name).display().to_string()
}

/// Runs `claimlock health` with the CA in a directory.
async fn health(scheme: &str, address: SocketAddr, ca: &Path, flags: &[&str]) -> RunOutput {
    let endpoint = format!("{scheme}://{address}");
    let authority = file(ca, "ca.pem");
    let flags = [&[&authority, "--endpoint", &endpoint], flags].concat();
    let line = "health --call-timeout 5s --ca-file";
    Shell::new(address).run(line, &flags).await
}

#[track_caller]
fn assert_refused(output: &RunOutput, cause: &str) {
    // UNAVAILABLE, or PERMISSION_DENIED for plaintext on a TLS port.
    assert!([69, 77].contains(&output.code), "{output:?}");
    assert_eq!(output.stdout, "");
    assert!(output.stderr.contains(cause), "{cause}: {output:?}");
}

/// The connection may close before the alert arrives.
#[track_caller]
fn assert_certificate_refused(output: &RunOutput) {
    let alert = output.stderr.contains("received fatal alert");
    assert_refused(output, if alert { "alert" } else { "certificate" });
}

#[tokio::test]
async fn scheme_and_ca_errors() {
    let (ours, foreign) = (certificates(), certificates());
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, tls_settings(ours.path(), None)).await;
    let secure = service.grpc;
    let reached = health("https", secure, ours.path(), &[]).await;
    assert_eq!(reached.code, 0, "{reached:?}");
    assert_refused(
        &health("https", secure, foreign.path(), &[]).await,
        "certificates (--ca-file)",
    );
    assert_refused(&health("http", secure, ours.path(), &[]).await, "https://");
    let plain = Service::start(&redis).await;
    assert_refused(
        &health("https", plain.grpc, ours.path(), &[]).await,
        "http://",
    );
}

#[tokio::test]
async fn client_certificates() {
    let (ours, foreign) = (certificates(), certificates());
    let redis = RedisServer::start().await;
    for required in [true, false] {
        let clients = ClientCertificates {
            authorities: ours.path().join("ca.pem"),
            required,
        };
        let settings = tls_settings(ours.path(), Some(clients));
        let service = Service::with(&redis, settings).await;
        let present = async |dir: &Path| {
            let (certificate, key) = (file(dir, "client.pem"), file(dir, "client.key"));
            let flags = [
                "--client-cert-file",
                &certificate,
                "--client-key-file",
                &key,
            ];
            health("https", service.grpc, ours.path(), &flags).await
        };
        let right = present(ours.path()).await;
        assert_eq!(right.code, 0, "{right:?}");
        assert_certificate_refused(&present(foreign.path()).await);
        let without_key = ["--client-cert-file", &file(ours.path(), "client.pem")];
        let half = health("https", service.grpc, ours.path(), &without_key).await;
        assert_eq!(half.code, 2, "{half:?}");
        let none = health("https", service.grpc, ours.path(), &[]).await;
        if required {
            assert_certificate_refused(&none);
        } else {
            assert_eq!(none.code, 0, "{none:?}");
        }
    }
}

#[tokio::test]
async fn certificate_as_credential() {
    let certificates = certificates();
    let authorities = certificates.path().join("ca.pem");
    let rules = CredentialsFile::new(&["[[certificate]]\n\
         name = \"workers\"\n\
         san = \"worker.example.com\"\n\
         tenants = [\"default\"]\n\
         roles = [\"claim\"]\n"
        .to_owned()]);
    let clients = ClientCertificates {
        authorities: authorities.clone(),
        required: false,
    };
    let settings = Config {
        credentials_file: Some(rules.path()),
        ..tls_settings(certificates.path(), Some(clients))
    };
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, settings).await;
    let connect = |identity| connection(service.grpc, caller(&authorities, identity));
    let mut worker = connect(Some(certificates.path()));
    claimed(worker.claim(claim("k", "a")).await);
    let forbidden = worker.acquire_lock(acquire("r", "a")).await;
    assert_eq!(
        error_details(&forbidden.unwrap_err()).reason,
        "ROLE_REQUIRED"
    );
    let anonymous = connect(None).claim(claim("k", "b")).await;
    assert_eq!(
        error_details(&anonymous.unwrap_err()).reason,
        "CREDENTIAL_INVALID"
    );
}

#[tokio::test]
async fn unfinished_handshakes_block_nothing() {
    let certificates = certificates();
    let redis = RedisServer::start().await;
    let settings = Config {
        drain_grace: Duration::from_secs(600),
        ..tls_settings(certificates.path(), None)
    };
    let service = Service::with(&redis, settings).await;
    let mut half_open = Vec::new();
    for _ in 0..100 {
        let stream = TcpStream::connect(service.grpc).await;
        let mut stream = stream.unwrap();
        let written = stream.write_all(&PARTIAL_HELLO).await;
        written.unwrap();
        half_open.push(stream);
    }
    let tls = caller(&certificates.path().join("ca.pem"), None);
    claimed(connection(service.grpc, tls).claim(claim("k", "a")).await);
    let stopped = tokio::time::timeout(Duration::from_secs(60), service.stop()).await;
    stopped.unwrap().unwrap();
}

#[tokio::test]
async fn invalid_files_stop_startup() {
    let (ours, others) = (certificates(), certificates());
    let (ours, others) = (ours.path(), others.path());
    let shell = Shell::new(SocketAddr::from(([127, 0, 0, 1], 9)));
    let good = file(ours, "server.pem");
    let key = file(ours, "server.key");
    let missing = file(ours, "missing");
    for (certificate, key, clients, names) in [
        (&missing, &key, &good, ["missing", "os error 2"]),
        (&key, &key, &good, ["tls-cert-file", "server.key"]),
        (&good, &good, &good, ["tls-key-file", "server.pem"]),
        (
            &good,
            &file(others, "server.key"),
            &good,
            ["server.key", "server.pem"],
        ),
        (&good, &key, &key, ["tls-client-ca-file", "server.key"]),
    ] {
        let flags = [
            "--tls-cert-file",
            certificate,
            "--tls-key-file",
            key,
            "--tls-client-ca-file",
            clients,
        ];
        let line =
            "serve --grpc-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 --redis-url redis://127.0.0.1:1";
        let output = shell.run(line, &flags).await;
        assert_eq!((output.code, output.stdout.as_str()), (2, ""), "{output:?}");
        for name in names {
            assert!(output.stderr.contains(name), "{name}: {output:?}");
        }
    }
}

#[tokio::test]
async fn health_over_http() {
    let certificates = certificates();
    let redis = RedisServer::start().await;
    let clients = ClientCertificates {
        authorities: certificates.path().join("ca.pem"),
        required: true,
    };
    let settings = tls_settings(certificates.path(), Some(clients));
    let service = Service::with(&redis, settings).await;
    let unready = Service::at("redis://127.0.0.1:1", Config::default()).await;
    let shell = Shell::new(service.grpc);
    let health = async |address: SocketAddr| {
        // The image listens on all addresses.
        let address = format!("0.0.0.0:{}", address.port());
        let mut command = shell.command("health --over-http --call-timeout 5s", &[]);
        command.env("CLAIMLOCK_HTTP_ADDR", address);
        run(command).await
    };
    assert_eq!(
        health(service.http).await,
        RunOutput::printing(0, "serving\n")
    );
    assert_eq!(
        health(unready.http).await,
        RunOutput::printing(69, "not serving\n")
    );
    assert_refused(&health(service.grpc).await, "http-addr");
}

/// Runs "Try it" in docs/operations/tls.md.
#[tokio::test]
async fn documented_example() {
    let page = page("operations/tls.md");
    let (_, trial) = page.split_once("\n## Try it\n").unwrap();
    let [generate, serving, check] = &blocks(trial)[..3] else {
        panic!("expected three code blocks");
    };
    let redis = RedisServer::start().await;
    let shell = Shell::new(SocketAddr::from(([127, 0, 0, 1], 9)));
    let sh = async |text: &str| {
        let script = shell.path("script");
        std::fs::write(&script, text).unwrap();
        let script = script.display().to_string();
        run(shell.through("sh", &["-e", &script], "")).await
    };
    let generated = sh(&generate.text).await;
    assert_eq!(generated.code, 0, "{generated:?}");

    let flags = serving.text.trim().strip_prefix("claimlock serve ");
    let flags = flags.unwrap().split(' ').map(|word| {
        let is_file = word.ends_with(".crt") || word.ends_with(".key");
        if is_file {
            shell.path(word).display().to_string()
        } else {
            word.to_owned()
        }
    });
    let flags: Vec<_> = flags.collect();
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    let program = Program::serve(&redis.url(), &flags).await;
    program.wait_until_ready().await;
    // The binary is the script's first argument.
    let here = format!("localhost:{}", program.grpc.port());
    let check = check.text.replace("localhost:7420", &here);
    let checked = sh(&check.replace("claimlock health", "\"$1\" health")).await;
    let serving = format!("serving (version {})\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(checked, RunOutput::printing(0, &serving));
}

#[tokio::test]
async fn doctor_checks_the_certificate() {
    let redis = RedisServer::start().await;
    for (certificates, level, finding) in [
        (certificates(), "ok", "server.pem"),
        (expired_certificates(), "fail", "2020-01-01"),
    ] {
        let dir = certificates.path();
        let service = Service::with(&redis, tls_settings(dir, None)).await;
        let endpoint = format!("https://{}", service.grpc);
        let files = ["server.pem", "server.key", "ca.pem"].map(|name| file(dir, name));
        let flags = [
            "--redis-url",
            &redis.url(),
            "--endpoint",
            &endpoint,
            "--tls-cert-file",
            &files[0],
            "--tls-key-file",
            &files[1],
            "--ca-file",
            &files[2],
        ];
        let output = Shell::new(service.grpc).run("doctor -o json", &flags).await;
        let report = output.json();
        let checks = report["checks"].as_array().unwrap().iter();
        let mut checks = checks.filter(|check| check["check"] == "certificate");
        let check = checks.next().unwrap_or_else(|| panic!("{output:?}"));
        assert_eq!(check["level"], level, "{check}");
        let found = check["finding"].as_str().unwrap();
        assert!(found.contains(finding), "{check}");
    }
}
