//! The port for gRPC behind TLS of its own.

mod rotation;
mod self_signed;

use crate::support::answers::claimed;
use crate::support::certificates::{
    caller, certificates, connection, expired_certificates, speaking_tls,
};
use crate::support::credentials::CredentialsFile;
use crate::support::failures::told;
use crate::support::pages::{blocks, page};
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim};
use crate::support::service::Service;
use crate::support::shell::{Ran, Shell, run};
use claimlock::config::Settings;
use claimlock::domain::tls::ClientCertificates;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

/// What begins a handshake that goes on with more than a byte.
const HALF_A_GREETING: [u8; 6] = [22, 3, 1, 1, 0, 1];

fn file(folder: &Path, name: &str) -> String {
    folder.join(name).display().to_string()
}

/// `claimlock health`, by a caller that trusts the authority of a folder.
async fn health(scheme: &str, address: SocketAddr, trusts: &Path, flags: &[&str]) -> Ran {
    let endpoint = format!("{scheme}://{address}");
    let authority = file(trusts, "ca.pem");
    let flags = [&[&authority, "--endpoint", &endpoint], flags].concat();
    let line = "health --call-timeout 5s --ca-file";
    Shell::new(address).run(line, &flags).await
}

#[track_caller]
fn is_refused(ran: &Ran, why: &str) {
    // Whoever speaks no TLS where it is wanted is not allowed to.
    assert!([69, 77].contains(&ran.code), "{ran:?}");
    assert_eq!(ran.stdout, "");
    assert!(ran.stderr.contains(why), "{why}: {ran:?}");
}

/// The reason itself may not come through.
#[track_caller]
fn is_refused_for_its_certificate(ran: &Ran) {
    let alert = ran.stderr.contains("received fatal alert");
    is_refused(ran, if alert { "alert" } else { "certificate" });
}

#[tokio::test]
async fn callers_reach_a_service_by_tls_and_are_told_where_they_speak_otherwise_than_it_does() {
    let (ours, strange) = (certificates(), certificates());
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, speaking_tls(ours.path(), None)).await;
    let secure = service.grpc;
    let reached = health("https", secure, ours.path(), &[]).await;
    assert_eq!(reached.code, 0, "{reached:?}");
    is_refused(
        &health("https", secure, strange.path(), &[]).await,
        "certificates (--ca-file)",
    );
    is_refused(&health("http", secure, ours.path(), &[]).await, "https://");
    let plain = Service::start(&redis).await;
    is_refused(
        &health("https", plain.grpc, ours.path(), &[]).await,
        "http://",
    );
}

#[tokio::test]
async fn clients_show_certificates_of_an_authority_that_was_named_or_may_show_none_where_so_set() {
    let (ours, strange) = (certificates(), certificates());
    let redis = RedisServer::start().await;
    for required in [true, false] {
        let clients = ClientCertificates {
            authorities: ours.path().join("ca.pem"),
            required,
        };
        let settings = speaking_tls(ours.path(), Some(clients));
        let service = Service::with(&redis, settings).await;
        let showing = async |folder: &Path| {
            let (certificate, key) = (file(folder, "client.pem"), file(folder, "client.key"));
            let flags = [
                "--client-cert-file",
                &certificate,
                "--client-key-file",
                &key,
            ];
            health("https", service.grpc, ours.path(), &flags).await
        };
        let right = showing(ours.path()).await;
        assert_eq!(right.code, 0, "{right:?}");
        is_refused_for_its_certificate(&showing(strange.path()).await);
        let without_key = ["--client-cert-file", &file(ours.path(), "client.pem")];
        let half = health("https", service.grpc, ours.path(), &without_key).await;
        assert_eq!(half.code, 2, "{half:?}");
        let none = health("https", service.grpc, ours.path(), &[]).await;
        if required {
            is_refused_for_its_certificate(&none);
        } else {
            assert_eq!(none.code, 0, "{none:?}");
        }
    }
}

#[tokio::test]
async fn a_clients_certificate_is_a_credential() {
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
    let settings = Settings {
        credentials_file: Some(rules.path()),
        ..speaking_tls(certificates.path(), Some(clients))
    };
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, settings).await;
    let calling = |shows| connection(service.grpc, caller(&authorities, shows));
    let mut worker = calling(Some(certificates.path()));
    claimed(worker.claim(claim("k", "a")).await);
    let beyond = worker.acquire_lock(acquire("r", "a")).await;
    assert_eq!(told(&beyond.unwrap_err()).reason, "ROLE_REQUIRED");
    let nobody = calling(None).claim(claim("k", "b")).await;
    assert_eq!(told(&nobody.unwrap_err()).reason, "CREDENTIAL_INVALID");
}

#[tokio::test]
async fn half_finished_handshakes_hold_up_neither_callers_nor_the_drain() {
    let certificates = certificates();
    let redis = RedisServer::start().await;
    let settings = Settings {
        drain_grace: Duration::from_secs(600),
        ..speaking_tls(certificates.path(), None)
    };
    let service = Service::with(&redis, settings).await;
    let mut half_open = Vec::new();
    for _ in 0..100 {
        let stream = TcpStream::connect(service.grpc).await;
        let mut stream = stream.expect("the service takes connections");
        let begun = stream.write_all(&HALF_A_GREETING).await;
        begun.expect("the service reads");
        half_open.push(stream);
    }
    let tls = caller(&certificates.path().join("ca.pem"), None);
    claimed(connection(service.grpc, tls).claim(claim("k", "a")).await);
    let stopped = tokio::time::timeout(Duration::from_secs(60), service.stop()).await;
    stopped.expect("nobody is waited for").expect("it drains");
}

#[tokio::test]
async fn a_service_does_not_start_with_files_that_do_not_make_a_certificate() {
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
        let ran = shell.run(line, &flags).await;
        assert_eq!((ran.code, ran.stdout.as_str()), (2, ""), "{ran:?}");
        for name in names {
            assert!(ran.stderr.contains(name), "{name}: {ran:?}");
        }
    }
}

#[tokio::test]
async fn a_container_finds_out_about_its_health_whatever_callers_have_to_show() {
    let certificates = certificates();
    let redis = RedisServer::start().await;
    let clients = ClientCertificates {
        authorities: certificates.path().join("ca.pem"),
        required: true,
    };
    let settings = speaking_tls(certificates.path(), Some(clients));
    let service = Service::with(&redis, settings).await;
    let away = Service::at("redis://127.0.0.1:1", Settings::default()).await;
    let shell = Shell::new(service.grpc);
    let health = async |address: SocketAddr| {
        // As the image has it: all addresses of the machine.
        let address = format!("0.0.0.0:{}", address.port());
        let mut command = shell.command("health --over-http --call-timeout 5s", &[]);
        command.env("CLAIMLOCK_HTTP_ADDR", address);
        run(command).await
    };
    assert_eq!(health(service.http).await, Ran::printing(0, "serving\n"));
    assert_eq!(health(away.http).await, Ran::printing(69, "not serving\n"));
    is_refused(&health(service.grpc).await, "http-addr");
}

/// Does what docs/tls.md says to try.
#[tokio::test]
async fn the_certificates_of_the_documentation_are_good_for_both_sides() {
    let page = page("tls.md");
    let (_, trial) = page.split_once("\n## Try it\n").expect("the section");
    let [making, serving, asking] = &blocks(trial)[..3] else {
        panic!("other blocks than were thought of");
    };
    let redis = RedisServer::start().await;
    let shell = Shell::new(SocketAddr::from(([127, 0, 0, 1], 9)));
    let sh = async |text: &str| {
        let script = shell.path("script");
        std::fs::write(&script, text).expect("a new file");
        let script = script.display().to_string();
        run(shell.through("sh", &["-e", &script], "")).await
    };
    let made = sh(&making.text).await;
    assert_eq!(made.code, 0, "{made:?}");

    let flags = serving.text.trim().strip_prefix("claimlock serve ");
    let flags = flags.expect("a service is started").split(' ').map(|word| {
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
    program.is_ready().await;
    // The program is the script's first argument.
    let here = format!("localhost:{}", program.grpc.port());
    let asking = asking.text.replace("localhost:7420", &here);
    let asked = sh(&asking.replace("claimlock health", "\"$1\" health")).await;
    let serving = format!("serving (version {})\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(asked, Ran::printing(0, &serving));
}

#[tokio::test]
async fn the_doctor_looks_at_the_certificate() {
    let redis = RedisServer::start().await;
    for (certificates, level, finding) in [
        (certificates(), "ok", "server.pem"),
        (expired_certificates(), "fail", "2020-01-01"),
    ] {
        let folder = certificates.path();
        let service = Service::with(&redis, speaking_tls(folder, None)).await;
        let endpoint = format!("https://{}", service.grpc);
        let files = ["server.pem", "server.key", "ca.pem"].map(|name| file(folder, name));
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
        let ran = Shell::new(service.grpc).run("doctor -o json", &flags).await;
        let said = ran.json();
        let checks = said["checks"].as_array().expect("a list").iter();
        let mut checks = checks.filter(|check| check["check"] == "certificate");
        let check = checks.next().unwrap_or_else(|| panic!("{ran:?}"));
        assert_eq!(check["level"], level, "{check}");
        let found = check["finding"].as_str().expect("a text");
        assert!(found.contains(finding), "{check}");
    }
}
