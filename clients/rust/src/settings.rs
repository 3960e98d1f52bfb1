//! Connection settings.

use crate::internal::tls::explain;
use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Connection settings.
#[derive(Clone)]
pub struct Settings {
    /// `http://host:port`, or `https://` for TLS. Several replicas can be listed, separated by
    /// commas and with the same scheme.
    pub endpoint: String,
    /// The tenant. If empty, the server uses the credential's tenant, or `default`.
    pub tenant: String,
    /// States that an empty `tenant` is deliberate. Otherwise it counts as not configured: a client
    /// refuses to start if `CLAIMLOCK_TENANT` names one, and derives no
    /// [`downstream_key`](crate::Claim::downstream_key).
    pub allow_empty_tenant: bool,
    /// A bearer token.
    pub credential: Option<String>,
    /// A file containing the bearer token, such as a mounted secret. Reloaded when it changes.
    /// Mutually exclusive with `credential`.
    pub credential_file: Option<PathBuf>,
    /// PEM-encoded CA certificates to trust instead of the system's. A server's self-signed
    /// certificate can be its own CA.
    pub ca_pem: Option<Vec<u8>>,
    /// The client's certificate and its key in PEM, for mutual TLS.
    pub identity_pem: Option<(Vec<u8>, Vec<u8>)>,
    /// Allows a credential or certificate with an `http://` endpoint that is not loopback, for
    /// example in a mesh that encrypts the traffic. The default is `CLAIMLOCK_INSECURE`.
    pub insecure: Option<bool>,
    /// The timeout per call, including retries but excluding `wait`. Also limits how long the
    /// server may be unreachable during a wait. Defaults to 10 s.
    pub call_timeout: Duration,
    /// Multiplexes calls over Pipeline streams, which is much cheaper than unary RPCs when hundreds
    /// of calls are in flight.
    pub pipeline: bool,
    /// A W3C `traceparent` header to send, so that the server's spans join the caller's trace.
    pub traceparent: Option<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            endpoint: "http://127.0.0.1:7420".to_owned(),
            tenant: String::new(),
            allow_empty_tenant: false,
            credential: None,
            credential_file: None,
            ca_pem: None,
            identity_pem: None,
            insecure: None,
            call_timeout: CALL_TIMEOUT,
            pipeline: false,
            traceparent: None,
        }
    }
}

impl Settings {
    pub(crate) fn names_tenant(&self) -> bool {
        self.allow_empty_tenant || !self.tenant.is_empty()
    }

    pub(crate) fn has_credential(&self) -> bool {
        self.credential.is_some() || self.credential_file.is_some()
    }
}

/// Invalid [`Settings`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BadSettings {
    /// Not `http://host:port` or `https://host:port`, or a list that mixes them. Omits any password.
    #[error(
        "invalid endpoint {0:?}: expected a URL like http://127.0.0.1:7420 or https://host:port, or several with the same scheme, separated by commas"
    )]
    Endpoint(String),
    /// A certificate, private key or CA certificate could not be loaded.
    #[error("invalid TLS certificate or key: {}", explain(.0.source().unwrap_or(.0)))]
    Tls(#[source] tonic::transport::Error),
    /// The named setting contains characters, such as line breaks, that a header cannot carry.
    #[error("the {0} contains characters that are not allowed in a header")]
    Unsendable(&'static str),
    /// Both `credential` and `credential_file` are set.
    #[error("both a credential and a credential file are set; use only one")]
    TwoCredentials,
    /// The credential file or one of the [`TlsFiles`](crate::TlsFiles) is unreadable or invalid.
    #[error("cannot read credential or TLS file {path}: {why}", path = .0.display(), why = .1)]
    CredentialFile(PathBuf, #[source] std::io::Error),
    /// A credential or certificate is set, but an endpoint on another host does not use TLS.
    #[error(
        "{what} is set, but http://{host} is not encrypted and not a loopback address; use https://, \
         or set `insecure: Some(true)` or CLAIMLOCK_INSECURE=true if the network protects the traffic"
    )]
    Plaintext {
        /// The setting that needs TLS.
        what: &'static str,
        /// The endpoint's host.
        host: String,
    },
    /// `CLAIMLOCK_TENANT` names this tenant, and the client would use another.
    #[error(
        "CLAIMLOCK_TENANT is {0:?}, but this client does not read it, so it would not share keys and \
         locks with clients that do; to keep its keys and locks, set `allow_empty_tenant: true` in \
         Settings; to move to that tenant, use Client::from_env() or set `tenant: {0:?}.into()`"
    )]
    IgnoredTenant(String),
    /// An environment variable is invalid.
    #[error("invalid {name}: {problem}")]
    Variable {
        /// The variable's name.
        name: &'static str,
        /// What is wrong with it.
        problem: &'static str,
    },
}
