//! Why a Redis cannot be asked.

use super::super::connector::{describe_tls_error, io_error, tls_error};
use redis::{ErrorKind, RedisError, ServerErrorKind};
use std::io;

/// Why a Redis cannot be asked anything.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unreachable {
    /// Nobody listens there.
    Refused,
    /// The socket's file is not there.
    NoSocket,
    /// This user of the machine may not use the socket.
    SocketForbidden,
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
    /// The user may not choose the database that the URL names.
    DatabaseForbidden,
    /// It is still loading its data.
    Loading,
    /// What answers is no Redis.
    NotRedis,
    /// Something else, in the driver's words.
    Otherwise(String),
}

impl Unreachable {
    pub(super) fn of(error: &RedisError) -> Self {
        match error.kind() {
            ErrorKind::AuthenticationFailed => return Self::PasswordWrong,
            ErrorKind::Server(ServerErrorKind::BusyLoading) => return Self::Loading,
            // The driver's words for it are for itself, on several lines.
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
            // The standard library has no kind for it.
            _ if text.contains("lookup address") => Self::UnknownHost,
            _ => Self::Otherwise(text),
        }
    }
}
