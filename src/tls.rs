//! TLS settings for the gRPC listener.

use std::path::PathBuf;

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
