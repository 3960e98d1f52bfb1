//! The one way to ask PostgreSQL something: bounded, in one round trip, and again where the connection broke.

use super::error::{LOCKED, text};
use super::group_commit::Answer;
use super::pool::{Lease, Pool};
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
pub(in crate::ledger) enum AskError {
    /// Another transaction holds the row, and did not let go of it in the time that the statement waits for that.
    Busy,
    /// All else.
    Failure(Failure),
}

impl From<Failure> for AskError {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

/// Reports a locked row as unavailable, because a retry may succeed.
pub(super) fn not_busy(error: AskError) -> Failure {
    match error {
        AskError::Busy => unavailable("another transaction holds the row of the claim"),
        AskError::Failure(failure) => failure,
    }
}

/// How long a call waits for a busy connection to take it along, before it asks for one of its own.
const PATIENCE: Duration = Duration::from_millis(10);
/// Pause before a statement that PostgreSQL was not ready for is sent again.
const NOT_READY_PAUSE: Duration = Duration::from_millis(10);

/// What the functions of the schema are given first.
struct Common {
    not_after: i64,
    highest: i64,
    memory: i64,
}

impl Common {
    fn and<'a>(&'a self, parameters: &[Parameter<'a>]) -> Vec<Parameter<'a>> {
        let mut all: Vec<Parameter<'a>> = Vec::with_capacity(3 + parameters.len());
        all.extend([
            (&self.not_after as &(dyn ToSql + Sync), Type::INT8),
            (&self.highest, Type::INT8),
            (&self.memory, Type::INT8),
        ]);
        all.extend_from_slice(parameters);
        all
    }
}

/// How a wait for a connection ended.
enum Company {
    /// A group took the call along.
    Answered { sent: Instant, rows: Vec<Row> },
    /// One is free.
    Free(Box<Lease>),
}

impl Ledger {
    /// Calls a function of the schema, whose first three parameters are those that all of them have: until when it may be
    /// done, the highest fencing token seen, and how long spent tokens are remembered. `parameters` are the rest. Each row
    /// of the answer says what time it was, which kind of answer it is, and the epoch.
    pub(in crate::ledger) async fn call(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        limit: Instant,
    ) -> Result<Vec<Row>, AskError> {
        // A refusal's own time says more of PostgreSQL's clock than the shared estimate, which other answers move.
        let mut corrected = None;
        loop {
            let (sent, rows) = self
                .ask_for_call(statement, parameters, corrected, limit)
                .await?;
            let received = Instant::now();
            let Some(row) = rows.first() else {
                return Ok(rows);
            };
            let now: i64 = read(row, "now_us")?;
            self.0.clock.observe(sent, received, now);
            if let Some(epoch) = read(row, "epoch")? {
                self.saw_epoch(epoch);
            }
            if read::<&str>(row, "kind")? != "late" {
                return Ok(rows);
            }
            if Instant::now() >= limit {
                return Err(unavailable("no answer in time").into());
            }
            // PostgreSQL's clock had been set forward, or the call lay about: then the limit ends this.
            corrected = Some(clock::after(now, received, limit));
        }
    }

    /// Asks once, by itself while few do, and else in company; says when it was sent as well.
    async fn ask_for_call(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        corrected: Option<i64>,
        limit: Instant,
    ) -> Result<(Instant, Vec<Row>), AskError> {
        let lease = match self.0.pool.free_while_few_are_busy() {
            Some(lease) => lease,
            None if statement.in_groups && self.0.queue.is_open() => {
                let common = self.common(corrected, limit);
                let parameters = common.and(parameters);
                match self.wait_in_company(statement, &parameters, limit).await? {
                    Company::Answered { sent, rows } => return Ok((sent, rows)),
                    Company::Free(lease) => *lease,
                }
            }
            None => self.0.pool.lease(limit).await.map_err(unavailable)?,
        };
        // Nothing is known of the clock before there was a connection.
        let common = self.common(corrected, limit);
        let parameters = common.and(parameters);
        let sent = Instant::now();
        let asked = self.ask_on(lease, &self.0.pool, statement, &parameters, limit);
        let (rows, lease) = asked.await?;
        self.hand_on(lease);
        Ok((sent, rows))
    }

    /// Waits for a connection of its own, or for an answer to come by somebody else's.
    async fn wait_in_company(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        limit: Instant,
    ) -> Result<Company, AskError> {
        let sending = trace::sending(&self.0.database, statement.asked.name());
        let mut place = self
            .0
            .queue
            .enter(statement, parameters)
            .map_err(|error| Failure::Defect(Cause::new(error)))?;
        let lease = async {
            // One that is busy takes the call along, unless what it asks takes long.
            tokio::time::sleep(PATIENCE).await;
            self.0.pool.lease(limit).await
        };
        let answer = tokio::select! {
            biased;
            answer = place.answer() => answer,
            lease = lease => {
                if place.leave() {
                    return Ok(Company::Free(Box::new(lease.map_err(unavailable)?)));
                }
                drop(lease);
                let answer = tokio::time::timeout_at(limit.into(), place.answer()).await;
                answer.map_err(|_| unavailable("no answer in time"))?
            }
        };
        match answer {
            Answer::Done { sent, rows } => {
                self.0.statement_metrics[statement.asked as usize].took(sent.elapsed());
                Ok(Company::Answered { sent, rows })
            }
            Answer::Locked => {
                sending.failed(Some(LOCKED), "connection_broken");
                Err(AskError::Busy)
            }
            Answer::Alone => {
                let lease = self.0.pool.lease(limit).await;
                Ok(Company::Free(Box::new(lease.map_err(unavailable)?)))
            }
        }
    }

    fn common(&self, corrected: Option<i64>, limit: Instant) -> Common {
        Common {
            not_after: corrected.unwrap_or_else(|| self.0.clock.not_after(limit)),
            highest: self.0.clock.highest_fence(),
            memory: i64::try_from(self.settings().memory.get()).unwrap_or(i64::MAX),
        }
    }

    /// Asks a statement for the service itself, on connections apart, until it is answered or the limit has passed.
    pub(in crate::ledger) async fn ask_apart(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
        limit: Instant,
    ) -> Result<Vec<Row>, AskError> {
        let lease = self.0.own.lease(limit).await.map_err(unavailable)?;
        let asked = self.ask_on(lease, &self.0.own, statement, parameters, limit);
        Ok(asked.await?.0)
    }

    /// Asks on one connection, and on others of the pool where it broke. The one that answered is given back with the answer.
    async fn ask_on(
        &self,
        mut lease: Lease,
        pool: &Pool,
        statement: Statement,
        parameters: &[Parameter<'_>],
        limit: Instant,
    ) -> Result<(Vec<Row>, Lease), AskError> {
        loop {
            let sent = Instant::now();
            let sending = trace::sending(&self.0.database, statement.asked.name());
            lease.asks();
            let answer = lease.ask(statement, parameters);
            let answer = tokio::time::timeout_at(limit.into(), answer).await;
            self.0.statement_metrics[statement.asked as usize].took(sent.elapsed());
            let Ok(answer) = answer else {
                sending.failed(None, "timeout");
                return Err(unavailable("no answer in time").into());
            };
            lease.is_answered();
            let error = match answer {
                Ok(rows) => return Ok((rows, lease)),
                Err(error) => error,
            };
            let state = error.code().map(SqlState::code);
            sending.failed(state, "connection_broken");
            drop(sending);
            match advice(&error) {
                Advice::Busy => return Err(AskError::Busy),
                Advice::Reconnect => {
                    lease.spend();
                    if !statement.may_be_repeated {
                        return Err(unavailable(text(&error)).into());
                    }
                }
                Advice::WaitAndRepeat => tokio::time::sleep(NOT_READY_PAUSE).await,
                Advice::WaitAndReconnect => {
                    lease.spend();
                    tokio::time::sleep(NOT_READY_PAUSE).await;
                }
                Advice::GiveUp => return Err(unavailable(text(&error)).into()),
                Advice::Defect => {
                    let cause = format!("{}: {}", statement.asked.name(), text(&error));
                    return Err(Failure::Defect(Cause::new(cause)).into());
                }
            }
            drop(lease);
            lease = pool
                .lease(limit)
                .await
                .map_err(|cause| unavailable(format!("{}; {cause}", text(&error))))?;
        }
    }
}

/// A column that each answer has.
fn read<'a, T: tokio_postgres::types::FromSql<'a>>(
    row: &'a Row,
    column: &str,
) -> Result<T, Failure> {
    row.try_get(column)
        .map_err(|error| Failure::Defect(Cause::new(text(&error))))
}

#[derive(Debug, PartialEq, Eq)]
enum Advice {
    /// The row is locked.
    Busy,
    /// The connection broke, or is about to: what came of the statement is unknown.
    Reconnect,
    /// Nothing was done, and the next time may be better.
    WaitAndRepeat,
    /// The same, over another connection: this one leads to a server that may not write.
    WaitAndReconnect,
    /// PostgreSQL will not take the statement: its disk is full, the schema is not there, or it refuses us.
    GiveUp,
    /// A function failed, or was called the wrong way.
    Defect,
}

/// By the driver's error, or the SQLSTATE (PostgreSQL's documentation, appendix A).
fn advice(error: &Error) -> Advice {
    match error.code() {
        Some(state) => advice_on(state.code()),
        None if error.is_closed() || is_about_the_connection(error) => Advice::Reconnect,
        None => Advice::Defect,
    }
}

fn is_about_the_connection(error: &Error) -> bool {
    use std::error::Error as _;
    error
        .source()
        .is_some_and(|source| source.is::<std::io::Error>())
}

fn advice_on(state: &str) -> Advice {
    match state {
        LOCKED => Advice::Busy,
        // serialization_failure, deadlock_detected; query_canceled, by the server's own limit or by a pooler's mistake
        "40001" | "40P01" | "57014" => Advice::WaitAndRepeat,
        // read_only_sql_transaction: a standby, or a primary that became one; in_failed_sql_transaction, which is none of ours
        "25006" | "25P02" => Advice::WaitAndReconnect,
        // admin_shutdown, crash_shutdown, cannot_connect_now, database_dropped, idle_session_timeout
        "57P01" | "57P02" | "57P03" | "57P04" | "57P05" => Advice::Reconnect,
        // insufficient_privilege, undefined_table, undefined_function, undefined_object, undefined_column
        "42501" | "42P01" | "42883" | "42704" | "42703" => Advice::GiveUp,
        _ => match &state[..2] {
            // connection_exception, which is what a pooler's own errors have too
            "08" => Advice::Reconnect,
            // invalid authorization, invalid schema, insufficient resources, object not in the state for it, operator's
            // intervention, system error, internal error
            "28" | "3F" | "53" | "55" | "57" | "58" | "XX" => Advice::GiveUp,
            _ => Advice::Defect,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_that_is_not_known_is_judged_by_its_class() {
        for (state, advised) in [
            ("55P03", Advice::Busy),
            ("57P01", Advice::Reconnect),
            ("08P01", Advice::Reconnect),
            ("53300", Advice::GiveUp),
            ("58030", Advice::GiveUp),
            ("3F000", Advice::GiveUp),
            ("42601", Advice::Defect),
            ("22003", Advice::Defect),
            ("23505", Advice::Defect),
            ("P0001", Advice::Defect),
        ] {
            assert_eq!(advice_on(state), advised, "{state}");
        }
    }
}
