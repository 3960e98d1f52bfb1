//! Classifies Redis connection failures.

use crate::store::connector::{describe_tls_error, io_error, tls_error};
use redis::{ErrorKind, RedisError, ServerErrorKind};
use std::io;

/// Why connecting to Redis failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Unreachable {
    /// Connection refused.
    Refused,
    /// The Unix socket does not exist.
    NoSocket,
    /// Permission denied on the Unix socket.
    SocketForbidden,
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
    /// The user may not select the database in the URL.
    DatabaseForbidden,
    /// Redis is still loading its dataset.
    Loading,
    /// The peer does not speak the Redis protocol.
    NotRedis,
    /// Any other error, with the driver's message.
    Otherwise(String),
}

impl Unreachable {
    pub(super) fn of(error: &RedisError) -> Self {
        match error.kind() {
            ErrorKind::AuthenticationFailed => return Self::PasswordWrong,
            ErrorKind::Server(ServerErrorKind::BusyLoading) => return Self::Loading,
            // The driver's multi-line parser message is of no use to an operator.
            ErrorKind::Parse => return Self::NotRedis,
            _ => {}
        }
        match error.code() {
            Some("NOAUTH") => return Self::PasswordWanted,
            Some("WRONGPASS") => return Self::PasswordWrong,
            _ => {}
        }
        let text = error.to_string();
        if text.contains("run the 'select' command") {
            return Self::DatabaseForbidden;
        }
        let Some(error) = io_error(error) else {
            return Self::Otherwise(text);
        };
        if let Some(problem) = tls_error(error) {
            return Self::Tls(describe_tls_error(problem));
        }
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused,
            io::ErrorKind::NotFound => Self::NoSocket,
            io::ErrorKind::PermissionDenied => Self::SocketForbidden,
            io::ErrorKind::TimedOut => Self::NoAnswer,
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::UnexpectedEof => Self::Closed,
            // DNS failures have no `io::ErrorKind`.
            _ if text.contains("lookup address") => Self::UnknownHost,
            _ => Self::Otherwise(text),
        }
    }
}
