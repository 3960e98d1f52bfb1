//! How a Redis is reached, and by whom.

use redis::{
    Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _, RedisError,
    RedisResult, TlsCertificates,
};
use std::error::Error;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A URL that no connection can be made from.
#[derive(Debug, thiserror::Error)]
#[error("not a Redis URL: use redis://, rediss:// or unix: and no unknown parts")]
pub struct BadUrl;

/// Where a Redis is, who asks it, and by what each is known.
#[derive(Clone, Default)]
pub struct ConnectOptions {
    /// `redis://`, `rediss://` or `unix:`.
    pub url: String,
    /// Counts before one in the URL, as does the password.
    pub user: Option<String>,
    /// The user's password.
    pub password: Option<String>,
    /// The file that holds it.
    pub password_file: Option<PathBuf>,
    /// Who vouches for the server; none means the system's authorities.
    pub ca_file: Option<PathBuf>,
    /// A certificate of our own, and its key.
    pub identity_files: Option<(PathBuf, PathBuf)>,
}

impl fmt::Debug for ConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").finish_non_exhaustive()
    }
}

impl From<&str> for ConnectOptions {
    /// With what the URL says alone.
    fn from(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            ..Self::default()
        }
    }
}

/// Where clients for new connections come from. What is in files is read for each, so that one that was replaced counts from
/// the next connection on.
#[derive(Clone)]
pub(super) struct Connector {
    options: ConnectOptions,
    info: ConnectionInfo,
}

impl Connector {
    pub(super) fn new(options: ConnectOptions) -> Result<Self, BadUrl> {
        // For rediss://. It fails where one is installed already, which will do as well.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut info = options
            .url
            .as_str()
            .into_connection_info()
            .map_err(|_| BadUrl)?;
        // It takes a right of its own, and a round trip for each connection.
        let mut login = info.redis_settings().clone().set_skip_set_lib_name();
        if let Some(user) = &options.user {
            login = login.set_username(user);
        }
        if let Some(password) = &options.password {
            login = login.set_password(password);
        }
        info = info.set_redis_settings(login);
        Ok(Self { options, info })
    }

    /// The server's address and our user; the password may be another by the next connection.
    pub(super) fn info(&self) -> &ConnectionInfo {
        &self.info
    }

    pub(super) fn client(&self) -> RedisResult<Client> {
        let mut info = self.info.clone();
        if let Some(file) = &self.options.password_file {
            let password = String::from_utf8_lossy(&read(file)?).into_owned();
            // Files of secrets end in a line break more often than not.
            let password = password.strip_suffix('\n').unwrap_or(&password);
            let password = password.strip_suffix('\r').unwrap_or(password);
            let login = info.redis_settings().clone().set_password(password);
            info = info.set_redis_settings(login);
        }
        let root_cert = self.options.ca_file.as_deref().map(read).transpose()?;
        let client_tls = match &self.options.identity_files {
            Some((certificate, key)) => Some(ClientTlsConfig {
                client_cert: read(certificate)?,
                client_key: read(key)?,
            }),
            None => None,
        };
        if root_cert.is_none() && client_tls.is_none() {
            return Client::open(info);
        }
        let certificates = TlsCertificates {
            client_tls,
            root_cert,
        };
        Client::build_with_tls(info, certificates)
    }
}

impl Connector {
    /// The reason for a connection that did not come about, in words that say which setting to look at where it is TLS.
    pub(super) fn explain_tls_error(&self, error: RedisError) -> RedisError {
        let Some(cause) = io_error(&error) else {
            return error;
        };
        let is_tls = matches!(self.info.addr(), ConnectionAddr::TcpTls { .. });
        let message = match tls_error(cause) {
            Some(problem) => describe_tls_error(problem),
            // With TLS 1.3 a server looks at a client's certificate when the client is through already.
            None if is_tls && CLOSED.contains(&cause.kind()) => {
                format!(
                    "{CLIENT_CERT_REJECTED}, or closes the connection for another reason: {cause}"
                )
            }
            None => return error,
        };
        io::Error::new(cause.kind(), message).into()
    }
}

const CLIENT_CERT_REJECTED: &str =
    "redis does not take the client certificate (redis-cert-file), or wants one";
const CLOSED: [io::ErrorKind; 4] = [
    io::ErrorKind::ConnectionReset,
    io::ErrorKind::ConnectionAborted,
    io::ErrorKind::BrokenPipe,
    io::ErrorKind::UnexpectedEof,
];

/// What went wrong with TLS, without the host that a certificate was not for.
pub(super) fn describe_tls_error(error: &rustls::Error) -> String {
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
            "the certificate of redis is for another name than the one in redis-url".to_owned()
        }
        Error::InvalidCertificate(problem) => {
            format!("the certificate of redis is not trusted (redis-ca-file): {problem}")
        }
        other => other.to_string(),
    }
}

/// What the system, or TLS, said of a connection.
pub(super) fn io_error(error: &RedisError) -> Option<&io::Error> {
    let source = error.source()?;
    let shared = source.downcast_ref::<Arc<dyn Error + Send + Sync>>()?;
    shared.downcast_ref()
}

pub(super) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

fn read(path: &Path) -> RedisResult<Vec<u8>> {
    fs::read(path).map_err(|error| {
        let problem = format!("cannot read {}: {error}", path.display());
        RedisError::from(io::Error::other(problem))
    })
}
