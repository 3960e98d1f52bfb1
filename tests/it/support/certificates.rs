//! Test certificates, and a TLS-terminating proxy.

use super::redis::{RedisOptions, RedisServer};
use super::service::Coordination;
use claimlock::testing::Config;
use claimlock_common::tls::{ClientCertificates, TlsFiles};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig};
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// A directory with a CA, and its certificates for 127.0.0.1 and for a client.
pub fn certificates() -> TempDir {
    generate(|_| {})
}

/// Like [`certificates`], but expired.
pub fn expired_certificates() -> TempDir {
    generate(|params| params.not_after = date_time_ymd(2020, 1, 1))
}

/// Like [`certificates`], but only for a host name.
pub fn certificates_for(host: &str) -> TempDir {
    generate(|params| {
        params.subject_alt_names = vec![rcgen::SanType::DnsName(host.try_into().unwrap())]
    })
}

fn generate(customize: impl Fn(&mut CertificateParams)) -> TempDir {
    let dir = TempDir::new().unwrap();
    let mut authority = CertificateParams::new([]).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority_key = KeyPair::generate().unwrap();
    let certificate = authority.self_signed(&authority_key).unwrap();
    let write = |name: &str, pem: String| {
        fs::write(dir.path().join(name), pem).unwrap();
    };
    write("ca.pem", certificate.pem());

    let issuer = Issuer::new(authority, authority_key);
    for (name, subject) in [("server", "127.0.0.1"), ("client", "worker.example.com")] {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([subject.to_owned()]).unwrap();
        // OpenSSL treats a certificate with its issuer's name as self-signed.
        params
            .distinguished_name
            .push(DnType::CommonName, subject.to_owned());
        customize(&mut params);
        let certificate = params.signed_by(&key, &issuer).unwrap();
        write(&format!("{name}.pem"), certificate.pem());
        write(&format!("{name}.key"), key.serialize_pem());
    }
    dir
}

/// Server settings for TLS with the certificates in a directory.
pub fn tls_settings(certificates: &Path, clients: Option<ClientCertificates>) -> Config {
    Config {
        tls: Some(TlsFiles {
            certificate: certificates.join("server.pem"),
            key: certificates.join("server.key"),
            clients,
        }),
        ..Config::default()
    }
}

/// Client TLS with a CA file and, optionally, a directory's client certificate.
pub fn caller(ca: &Path, identity: Option<&Path>) -> ClientTlsConfig {
    let read = |path: &Path| fs::read(path).unwrap();
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(ca)));
    let Some(dir) = identity else {
        return tls;
    };
    let (certificate, key) = (dir.join("client.pem"), dir.join("client.key"));
    tls.identity(Identity::from_pem(read(&certificate), read(&key)))
}

/// A lazy connection: a refusal appears at the first call.
pub fn connection(address: SocketAddr, tls: ClientTlsConfig) -> Coordination {
    Coordination::new(channel(address, tls))
}

pub fn channel(address: SocketAddr, tls: ClientTlsConfig) -> Channel {
    let endpoint = Endpoint::from_shared(format!("https://{address}")).unwrap();
    let endpoint = endpoint.tls_config(tls).unwrap();
    super::http_bridge::wrap(endpoint.connect_lazy(), None)
}

/// Terminates TLS in front of a plaintext server until it is dropped.
#[derive(Debug)]
pub struct TlsProxy {
    pub address: SocketAddr,
    serving: JoinHandle<()>,
}

impl TlsProxy {
    pub async fn open(certificates: &Path, upstream: SocketAddr) -> Self {
        Self::with(
            certificates,
            upstream,
            WebPkiClientVerifier::no_client_auth(),
        )
        .await
    }

    /// Also requires a client certificate from the same CA.
    pub async fn mutual(certificates: &Path, upstream: SocketAddr) -> Self {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(certificates.join("ca.pem"));
        roots.add(ca.unwrap()).unwrap();
        let provider = claimlock_common::tls::provider();
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        Self::with(certificates, upstream, clients.build().unwrap()).await
    }

    async fn with(
        certificates: &Path,
        upstream: SocketAddr,
        clients: Arc<dyn ClientCertVerifier>,
    ) -> Self {
        let acceptor = TlsAcceptor::from(Arc::new(server_config(certificates, clients)));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let Ok(mut stream) = acceptor.accept(stream).await else {
                        return;
                    };
                    let Ok(mut upstream) = TcpStream::connect(upstream).await else {
                        return;
                    };
                    let _ = tokio::io::copy_bidirectional(&mut stream, &mut upstream).await;
                });
            }
        });
        Self { address, serving }
    }
}

impl Drop for TlsProxy {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

fn server_config(certificates: &Path, clients: Arc<dyn ClientCertVerifier>) -> ServerConfig {
    let file = |name: &str| certificates.join(name);
    let certificate = CertificateDer::from_pem_file(file("server.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(file("server.key")).unwrap();
    let provider = claimlock_common::tls::provider();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients)
        .with_single_cert(vec![certificate], key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    config
}

pub async fn redis_with_tls(certificates: &TempDir) -> RedisServer {
    redis_with_client_auth(certificates, "no").await
}

/// The output of `openssl req -x509`, as `server.pem`, `server.key` and `ca.pem`.
pub fn self_signed(arguments: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    let line = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key \
         -out server.pem {arguments}"
    );
    let mut openssl = std::process::Command::new("openssl");
    let output = openssl.args(line.split(' ')).current_dir(&dir).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    fs::copy(dir.path().join("server.pem"), dir.path().join("ca.pem")).unwrap();
    dir
}

/// A Redis with TLS and this value of `tls-auth-clients`.
pub async fn redis_with_client_auth(certificates: &TempDir, clients: &str) -> RedisServer {
    let file = |name: &str| certificates.path().join(name).display().to_string();
    let args = [
        "--tls-cert-file",
        &file("server.pem"),
        "--tls-key-file",
        &file("server.key"),
        "--tls-ca-cert-file",
        &file("ca.pem"),
        "--tls-auth-clients",
        clients,
    ];
    let args = args.map(str::to_owned).to_vec();
    RedisServer::with(RedisOptions {
        tls: true,
        args,
        ..RedisOptions::default()
    })
    .await
}
