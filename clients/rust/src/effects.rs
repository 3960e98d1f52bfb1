//! Effects that happen once, and fenced transactions, in the application's PostgreSQL database.
//!
//! The `effects` feature adds `once` and `call_once` to claims, and `fence` to locks. A *step* is
//! one named use of `once` or `call_once`. A `Resumable` is a function of steps that a `Resumer`
//! can finish after a crash. The features `tokio-postgres`, `deadpool-postgres` and `sqlx` also adapt
//! those crates. The database needs the output of `claimlock schema`.

#[cfg(feature = "effects")]
mod call;
#[cfg(feature = "deadpool-postgres")]
mod deadpool;
#[cfg(feature = "effects")]
mod executor;
#[cfg(feature = "effects")]
mod fence;
#[cfg(feature = "effects")]
pub(crate) mod late;
#[cfg(feature = "effects")]
mod memory;
#[cfg(feature = "effects")]
mod owner;
#[cfg(feature = "effects")]
mod pool;
#[cfg(feature = "tokio-postgres")]
mod postgres;
#[cfg_attr(
    not(feature = "effects"),
    expect(dead_code, reason = "no step can start")
)]
pub(crate) mod progress;
#[cfg(feature = "effects")]
pub(crate) mod rehearsal;
#[cfg(feature = "effects")]
mod resumable;
#[cfg(feature = "effects")]
mod resumer;
#[cfg(feature = "effects")]
mod run;
#[cfg(feature = "effects")]
mod session;
#[cfg(feature = "effects")]
mod span;
#[cfg(feature = "sqlx")]
mod sqlx;
#[cfg(feature = "effects")]
mod step;
#[cfg(feature = "effects")]
mod stored;

#[cfg(feature = "sqlx")]
pub use self::sqlx::{SqlxConnection, SqlxTransaction};
#[cfg(feature = "effects")]
pub use {
    call::Recovery,
    executor::{Executor, Transaction},
    fence::Leadership,
    pool::Pool,
    resumable::{AnyClaim, Resumable, Resumed},
    resumer::Resumer,
    run::Steps,
    step::Step,
};

use crate::Loss;
use crate::escape::escaped;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

pub(crate) type BoxError = Box<dyn Error + Send + Sync>;
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);

/// An error from a step, a resumable function, `reference` or `fence`.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EffectError {
    /// The step may have happened, or may still happen. Retry the request with the same key.
    #[error("step {reference} is {}: {}", if *.is_pending { "pending" } else { "in flight" }, escaped(.cause))]
    #[non_exhaustive]
    InFlight {
        /// The step's reference, which is the ID of its row.
        reference: String,
        /// Whether this is a call that may have been sent, or a function that may have begun, and
        /// has no result.
        is_pending: bool,
        /// The suggested retry delay.
        retry_after: Duration,
        /// Why the result is unknown.
        #[source]
        cause: Arc<dyn Error + Send + Sync>,
    },
    /// The database has a step of this key that belongs to a different request.
    #[error("the key was used for a different request")]
    Mismatch,
    /// The claim or lock may no longer be held, so the work was not started.
    #[error("the lease was lost: {0}")]
    Lost(#[source] Loss),
    /// The call failed with [`WorkError::no_effect`](crate::WorkError::no_effect), and may be tried
    /// again. This says nothing about the claim's other steps.
    #[error("the call failed without an effect: {}", escaped(.0))]
    NoEffect(#[source] Arc<dyn Error + Send + Sync>),
    /// The program or its setup must change, as the message describes.
    #[error("{}", escaped(.0))]
    Usage(String),
    /// One of Claimlock's statements failed. After SQLSTATE 40001, retry the transaction.
    #[error(transparent)]
    Database(DatabaseError),
}

impl EffectError {
    pub(crate) fn is_pending(&self) -> bool {
        matches!(
            self,
            Self::InFlight {
                is_pending: true,
                ..
            }
        )
    }
}

/// A driver's error, with its SQLSTATE.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", escaped(.message))]
pub struct DatabaseError {
    message: String,
    sqlstate: Option<String>,
    source: Arc<dyn Error + Send + Sync>,
}

impl DatabaseError {
    /// Wraps an error of a driver or pool. If PostgreSQL sent it, also call [`Self::with_sqlstate`].
    pub fn new(error: impl Into<BoxError>) -> Self {
        let error: BoxError = error.into();
        Self {
            message: error.to_string(),
            sqlstate: None,
            source: error.into(),
        }
    }

    /// Adds the code and the message that PostgreSQL sent.
    #[must_use]
    pub fn with_sqlstate(mut self, sqlstate: &str, message: &str) -> Self {
        self.sqlstate = Some(sqlstate.to_owned());
        self.message = message.to_owned();
        self
    }

    /// The five-character code, if PostgreSQL sent the error.
    #[must_use]
    pub fn sqlstate(&self) -> Option<&str> {
        self.sqlstate.as_deref()
    }

    /// The driver's error, for downcasting.
    #[must_use]
    pub fn get_ref(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.source
    }
}
