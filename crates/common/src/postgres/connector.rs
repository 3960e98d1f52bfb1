//! Opens connections to the first suitable host of the ledger's connection string.
//!
//! The driver can iterate over hosts too, but its timeout covers only the TCP handshake, which the
//! kernel completes even for a frozen server.

mod credentials;
mod error;
mod options;

use super::cancel::Canceller;
use super::tls::{self, Mode, Reach};
use crate::postgres::connection_string::ConnectionString;
use credentials::{CredentialSource, Credentials};
pub use error::{BadLedgerUrl, ConnectError};
use futures_util::{StreamExt as _, pin_mut, stream};
use options::Host;
use rand::seq::SliceRandom as _;
use rustls::pki_types::ServerName;
use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::error::SqlState;
use tokio_postgres::{AsyncMessage, Client, Config, Connection};

/// Minimum TCP connect timeout. Short because a dropped SYN is only retransmitted after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time allowed for the handshake. Generous because a retry starts over, so a busy server might
/// never finish one.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an address that timed out is tried last, so that not every connection waits for it.
const DEMOTION: Duration = Duration::from_secs(60);

/// The default TCP connect timeout, given the request timeout.
pub fn connect_timeout(timeout: Duration) -> Duration {
    CONNECT_TIMEOUT.max(timeout / 2)
}

/// The `target_session_attrs` parameter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Any,
    Primary,
    ReadWrite,
}

/// One address of a host.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Address {
    /// An index into `Connector::hosts`.
    host: usize,
    /// `None` for a Unix socket.
    ip: Option<IpAddr>,
}

/// Opens connections to PostgreSQL.
pub struct Connector {
    /// Without host, password and TLS mode.
    config: Config,
    hosts: Vec<Host>,
    shuffles: bool,
    target: Target,
    tls_mode: Mode,
    /// Whether `tls_mode` is `verify-full` only because the URL has no `sslmode`.
    verifies_by_default: bool,
    credentials: Arc<CredentialSource>,
    /// The time allowed for each address.
    timeout: Duration,
    /// Addresses that are tried last, and until when.
    demoted: Mutex<HashMap<Address, Instant>>,
    plaintext_warning: Once,
}

/// A client and its I/O task, which exits when the connection closes.
pub struct Connected {
    pub client: Client,
    pub driver: JoinHandle<()>,
    pub canceller: Canceller,
}

impl Connector {
    /// `password` overrides the URL's.
    pub fn new(
        url: &str,
        password: Option<&str>,
        request_timeout: Duration,
    ) -> Result<Self, BadLedgerUrl> {
        let parameters = ConnectionString::parse(url).map_err(BadLedgerUrl)?;
        parameters.check().map_err(BadLedgerUrl)?;
        if parameters.get("service").is_some() {
            let problem = "service is supported only in the ledger-url setting";
            return Err(BadLedgerUrl(problem.to_owned()));
        }
        let hosts = options::hosts(&parameters).map_err(BadLedgerUrl)?;
        let farthest = hosts.iter().map(Host::reach).max();
        let tls = tls::Settings::of(&parameters, farthest.unwrap_or(Reach::Socket))?;

        let mut config = options::driver_config(&parameters).map_err(BadLedgerUrl)?;
        let timeout = options::seconds(&parameters, "connect_timeout");
        let tcp_timeout = connect_timeout(request_timeout);
        config.connect_timeout(timeout.unwrap_or(tcp_timeout));
        if tls.is_direct {
            config.ssl_negotiation(SslNegotiation::Direct);
        }

        let target = parameters.get("target_session_attrs");
        let target = match target.map(str::to_ascii_lowercase).as_deref() {
            Some("primary") => Target::Primary,
            Some("read-write") => Target::ReadWrite,
            // Otherwise a pause of the primary would fill the pool with connections to a standby.
            None if hosts.len() > 1 => Target::ReadWrite,
            _ => Target::Any,
        };
        Ok(Self {
            config,
            hosts,
            shuffles: parameters.is("load_balance_hosts", "random"),
            target,
            tls_mode: tls.mode,
            verifies_by_default: tls.verifies_by_default,
            credentials: Arc::new(CredentialSource::new(&parameters, password, tls)?),
            timeout: timeout.unwrap_or(tcp_timeout + HANDSHAKE_TIMEOUT),
            demoted: Mutex::default(),
            plaintext_warning: Once::new(),
        })
    }

    /// The time allowed for connecting to one address.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The name of the database.
    pub fn database(&self) -> String {
        self.config.get_dbname().unwrap_or_default().to_owned()
    }

    /// Opens a connection. Server notices are passed to `notice`.
    pub async fn connect(
        &self,
        notice: impl Fn(String) + Clone + Send + Sync + 'static,
    ) -> Result<Connected, ConnectError> {
        self.connect_within(self.timeout, notice).await
    }

    /// Like [`Self::connect`], with `limit` as the time allowed for each address.
    pub async fn connect_within(
        &self,
        limit: Duration,
        notice: impl Fn(String) + Clone + Send + Sync + 'static,
    ) -> Result<Connected, ConnectError> {
        let credentials = self.credentials.load().await;
        let mut errors = Vec::new();
        let mut demoted = Vec::new();
        for host in self.in_order((0..self.hosts.len()).collect()) {
            let resolved = timeout(limit, self.resolve(host)).await;
            let addresses = (resolved.unwrap_or(Err(ConnectError::Timeout)))
                .map_err(|error| errors.push(error))
                .unwrap_or_default();
            for address in addresses {
                if self.is_demoted(address) {
                    demoted.push(address);
                    continue;
                }
                match self.attempt(address, &credentials, limit, &notice).await {
                    Ok(connected) => return Ok(connected),
                    Err(error) => errors.push(error),
                }
            }
        }
        for address in demoted {
            match self.attempt(address, &credentials, limit, &notice).await {
                Ok(connected) => return Ok(connected),
                Err(error) => errors.push(error),
            }
        }
        let error = errors.into_iter().max_by_key(ConnectError::is_rejection);
        Err(error.unwrap_or_else(|| ConnectError::Lookup(std::io::ErrorKind::NotFound.into())))
    }

    fn in_order<T>(&self, mut candidates: Vec<T>) -> Vec<T> {
        if self.shuffles {
            candidates.shuffle(&mut rand::rng());
        }
        candidates
    }

    async fn resolve(&self, index: usize) -> Result<Vec<Address>, ConnectError> {
        let host = &self.hosts[index];
        let address = |ip| Address { host: index, ip };
        if host.is_socket() || host.address.is_some() {
            return Ok(vec![address(host.address)]);
        }
        let found = tokio::net::lookup_host((host.name.as_str(), host.port)).await;
        let found = found.map_err(ConnectError::Lookup)?;
        Ok(self.in_order(found.map(|found| address(Some(found.ip()))).collect()))
    }

    fn is_demoted(&self, address: Address) -> bool {
        let mut demoted = self.demoted.lock().expect("mutex poisoned");
        demoted.retain(|_, until| *until > Instant::now());
        demoted.contains_key(&address)
    }

    /// Connects to one address and checks that the server is suitable.
    async fn attempt(
        &self,
        address: Address,
        credentials: &Credentials,
        limit: Duration,
        notice: &(impl Fn(String) + Clone + Send + Sync + 'static),
    ) -> Result<Connected, ConnectError> {
        let deadline = Instant::now() + limit;
        let connecting = async {
            let config = self.config_for(address, credentials);
            let logging_in = timeout_at(
                deadline,
                self.negotiate(address, &config, credentials, notice),
            );
            let connected = logging_in.await.unwrap_or(Err(ConnectError::Timeout))?;
            let checking = timeout_at(deadline, self.check_target(&connected.client));
            let checked = checking.await.unwrap_or(Err(ConnectError::Timeout));
            checked.inspect_err(|_| connected.driver.abort())?;
            Ok(connected)
        };
        let result: Result<_, ConnectError> = connecting.await;
        let mut demoted = self.demoted.lock().expect("mutex poisoned");
        if result.as_ref().is_err_and(ConnectError::is_timeout) {
            demoted.insert(address, Instant::now() + DEMOTION);
        } else {
            demoted.remove(&address);
        }
        result
    }

    /// Connects with or without TLS. Like libpq, `allow` and `prefer` then try the other way.
    async fn negotiate(
        &self,
        address: Address,
        config: &Config,
        credentials: &Credentials,
        notice: &(impl Fn(String) + Clone + Send + Sync + 'static),
    ) -> Result<Connected, ConnectError> {
        let open = |mode| {
            let mut config = config.clone();
            config.ssl_mode(mode);
            async move {
                let (client, connection) = config.connect(credentials.tls.clone()).await?;
                Ok::<_, ConnectError>(Connected {
                    client,
                    driver: drive(connection, notice.clone()),
                    canceller: Canceller {
                        config: Arc::new(config),
                        tls: credentials.tls.clone(),
                    },
                })
            }
        };
        let (first, second) = match self.tls_mode {
            _ if address.ip.is_none() => (SslMode::Disable, None),
            Mode::Disable => (SslMode::Disable, None),
            Mode::Allow => (SslMode::Disable, Some(SslMode::Prefer)),
            Mode::Prefer => (SslMode::Prefer, Some(SslMode::Disable)),
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => (SslMode::Require, None),
        };
        match (open(first).await, second) {
            (Err(ConnectError::Tls(cause)), Some(second)) => {
                self.plaintext_warning.call_once(|| {
                    tracing::warn!(
                        cause,
                        "ledger TLS failed; trying plaintext (sslmode=prefer)"
                    );
                });
                open(second).await
            }
            (Err(ConnectError::Tls(cause)), None) if self.verifies_by_default => {
                Err(ConnectError::Tls(tls::with_default_advice(&cause)))
            }
            (Err(ConnectError::Driver(error)), Some(second))
                if error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION) =>
            {
                open(second).await
            }
            (result, _) => result,
        }
    }

    fn config_for(&self, address: Address, credentials: &Credentials) -> Config {
        let host = &self.hosts[address.host];
        let mut config = self.config.clone();
        match address.ip {
            None => config.host_path(&host.name),
            // The driver cannot start TLS without a valid server name.
            Some(ip) if ServerName::try_from(host.name.as_str()).is_err() => {
                config.host(ip.to_string()).hostaddr(ip)
            }
            Some(ip) => config.host(&host.name).hostaddr(ip),
        };
        config.port(host.port);
        // libpq's password file calls the default socket `localhost`.
        let is_local = host.is_socket() && host.name == options::default_socket_directory();
        if let Some(password) = credentials.password([
            if is_local { "localhost" } else { &host.name },
            &host.port.to_string(),
            self.config.get_dbname().unwrap_or_default(),
            self.config.get_user().unwrap_or_default(),
        ]) {
            config.password(password);
        }
        config
    }

    async fn check_target(&self, client: &Client) -> Result<(), ConnectError> {
        const ROLE: &str = "SELECT pg_catalog.pg_is_in_recovery(), \
                            pg_catalog.current_setting('transaction_read_only') = 'on'";

        if self.target == Target::Any {
            return Ok(());
        }
        for row in client.query_typed(ROLE, &[]).await? {
            if row.try_get(0)? {
                return Err(ConnectError::Unsuitable("a standby"));
            }
            if self.target == Target::ReadWrite && row.try_get(1)? {
                return Err(ConnectError::Unsuitable("read-only"));
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector")
            .field("config", &self.config)
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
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
