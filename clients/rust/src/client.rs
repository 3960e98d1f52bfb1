//! The client: where the service is, and who asks.

use crate::channels::Channels;
use crate::credential::WhoAsks;
use crate::keep_alive::KeepAlive;
use crate::pipeline::Pipeline;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use tokio_util::task::TaskTracker;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity, Uri};

/// Together they find a service that is gone within five seconds.
const PING_EVERY: Duration = Duration::from_secs(3);
const PING_TIMEOUT: Duration = Duration::from_millis(1500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How the service is reached.
#[derive(Clone)]
pub struct Settings {
    /// `http://host:port`, or `https://` for TLS.
    pub endpoint: String,
    /// Whose names these are; empty for the credential's own, or `default`.
    pub tenant: String,
    /// A bearer token.
    pub credential: Option<String>,
    /// A file that holds it instead, such as a mounted secret. It is read again when it changes.
    pub credential_file: Option<PathBuf>,
    /// Certificate authorities in PEM, instead of the system's.
    pub ca_pem: Option<Vec<u8>>,
    /// The client's certificate and its key in PEM, for mutual TLS.
    pub identity_pem: Option<(Vec<u8>, Vec<u8>)>,
    /// How long a call may take, beside what it waits for; and how long the service may not be heard of meanwhile.
    pub call_timeout: Duration,
    /// Sends calls over a stream that they share instead of each by itself: for hundreds in flight, at a fraction of the cost.
    pub pipeline: bool,
    /// W3C `traceparent` sent along, so that the service's spans belong to the caller's trace.
    pub traceparent: Option<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            endpoint: "http://127.0.0.1:7420".to_owned(),
            tenant: String::new(),
            credential: None,
            credential_file: None,
            ca_pem: None,
            identity_pem: None,
            call_timeout: CALL_TIMEOUT,
            pipeline: false,
            traceparent: None,
        }
    }
}

/// Settings that no connection can be made from.
#[derive(Debug, thiserror::Error)]
pub enum BadSettings {
    /// Not `http://host:port` or `https://host:port`.
    #[error("{0:?} is not an endpoint: write it like http://127.0.0.1:7420 or https://host:port")]
    Endpoint(String),
    /// A certificate, key or authority that cannot be read.
    #[error("the certificates cannot be used: {0}")]
    Tls(#[source] tonic::transport::Error),
    /// It has line breaks or other characters that cannot be sent.
    #[error("the {0} holds characters that cannot be sent")]
    Unsendable(&'static str),
    /// A token, and a file that holds one.
    #[error("a credential and a credential file are given: leave one of them out")]
    TwoCredentials,
    /// The file of the credential cannot be read, or is empty.
    #[error("the credential file {path} cannot be used: {why}", path = .0.display(), why = .1)]
    CredentialFile(PathBuf, #[source] std::io::Error),
}

/// Asks the service. Cheap to clone; connects at its first call.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) call_timeout: Duration,
}

pub(crate) struct Shared {
    pub(crate) channels: Channels,
    pub(crate) tenant: String,
    pub(crate) who_asks: Arc<WhoAsks>,
    pub(crate) keep_alive: KeepAlive,
    /// Only where calls go over it.
    pub(crate) pipeline: Option<Pipeline>,
    /// What is given back for callers that went away.
    pub(crate) background: TaskTracker,
}

impl Shared {
    pub(crate) fn channel(&self) -> Channel {
        self.channels.first()
    }

    pub(crate) fn endpoint(&self) -> &Uri {
        self.channels.endpoint().uri()
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("endpoint", self.shared.endpoint())
            .field("tenant", &self.shared.tenant)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// A client for an endpoint, with no credential.
    ///
    /// # Errors
    ///
    /// Where it is none.
    pub fn connect_lazily(endpoint: impl Into<String>) -> Result<Self, BadSettings> {
        Self::new(Settings {
            endpoint: endpoint.into(),
            ..Settings::default()
        })
    }

    /// A client with these settings.
    ///
    /// # Errors
    ///
    /// Where no connection can be made from them.
    pub fn new(settings: Settings) -> Result<Self, BadSettings> {
        let call_timeout = settings.call_timeout;
        Ok(Self {
            shared: Arc::new(Shared {
                channels: Channels::new(endpoint(&settings)?),
                who_asks: Arc::new(WhoAsks::new(
                    settings.credential.as_deref(),
                    settings.credential_file,
                    settings.traceparent,
                )?),
                tenant: settings.tenant,
                keep_alive: KeepAlive::default(),
                pipeline: settings.pipeline.then(Pipeline::default),
                background: TaskTracker::new(),
            }),
            call_timeout,
        })
    }

    /// The same client, whose calls may take this long.
    #[must_use]
    pub fn with_call_timeout(&self, call_timeout: Duration) -> Self {
        Self {
            shared: self.shared.clone(),
            call_timeout,
        }
    }

    /// Waits for what is given back in the background, no longer than this. For a process that is about to end.
    pub async fn finish(&self, limit: Duration) {
        let background = &self.shared.background;
        background.close();
        // What does not get through in time is bounded by its lease.
        let _ = tokio::time::timeout(limit, background.wait()).await;
        background.reopen();
    }

    /// The health of the service: whether it can answer calls now, and its version.
    ///
    /// # Errors
    ///
    /// Where it cannot be asked.
    pub async fn health(&self) -> Result<crate::call::Health, crate::Failure> {
        let limit = crate::time::later(Instant::now(), self.call_timeout);
        self.check_health(limit).await
    }

    pub(crate) fn endpoint(&self) -> &Uri {
        self.shared.endpoint()
    }
}

fn endpoint(settings: &Settings) -> Result<Endpoint, BadSettings> {
    let bad = || BadSettings::Endpoint(settings.endpoint.clone());
    let endpoint = Endpoint::from_shared(settings.endpoint.clone()).map_err(|_| bad())?;
    let is_tls = match endpoint.uri().scheme_str() {
        Some("http") => false,
        Some("https") => true,
        _ => return Err(bad()),
    };
    if endpoint.uri().host().is_none_or(str::is_empty) {
        return Err(bad());
    }
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PING_TIMEOUT)
        .tcp_nodelay(true);
    if !is_tls {
        return Ok(endpoint);
    }
    let mut tls = match &settings.ca_pem {
        Some(pem) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem)),
        None => ClientTlsConfig::new().with_native_roots(),
    };
    if let Some((certificate, key)) = &settings.identity_pem {
        tls = tls.identity(Identity::from_pem(certificate, key));
    }
    endpoint.tls_config(tls).map_err(BadSettings::Tls)
}

pub(crate) fn sendable(
    what: &'static str,
    text: Option<String>,
) -> Result<Option<MetadataValue<Ascii>>, BadSettings> {
    text.map(|text| text.parse().map_err(|_| BadSettings::Unsendable(what)))
        .transpose()
}
