//! The one way to ask PostgreSQL something: bounded, in one round trip, and again where the connection broke.

use super::error::{LOCK_NOT_AVAILABLE, describe};
use super::group_commit::BatchResult;
use super::pool::{Checkout, Pool};
use super::statement::{Parameter, Statement};
use super::{Ledger, unavailable};
use crate::domain::clock;
use crate::domain::failure::{Cause, Failure};
use crate::trace;
use std::time::{Duration, Instant};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Error, Row};

/// Why a statement has no answer.
#[derive(Debug)]
pub(in crate::ledger) enum QueryError {
    /// Another transaction holds the row, and did not let go of it in the time that the statement waits for that.
    Busy,
    /// All else.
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
        QueryError::Busy => unavailable("another transaction holds the row of the claim"),
        QueryError::Failure(failure) => failure,
    }
}

/// How long a call waits for a busy connection to take it along, before it asks for one of its own.
const BATCH_WAIT: Duration = Duration::from_millis(10);
/// Pause before a statement that PostgreSQL was not ready for is sent again.
const NOT_READY_BACKOFF: Duration = Duration::from_millis(10);

/// What the functions of the schema are given first.
struct CommonParameters {
    not_after: i64,
    highest_fence: i64,
    token_retention: i64,
}

impl CommonParameters {
    fn and<'a>(&'a self, parameters: &[Parameter<'a>]) -> Vec<Parameter<'a>> {
        let mut all: Vec<Parameter<'a>> = Vec::with_capacity(3 + parameters.len());
        all.extend([
            (&self.not_after as &(dyn ToSql + Sync), Type::INT8),
            (&self.highest_fence, Type::INT8),
            (&self.token_retention, Type::INT8),
        ]);
        all.extend_from_slice(parameters);
        all
    }
}

/// How a wait for a connection ended.
enum BatchWait {
    /// A group took the call along.
    Executed { sent: Instant, rows: Vec<Row> },
    /// One is free.
    Free(Box<Checkout>),
}

impl Ledger {
    /// Calls a function of the schema, whose first three parameters are those that all of them have: until when it may be
    /// done, the highest fencing token seen, and how long spent tokens are remembered. `parameters` are the rest. Each row
    /// of the answer says what time it was, which kind of answer it is, and the epoch.
    pub(in crate::ledger) async fn call(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Vec<Row>, QueryError> {
        // A refusal's own time says more of PostgreSQL's clock than the shared estimate, which other answers move.
        let mut corrected = None;
        loop {
            let (sent, rows) = self
                .dispatch(statement, parameters, corrected, deadline)
                .await?;
            let received = Instant::now();
            let Some(row) = rows.first() else {
                return Ok(rows);
            };
            let now: i64 = read(row, "now_us")?;
            self.0.clock.observe(sent, received, now);
            if let Some(epoch) = read(row, "epoch")? {
                self.observe_epoch(epoch);
            }
            if read::<&str>(row, "kind")? != "late" {
                return Ok(rows);
            }
            if Instant::now() >= deadline {
                return Err(unavailable("no answer in time").into());
            }
            // PostgreSQL's clock had been set forward, or the call lay about: then the limit ends this.
            corrected = Some(clock::after(now, received, deadline));
        }
    }

    /// Asks once, by itself while few do, and else in company; says when it was sent as well.
    async fn dispatch(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        corrected: Option<i64>,
        deadline: Instant,
    ) -> Result<(Instant, Vec<Row>), QueryError> {
        let checkout = match self.0.pool.try_get_if_lightly_loaded() {
            Some(checkout) => checkout,
            None if statement.batchable && self.0.queue.is_open() => {
                let common = self.common(corrected, deadline);
                let parameters = common.and(parameters);
                match self
                    .wait_for_batch(statement, &parameters, deadline)
                    .await?
                {
                    BatchWait::Executed { sent, rows } => return Ok((sent, rows)),
                    BatchWait::Free(checkout) => *checkout,
                }
            }
            None => self.0.pool.get(deadline).await.map_err(unavailable)?,
        };
        // Nothing is known of the clock before there was a connection.
        let common = self.common(corrected, deadline);
        let parameters = common.and(parameters);
        let sent = Instant::now();
        let query = self.query_with_retry(checkout, &self.0.pool, statement, &parameters, deadline);
        let (rows, checkout) = query.await?;
        self.release_connection(checkout);
        Ok((sent, rows))
    }

    /// Waits for a connection of its own, or for an answer to come by somebody else's.
    async fn wait_for_batch(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<BatchWait, QueryError> {
        let sending = trace::sending(&self.0.database, statement.kind.name());
        let mut ticket = self
            .0
            .queue
            .enter(statement, parameters)
            .map_err(|error| Failure::Defect(Cause::new(error)))?;
        let checkout = async {
            // One that is busy takes the call along, unless what it asks takes long.
            tokio::time::sleep(BATCH_WAIT).await;
            self.0.pool.get(deadline).await
        };
        let result = tokio::select! {
            biased;
            result = ticket.result() => result,
            checkout = checkout => {
                if ticket.leave() {
                    return Ok(BatchWait::Free(Box::new(checkout.map_err(unavailable)?)));
                }
                drop(checkout);
                let result = tokio::time::timeout_at(deadline.into(), ticket.result()).await;
                result.map_err(|_| unavailable("no answer in time"))?
            }
        };
        match result {
            BatchResult::Done { sent, rows } => {
                self.0.statement_metrics[statement.kind as usize].took(sent.elapsed());
                Ok(BatchWait::Executed { sent, rows })
            }
            BatchResult::Locked => {
                sending.failed(Some(LOCK_NOT_AVAILABLE), "connection_broken");
                Err(QueryError::Busy)
            }
            BatchResult::RetryUnbatched => {
                let checkout = self.0.pool.get(deadline).await;
                Ok(BatchWait::Free(Box::new(checkout.map_err(unavailable)?)))
            }
        }
    }

    fn common(&self, corrected: Option<i64>, deadline: Instant) -> CommonParameters {
        CommonParameters {
            not_after: corrected.unwrap_or_else(|| self.0.clock.not_after(deadline)),
            highest_fence: self.0.clock.highest_fence(),
            token_retention: i64::try_from(self.settings().memory.get()).unwrap_or(i64::MAX),
        }
    }

    /// Asks a statement for the service itself, on connections apart, until it is answered or the limit has passed.
    pub(in crate::ledger) async fn query_background(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<Vec<Row>, QueryError> {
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
        Ok(query.await?.0)
    }

    /// Asks on one connection, and on others of the pool where it broke. The one that answered is given back with the answer.
    async fn query_with_retry(
        &self,
        mut checkout: Checkout,
        pool: &Pool,
        statement: Statement,
        parameters: &[Parameter<'_>],
        deadline: Instant,
    ) -> Result<(Vec<Row>, Checkout), QueryError> {
        loop {
            let sent = Instant::now();
            let sending = trace::sending(&self.0.database, statement.kind.name());
            checkout.start_query();
            let result = checkout.run(statement, parameters);
            let result = tokio::time::timeout_at(deadline.into(), result).await;
            self.0.statement_metrics[statement.kind as usize].took(sent.elapsed());
            let Ok(result) = result else {
                sending.failed(None, "timeout");
                return Err(unavailable("no answer in time").into());
            };
            checkout.finish_query();
            let error = match result {
                Ok(rows) => return Ok((rows, checkout)),
                Err(error) => error,
            };
            let state = error.code().map(SqlState::code);
            sending.failed(state, "connection_broken");
            drop(sending);
            match recovery_for(&error) {
                Recovery::Busy => return Err(QueryError::Busy),
                Recovery::Reconnect => {
                    checkout.discard();
                    if !statement.idempotent {
                        return Err(unavailable(describe(&error)).into());
                    }
                }
                Recovery::WaitAndRetry => tokio::time::sleep(NOT_READY_BACKOFF).await,
                Recovery::WaitAndReconnect => {
                    checkout.discard();
                    tokio::time::sleep(NOT_READY_BACKOFF).await;
                }
                Recovery::GiveUp => return Err(unavailable(describe(&error)).into()),
                Recovery::Internal => {
                    let cause = format!("{}: {}", statement.kind.name(), describe(&error));
                    return Err(Failure::Defect(Cause::new(cause)).into());
                }
            }
            drop(checkout);
            checkout = pool
                .get(deadline)
                .await
                .map_err(|cause| unavailable(format!("{}; {cause}", describe(&error))))?;
        }
    }
}

/// A column that each answer has.
fn read<'a, T: tokio_postgres::types::FromSql<'a>>(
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
    /// The connection broke, or is about to: what came of the statement is unknown.
    Reconnect,
    /// Nothing was done, and the next time may be better.
    WaitAndRetry,
    /// The same, over another connection: this one leads to a server that may not write.
    WaitAndReconnect,
    /// PostgreSQL will not take the statement: its disk is full, the schema is not there, or it refuses us.
    GiveUp,
    /// A function failed, or was called the wrong way.
    Internal,
}

/// By the driver's error, or the SQLSTATE (PostgreSQL's documentation, appendix A).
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
        // serialization_failure, deadlock_detected; query_canceled, by the server's own limit or by a pooler's mistake
        "40001" | "40P01" | "57014" => Recovery::WaitAndRetry,
        // read_only_sql_transaction: a standby, or a primary that became one; in_failed_sql_transaction, which is none of ours
        "25006" | "25P02" => Recovery::WaitAndReconnect,
        // admin_shutdown, crash_shutdown, cannot_connect_now, database_dropped, idle_session_timeout
        "57P01" | "57P02" | "57P03" | "57P04" | "57P05" => Recovery::Reconnect,
        // insufficient_privilege, undefined_table, undefined_function, undefined_object, undefined_column
        "42501" | "42P01" | "42883" | "42704" | "42703" => Recovery::GiveUp,
        _ => match &state[..2] {
            // connection_exception, which is what a pooler's own errors have too
            "08" => Recovery::Reconnect,
            // invalid authorization, invalid schema, insufficient resources, object not in the state for it, operator's
            // intervention, system error, internal error
            "28" | "3F" | "53" | "55" | "57" | "58" | "XX" => Recovery::GiveUp,
            _ => Recovery::Internal,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_that_is_not_known_is_judged_by_its_class() {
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
