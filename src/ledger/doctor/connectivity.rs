//! Why a PostgreSQL cannot be asked.

use super::super::error::describe;
use std::error::Error as _;
use std::io;
use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

/// Why a PostgreSQL cannot be asked anything.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unreachable {
    /// The URL cannot be used, and why.
    BadUrl(String),
    /// Nobody listens there.
    Refused,
    /// The socket's file is not there.
    NoSocket,
    /// The host's name has no address.
    UnknownHost,
    /// Nothing comes back.
    NoAnswer,
    /// The connection was closed before anything was answered.
    Closed,
    /// TLS failed, in its words.
    Tls(String),
    /// A password is wanted and none was given.
    PasswordWanted,
    /// The user's name or password is wrong.
    PasswordWrong,
    /// Its rules let nobody in like that, in its words.
    NotLetIn(String),
    /// There is no such database.
    NoDatabase,
    /// It has no connection left.
    TooManyConnections(String),
    /// It is starting, or ending, in its words.
    NotReady(String),
    /// What answers is no PostgreSQL.
    NotPostgres,
    /// Something else, in its own or the driver's words.
    Otherwise(String),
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
        if message.contains("TLS") {
            return Self::Tls(message);
        }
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
            // The standard library has no kind for it.
            _ if message.contains("lookup address") => Self::UnknownHost,
            // What it cannot read is in no message of PostgreSQL's.
            Some(io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData) => Self::NotPostgres,
            // It ended within what would be a message.
            _ if message.contains("bytes remaining on stream") => Self::NotPostgres,
            _ => Self::Otherwise(message),
        }
    }
}
