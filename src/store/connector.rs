//! Redis connection options: address, credentials and TLS.

mod connection;
mod tls;

use crate::redis_endpoint::Endpoint;
use claimlock_common::text_file;
use claimlock_common::tls::explain;
pub(crate) use connection::MultiplexedConnection;
use redis::aio::PubSub;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _,
    RedisConnectionInfo, RedisError, RedisResult,
};
use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};
use tokio_util::task::AbortOnDropHandle;

/// Limits of one socket write, sized for a burst of requests from a stream.
const MAX_CALLS_PER_WRITE: usize = 512;
const MAX_BYTES_PER_WRITE: usize = 128 * 1024;

/// The Redis URL is invalid.
#[derive(Debug, thiserror::Error)]
#[error("invalid Redis URL; expected redis://, rediss:// or unix: with supported options only")]
pub struct BadUrl;

/// The address, credentials and TLS files for connecting to Redis.
#[derive(Clone, Default)]
pub struct ConnectOptions {
    /// `redis[s]://`, `redis[s]+sentinel://`, `redis[s]+cluster://` or `unix:`.
    pub url: String,
    /// User name. Overrides the one in the URL.
    pub user: Option<String>,
    /// Password. Overrides the one in the URL.
    pub password: Option<String>,
    /// File containing the password.
    pub password_file: Option<PathBuf>,
    /// Trusted CA certificates. `None` uses the system trust store.
    pub ca_file: Option<PathBuf>,
    /// Client certificate and private key for mutual TLS.
    pub identity_files: Option<(PathBuf, PathBuf)>,
}

impl fmt::Debug for ConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").finish_non_exhaustive()
    }
}

impl From<&str> for ConnectOptions {
    fn from(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            ..Self::default()
        }
    }
}

/// Opens Redis connections. Files are reread for every connection, so rotated passwords and
/// certificates need no restart.
#[derive(Clone)]
pub(crate) struct Connector {
    options: ConnectOptions,
    endpoint: Arc<Endpoint>,
    /// The first address in the URL, wherever `info` points.
    origin: ConnectionAddr,
    info: ConnectionInfo,
}

impl Connector {
    pub(crate) fn new(options: ConnectOptions) -> Result<Self, BadUrl> {
        // For dependencies that use the default. Fails harmlessly if one is already installed.
        let _ = Arc::unwrap_or_clone(claimlock_common::tls::provider()).install_default();
        let endpoint = Arc::new(Endpoint::parse(&options.url).map_err(|_| BadUrl)?);
        let mut info = endpoint
            .node_url
            .as_str()
            .into_connection_info()
            .map_err(|_| BadUrl)?;
        // CLIENT SETINFO needs an extra permission and a round trip per connection.
        let mut login = info.redis_settings().clone().set_skip_set_lib_name();
        if let Some(user) = &options.user {
            login = login.set_username(user);
        }
        if let Some(password) = &options.password {
            login = login.set_password(password);
        }
        info = info.set_redis_settings(login);
        Ok(Self {
            options,
            endpoint,
            origin: info.addr().clone(),
            info,
        })
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// The distinct addresses in the URL.
    pub(crate) fn seeds(&self) -> Vec<ConnectionAddr> {
        let mut seeds = Vec::from_iter(self.endpoint.hosts.is_empty().then(|| self.origin.clone()));
        for (host, port) in &self.endpoint.hosts {
            let address = self.address(host.clone(), *port);
            if !seeds.contains(&address) {
                seeds.push(address);
            }
        }
        seeds
    }

    /// A TCP address, with TLS if the URL uses it.
    pub(super) fn address(&self, host: String, port: u16) -> ConnectionAddr {
        match self.info.addr() {
            ConnectionAddr::TcpTls { .. } => ConnectionAddr::TcpTls {
                host,
                port,
                insecure: false,
                tls_params: None,
            },
            _ => ConnectionAddr::Tcp(host, port),
        }
    }

    /// A connector for the data node at `address`.
    pub(crate) fn at(&self, address: &ConnectionAddr) -> Self {
        let mut connector = self.clone();
        connector.info = connector.info.set_addr(address.clone());
        connector
    }

    /// A connector for the Sentinel at `address`, which has its own credentials and no databases.
    pub(crate) fn sentinel(&self, address: &ConnectionAddr) -> Self {
        let mut login = RedisConnectionInfo::default().set_skip_set_lib_name();
        if let Some(user) = &self.endpoint.sentinel_user {
            login = login.set_username(user);
        }
        if let Some(password) = &self.endpoint.sentinel_password {
            login = login.set_password(password);
        }
        let mut connector = self.at(address);
        connector.info = connector.info.set_redis_settings(login);
        connector.options.password_file = self.endpoint.sentinel_password_file.clone();
        connector
    }

    /// Opens a connection without timeouts, because requests have their own deadlines.
    pub(crate) async fn connect(&self) -> RedisResult<MultiplexedConnection> {
        self.open(self.current_info()?).await
    }

    /// Opens a connection for subscriptions.
    pub(crate) async fn pubsub(&self) -> RedisResult<PubSub> {
        self.open_pubsub(self.current_info()?).await
    }

    /// The address and user, with the password that its file has now.
    fn current_info(&self) -> RedisResult<ConnectionInfo> {
        let Some(file) = &self.options.password_file else {
            return Ok(self.info.clone());
        };
        let password = text_file::read_secret(file).map_err(|e| tls::unreadable(file, e))?;
        let login = self.info.redis_settings().clone().set_password(password);
        Ok(self.info.clone().set_redis_settings(login))
    }

    async fn open(&self, info: ConnectionInfo) -> RedisResult<MultiplexedConnection> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None)
            .set_pipeline_buffer_size(MAX_CALLS_PER_WRITE)
            .set_write_backpressure_boundary(MAX_BYTES_PER_WRITE);
        let ConnectionAddr::TcpTls { host, port, .. } = info.addr() else {
            let inner = Client::open(info)?
                .get_multiplexed_async_connection_with_config(&config)
                .await?;
            return Ok(MultiplexedConnection { inner, _task: None });
        };
        let stream = tls::connect(self, host, *port).await?;
        let login = info.redis_settings();
        let (inner, driver) =
            redis::aio::MultiplexedConnection::new_with_config(login, stream, config).await?;
        Ok(MultiplexedConnection {
            inner,
            _task: Some(Arc::new(AbortOnDropHandle::new(tokio::spawn(driver)))),
        })
    }

    async fn open_pubsub(&self, info: ConnectionInfo) -> RedisResult<PubSub> {
        let ConnectionAddr::TcpTls { host, port, .. } = info.addr() else {
            return Client::open(info)?.get_async_pubsub().await;
        };
        let stream = tls::connect(self, host, *port).await?;
        PubSub::new(info.redis_settings(), stream).await
    }

    /// Returns `open`, or else a new connection.
    pub(super) async fn reuse(
        &self,
        open: Option<MultiplexedConnection>,
    ) -> RedisResult<MultiplexedConnection> {
        match open {
            Some(connection) => Ok(connection),
            None => self.connect().await,
        }
    }

    /// The address and user. Does not reflect the password file.
    pub(crate) fn info(&self) -> &ConnectionInfo {
        &self.info
    }

    /// Rewrites a TLS connection error to name the relevant setting. Other errors pass through.
    pub(super) fn explain_tls_error(&self, error: RedisError) -> RedisError {
        let Some(cause) = io_error(&error) else {
            return error;
        };
        let is_tls = matches!(self.info.addr(), ConnectionAddr::TcpTls { .. });
        let message = match tls_error(cause) {
            Some(problem) => describe_tls_error(problem),
            // In TLS 1.3 the server checks the client certificate after the client has finished its
            // handshake, so a rejection can look like a closed connection.
            None if is_tls && CLOSED.contains(&cause.kind()) => {
                format!(
                    "{CLIENT_CERT_REJECTED}, or closed the connection for another reason: {cause}"
                )
            }
            None => return error,
        };
        io::Error::new(cause.kind(), message).into()
    }
}

const CLIENT_CERT_REJECTED: &str =
    "redis requires or rejected the client certificate (redis-cert-file)";
const CLOSED: [io::ErrorKind; 4] = [
    io::ErrorKind::ConnectionReset,
    io::ErrorKind::ConnectionAborted,
    io::ErrorKind::BrokenPipe,
    io::ErrorKind::UnexpectedEof,
];

/// Describes a TLS error without revealing host names.
pub(crate) fn describe_tls_error(error: &rustls::Error) -> String {
    use rustls::{AlertDescription as Alert, CertificateError as Bad, Error};
    match error {
        Error::AlertReceived(
            alert @ (Alert::AccessDenied
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRequired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::UnknownCA
            | Alert::UnsupportedCertificate),
        ) => format!("{CLIENT_CERT_REJECTED}: {alert:?}"),
        Error::InvalidCertificate(Bad::NotValidForName | Bad::NotValidForNameContext { .. }) => {
            "redis certificate does not match the host name in redis-url, or the one that the node announces; check its subjectAltName".to_owned()
        }
        Error::InvalidCertificate(problem) => {
            format!("redis certificate is not trusted (redis-ca-file): {}", explain(problem))
        }
        Error::InvalidMessage(_) => format!("{error}: the port does not use TLS; use redis://"),
        other => other.to_string(),
    }
}

/// The underlying I/O error, which may wrap a TLS error.
pub(crate) fn io_error(error: &RedisError) -> Option<&io::Error> {
    let source = error.source()?;
    let shared = source.downcast_ref::<Arc<dyn Error + Send + Sync>>()?;
    shared.downcast_ref()
}

pub(crate) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}
