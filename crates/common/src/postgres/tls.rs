//! TLS for PostgreSQL connections. An `sslmode` has libpq's meaning, but without one, a server on
//! another host is verified.

mod verifier;

use crate::postgres::connection_string::ConnectionString;
use crate::tls::{self, FileError, pem};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::{Error as PemError, PemObject as _};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{AlertDescription, CertificateError, SupportedProtocolVersion};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_postgres_rustls::MakeRustlsConnect;
use verifier::{Trust, Verifier};

/// The TLS connector. Cheap to clone.
pub(super) type Tls = MakeRustlsConnect;

/// Adds the way out to the `cause` of a failed verification that no `sslmode` asked for.
pub(super) fn with_default_advice(cause: &str) -> String {
    let fix = match cause.contains("does not support TLS") {
        true => "enable TLS on it, or add sslmode=disable to the URL",
        false => "add sslrootcert=FILE with its CA to the URL, or sslmode=require to only encrypt",
    };
    format!("{cause}; a PostgreSQL server on another host is verified by default: {fix}")
}

/// What a connection to a host crosses, in order of increasing exposure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    Socket,
    Loopback,
    Network,
}

/// The `sslmode` parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// No TLS.
    Disable,
    /// Use TLS only if the server rejects plaintext.
    Allow,
    /// Use TLS if the server supports it, without verification.
    Prefer,
    /// Require TLS, without verification.
    Require,
    /// Verify that a trusted CA signed the server certificate.
    VerifyCa,
    /// Also verify the host name.
    VerifyFull,
}

/// The trusted CA certificates (`sslrootcert`).
#[derive(Clone, Debug, PartialEq, Eq)]
enum Roots {
    /// The system trust store.
    System,
    /// A PEM file.
    File(PathBuf),
}

/// The TLS parameters of a connection string.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) mode: Mode,
    pub(super) verifies_by_default: bool,
    /// Whether the handshake starts without PostgreSQL's own negotiation.
    pub(super) is_direct: bool,
    /// `None` if the mode does not verify.
    roots: Option<Roots>,
    /// The client's certificate and key files.
    identity: Option<(PathBuf, PathBuf)>,
    versions: Vec<&'static SupportedProtocolVersion>,
    sends_server_name: bool,
}

/// An invalid TLS configuration.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsError {
    #[error("{0}: cannot use {1}")]
    File(&'static str, FileError),
    #[error("sslmode={0} needs sslrootcert; set it to a CA certificate file or `system`")]
    MissingRoots(&'static str),
    #[error("sslcert and sslkey must be set together")]
    IncompleteIdentity,
    #[error(
        "no CA certificates in the system trust store; install them, or set sslrootcert to a file: {0}"
    )]
    NoSystemRoots(String),
    #[error("ssl_min_protocol_version is higher than ssl_max_protocol_version")]
    NoVersions,
    #[error("sslnegotiation=direct needs sslmode=require, verify-ca or verify-full")]
    DirectWithFallback,
}

impl Settings {
    /// Reads checked parameters. `reach` is that of the farthest host.
    pub(super) fn of(parameters: &ConnectionString, reach: Reach) -> Result<Self, TlsError> {
        let roots = parameters.get("sslrootcert").map(|roots| match roots {
            "system" => Roots::System,
            path => Roots::File(path.into()),
        });
        let written = parameters.get("sslmode").map(str::to_ascii_lowercase);
        let verifies_by_default = written.is_none() && reach == Reach::Network;
        let roots = roots.or(verifies_by_default.then_some(Roots::System));
        let implied = parameters.is("ssl", "true").then_some("require");
        let mode = match (written.as_deref().or(implied), &roots) {
            _ if reach == Reach::Socket => Mode::Disable,
            _ if verifies_by_default => Mode::VerifyFull,
            // Anyone can get a certificate from a public CA.
            (_, Some(Roots::System)) => Mode::VerifyFull,
            (Some("disable"), _) => Mode::Disable,
            (Some("allow"), _) => Mode::Allow,
            (Some("prefer") | None, _) => Mode::Prefer,
            (Some("require"), None) => Mode::Require,
            (Some("require" | "verify-ca"), Some(_)) => Mode::VerifyCa,
            (Some("verify-ca"), None) => return Err(TlsError::MissingRoots("verify-ca")),
            (Some(_), Some(_)) => Mode::VerifyFull,
            (Some(_), None) => return Err(TlsError::MissingRoots("verify-full")),
        };
        let identity = match (parameters.get("sslcert"), parameters.get("sslkey")) {
            _ if mode == Mode::Disable || parameters.is("sslcertmode", "disable") => None,
            (None, None) => None,
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            _ => return Err(TlsError::IncompleteIdentity),
        };
        let versions = match (
            parameters.is("ssl_min_protocol_version", "TLSv1.3"),
            parameters.is("ssl_max_protocol_version", "TLSv1.2"),
        ) {
            (false, false) => vec![&TLS13, &TLS12],
            (true, false) => vec![&TLS13],
            (false, true) => vec![&TLS12],
            (true, true) => return Err(TlsError::NoVersions),
        };
        let is_direct = parameters.is("sslnegotiation", "direct");
        if is_direct && matches!(mode, Mode::Allow | Mode::Prefer) {
            return Err(TlsError::DirectWithFallback);
        }
        Ok(Self {
            mode,
            verifies_by_default,
            is_direct,
            roots: roots.filter(|_| matches!(mode, Mode::VerifyCa | Mode::VerifyFull)),
            identity,
            versions,
            sends_server_name: !parameters.is("sslsni", "0"),
        })
    }

    /// Whether the connection string names files that can be rotated.
    pub(super) fn has_files(&self) -> bool {
        self.identity.is_some() || matches!(self.roots, Some(Roots::File(_)))
    }

    /// Reads the certificates and builds a connector.
    pub(super) fn load(&self) -> Result<Tls, TlsError> {
        let verifier = Verifier {
            trust: self.roots.as_ref().map(trust).transpose()?,
            checks_name: self.mode == Mode::VerifyFull,
            algorithms: tls::provider().signature_verification_algorithms,
        };
        let builder = tls::builder(&self.versions)
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let files = self.identity.as_ref();
        let identity = files.map(|(certificate, key)| identity(certificate, key));
        let mut config = tls::with_identity(builder, identity.transpose()?);
        config.enable_sni = self.sends_server_name;
        if self.is_direct {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        Ok(Tls::new(config))
    }
}

/// Explains the TLS errors whose own text is only an identifier.
pub(super) fn explain(error: &rustls::Error) -> Option<&'static str> {
    use AlertDescription as Alert;
    use rustls::Error::{AlertReceived, InvalidCertificate, PeerIncompatible};

    Some(match error {
        InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "the server certificate is not signed by a CA in sslrootcert"
        }
        InvalidCertificate(CertificateError::Other(other))
            if other.to_string().contains("CaUsedAsEndEntity") =>
        {
            "the server certificate is self-signed, and is not in sslrootcert"
        }
        InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => "the server certificate uses an unsupported algorithm, such as SHA-1 or P-521",
        AlertReceived(
            Alert::UnknownCA
            | Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::DecryptError,
        ) => "the server rejected the client certificate in sslcert",
        AlertReceived(Alert::CertificateRequired) => {
            "the server requires a client certificate; set sslcert and sslkey"
        }
        AlertReceived(Alert::ProtocolVersion | Alert::HandshakeFailure) | PeerIncompatible(_) => {
            "no TLS version, cipher or key type in common with the server"
        }
        _ => return None,
    })
}

fn load<T>(
    parameter: &'static str,
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, String>,
) -> Result<T, TlsError> {
    tls::load(path, parse).map_err(|error| TlsError::File(parameter, error))
}

/// Loads the client certificate and key. rustls's own check that they match rejects X.509 v1.
fn identity(certificate: &Path, key: &Path) -> Result<CertifiedKey, TlsError> {
    let chain = load("sslcert", certificate, pem::certificates)?;
    load("sslkey", key, |pem| {
        let private = PrivateKeyDer::from_pem_slice(pem).map_err(|error| match error {
            PemError::NoItemsFound => {
                "no unencrypted PEM key found; sslpassword is not supported".to_owned()
            }
            error => error.to_string(),
        })?;
        let private = tls::provider().key_provider.load_private_key(private);
        let private = private.map_err(|error| error.to_string())?;
        if let (Some(of_key), Ok(certified)) =
            (private.public_key(), verifier::public_key(&chain[0]))
            && of_key != certified
        {
            return Err("the key does not match sslcert".to_owned());
        }
        Ok(CertifiedKey::new(chain, private))
    })
}

fn trust(roots: &Roots) -> Result<Trust, TlsError> {
    match roots {
        Roots::System => {
            let found = rustls_native_certs::load_native_certs();
            if found.certs.is_empty() {
                let why = found.errors.first().map(ToString::to_string);
                return Err(TlsError::NoSystemRoots(why.unwrap_or_default()));
            }
            Ok(Trust::public(found.certs))
        }
        Roots::File(path) => load("sslrootcert", path, |pem| {
            Trust::private(pem::certificates(pem)?).map_err(|error| error.to_string())
        }),
    }
}
