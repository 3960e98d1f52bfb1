//! The gRPC listener's TLS settings, and the parts that the server's TLS clients share.

pub use claimlock_client::internal::pem;
pub use claimlock_client::internal::tls::{
    ServerVerifier, builder, explain, identity, provider, with_identity,
};
use hyper_rustls::ConfigBuilderExt as _;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DEFAULT_VERSIONS};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The server's PEM files and client authentication settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The server certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
    /// `None` if client certificates are not requested.
    pub clients: Option<ClientCertificates>,
}

/// Mutual TLS settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificates {
    /// The CA certificates trusted to sign client certificates.
    pub authorities: PathBuf,
    /// Whether to reject clients without a certificate.
    pub required: bool,
}

/// An unreadable or invalid PEM file.
#[derive(Debug, thiserror::Error)]
#[error("{}: {why}", path.display())]
pub struct FileError {
    pub path: PathBuf,
    pub why: String,
}

/// Reads and parses a PEM file.
pub fn load<T>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, String>,
) -> Result<T, FileError> {
    let bytes = crate::text_file::read(path).map_err(|error| error.to_string());
    let parsed = bytes.and_then(|bytes| parse(&pem::decode(&bytes)?));
    parsed.map_err(|why| FileError {
        path: path.to_owned(),
        why,
    })
}

/// The configuration of an HTTPS client. Without `ca`, it trusts the system's CAs, with no exception
/// for self-signed certificates, and fails if there are none.
pub fn https_config(
    ca: Option<Arc<ServerVerifier>>,
    identity: Option<CertifiedKey>,
) -> io::Result<ClientConfig> {
    Ok(match ca {
        Some(verifier) => verifier.config(identity),
        None => with_identity(builder(DEFAULT_VERSIONS).with_native_roots()?, identity),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_never_hides_a_certificate() {
        let generated = rcgen::generate_simple_self_signed([]).expect("a certificate");
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let marked = format!("\u{feff}{}", generated.cert.pem());
        std::fs::write(&file, &marked).expect("it is writable");
        let loaded = load(file.path(), pem::certificates).expect("it is valid");
        assert_eq!(loaded.first(), Some(generated.cert.der()));

        std::fs::write(&file, marked.repeat(2)).expect("it is writable");
        let error = load(file.path(), pem::certificates).expect_err("the second is hidden");
        assert!(error.why.contains("byte order mark"), "{error}");
    }
}
