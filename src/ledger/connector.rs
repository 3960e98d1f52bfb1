//! Parses the ledger URL with libpq semantics and opens connections.

use super::LedgerSettings;
use super::tls::{self, Tls, TlsError};
use futures_util::stream;
use futures_util::{StreamExt as _, pin_mut};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres::{AsyncMessage, Client, Config, Connection, Error, NoTls};

/// The ledger URL is invalid. The message omits the URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadLedgerUrl(String);

impl From<TlsError> for BadLedgerUrl {
    fn from(error: TlsError) -> Self {
        Self(error.to_string())
    }
}

/// The TLS parameters of the URL.
const MODE: &str = "sslmode";
const ROOTS: &str = "sslrootcert";
const CERTIFICATE: &str = "sslcert";
const KEY: &str = "sslkey";

/// Idle time before TCP keepalive probes start, to detect a dead server without traffic.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// Minimum TCP connect timeout. Short because a dropped SYN is only retransmitted after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time allowed for the handshake. Generous because a retry starts over, so a busy server might
/// never finish one.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The TCP connect timeout per host, given the request timeout.
pub(super) fn connect_timeout(timeout: Duration) -> Duration {
    CONNECT_TIMEOUT.max(timeout / 2)
}

/// The timeout of one connection attempt across all hosts.
pub(super) fn attempt_timeout(timeout: Duration, connector: &Connector) -> Duration {
    connect_timeout(timeout) * connector.hosts() + HANDSHAKE_TIMEOUT
}

/// Opens connections to PostgreSQL.
#[derive(Clone)]
pub(super) struct Connector {
    pub(super) config: Config,
    pub(super) tls: Tls,
    /// The plaintext fallback for `sslmode=prefer`.
    pub(super) without_tls: Option<Box<Config>>,
}

impl Connector {
    pub(super) fn of(settings: &LedgerSettings) -> Result<Self, BadLedgerUrl> {
        let connect_timeout = connect_timeout(settings.timeout);
        Self::parse(&settings.url, settings.password.as_deref(), connect_timeout)
    }

    /// Parses a URL. `password` overrides the one in it.
    fn parse(
        url: &str,
        password: Option<&str>,
        connect_timeout: Duration,
    ) -> Result<Self, BadLedgerUrl> {
        let (url, tls_settings) = split_tls_parameters(url)?;
        let mut config: Config = url
            .parse()
            .map_err(|_| bad("malformed PostgreSQL URL or unknown parameter"))?;
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            return Err(bad("missing host"));
        }
        if config.get_user().is_none() {
            return Err(bad("missing user"));
        }
        if let Some(password) = password {
            config.password(password);
        }
        if config.get_application_name().is_none() {
            config.application_name("claimlock");
        }
        config.keepalives_idle(KEEPALIVE_IDLE);
        config.connect_timeout(connect_timeout);

        // Like libpq, ignore sslmode for Unix sockets.
        let sockets_only = config
            .get_hosts()
            .iter()
            .all(|host| matches!(host, Host::Unix(_)));
        let mode = if sockets_only && config.get_hostaddrs().is_empty() {
            tls::Mode::Disable
        } else {
            tls_settings.mode
        };
        config.ssl_mode(match mode {
            tls::Mode::Disable => SslMode::Disable,
            tls::Mode::Prefer => SslMode::Prefer,
            tls::Mode::Require | tls::Mode::VerifyCa | tls::Mode::VerifyFull => SslMode::Require,
        });
        let without_tls = (mode == tls::Mode::Prefer).then(|| {
            let mut plain = config.clone();
            plain.ssl_mode(SslMode::Disable);
            Box::new(plain)
        });
        Ok(Self {
            tls: Tls::new(&tls::Settings {
                mode,
                ..tls_settings
            })?,
            config,
            without_tls,
        })
    }

    /// Opens a connection. Server notices are passed to `notice`.
    pub(super) async fn connect(
        &self,
        notice: impl Fn(String) + Send + 'static,
    ) -> Result<Connected, Error> {
        match self.config.connect(self.tls.connector()).await {
            Ok((client, connection)) => Ok(Connected {
                client,
                driver: drive(connection, notice),
                with_tls: true,
            }),
            Err(error) => match &self.without_tls {
                // Fall back to plaintext, like libpq.
                Some(plain) if should_retry_without_tls(&error) => {
                    let (client, connection) = plain.connect(NoTls).await?;
                    Ok(Connected {
                        client,
                        driver: drive(connection, notice),
                        with_tls: false,
                    })
                }
                _ => Err(error),
            },
        }
    }

    /// The number of hosts to try.
    pub(super) fn hosts(&self) -> u32 {
        let hosts = self.config.get_hosts().len();
        let addresses = self.config.get_hostaddrs().len();
        u32::try_from(hosts.max(addresses)).unwrap_or(u32::MAX)
    }

    /// The name of the database.
    pub(super) fn database(&self) -> String {
        let named = self
            .config
            .get_dbname()
            .or_else(|| self.config.get_user())
            .unwrap_or_default();
        named.to_owned()
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The driver's `Debug` output redacts the password.
        f.debug_struct("Connector")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

/// A client and its I/O task, which exits when the connection closes.
pub(super) struct Connected {
    pub(super) client: Client,
    pub(super) driver: JoinHandle<()>,
    /// Whether TLS was tried.
    pub(super) with_tls: bool,
}

fn drive<S, T>(
    mut connection: Connection<S, T>,
    notice: impl Fn(String) + Send + 'static,
) -> JoinHandle<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    tokio::spawn(async move {
        let messages = stream::poll_fn(move |context| connection.poll_message(context));
        pin_mut!(messages);
        // Pending queries report a connection failure themselves.
        while let Some(Ok(message)) = messages.next().await {
            // An existing schema is expected.
            if let AsyncMessage::Notice(received) = message
                && *received.code() != SqlState::DUPLICATE_SCHEMA
            {
                notice(received.message().to_owned());
            }
        }
    })
}

/// Whether the handshake failed or the server rejects TLS connections from this client.
fn should_retry_without_tls(error: &Error) -> bool {
    match error.code() {
        Some(code) => *code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION,
        None => error.to_string().contains("TLS"),
    }
}

fn bad(why: &str) -> BadLedgerUrl {
    BadLedgerUrl(format!("{why}; expected postgres://user@host/database"))
}

/// Extracts the TLS parameters from the URL, because the driver supports fewer than libpq.
fn split_tls_parameters(url: &str) -> Result<(String, tls::Settings), BadLedgerUrl> {
    let (rest, query) = url.split_once('?').unwrap_or((url, ""));
    let mut settings = tls::Settings::default();
    let mut others = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = percent_encoding::percent_decode_str(value)
            .decode_utf8()
            .map_err(|_| bad("parameter is not valid UTF-8"))?
            .into_owned();
        match name {
            MODE => {
                settings.mode = tls::Mode::parse(&value).ok_or_else(|| {
                    BadLedgerUrl(
                        "unsupported sslmode; expected one of: disable, prefer, require, verify-ca, verify-full"
                            .to_owned(),
                    )
                })?;
            }
            ROOTS if value == "system" => settings.roots = tls::Roots::System,
            ROOTS => settings.roots = tls::Roots::File(PathBuf::from(value)),
            CERTIFICATE => settings.certificate = Some(PathBuf::from(value)),
            KEY => settings.key = Some(PathBuf::from(value)),
            _ => others.push(pair),
        }
    }
    let url = if others.is_empty() {
        rest.to_owned()
    } else {
        format!("{rest}?{}", others.join("&"))
    };
    Ok((url, settings.with_libpq_semantics()))
}
