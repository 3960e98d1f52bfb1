//! A self-signed certificate that is given as its own CA.

use super::{assert_certificate_refused, assert_refused, file, health};
use crate::support::certificates::self_signed;
use crate::support::certificates::tls_settings;
use crate::support::redis::RedisServer;
use crate::support::service::Service;
use claimlock_common::tls::ClientCertificates;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use std::fs;
use tempfile::TempDir;

const ADDRESS: &str = "-subj /CN=test -addext subjectAltName=IP:127.0.0.1";

/// Like [`self_signed`], for any validity period.
fn valid_between(first_year: i32, last_year: i32) -> TempDir {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_before = date_time_ymd(first_year, 1, 1);
    params.not_after = date_time_ymd(last_year, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let dir = TempDir::new().unwrap();
    for (name, pem) in [
        ("ca.pem", &certificate),
        ("server.pem", &certificate),
        ("server.key", &key.serialize_pem()),
    ] {
        fs::write(dir.path().join(name), pem).unwrap();
    }
    dir
}

#[tokio::test]
async fn server_certificate() {
    let redis = RedisServer::start().await;
    let other = self_signed(ADDRESS);
    let other_name = "-subj /CN=127.0.0.1 -addext subjectAltName=DNS:other.example";
    let client_only = format!("{ADDRESS} -addext extendedKeyUsage=clientAuth");
    for (files, problem) in [
        (self_signed(ADDRESS), None),
        (self_signed("-subj /CN=127.0.0.1"), None),
        (self_signed("-subj /CN=other"), Some("no subjectAltName")),
        (self_signed(other_name), Some("not valid for name")),
        (self_signed(&client_only), Some("InvalidPurpose")),
        (valid_between(2019, 2020), Some("expired")),
        (valid_between(2200, 2201), Some("not valid yet")),
    ] {
        let service = Service::with(&redis, tls_settings(files.path(), None)).await;
        let output = health("https", service.grpc, files.path(), &[]).await;
        if let Some(problem) = problem {
            assert_refused(&output, problem);
            continue;
        }
        assert_eq!(output.code, 0, "{output:?}");
        let untrusted = health("https", service.grpc, other.path(), &[]).await;
        assert_refused(&untrusted, "self-signed and trusted");
    }
}

#[tokio::test]
async fn client_certificate() {
    let redis = RedisServer::start().await;
    let (server, worker) = (self_signed(ADDRESS), self_signed("-subj /CN=worker"));
    let (untrusted, expired) = (self_signed("-subj /CN=worker"), valid_between(2019, 2020));
    let authorities = server.path().join("clients.pem");
    let trusted = [&worker, &expired].map(|dir| fs::read(dir.path().join("ca.pem")).unwrap());
    fs::write(&authorities, trusted.concat()).unwrap();
    let clients = ClientCertificates {
        authorities,
        required: true,
    };
    let service = Service::with(&redis, tls_settings(server.path(), Some(clients))).await;
    let connect = async |certificate: &TempDir, key: &TempDir| {
        let flags = [
            "--client-cert-file",
            &file(certificate.path(), "server.pem"),
            "--client-key-file",
            &file(key.path(), "server.key"),
        ];
        health("https", service.grpc, server.path(), &flags).await
    };
    let accepted = connect(&worker, &worker).await;
    assert_eq!(accepted.code, 0, "{accepted:?}");
    assert_certificate_refused(&connect(&untrusted, &untrusted).await);
    assert_certificate_refused(&connect(&expired, &expired).await);
    let mismatched = connect(&worker, &untrusted).await;
    assert_eq!(mismatched.code, 2);
    assert!(mismatched.stderr.contains("not match"), "{mismatched:?}");
}
