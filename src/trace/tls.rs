//! Loads the certificates for the connection to the collector.

use super::settings::TraceSettings;
use claimlock_client::internal::tls::ServerVerifier;
use rustls::ClientConfig;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{self, Channel, ClientTlsConfig, Endpoint, Identity};

/// The trusted CAs, and the client identity as PEM for gRPC and parsed for HTTP.
pub(super) struct CollectorTls {
    /// `None` trusts the system's CAs.
    ca: Option<Arc<ServerVerifier>>,
    identity: Option<(Identity, CertifiedKey)>,
}

impl CollectorTls {
    /// Reads the files. Like any invalid `OTEL_*` value, an unusable one is logged and ignored.
    pub(super) fn load(settings: &TraceSettings) -> Self {
        let ca = settings.ca_file.as_deref().map(load_ca);
        let identity = settings.identity_files.as_ref();
        let identity = identity.map(|(certificate, key)| load_identity(certificate, key));
        Self {
            ca: ca.and_then(|ca| or_warn("OTEL_EXPORTER_OTLP_CERTIFICATE", ca)),
            identity: identity
                .and_then(|identity| or_warn("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", identity)),
        }
    }

    pub(super) fn for_grpc(
        self,
        url: String,
        timeout: Duration,
    ) -> Result<Channel, transport::Error> {
        let config = match self.identity {
            Some((pem, _)) => ClientTlsConfig::new().identity(pem),
            None => ClientTlsConfig::new(),
        };
        let endpoint = Endpoint::from_shared(url)?.timeout(timeout);
        let endpoint = match self.ca {
            Some(verifier) => endpoint.tls_config_with_verifier(config, verifier)?,
            None => endpoint.tls_config(config.with_enabled_roots())?,
        };
        Ok(endpoint.connect_lazy())
    }

    /// Fails if the system's CA certificates are needed and cannot be loaded.
    pub(super) fn for_http(self) -> io::Result<ClientConfig> {
        use hyper_rustls::ConfigBuilderExt as _;
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        let config = match self.ca {
            Some(verifier) => config
                .dangerous()
                .with_custom_certificate_verifier(verifier),
            None => config.with_native_roots()?,
        };
        Ok(match self.identity {
            Some((_, key)) => {
                config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
            }
            None => config.with_no_client_auth(),
        })
    }
}

fn or_warn<T>(variable: &str, loaded: Result<T, String>) -> Option<T> {
    loaded
        .inspect_err(|error| tracing::warn!(error, "{variable} is ignored"))
        .ok()
}

fn problem(path: &Path, why: impl std::fmt::Display) -> String {
    format!("{}: {why}", path.display())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let pem = crate::text_file::read(path).map_err(|error| problem(path, error))?;
    Ok(pem
        .strip_prefix("\u{feff}".as_bytes())
        .unwrap_or(&pem)
        .to_vec())
}

fn read_certificates(path: &Path) -> Result<(Vec<u8>, Vec<CertificateDer<'static>>), String> {
    let pem = read(path)?;
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    match parsed {
        Ok(certificates) if !certificates.is_empty() => Ok((pem, certificates)),
        _ => Err(problem(path, "no valid PEM certificate found")),
    }
}

fn load_ca(path: &Path) -> Result<Arc<ServerVerifier>, String> {
    let (_, certificates) = read_certificates(path)?;
    ServerVerifier::new(certificates).map_err(|error| problem(path, error))
}

fn load_identity(certificate: &Path, key: &Path) -> Result<(Identity, CertifiedKey), String> {
    let (chain_pem, chain) = read_certificates(certificate)?;
    let key_pem = read(key)?;
    let parsed = PrivateKeyDer::from_pem_slice(&key_pem);
    let parsed = parsed.map_err(|_| problem(key, "no unencrypted PEM private key found"))?;
    let certified = CertifiedKey::from_der(chain, parsed, &default_provider());
    let certified = certified.map_err(|error| problem(key, error))?;
    Ok((Identity::from_pem(chain_pem, key_pem), certified))
}
