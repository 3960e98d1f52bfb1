//! Query execution: deadlines, retries and the choice between a direct query and a group commit.
//! Each attempt takes one round trip.

use super::error::{LOCK_NOT_AVAILABLE, QueryError, into_failure};
use super::group_commit::BatchResult;
use super::incarnation::{self, Pin};
use super::pool::{Checkout, Pool};
use super::replication::cancelled_waits;
use super::statement::{Parameter, Statement, StatementKind};
use super::{Ledger, unavailable};
use claimlock_common::postgres::describe;
use claimlock_common::trace;
use claimlock_domain::clock;
use claimlock_domain::failure::{Cause, Failure};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Error, Row};

/// The statement was sent and may still commit.
fn no_response() -> Failure {
    unavailable("timed out waiting for a response").in_doubt()
}

/// How long a request waits to join a batch before it checks out another connection.
const BATCH_WAIT: Duration = Duration::from_millis(10);
/// Delay before retrying after a transient PostgreSQL error.
const NOT_READY_BACKOFF: Duration = Duration::from_millis(10);

/// The parameters of every statement that runs through `call`.
struct CommonParameters {
    not_after: i64,
    highest_fence: i64,
    token_retention: i64,
    pin: Pin,
}

impl CommonParameters {
    fn and<'a>(&'a self, parameters: &[Parameter<'a>]) -> Vec<Parameter<'a>> {
        let mut all: Vec<Parameter<'a>> = Vec::with_capacity(4 + parameters.len());
        all.extend([
            (&self.not_after as &(dyn ToSql + Sync), Type::INT8),
            (&self.highest_fence, Type::INT8),
            (&self.token_retention, Type::INT8),
        ]);
        all.extend_from_slice(parameters);
        all.push((&self.pin.0, Type::INT8));
        all
    }
}

/// The result of waiting for a batch.
enum BatchWait {
    /// The statement ran in a batch.
    Executed { sent: Instant, rows: Vec<Row> },
    /// The caller must run the statement on this connection.
    Free(Box<Checkout>),
}

impl Ledger {
    /// Calls a schema function, prepending the deadline, the highest fencing token seen and the
    /// spent-token retention to `parameters`. The statement must be built with `select!`, and its
    /// rows must have `now_us`, `kind` and `epoch`. Returns only replicated state.
    pub(in crate::ledger) async fn call(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Vec<Row>, QueryError> {
        self.pass_gate(deadline).await?;
        // A rollback must reach the primary before a duplicate can see the grant. Holders try
        // too, because a slow standby can fail the health check and still acknowledge in time.
        use StatementKind::{Abandon, Complete, Renew, Undo};
        if !matches!(statement.kind, Undo | Renew | Complete | Abandon) {
            self.require_standby()?;
        }
        let cancelled = cancelled_waits();
        // After a `late` reply, use that reply's timestamp: it is more reliable than the shared
        // clock estimate, which other replies also update.
        let mut corrected = None;
        loop {
            let (sent, rows) = self
                .dispatch(statement, parameters, corrected, deadline)
                .await?;
            let received = Instant::now();
            let Some(row) = rows.first() else {
                return Err(incarnation::changed().into());
            };
            let now: i64 = read(row, "now_us")?;
            self.0.clock.observe(sent, received, now);
            if let Some(epoch) = read(row, "epoch")? {
                self.observe_epoch(epoch);
            }
            if read::<&str>(row, "kind")? != "late" {
                if read(row, "needs_barrier")? || cancelled != cancelled_waits() {
                    self.barrier(deadline).await.map_err(Failure::in_doubt)?;
                }
                return Ok(rows);
            }
            if Instant::now() >= deadline {
                return Err(unavailable("timed out waiting for a response").into());
            }
            // The PostgreSQL clock jumped forward or the call was delayed. The deadline bounds the
            // retries.
            corrected = Some(clock::after(now, received, deadline));
        }
    }

    /// Runs a statement directly under light load, otherwise in a batch. Also returns the send
    /// time.
    async fn dispatch(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        corrected: Option<i64>,
        deadline: Instant,
    ) -> Result<(Instant, Vec<Row>), QueryError> {
        let may_batch = statement.batchable && self.0.queue.is_open();
        let checkout = match self.0.pool.try_get_if_lightly_loaded() {
            Some(checkout) if !(may_batch && self.0.queue.is_busy()) => checkout,
            idle if may_batch => {
                let common = self.common(corrected, deadline);
                let parameters = common.and(parameters);
                match self
                    .wait_for_batch(statement, &parameters, idle, deadline)
                    .await?
                {
                    BatchWait::Executed { sent, rows } => return Ok((sent, rows)),
                    BatchWait::Free(checkout) => *checkout,
                }
            }
            _ => self.0.pool.get(deadline).await.map_err(unavailable)?,
        };
        // The clock estimate is only available after connecting.
        let common = self.common(corrected, deadline);
        let parameters = common.and(parameters);
        let sent = Instant::now();
        let query = self.query_with_retry(checkout, &self.0.pool, statement, &parameters, deadline);
        let (rows, checkout) = query.await?;
        self.release_connection(checkout);
        Ok((sent, rows))
    }

    /// Waits until a batch has run the statement or a connection is available.
    async fn wait_for_batch(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        idle: Option<Checkout>,
        deadline: Instant,
    ) -> Result<BatchWait, QueryError> {
        let span = trace::db_span(&self.0.database, statement.kind.name());
        let mut ticket = self
            .0
            .queue
            .enter(statement, parameters)
            .map_err(|error| Failure::Defect(Cause::new(error)))?;
        if let Some(idle) = idle {
            self.release_connection(idle);
        }
        let checkout = self.checkout_if_alone(ticket.id, deadline);
        let result = tokio::select! {
            biased;
            result = ticket.result() => result,
            checkout = checkout => {
                if ticket.leave() {
                    return Ok(BatchWait::Free(Box::new(checkout.map_err(unavailable)?)));
                }
                drop(checkout);
                let result = tokio::time::timeout_at(deadline.into(), ticket.result()).await;
                result.map_err(|_| no_response())?
            }
        };
        match result {
            BatchResult::Done { sent, rows } => {
                self.0.statement_metrics[statement.kind as usize].took(sent.elapsed());
                Ok(BatchWait::Executed { sent, rows })
            }
            BatchResult::Locked => {
                span.failed(Some(LOCK_NOT_AVAILABLE), "connection_broken");
                Err(QueryError::Busy)
            }
            BatchResult::RetryUnbatched => {
                let checkout = self.0.pool.get(deadline).await;
                let checkout = checkout.map_err(|cause| unavailable(cause).in_doubt())?;
                Ok(BatchWait::Free(Box::new(checkout)))
            }
        }
    }

    /// Returns a connection for a request that is alone in the queue, or fails at the deadline.
    /// While others are queued too, it starts another batch instead.
    async fn checkout_if_alone(&self, id: u64, deadline: Instant) -> Result<Checkout, String> {
        loop {
            // A busy connection picks up the request first, unless its current query is slow.
            tokio::time::sleep(BATCH_WAIT).await;
            if self.0.queue.length_with(id).is_none() {
                tokio::time::sleep_until(deadline.into()).await;
            }
            let checkout = self.0.pool.get(deadline).await?;
            if self.0.queue.length_with(id) == Some(1) {
                return Ok(checkout);
            }
            self.release_connection(checkout);
        }
    }

    fn common(&self, corrected: Option<i64>, deadline: Instant) -> CommonParameters {
        CommonParameters {
            not_after: corrected.unwrap_or_else(|| self.0.clock.not_after(deadline)),
            highest_fence: self.0.clock.highest_fence(),
            token_retention: i64::try_from(self.settings().memory.get()).unwrap_or(i64::MAX),
            pin: self.1,
        }
    }

    /// Runs a statement whose result need not be replicated, retrying until the deadline.
    pub(super) async fn query(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Vec<Row>, Failure> {
        self.pass_gate(deadline).await?;
        let checkout = self.0.pool.get(deadline).await.map_err(unavailable)?;
        let query = self.query_with_retry(checkout, &self.0.pool, statement, parameters, deadline);
        let (rows, checkout) = query.await.map_err(into_failure)?;
        self.release_connection(checkout);
        Ok(rows)
    }

    /// Runs a statement on the background pool, retrying until the deadline.
    pub(in crate::ledger) async fn query_background(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Vec<Row>, QueryError> {
        let query = self.query_background_keeping_connection(statement, parameters, deadline);
        Ok(query.await?.0)
    }

    /// Like `query_background`, but also returns the connection that produced the rows.
    pub(super) async fn query_background_keeping_connection(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<(Vec<Row>, Checkout), QueryError> {
        let checkout = self
            .0
            .background_pool
            .get(deadline)
            .await
            .map_err(unavailable)?;
        let query = self.query_with_retry(
            checkout,
            &self.0.background_pool,
            statement,
            parameters,
            deadline,
        );
        query.await
    }

    /// Runs a statement, retrying on other connections from `pool`. Returns the rows and the
    /// connection that produced them.
    pub(super) async fn query_with_retry(
        &self,
        mut checkout: Checkout,
        pool: &Pool,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<(Vec<Row>, Checkout), QueryError> {
        let mut may_have_committed = false;
        let failed = |cause: String, may_have_committed| match may_have_committed {
            true => unavailable(cause).in_doubt(),
            false => unavailable(cause),
        };
        loop {
            let sent = Instant::now();
            let span = trace::db_span(&self.0.database, statement.kind.name());
            checkout.start_query();
            let result = checkout.run(statement, parameters);
            let result = tokio::time::timeout_at(deadline.into(), result).await;
            self.0.statement_metrics[statement.kind as usize].took(sent.elapsed());
            let Ok(result) = result else {
                span.failed(None, "timeout");
                return Err(no_response().into());
            };
            checkout.finish_query();
            let error = match result {
                Ok(rows) => return Ok((rows, checkout)),
                Err(error) => error,
            };
            let state = error.code().map(SqlState::code);
            span.failed(state, "connection_broken");
            drop(span);
            match recovery_for(&error) {
                Recovery::Busy => return Err(QueryError::Busy),
                Recovery::Reconnect => {
                    checkout.discard();
                    may_have_committed = true;
                    if !statement.idempotent {
                        return Err(unavailable(describe(&error)).into());
                    }
                }
                Recovery::WaitAndRetry => tokio::time::sleep(NOT_READY_BACKOFF).await,
                Recovery::WaitAndReconnect => {
                    self.0.saw_read_only.store(true, Ordering::Relaxed);
                    checkout.discard();
                    tokio::time::sleep(NOT_READY_BACKOFF).await;
                }
                Recovery::GiveUp => return Err(failed(describe(&error), may_have_committed).into()),
                Recovery::Internal => {
                    let cause = format!("{}: {}", statement.kind.name(), describe(&error));
                    return Err(Failure::Defect(Cause::new(cause)).into());
                }
            }
            drop(checkout);
            checkout = pool.get(deadline).await.map_err(|cause| {
                failed(format!("{}; {cause}", describe(&error)), may_have_committed)
            })?;
        }
    }
}

/// Reads a required column.
pub(super) fn read<'a, T: tokio_postgres::types::FromSql<'a>>(
    row: &'a Row,
    column: &str,
) -> Result<T, Failure> {
    row.try_get(column)
        .map_err(|error| Failure::Defect(Cause::new(describe(&error))))
}

#[derive(Debug, PartialEq, Eq)]
enum Recovery {
    /// The row is locked.
    Busy,
    /// The connection was lost or is closing. The statement's outcome is unknown.
    Reconnect,
    /// A transient error. The statement had no effect.
    WaitAndRetry,
    /// Like `WaitAndRetry`, but the connection cannot write and must be replaced.
    WaitAndReconnect,
    /// Not retryable, for example a full disk, a missing schema or a denied permission.
    GiveUp,
    /// A schema function failed or was called incorrectly.
    Internal,
}

/// Classifies an error by its SQLSTATE (PostgreSQL manual, appendix A), if it has one.
fn recovery_for(error: &Error) -> Recovery {
    match error.code() {
        Some(state) => recovery_for_sqlstate(state.code()),
        None if error.is_closed() || is_io_error(error) => Recovery::Reconnect,
        None => Recovery::Internal,
    }
}

fn is_io_error(error: &Error) -> bool {
    use std::error::Error as _;
    error
        .source()
        .is_some_and(|source| source.is::<std::io::Error>())
}

fn recovery_for_sqlstate(state: &str) -> Recovery {
    match state {
        LOCK_NOT_AVAILABLE => Recovery::Busy,
        // serialization_failure, deadlock_detected, query_canceled (a server timeout or a pooler's
        // misrouted cancel)
        "40001" | "40P01" | "57014" => Recovery::WaitAndRetry,
        // read_only_sql_transaction (a standby or demoted primary), in_failed_sql_transaction (left
        // by another client)
        "25006" | "25P02" => Recovery::WaitAndReconnect,
        // admin_shutdown, crash_shutdown, cannot_connect_now, database_dropped, idle_session_timeout
        "57P01" | "57P02" | "57P03" | "57P04" | "57P05" => Recovery::Reconnect,
        // insufficient_privilege, undefined_table, undefined_function, undefined_object, undefined_column
        "42501" | "42P01" | "42883" | "42704" | "42703" => Recovery::GiveUp,
        _ => match &state[..2] {
            // connection_exception, also used by poolers for their own errors
            "08" => Recovery::Reconnect,
            // invalid authorization, invalid schema, insufficient resources, object not in
            // prerequisite state, operator intervention, system error, internal error
            "28" | "3F" | "53" | "55" | "57" | "58" | "XX" => Recovery::GiveUp,
            _ => Recovery::Internal,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_sqlstate_uses_its_class() {
        for (state, expected) in [
            ("55P03", Recovery::Busy),
            ("57P01", Recovery::Reconnect),
            ("08P01", Recovery::Reconnect),
            ("53300", Recovery::GiveUp),
            ("58030", Recovery::GiveUp),
            ("3F000", Recovery::GiveUp),
            ("42601", Recovery::Internal),
            ("22003", Recovery::Internal),
            ("23505", Recovery::Internal),
            ("P0001", Recovery::Internal),
        ] {
            assert_eq!(recovery_for_sqlstate(state), expected, "{state}");
        }
    }
}
