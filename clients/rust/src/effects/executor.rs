//! The interface to a database driver, and the errors of Claimlock's statements.

use super::{DatabaseError, EffectError};
use crate::escape::escaped;
use crate::{Loss, LossReason, time};
use futures_util::future::BoxFuture;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

pub(super) const SCHEMA_VERSION: u32 = 4;

/// The statement of a resumer's poll. That has no version parameter, so this makes an older schema
/// refuse it before it counts a try.
pub(super) fn poll_statement(call: &str) -> String {
    let arguments = format!("json_build_object('version', {SCHEMA_VERSION})");
    format!("SELECT {call} FROM claimlock_enter(CAST({arguments} AS text))")
}

/// A PostgreSQL transaction, connection or pool.
///
/// For a pool, implement [`Pool`](super::Pool) instead: an `Executor` is only borrowed, so
/// `call_once` cannot retry on it after an outage or a cancellation.
///
/// If a driver needs `&mut`, wrap its transaction in a `tokio::sync::Mutex`.
// Lending `&mut Transaction<'_>` to a callback needs `AsyncFnOnce`, and rustc then cannot prove that
// the caller's future is `Send`.
pub trait Executor: Sync {
    /// Runs `statement` with `text` parameters, and returns its only value, or `None` if it returns
    /// no row. It must not retry, and must read the reply to its end, because an error at an
    /// implicit commit follows the row.
    fn query_text(
        &self,
        statement: &str,
        parameters: &[&str],
    ) -> impl Future<Output = Result<Option<String>, DatabaseError>> + Send;

    /// Recognizes a `Pool`. Other crates cannot name the result, so they cannot override this.
    #[doc(hidden)]
    fn claimlock_pool(&self) -> Option<Arc<dyn AnyPool>> {
        None
    }
}

/// A `Pool` of any type.
pub trait AnyPool: Send + Sync {
    /// Without a timeout, this waits for as long as the pool is busy.
    fn connect(
        &self,
        starvation_timeout: Option<Duration>,
    ) -> BoxFuture<'_, Result<Box<dyn Connection>, DatabaseError>>;

    /// The same pool, which gives up on a connection that has stopped answering.
    fn for_resumer(&self) -> Arc<dyn AnyPool>;

    fn is_full(&self) -> bool;

    fn starvation_timeout(&self) -> Duration;

    /// Held by the one late write that may use the pool.
    fn late_write_turn(&self) -> &tokio::sync::Mutex<()>;
}

/// A connection of an [`AnyPool`], which gets it back when it is dropped.
pub trait Connection: Send {
    fn query<'a>(
        &'a mut self,
        statement: &'a str,
        parameters: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Option<String>, DatabaseError>>;
}

/// A transaction whose commit and rollback consume it, so that it cannot end while `once` borrows it.
///
/// Do not implement this for a connection. After another task's `ROLLBACK`, the callback's writes
/// would commit without a record, and a retry would repeat them.
///
/// ```compile_fail,E0277
/// fn is_transaction<T: claimlock_client::effects::Transaction>() {}
/// is_transaction::<tokio_postgres::Client>();
/// ```
#[diagnostic::on_unimplemented(
    note = "`once` needs a transaction, such as that of `db.transaction()`"
)]
pub trait Transaction: Executor {}

impl DatabaseError {
    pub(super) fn starvation(timeout: Duration) -> Self {
        Self::new(Starvation(timeout))
    }

    /// Whether `call_once` gave up on a pool that made no progress. The call was not sent.
    #[must_use]
    pub fn is_pool_starvation(&self) -> bool {
        self.get_ref().is::<Starvation>()
    }

    /// Whether the statement may have run, or may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        self.is_outage() || matches!(self.class(), Some("40" | "53" | "55"))
    }

    /// Whether the connection may be broken, or lead to a former primary.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self.class(), None | Some("08" | "57" | "58")) || self.sqlstate() == Some("25006")
    }

    pub(super) fn class(&self) -> Option<&str> {
        self.sqlstate()?.get(..2)
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "pool starvation: no connection was taken or returned for {0:?}, as when every handler holds \
     one and waits for another; give call_once a separate pool"
)]
struct Starvation(Duration);

pub(super) fn log_notices(reply: &Value) {
    if let Some(warning) = reply["warning"].as_str() {
        tracing::warn!("{}", escaped(warning));
    }
    if let Some(error) = reply["error"].as_str() {
        tracing::error!("{}", escaped(error));
    }
}

pub(super) fn classify(error: DatabaseError) -> EffectError {
    match error.sqlstate() {
        Some("CL010") => EffectError::Mismatch,
        Some("CL011" | "CL013") => EffectError::Usage(error.message),
        Some("CL012") => EffectError::Lost(Loss {
            reason: LossReason::TakenOver,
            detail: error.message,
        }),
        Some("25P01") => EffectError::Usage("fence needs an open transaction".to_owned()),
        Some("42883" | "42P01") => EffectError::Usage(format!(
            "{error}: apply the output of `claimlock schema` to this database, which must be PostgreSQL"
        )),
        _ => EffectError::Database(error),
    }
}

/// Rounds up, because 0 would disable a timeout.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

pub(super) fn millis_or(requested: Option<prost_types::Duration>, default: Duration) -> u64 {
    match time::from_wire(requested) {
        Duration::ZERO => millis(default),
        duration => millis(duration),
    }
}
