//! Group commit: the next free connection runs queued requests as a batch in one transaction. They
//! share the disk flush and the transaction overhead, which cost more than the statements
//! themselves.
//!
//! A batch is atomic. If it fails, each request is retried unbatched, except one that hit a row
//! lock. Only idempotent statements may therefore be batched.

use super::Ledger;
use super::error::{describe, is_lock_timeout};
use super::pool::Checkout;
use super::statement::{Parameter, Statement};
use bytes::BytesMut;
use futures_util::future::{join_all, join3};
use std::collections::VecDeque;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::oneshot;
use tokio_postgres::Row;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

/// Bounds latency, because no request completes before its whole batch does.
const MAX_BATCH_SIZE: usize = 16;

/// A FIFO queue of requests waiting for a connection.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<QueueState>,
    /// Set behind a pooler in statement mode, which forbids multi-statement transactions.
    is_closed: AtomicBool,
}

#[derive(Debug, Default)]
struct QueueState {
    /// Sorted by ID.
    pending: VecDeque<PendingCall>,
    last_id: u64,
}

#[derive(Debug)]
struct PendingCall {
    id: u64,
    statement: Statement,
    parameters: Encoded,
    result: oneshot::Sender<BatchResult>,
}

/// The result of one request in a batch.
#[derive(Debug)]
pub(super) enum BatchResult {
    /// Committed.
    Done {
        /// When the batch was sent.
        sent: Instant,
        /// The statement's result.
        rows: Vec<Row>,
    },
    /// Not applied, because another transaction has locked the row.
    Locked,
    /// Rolled back, or the outcome is unknown.
    RetryUnbatched,
}

/// A handle to a queued request. Dropping it dequeues the request unless a batch has taken it.
pub(super) struct Ticket<'a> {
    queue: &'a Queue,
    id: u64,
    result: oneshot::Receiver<BatchResult>,
}

impl Queue {
    /// Whether group commit is enabled.
    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed)
    }

    fn close(&self, error: &tokio_postgres::Error) {
        if !self.is_closed.swap(true, Ordering::Relaxed) {
            tracing::info!(
                reason = describe(error),
                "statement pooling detected; disabling group commit"
            );
        }
    }

    /// Queues a request.
    pub(super) fn enter(
        &self,
        statement: Statement,
        parameters: &[Parameter<'_>],
    ) -> Result<Ticket<'_>, Box<dyn Error + Sync + Send>> {
        let parameters = Encoded::of(parameters)?;
        let (sender, result) = oneshot::channel();
        let mut state = self.state();
        state.last_id += 1;
        let id = state.last_id;
        state.pending.push_back(PendingCall {
            id,
            statement,
            parameters,
            result: sender,
        });
        Ok(Ticket {
            queue: self,
            id,
            result,
        })
    }

    fn next_batch(&self) -> Vec<PendingCall> {
        let mut state = self.state();
        let count = state.pending.len().min(MAX_BATCH_SIZE);
        state.pending.drain(..count).collect()
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().expect("mutex poisoned")
    }
}

impl Ticket<'_> {
    /// Waits for a batch to run the request.
    pub(super) async fn result(&mut self) -> BatchResult {
        (&mut self.result)
            .await
            .unwrap_or(BatchResult::RetryUnbatched)
    }

    /// Dequeues the request. Returns `false` if a batch has already taken it.
    pub(super) fn leave(&self) -> bool {
        let pending = &mut self.queue.state().pending;
        let found = pending.binary_search_by_key(&self.id, |pending| pending.id);
        found.is_ok_and(|found| pending.remove(found).is_some())
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Ledger {
    /// Runs any queued requests on the connection, then returns it to the pool.
    pub(super) fn release_connection(&self, checkout: Checkout) {
        let batch = self.0.queue.next_batch();
        if batch.is_empty() {
            return;
        }
        let ledger = self.clone();
        tokio::spawn(async move { ledger.run_batches(checkout, batch).await });
    }

    async fn run_batches(&self, mut checkout: Checkout, mut batch: Vec<PendingCall>) {
        while !batch.is_empty() && !checkout.is_broken() {
            batch.retain(|pending| !pending.result.is_closed());
            // A consistent lock order prevents deadlocks between batches.
            batch.sort_by(|one, other| one.parameters.claim_id().cmp(&other.parameters.claim_id()));
            checkout.start_query();
            match tokio::time::timeout(self.timeout(), self.run_batch(&checkout, batch)).await {
                Ok(is_reusable) => {
                    checkout.finish_query();
                    if !is_reusable {
                        checkout.discard();
                        return;
                    }
                }
                Err(_) => return,
            }
            batch = self.0.queue.next_batch();
        }
    }

    /// Returns whether the connection is reusable: the batch succeeded or only hit a row lock.
    async fn run_batch(&self, checkout: &Checkout, batch: Vec<PendingCall>) -> bool {
        let sent = Instant::now();
        let query = batch.iter().map(|pending| async {
            let parameters = pending.parameters.parameters();
            // No retry: it would run after the transaction and hide its failure.
            let parameters = as_parameters(&parameters);
            checkout.run_once(pending.statement, &parameters).await
        });
        // Pipelined: each statement is sent when its future is first polled.
        let (results, is_committed) = if batch.len() > 1 {
            let begin = checkout.batch_execute("BEGIN ISOLATION LEVEL READ COMMITTED");
            let (begun, results, committed) =
                join3(begin, join_all(query), checkout.batch_execute("COMMIT")).await;
            // Match PgBouncer's message, because other errors share its SQLSTATE.
            if let Err(error) = &begun
                && describe(error).contains("statement pooling")
            {
                self.0.queue.close(error);
            }
            (results, begun.is_ok() && committed.is_ok())
        } else {
            (join_all(query).await, true)
        };
        let is_done = is_committed && results.iter().all(Result::is_ok);
        // Later errors only report that the transaction was aborted.
        let first_failure = results.iter().find_map(|result| result.as_ref().err());
        let is_reusable = is_committed && first_failure.is_none_or(is_lock_timeout);
        for (pending, result) in batch.into_iter().zip(results) {
            let result = match result {
                Ok(rows) if is_done => BatchResult::Done { sent, rows },
                Err(error) if is_lock_timeout(&error) => BatchResult::Locked,
                _ => BatchResult::RetryUnbatched,
            };
            // The caller may have been cancelled.
            let _ = pending.result.send(result);
        }
        is_reusable
    }
}

fn as_parameters<'a>(parameters: &'a [(Raw<'a>, Type)]) -> Vec<Parameter<'a>> {
    let as_parameters =
        |(value, of): &'a (Raw<'a>, Type)| (value as &(dyn ToSql + Sync), of.clone());
    parameters.iter().map(as_parameters).collect()
}

/// Parameters in wire format, owned so that they can outlive the caller.
#[derive(Debug)]
struct Encoded {
    bytes: BytesMut,
    /// The end offset, null flag and type of each parameter.
    parameters: Vec<(usize, bool, Type)>,
}

/// Indexes of the tenant, scope and key parameters.
const CLAIM_ID_POSITIONS: [usize; 3] = [3, 4, 5];

impl Encoded {
    fn of(parameters: &[Parameter<'_>]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        let mut bytes = BytesMut::with_capacity(512);
        let mut encoded = Vec::with_capacity(parameters.len());
        for (value, of) in parameters {
            let is_null = matches!(value.to_sql_checked(of, &mut bytes)?, IsNull::Yes);
            encoded.push((bytes.len(), is_null, of.clone()));
        }
        Ok(Self {
            bytes,
            parameters: encoded,
        })
    }

    fn parameters(&self) -> Vec<(Raw<'_>, Type)> {
        let mut begins = 0;
        let raw = |(ends, is_null, of): &(usize, bool, Type)| {
            let bytes = &self.bytes[begins..*ends];
            begins = *ends;
            (Raw((!is_null).then_some(bytes)), of.clone())
        };
        self.parameters.iter().map(raw).collect()
    }

    fn claim_id(&self) -> [&[u8]; 3] {
        CLAIM_ID_POSITIONS.map(|at| &self.bytes[self.parameters[at - 1].0..self.parameters[at].0])
    }
}

/// An already encoded parameter.
#[derive(Debug)]
struct Raw<'a>(Option<&'a [u8]>);

impl ToSql for Raw<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        let Some(bytes) = self.0 else {
            return Ok(IsNull::Yes);
        };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
