//! Errors of configuring and opening a connection.

use super::super::describe;
use super::super::tls::{self, TlsError};
use std::error::Error as _;
use std::io;
use tokio_postgres::Error;

/// The ledger URL is invalid. The message omits the URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadLedgerUrl(pub(super) String);

impl From<TlsError> for BadLedgerUrl {
    fn from(error: TlsError) -> Self {
        Self(error.to_string())
    }
}

/// Why no connection could be opened.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{}", describe(.0))]
    Driver(Error),
    #[error("{0}")]
    Tls(String),
    #[error("cannot resolve host: {0}")]
    Lookup(io::Error),
    #[error("server is {0}; the ledger needs a writable primary (target_session_attrs)")]
    Unsuitable(&'static str),
    #[error("timed out waiting for a response")]
    Timeout,
    #[error("connection lost")]
    Broken,
}

impl ConnectError {
    /// Whether a server responded with an error, which says more than another host being down.
    pub(super) fn is_rejection(&self) -> bool {
        match self {
            Self::Driver(error) => io_error(error).is_none() && !error.is_closed(),
            Self::Tls(_) => true,
            _ => false,
        }
    }

    pub(super) fn is_timeout(&self) -> bool {
        match self {
            Self::Driver(error) => {
                io_error(error).is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
            }
            other => matches!(other, Self::Timeout),
        }
    }
}

impl From<Error> for ConnectError {
    fn from(error: Error) -> Self {
        let cause = io_error(&error)
            .and_then(io::Error::get_ref)
            .and_then(|inner| inner.downcast_ref::<rustls::Error>());
        // The driver does not expose its error kinds, so match on the text.
        if cause.is_none() && !error.to_string().contains("TLS handshake") {
            return Self::Driver(error);
        }
        Self::Tls(match cause.and_then(tls::explain) {
            Some(explanation) => format!("{} ({explanation})", describe(&error)),
            None => describe(&error),
        })
    }
}

fn io_error(error: &Error) -> Option<&io::Error> {
    error.source()?.downcast_ref()
}
