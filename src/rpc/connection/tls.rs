//! TLS on the port for gRPC, with certificates that may change while it is served.

use crate::access::{Contents, Unreadable, WatchedFiles};
use crate::domain::tls::TlsFiles;
use crate::metrics::Metrics;
use crate::rpc::graceful_shutdown::in_time;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{InconsistentKeys, RootCertStore, ServerConfig};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use x509_cert::der::Decode as _;
use x509_cert::time::Validity;

/// Operators filter on this target, so it does not follow the module path.
const LOG_TARGET: &str = "claimlock::rpc::tls";

/// A handshake takes a round trip or two.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
const HANDSHAKE_AT_DRAIN_WITHIN: Duration = Duration::from_secs(1);
/// What HTTP/2 without TLS begins with; a handshake begins with 22.
pub(super) const PLAIN_TEXT: u8 = b'P';

/// Files that TLS cannot be set up with.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// One cannot be read.
    #[error("TLS: {0}")]
    Unreadable(#[from] Unreadable),
    /// One does not hold what it should.
    #[error("{setting}: {}: {why}", path.display())]
    Useless {
        /// Which one.
        setting: &'static str,
        /// Where it is.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The library refuses them.
    #[error("TLS cannot be set up: {0}")]
    Rustls(#[from] rustls::Error),
}

impl TlsError {
    fn useless(setting: &'static str, path: &Path, why: impl ToString) -> Self {
        Self::Useless {
            setting,
            path: path.to_owned(),
            why: why.to_string(),
        }
    }
}

/// When a certificate is good.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// How long it is good in all.
    pub in_all: Duration,
    /// How long it still is; none where it has expired.
    pub left: Option<Duration>,
    validity: Validity,
}

impl Times {
    /// None where they cannot be read: whether a certificate is any good, callers decide.
    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
        let validity = certificate.tbs_certificate.validity;
        let (from, to) = (validity.not_before, validity.not_after.to_unix_duration());
        let now = Duration::from_secs(UnixTime::now().as_secs());
        Some(Self {
            in_all: to.saturating_sub(from.to_unix_duration()),
            left: to.checked_sub(now),
            validity,
        })
    }

    /// When it expires.
    pub fn end(&self) -> impl std::fmt::Display + use<> {
        self.validity.not_after
    }
}

/// Looks at the files as a service would that starts with them.
///
/// # Errors
///
/// When it would not start.
pub fn look_at_certificate(files: &TlsFiles) -> Result<Option<Times>, TlsError> {
    let (_, contents) = WatchedFiles::open(paths(files))?;
    Ok(Certificates::of(files, &contents)?.times)
}

/// The service's own certificate and its key, before the authorities of clients.
const OWN_FILES: usize = 2;

fn paths(files: &TlsFiles) -> Vec<PathBuf> {
    let clients = files.clients.iter().map(|clients| &clients.authorities);
    let own = [&files.certificate, &files.key];
    own.into_iter().chain(clients).cloned().collect()
}

/// What the files come to together.
struct Certificates {
    config: Arc<ServerConfig>,
    times: Option<Times>,
}

impl Certificates {
    fn of(files: &TlsFiles, contents: &Contents) -> Result<Self, TlsError> {
        let bad_certificate = |why| TlsError::useless("tls-cert-file", &files.certificate, why);
        let bad_key = |why| TlsError::useless("tls-key-file", &files.key, why);
        let chain = certificates(&contents[0]).map_err(bad_certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&contents[1]).map_err(|_| {
            bad_key("there is no key in PEM in it, or one with a password".to_owned())
        })?;
        let times = Times::of(&chain[0]);

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?;
        let config = match &files.clients {
            None => config.with_no_client_auth(),
            Some(clients) => {
                let bad = |why| TlsError::useless("tls-client-ca-file", &clients.authorities, why);
                let mut roots = RootCertStore::empty();
                for authority in certificates(&contents[2]).map_err(bad)? {
                    roots
                        .add(authority)
                        .map_err(|error| bad(error.to_string()))?;
                }
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
                let verifier = match clients.required {
                    true => verifier,
                    false => verifier.allow_unauthenticated(),
                };
                let verifier = verifier.build().map_err(|error| bad(error.to_string()))?;
                config.with_client_cert_verifier(verifier)
            }
        };
        let mut config = config
            .with_single_cert(chain, key)
            .map_err(|error| match error {
                rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                    let certificate = files.certificate.display();
                    bad_key(format!(
                        "it is not the key of the certificate in {certificate}"
                    ))
                }
                rustls::Error::InvalidCertificate(why) => bad_certificate(why.to_string()),
                other => bad_key(other.to_string()),
            })?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        // A caller's certificate is looked at each time, with the authorities that are trusted then.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self {
            config: Arc::new(config),
            times,
        })
    }

    fn has_expired(&self) -> bool {
        self.times.is_some_and(|times| times.left.is_none())
    }

    fn in_force(self, metrics: &Metrics) -> Arc<ServerConfig> {
        if let Some(times) = self.times {
            metrics.certificate_expires(times.validity.not_after.to_unix_duration());
        }
        self.config
    }
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if found.is_empty() => Err("there is no certificate in PEM in it".to_owned()),
        found => found.map_err(|error| error.to_string()),
    }
}

/// Speaks TLS with whoever connects, by the certificates that are in the files then. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tls(watch::Receiver<Arc<ServerConfig>>);

impl Tls {
    /// Takes the certificates in the files, and those that are there later.
    ///
    /// # Errors
    ///
    /// When there is something wrong with them, but for an expired certificate: it may be renewed under a service that runs.
    pub fn open(files: TlsFiles, metrics: Metrics) -> Result<Self, TlsError> {
        let (watched, contents) = WatchedFiles::open(paths(&files))?;
        let first = Certificates::of(&files, &contents)?;
        let expires = first
            .times
            .map(|times| tracing::field::display(times.end()));
        if first.has_expired() {
            tracing::error!(target: LOG_TARGET, expires, "the certificate has expired: callers refuse it");
        } else {
            tracing::info!(target: LOG_TARGET, expires, "gRPC is served by TLS");
        }
        let (sender, in_force) = watch::channel(first.in_force(&metrics));
        tokio::spawn(renew(files, watched, contents, sender, metrics));
        Ok(Self(in_force))
    }

    /// Shakes hands with a caller. Gives what to go on with, and its certificate.
    pub(super) async fn accept<S>(
        &self,
        stream: S,
        drain: &CancellationToken,
    ) -> io::Result<(Stream, Option<CertificateDer<'static>>)>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let config = self.0.borrow().clone();
        let shaking_hands = TlsAcceptor::from(config).accept(stream);
        let limits = [HANDSHAKE_WITHIN, HANDSHAKE_AT_DRAIN_WITHIN];
        let Some(stream) = in_time(shaking_hands, limits, drain).await else {
            return Err(io::ErrorKind::TimedOut.into());
        };
        let stream = stream?;
        let shown = stream.get_ref().1.peer_certificates();
        let certificate = shown.and_then(|chain| chain.first()).cloned();
        Ok((Box::new(stream), certificate))
    }
}

/// A connection, with TLS or without.
pub(super) type Stream = Box<dyn Duplex>;

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// Puts what changes in the files in force, where it is any good, for those who connect from then on. Whom clients' certificates
/// have to be from does not wait for a good one of the service's own. Ends with the service.
async fn renew(
    files: TlsFiles,
    mut watched: WatchedFiles,
    mut good: Contents,
    in_force: watch::Sender<Arc<ServerConfig>>,
    metrics: Metrics,
) {
    loop {
        let contents = tokio::select! {
            contents = watched.changed() => contents,
            () = in_force.closed() => return,
        };
        match Certificates::of(&files, &contents) {
            Ok(new) => {
                let expires = new.times.map(|times| tracing::field::display(times.end()));
                if !new.has_expired() {
                    tracing::info!(target: LOG_TARGET, expires, "new certificates are in force");
                    in_force.send_replace(new.in_force(&metrics));
                    good = contents;
                    continue;
                }
                tracing::error!(
                    target: LOG_TARGET,
                    expires,
                    "the new certificate has expired: the old one stays in force"
                );
            }
            Err(error) => {
                tracing::error!(target: LOG_TARGET, %error, "the new certificates are of no use: the old ones stay in force");
            }
        }
        if contents[OWN_FILES..] == good[OWN_FILES..] {
            continue;
        }
        let with_old = [&good[..OWN_FILES], &contents[OWN_FILES..]].concat();
        if let Ok(new) = Certificates::of(&files, &with_old) {
            tracing::info!(target: LOG_TARGET, "the new authorities of clients are in force");
            in_force.send_replace(new.in_force(&metrics));
            good = with_old;
        }
    }
}
