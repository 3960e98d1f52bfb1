//! Statement errors, and the inspection and formatting of driver errors.

use super::unavailable;
use crate::domain::failure::Failure;
use rustls::CertificateError;
use std::error::Error as _;
use tokio_postgres::Error;

/// The SQLSTATE of a lock timeout.
pub(super) const LOCK_NOT_AVAILABLE: &str = "55P03";

/// Why a statement failed.
#[derive(Debug)]
pub(super) enum QueryError {
    /// Timed out waiting for another transaction's row lock.
    Busy,
    /// Any other failure.
    Failure(Failure),
}

impl From<Failure> for QueryError {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

/// Reports a locked row as unavailable, because a retry may succeed.
pub(super) fn into_failure(error: QueryError) -> Failure {
    match error {
        QueryError::Busy => unavailable("claim row is locked by another transaction"),
        QueryError::Failure(failure) => failure,
    }
}

/// Whether the statement timed out waiting for a row lock.
pub(super) fn is_lock_timeout(error: &Error) -> bool {
    error
        .code()
        .is_some_and(|state| state.code() == LOCK_NOT_AVAILABLE)
}

/// Formats an error with its source chain. `doctor::connectivity`, `migrate` and `group_commit`
/// match on substrings of the result.
pub(crate) fn describe(error: &Error) -> String {
    if let Some(error) = error.as_db_error() {
        return format!("{} (SQLSTATE {})", error.message(), error.code().code());
    }
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        if is_name_mismatch(error) {
            return "postgresql TLS certificate does not match the host name in ledger-url"
                .to_owned();
        }
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}

/// The rustls message for this error contains host names, which must not be logged.
fn is_name_mismatch(error: &(dyn std::error::Error + 'static)) -> bool {
    let inner = error
        .downcast_ref::<std::io::Error>()
        .and_then(std::io::Error::get_ref);
    let of_tls = match inner {
        Some(inner) => inner.downcast_ref::<rustls::Error>(),
        None => error.downcast_ref::<rustls::Error>(),
    };
    matches!(
        of_tls,
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        ))
    )
}
