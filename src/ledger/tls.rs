//! TLS for PostgreSQL connections, with libpq's `sslmode` semantics.

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_postgres_rustls::MakeRustlsConnect;

/// The TLS connector. Cheap to clone.
pub(super) type Tls = MakeRustls;

/// `sslmode` of a URL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    /// No TLS.
    Disable,
    /// Use TLS if the server supports it, without verification.
    #[default]
    Prefer,
    /// Require TLS. Verify the certificate only if a CA file is set.
    Require,
    /// Verify that a trusted CA signed the server certificate.
    VerifyCa,
    /// Also verify the host name.
    VerifyFull,
}

impl Mode {
    pub(super) fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "disable" => Self::Disable,
            "prefer" => Self::Prefer,
            "require" => Self::Require,
            "verify-ca" => Self::VerifyCa,
            "verify-full" => Self::VerifyFull,
            _ => return None,
        })
    }
}

/// The trusted CA certificates (`sslrootcert`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Roots {
    /// Not configured.
    #[default]
    None,
    /// The system trust store.
    System,
    /// A PEM file.
    File(PathBuf),
}

/// The TLS parameters of the URL.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub(super) mode: Mode,
    pub(super) roots: Roots,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
}

impl Settings {
    /// `require` with a CA file means `verify-ca`. The system trust store implies `verify-full`,
    /// because anyone can get a certificate from a public CA (PostgreSQL manual, 34.19.1 and
    /// `sslrootcert`).
    pub(super) fn with_libpq_semantics(mut self) -> Self {
        if self.roots == Roots::System {
            self.mode = Mode::VerifyFull;
        } else if self.mode == Mode::Require && self.roots != Roots::None {
            self.mode = Mode::VerifyCa;
        }
        self
    }
}

/// An invalid TLS configuration.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsError {
    #[error("{parameter}: cannot use {}: {why}", path.display())]
    File {
        parameter: &'static str,
        path: PathBuf,
        why: String,
    },
    #[error("sslmode={0} needs sslrootcert; set it to a CA certificate file or `system`")]
    MissingRoots(&'static str),
    #[error("sslcert and sslkey must be set together")]
    IncompleteIdentity,
    #[error("sslrootcert=system: no CA certificates in the system trust store: {0}")]
    NoSystemRoots(String),
    #[error("TLS setup failed: {0}")]
    Rustls(#[from] rustls::Error),
}

/// A rustls connector built from `Settings`.
#[derive(Clone)]
pub(super) struct MakeRustls(MakeRustlsConnect);

impl MakeRustls {
    pub(super) fn new(settings: &Settings) -> Result<Self, TlsError> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(verifier(settings, provider)?);
        let config = match (&settings.certificate, &settings.key) {
            (None, None) => config.with_no_client_auth(),
            (Some(certificate), Some(key)) => {
                let chain = certificates("sslcert", certificate)?;
                let private = PrivateKeyDer::from_pem_file(key)
                    .map_err(|error| file_error("sslkey", key, &error))?;
                config
                    .with_client_auth_cert(chain, private)
                    .map_err(|error| file_error("sslkey", key, &error))?
            }
            _ => return Err(TlsError::IncompleteIdentity),
        };
        Ok(Self(MakeRustlsConnect::new(config)))
    }

    pub(super) fn connector(&self) -> MakeRustlsConnect {
        self.0.clone()
    }
}

fn file_error(parameter: &'static str, path: &Path, error: &dyn std::fmt::Display) -> TlsError {
    TlsError::File {
        parameter,
        path: path.to_owned(),
        why: error.to_string(),
    }
}

fn certificates(
    parameter: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_file_iter(path)
        .map_err(|error| file_error(parameter, path, &error))?
        .collect();
    let found = found.map_err(|error| file_error(parameter, path, &error))?;
    if found.is_empty() {
        return Err(file_error(parameter, path, &"no certificate found"));
    }
    Ok(found)
}

fn verifier(
    settings: &Settings,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let trust = || trust(settings, provider.clone());
    Ok(match settings.mode {
        Mode::Disable | Mode::Prefer | Mode::Require => Arc::new(Verifier {
            trust: None,
            provider,
        }),
        Mode::VerifyCa => Arc::new(Verifier {
            trust: Some(trust()?),
            provider,
        }),
        Mode::VerifyFull => trust()?,
    })
}

fn trust(
    settings: &Settings,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    let mut roots = RootCertStore::empty();
    let path = match &settings.roots {
        Roots::None if settings.mode == Mode::VerifyCa => {
            return Err(TlsError::MissingRoots("verify-ca"));
        }
        Roots::None => return Err(TlsError::MissingRoots("verify-full")),
        Roots::System => {
            let found = rustls_native_certs::load_native_certs();
            if found.certs.is_empty() {
                let why = found.errors.first().map(ToString::to_string);
                return Err(TlsError::NoSystemRoots(why.unwrap_or_default()));
            }
            roots.add_parsable_certificates(found.certs);
            None
        }
        Roots::File(path) => {
            for certificate in certificates("sslrootcert", path)? {
                roots
                    .add(certificate)
                    .map_err(|error| file_error("sslrootcert", path, &error))?;
            }
            Some(path)
        }
    };
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .map_err(|error| match path {
            Some(path) => file_error("sslrootcert", path, &error),
            None => TlsError::NoSystemRoots(error.to_string()),
        })
}

/// Ignores the host name. Verifies the chain if `trust` is set, and otherwise accepts any
/// certificate.
#[derive(Debug)]
struct Verifier {
    trust: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(trust) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        // rustls checks the name last, so a name error implies a valid chain.
        match trust.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
