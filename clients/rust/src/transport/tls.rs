//! The client's TLS configuration, reloaded when its files change.

use crate::credential::RELOAD_INTERVAL;
use crate::fork::Socket;
use crate::internal::tls::{self, ServerVerifier};
use crate::internal::{pem, text_file};
use crate::{BadSettings, Settings};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

const ALPN_HTTP2: &[u8] = b"h2";

/// PEM files for [`Client::with_tls_files`](crate::Client::with_tls_files). After they change, new
/// calls use a new connection. If they become invalid, the last valid contents stay in use.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// The CA certificates to trust instead of the system's.
    pub ca: Option<PathBuf>,
    /// The client's certificate and its key, for mutual TLS.
    pub identity: Option<(PathBuf, PathBuf)>,
}

pub(super) struct Tls {
    files: TlsFiles,
    state: Mutex<State>,
}

#[derive(Clone)]
struct State {
    pems: Pems,
    /// An error that [`BadSettings`] cannot express fails each connection instead.
    config: Result<Arc<ClientConfig>, String>,
    read_at: Instant,
    generation: u64,
}

#[derive(Clone, PartialEq)]
struct Pems {
    ca: Option<Vec<u8>>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl Tls {
    pub(super) fn new(settings: &Settings, files: TlsFiles) -> Result<Self, BadSettings> {
        let pems = Pems {
            ca: settings.ca_pem.clone(),
            identity: settings.identity_pem.clone(),
        };
        let pems = pems.updated_from(&files)?;
        let config = pems.config();
        if config.is_err() {
            pems.check_with_tonic().map_err(BadSettings::Tls)?;
        }
        let state = Mutex::new(State {
            pems,
            config,
            read_at: Instant::now(),
            generation: 0,
        });
        Ok(Self { files, state })
    }

    /// The copy has its own session cache.
    pub(super) fn copy(&self) -> Self {
        let mut state = self.state().clone();
        if let Ok(config) = &mut state.config {
            Arc::make_mut(config).resumption = Default::default();
        }
        Self {
            files: self.files.clone(),
            state: Mutex::new(state),
        }
    }

    /// Rereads the files if that is due, and returns the number of changes so far.
    pub(super) fn generation(&self) -> u64 {
        let mut state = self.state();
        if state.read_at.elapsed() >= RELOAD_INTERVAL {
            state.reload(&self.files);
        }
        state.generation
    }

    pub(super) fn reload(&self) {
        self.state().reload(&self.files);
    }

    pub(super) async fn connect(
        &self,
        host: &str,
        stream: Socket,
    ) -> io::Result<TlsStream<Socket>> {
        let config = self.state().config.clone().map_err(io::Error::other)?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        match stream.get_ref().1.alpn_protocol() {
            Some(ALPN_HTTP2) => Ok(stream),
            _ => Err(io::Error::other(
                "the server did not negotiate http2 (ALPN)",
            )),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex poisoned")
    }
}

impl State {
    fn reload(&mut self, files: &TlsFiles) {
        self.read_at = Instant::now();
        if let Ok(pems) = self.pems.clone().updated_from(files)
            && pems != self.pems
            && let Ok(config) = pems.config()
        {
            (self.pems, self.config) = (pems, Ok(config));
            self.generation += 1;
        }
    }
}

impl Pems {
    fn updated_from(mut self, files: &TlsFiles) -> Result<Self, BadSettings> {
        if let Some(ca) = &files.ca {
            self.ca = Some(read(ca, pem::certificates)?);
        }
        if let Some((chain, key)) = &files.identity {
            self.identity = Some((
                read(chain, pem::certificates)?,
                read(key, pem::private_key)?,
            ));
        }
        Ok(self)
    }

    /// Fails if the key does not match the certificate, as halfway through a renewal.
    fn config(&self) -> Result<Arc<ClientConfig>, String> {
        let verifier = match &self.ca {
            Some(ca) => ServerVerifier::from_pem(&pem::decode(ca)?)?,
            None => ServerVerifier::system()?,
        };
        let identity = match &self.identity {
            Some((chain, key)) => Some(tls::identity(
                pem::certificates(&pem::decode(chain)?)?,
                pem::private_key(&pem::decode(key)?)?,
            )),
            None => None,
        };
        let mut config = verifier.config(identity.transpose().map_err(|error| error.to_string())?);
        config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        Ok(Arc::new(config))
    }

    /// Only tonic can construct the error in [`BadSettings::Tls`].
    fn check_with_tonic(&self) -> Result<(), tonic::transport::Error> {
        let mut tls = match &self.ca {
            Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)),
            None => ClientTlsConfig::new().with_native_roots(),
        };
        if let Some((chain, key)) = &self.identity {
            tls = tls.identity(Identity::from_pem(chain, key));
        }
        let unused = Endpoint::from_static("https://localhost");
        unused.tls_config(tls).map(drop)
    }
}

/// Parses the file too, so that an error names it.
fn read<T>(path: &Path, parse: fn(&[u8]) -> Result<T, String>) -> Result<Vec<u8>, BadSettings> {
    let text = text_file::read(path).and_then(|bytes| {
        let text = pem::decode(&bytes).and_then(|text| parse(&text).and(Ok(text)));
        text.map_err(io::Error::other)
    });
    text.map_err(|error| BadSettings::CredentialFile(path.to_owned(), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ca_file_fails_at_once() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let (ca, identity) = (Some(path.into()), None);
        let error = Tls::new(&Settings::default(), TlsFiles { ca, identity }).err();
        let error = error.expect("an error").to_string();
        assert!(error.contains("Cargo.toml: no PEM certificate"), "{error}");
    }
}
