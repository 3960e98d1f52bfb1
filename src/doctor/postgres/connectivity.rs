//! Classifies PostgreSQL connection failures.

use claimlock_common::postgres::connector::ConnectError;
use claimlock_common::postgres::describe;
use std::error::Error as _;
use std::io;
use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

/// Why connecting to PostgreSQL failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Unreachable {
    /// The URL is invalid, with the reason.
    BadUrl(String),
    /// Connection refused.
    Refused,
    /// The Unix socket does not exist.
    NoSocket,
    /// The host name does not resolve.
    UnknownHost,
    /// Timed out.
    NoAnswer,
    /// The connection closed before the first response.
    Closed,
    /// A TLS error, with its message.
    Tls(String),
    /// A password is required but none is configured.
    PasswordWanted,
    /// Wrong user name or password.
    PasswordWrong,
    /// Authorization failed, for example in `pg_hba.conf`. Contains the server's message.
    NotLetIn(String),
    /// The database does not exist.
    NoDatabase,
    /// The connection limit is reached.
    TooManyConnections(String),
    /// The server is starting up or shutting down. Contains its message.
    NotReady(String),
    /// The peer does not speak the PostgreSQL protocol.
    NotPostgres,
    /// Any other error, with its message.
    Otherwise(String),
}

impl From<ConnectError> for Unreachable {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Driver(error) => error.into(),
            ConnectError::Tls(message) => Self::Tls(message),
            ConnectError::Lookup(_) => Self::UnknownHost,
            ConnectError::Unsuitable(_) => Self::Otherwise(error.to_string()),
            ConnectError::Timeout => Self::NoAnswer,
            ConnectError::Broken => Self::Closed,
        }
    }
}

impl From<Error> for Unreachable {
    fn from(error: Error) -> Self {
        let message = describe(&error);
        if let Some(state) = error.code() {
            return match *state {
                SqlState::INVALID_PASSWORD => Self::PasswordWrong,
                SqlState::INVALID_AUTHORIZATION_SPECIFICATION => Self::NotLetIn(message),
                SqlState::INVALID_CATALOG_NAME => Self::NoDatabase,
                SqlState::TOO_MANY_CONNECTIONS => Self::TooManyConnections(message),
                SqlState::CANNOT_CONNECT_NOW => Self::NotReady(message),
                _ => Self::Otherwise(message),
            };
        }
        if error.is_closed() {
            return Self::Closed;
        }
        // The driver does not expose its error kinds, so match on the text.
        if message.contains("password missing") {
            return Self::PasswordWanted;
        }
        let kind = error
            .source()
            .and_then(|source| source.downcast_ref::<io::Error>())
            .map(io::Error::kind);
        match kind {
            Some(io::ErrorKind::ConnectionRefused) => Self::Refused,
            Some(io::ErrorKind::NotFound) => Self::NoSocket,
            Some(io::ErrorKind::TimedOut) => Self::NoAnswer,
            Some(
                io::ErrorKind::ConnectionReset
                | io::ErrorKind::ConnectionAborted
                | io::ErrorKind::BrokenPipe
                | io::ErrorKind::UnexpectedEof,
            ) => Self::Closed,
            // The driver could not parse the response.
            Some(io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData) => Self::NotPostgres,
            // The stream ended mid-message.
            _ if message.contains("bytes remaining on stream") => Self::NotPostgres,
            _ => Self::Otherwise(message),
        }
    }
}
