//! Statement errors.

use super::unavailable;
use claimlock_domain::failure::Failure;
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
