//! TLS for the gRPC port, with certificate reloading.

mod client_verifier;

use super::throttled_io::MarkBacklog;
use crate::access::{Contents, ReadError, WatchedFiles};
use crate::metrics::Metrics;
use crate::rpc::graceful_shutdown::drain_aware_timeout;
use claimlock_client::internal::pem;
use claimlock_client::internal::tls::explain;
use claimlock_common::tls::TlsFiles;
use client_verifier::ClientVerifier;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::{InconsistentKeys, ServerConfig};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use x509_cert::der::Decode as _;
use x509_cert::time::Validity;

/// Operators filter on this target, so it does not follow the module path.
const LOG_TARGET: &str = "claimlock::rpc::tls";

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// An error loading the TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("TLS: {0}")]
    Unreadable(#[from] ReadError),
    /// A file has invalid contents.
    #[error("{setting}: {}: {why}", path.display())]
    Useless {
        /// The setting that names the file.
        setting: &'static str,
        /// The file's path.
        path: PathBuf,
        /// Why the file is invalid.
        why: String,
    },
    /// rustls rejected the configuration.
    #[error("invalid TLS configuration: {0}")]
    Rustls(#[from] rustls::Error),
}

impl TlsError {
    fn invalid_file(setting: &'static str, path: &Path, why: impl ToString) -> Self {
        Self::Useless {
            setting,
            path: path.to_owned(),
            why: why.to_string(),
        }
    }
}

/// A certificate's validity period.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CertificateValidity {
    /// Total lifetime.
    pub in_all: Duration,
    /// Remaining lifetime, or `None` if the certificate has expired.
    pub left: Option<Duration>,
    validity: Validity,
}

impl CertificateValidity {
    /// Returns `None` if parsing fails. That is not an error, since clients validate the
    /// certificate.
    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
        let validity = *certificate.tbs_certificate().validity();
        let (from, to) = (validity.not_before, validity.not_after.to_unix_duration());
        let now = Duration::from_secs(UnixTime::now().as_secs());
        Some(Self {
            in_all: to.saturating_sub(from.to_unix_duration()),
            left: to.checked_sub(now),
            validity,
        })
    }

    /// The expiry time.
    pub(crate) fn end(&self) -> impl std::fmt::Display + use<> {
        self.validity.not_after
    }
}

/// Validates the TLS files as at startup, and returns the certificate's validity period.
///
/// # Errors
///
/// Fails if the server would not start with these files.
pub(crate) fn inspect_certificate(
    files: &TlsFiles,
) -> Result<Option<CertificateValidity>, TlsError> {
    let (_, contents) = WatchedFiles::open(paths(files))?;
    Ok(Certificates::of(files, &contents)?.period)
}

/// The server certificate and key, which precede the client CA file in [`paths`].
const SERVER_FILES: usize = 2;

fn paths(files: &TlsFiles) -> Vec<PathBuf> {
    let clients = files.clients.iter().map(|clients| &clients.authorities);
    let own = [&files.certificate, &files.key];
    own.into_iter().chain(clients).cloned().collect()
}

/// The configuration loaded from the TLS files.
struct Certificates {
    config: Arc<ServerConfig>,
    period: Option<CertificateValidity>,
}

impl Certificates {
    fn of(files: &TlsFiles, contents: &Contents) -> Result<Self, TlsError> {
        let bad_certificate =
            |why| TlsError::invalid_file("tls-cert-file", &files.certificate, why);
        let bad_key = |why| TlsError::invalid_file("tls-key-file", &files.key, why);
        let certificates = |bytes| pem::certificates(&pem::decode(bytes)?);
        let chain = certificates(&contents[0]).map_err(bad_certificate)?;
        let key = pem::decode(&contents[1]).and_then(|key| pem::private_key(&key));
        let key = key.map_err(bad_key)?;
        let period = CertificateValidity::of(&chain[0]);

        let provider = claimlock_common::tls::provider();
        let config = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?;
        let config = match &files.clients {
            None => config.with_no_client_auth(),
            Some(clients) => {
                let bad =
                    |why| TlsError::invalid_file("tls-client-ca-file", &clients.authorities, why);
                let verifier = certificates(&contents[2])
                    .and_then(|trusted| ClientVerifier::new(trusted, clients.required, provider));
                config.with_client_cert_verifier(Arc::new(verifier.map_err(bad)?))
            }
        };
        let mut config = config
            .with_single_cert(chain, key)
            .map_err(|error| match error {
                rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                    let certificate = files.certificate.display();
                    bad_key(format!(
                        "private key does not match the certificate in {certificate}"
                    ))
                }
                rustls::Error::InvalidCertificate(why) => bad_certificate(explain(why)),
                other => bad_key(other.to_string()),
            })?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // Disable session resumption, so that every connection is verified against the current CAs.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self {
            config: Arc::new(config),
            period,
        })
    }

    fn has_expired(&self) -> bool {
        self.period.is_some_and(|period| period.left.is_none())
    }

    fn activate(self, metrics: &Metrics) -> Arc<ServerConfig> {
        if let Some(period) = self.period {
            metrics.certificate_expires(period.validity.not_after.to_unix_duration());
        }
        self.config
    }
}

/// A TLS acceptor that uses the most recently loaded certificates. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Tls(watch::Receiver<Arc<ServerConfig>>);

impl Tls {
    /// Loads the certificates and reloads them whenever the files change.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid. An expired certificate is only logged, because it
    /// can be replaced while the server runs.
    pub(crate) fn open(files: TlsFiles, metrics: Metrics) -> Result<Self, TlsError> {
        let (watched, contents) = WatchedFiles::open(paths(&files))?;
        let first = Certificates::of(&files, &contents)?;
        let expires = first
            .period
            .map(|period| tracing::field::display(period.end()));
        if first.has_expired() {
            tracing::error!(target: LOG_TARGET, expires, "TLS certificate has expired; clients will reject it");
        } else {
            tracing::info!(target: LOG_TARGET, expires, "TLS enabled for gRPC");
        }
        let (sender, active) = watch::channel(first.activate(&metrics));
        tokio::spawn(reload_loop(files, watched, contents, sender, metrics));
        Ok(Self(active))
    }

    /// Performs the handshake. Returns the encrypted stream and the client certificate, if any.
    pub(super) async fn accept<S>(
        &self,
        stream: S,
        drain: &CancellationToken,
    ) -> io::Result<(Stream, Option<CertificateDer<'static>>)>
    where
        S: Duplex + 'static,
    {
        let config = self.0.borrow().clone();
        let handshake = TlsAcceptor::from(config).accept(stream);
        let limits = [HANDSHAKE_TIMEOUT, HANDSHAKE_DRAIN_TIMEOUT];
        let Some(stream) = drain_aware_timeout(handshake, limits, drain).await else {
            return Err(io::ErrorKind::TimedOut.into());
        };
        let stream = stream.map_err(|error| io::Error::new(error.kind(), explain(&error)))?;
        let peer_chain = stream.get_ref().1.peer_certificates();
        let certificate = peer_chain.and_then(|chain| chain.first()).cloned();
        Ok((Box::new(stream), certificate))
    }
}

/// A TLS or plaintext connection.
pub(super) type Stream = Box<dyn Duplex>;

pub(super) trait Duplex: AsyncRead + AsyncWrite + MarkBacklog + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + MarkBacklog + Send + Unpin> Duplex for S {}

impl<S: MarkBacklog> MarkBacklog for TlsStream<S> {
    fn mark_backlog(&self) {
        self.get_ref().0.mark_backlog();
    }
}

impl<S: MarkBacklog + ?Sized> MarkBacklog for Box<S> {
    fn mark_backlog(&self) {
        (**self).mark_backlog();
    }
}

/// Applies valid file changes to new connections until the server stops. New client CA certificates
/// are applied even if the new server certificate is invalid.
async fn reload_loop(
    files: TlsFiles,
    mut watched: WatchedFiles,
    mut last_valid: Contents,
    active: watch::Sender<Arc<ServerConfig>>,
    metrics: Metrics,
) {
    loop {
        let contents = tokio::select! {
            contents = watched.changed() => contents,
            () = active.closed() => return,
        };
        match Certificates::of(&files, &contents) {
            Ok(new) => {
                let expires = new
                    .period
                    .map(|period| tracing::field::display(period.end()));
                if !new.has_expired() {
                    tracing::info!(target: LOG_TARGET, expires, "TLS certificates reloaded");
                    active.send_replace(new.activate(&metrics));
                    last_valid = contents;
                    continue;
                }
                tracing::error!(
                    target: LOG_TARGET,
                    expires,
                    "new TLS certificate has expired; keeping the previous certificate"
                );
            }
            Err(error) => {
                tracing::error!(target: LOG_TARGET, %error, "TLS certificate reload failed; keeping the previous certificates");
            }
        }
        if contents[SERVER_FILES..] == last_valid[SERVER_FILES..] {
            continue;
        }
        let with_old = [&last_valid[..SERVER_FILES], &contents[SERVER_FILES..]].concat();
        if let Ok(new) = Certificates::of(&files, &with_old) {
            tracing::info!(target: LOG_TARGET, "client CA certificates reloaded");
            active.send_replace(new.activate(&metrics));
            last_valid = with_old;
        }
    }
}
