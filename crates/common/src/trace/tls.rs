//! Loads the certificates for the connection to the collector.

use super::settings::TraceSettings;
use crate::tls::{self, FileError, ServerVerifier, pem};
use rustls::ClientConfig;
use rustls::sign::CertifiedKey;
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
        let ca = settings.ca_file.as_deref();
        let ca = ca.map(|path| tls::load(path, ServerVerifier::from_pem));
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
        tls::https_config(self.ca, self.identity.map(|(_, key)| key))
    }
}

fn or_warn<T>(variable: &str, loaded: Result<T, FileError>) -> Option<T> {
    loaded
        .inspect_err(|error| tracing::warn!(error = error.to_string(), "{variable} is ignored"))
        .ok()
}

fn load_identity(certificate: &Path, key: &Path) -> Result<(Identity, CertifiedKey), FileError> {
    let (chain_pem, chain) = tls::load(certificate, |pem| {
        Ok((pem.to_vec(), pem::certificates(pem)?))
    })?;
    tls::load(key, |key_pem| {
        let certified = tls::identity(chain, pem::private_key(key_pem)?);
        let certified = certified.map_err(|error| error.to_string())?;
        Ok((Identity::from_pem(chain_pem, key_pem), certified))
    })
}
