//! Fetches a JWKS over HTTPS.

use super::Remote;
use claimlock_common::tls::ServerVerifier;
use claimlock_common::{text_file, tls};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Covers the whole fetch, from DNS lookup to the last byte.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// A typical JWKS is a few kilobytes.
const MAX_BYTES: usize = 256 * 1024;
/// Web application firewalls commonly reject requests without one.
const USER_AGENT: &str = concat!("claimlock/", env!("CARGO_PKG_VERSION"));

/// An error fetching a JWKS. It is logged and never returned to clients.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The CA file or token file is unreadable or invalid.
    #[error("cannot load {}: {why}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// The system trust store cannot be loaded.
    #[error("cannot load system CA certificates: {0}")]
    Authorities(std::io::Error),
    /// A connection or protocol error.
    #[error("{0}")]
    Broken(String),
    /// The endpoint returned a status other than 200.
    #[error("endpoint returned HTTP {0}")]
    Answered(StatusCode),
    /// The fetch timed out.
    #[error("timed out after {} s", TIMEOUT.as_secs())]
    TimedOut,
}

/// The connector and bearer token for one fetch.
pub(super) struct FetchConfig {
    connector: HttpsConnector<HttpConnector>,
    token: Option<header::HeaderValue>,
}

impl FetchConfig {
    /// Reads the CA and token files (blocking). Called for every fetch, because they are rotated.
    pub(super) fn read(remote: &Remote) -> Result<Self, FetchError> {
        let ca = remote.ca_file.as_deref();
        let ca = ca.map(|path| tls::load(path, ServerVerifier::from_pem));
        let ca = ca
            .transpose()
            .map_err(|error| file_error(&error.path, error.why))?;
        let config = tls::https_config(ca, None).map_err(FetchError::Authorities)?;
        let builder = HttpsConnectorBuilder::new().with_tls_config(config);
        Ok(Self {
            connector: builder.https_only().enable_http1().build(),
            token: remote.token_file.as_deref().map(token).transpose()?,
        })
    }
}

fn file_error(path: &Path, why: impl ToString) -> FetchError {
    FetchError::File {
        path: path.to_owned(),
        why: why.to_string(),
    }
}

fn token(path: &Path) -> Result<header::HeaderValue, FetchError> {
    let token = text_file::read_to_string(path).map_err(|error| file_error(path, error))?;
    let value = header::HeaderValue::try_from(format!("Bearer {}", token.trim()));
    let mut value = value.map_err(|_| file_error(path, "invalid bearer token"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Fetches the JWKS document.
pub(super) async fn fetch(remote: &Arc<Remote>) -> Result<Bytes, FetchError> {
    let fetched = tokio::time::timeout(TIMEOUT, get(remote.clone())).await;
    fetched.unwrap_or(Err(FetchError::TimedOut))
}

async fn get(remote: Arc<Remote>) -> Result<Bytes, FetchError> {
    let url = remote.url.as_str().to_owned();
    let read = tokio::task::spawn_blocking(move || FetchConfig::read(&remote));
    let config = read.await.map_err(|error| transport_error(&error))??;
    let mut request = Request::get(url)
        .header(header::ACCEPT, "application/jwk-set+json, application/json")
        .header(header::USER_AGENT, USER_AGENT)
        .body(Empty::<Bytes>::new())
        .map_err(|error| transport_error(&error))?;
    if let Some(token) = config.token {
        request.headers_mut().insert(header::AUTHORIZATION, token);
    }
    let client = Client::builder(TokioExecutor::new()).build(config.connector);
    let response = client.request(request).await;
    let response = response.map_err(|error| transport_error(&error))?;
    if response.status() != StatusCode::OK {
        return Err(FetchError::Answered(response.status()));
    }
    let body = Limited::new(response.into_body(), MAX_BYTES)
        .collect()
        .await;
    Ok(body.map_err(|error| transport_error(&*error))?.to_bytes())
}

/// Formats the whole source chain, because the outermost error is the least specific.
fn transport_error(error: &(dyn Error + 'static)) -> FetchError {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    FetchError::Broken(text)
}
