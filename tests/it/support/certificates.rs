//! Certificates of a test's own, and a door that speaks TLS.

use super::redis::{RedisOptions, RedisServer};
use super::service::Coordination;
use claimlock::config::Settings;
use claimlock::domain::tls::{ClientCertificates, TlsFiles};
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

/// An authority, and certificates of it for 127.0.0.1 and for a client, as files.
pub fn certificates() -> TempDir {
    certificates_that(|_| {})
}

/// The same that expired before any test was written.
pub fn expired_certificates() -> TempDir {
    certificates_that(|params| params.not_after = date_time_ymd(2020, 1, 1))
}

fn certificates_that(are: impl Fn(&mut CertificateParams)) -> TempDir {
    let folder = TempDir::new().expect("a temporary folder");
    let mut authority = CertificateParams::new([]).expect("no names");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority_key = KeyPair::generate().expect("a key");
    let certificate = authority
        .self_signed(&authority_key)
        .expect("a certificate");
    let write = |name: &str, pem: String| {
        fs::write(folder.path().join(name), pem).expect("a new file");
    };
    write("ca.pem", certificate.pem());

    let issuer = Issuer::new(authority, authority_key);
    for (name, whose) in [("server", "127.0.0.1"), ("client", "worker.example.com")] {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new([whose.to_owned()]).expect("a name");
        // One that has its issuer's name is self-signed to OpenSSL.
        params
            .distinguished_name
            .push(DnType::CommonName, whose.to_owned());
        are(&mut params);
        let certificate = params.signed_by(&key, &issuer).expect("a certificate");
        write(&format!("{name}.pem"), certificate.pem());
        write(&format!("{name}.key"), key.serialize_pem());
    }
    folder
}

/// Has a service speak TLS with the certificates in a folder.
pub fn speaking_tls(certificates: &Path, clients: Option<ClientCertificates>) -> Settings {
    Settings {
        tls: Some(TlsFiles {
            certificate: certificates.join("server.pem"),
            key: certificates.join("server.key"),
            clients,
        }),
        ..Settings::default()
    }
}

/// How a caller speaks TLS who trusts the authorities in a file, and shows the client's certificate of a folder.
pub fn caller(trusts: &Path, shows: Option<&Path>) -> ClientTlsConfig {
    let read = |path: &Path| fs::read(path).expect("a file");
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(trusts)));
    let Some(folder) = shows else {
        return tls;
    };
    let (certificate, key) = (folder.join("client.pem"), folder.join("client.key"));
    tls.identity(Identity::from_pem(read(&certificate), read(&key)))
}

/// A connection of such a caller; whether it is let in, its first call says.
pub fn connection(address: SocketAddr, tls: ClientTlsConfig) -> Coordination {
    Coordination::new(channel(address, tls))
}

/// The same for any client.
pub fn channel(address: SocketAddr, tls: ClientTlsConfig) -> Channel {
    let endpoint = Endpoint::from_shared(format!("https://{address}")).expect("an address");
    let endpoint = endpoint.tls_config(tls).expect("good certificates");
    endpoint.connect_lazy()
}

/// TLS in front of a server that speaks none; closed with the value.
#[derive(Debug)]
pub struct TlsDoor {
    pub address: SocketAddr,
    serving: JoinHandle<()>,
}

impl TlsDoor {
    /// With these certificates.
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
        roots.add(ca.expect("a certificate")).expect("a CA");
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        Self::with(certificates, upstream, clients.build().expect("a CA")).await
    }

    async fn with(
        certificates: &Path,
        upstream: SocketAddr,
        clients: Arc<dyn ClientCertVerifier>,
    ) -> Self {
        let acceptor = TlsAcceptor::from(Arc::new(server_config(certificates, clients)));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .expect("a free port");
        let address = listener.local_addr().expect("a bound address");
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
                    // However it ends, both are closed then.
                    let _ = tokio::io::copy_bidirectional(&mut stream, &mut upstream).await;
                });
            }
        });
        Self { address, serving }
    }
}

impl Drop for TlsDoor {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

fn server_config(certificates: &Path, clients: Arc<dyn ClientCertVerifier>) -> ServerConfig {
    let file = |name: &str| certificates.join(name);
    let certificate = CertificateDer::from_pem_file(file("server.pem")).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(file("server.key")).expect("a key");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider has them")
        .with_client_cert_verifier(clients)
        .with_single_cert(vec![certificate], key)
        .expect("they belong together");
    config.alpn_protocols = vec![b"h2".to_vec()];
    config
}

pub async fn redis_with_tls(certificates: &TempDir) -> RedisServer {
    redis_with_client_auth(certificates, "no").await
}

/// The output of `openssl req -x509`, as `server.pem`, `server.key` and `ca.pem`.
pub fn self_signed(arguments: &str) -> TempDir {
    let dir = TempDir::new().expect("a temporary directory");
    let line = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key \
         -out server.pem {arguments}"
    );
    let mut openssl = std::process::Command::new("openssl");
    let output = openssl.args(line.split(' ')).current_dir(&dir).output();
    let output = output.expect("openssl is on PATH");
    assert!(output.status.success(), "{output:?}");
    fs::copy(dir.path().join("server.pem"), dir.path().join("ca.pem")).expect("it is writable");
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
