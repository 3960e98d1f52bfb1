//! Group commit: calls that found no connection free are asked together by the next one that is, in one transaction. So they
//! share a write to the disk, and what a transaction costs PostgreSQL besides, which is more than what they do in it.
//!
//! A group stands or falls as one. Where it fails nothing was done, and each of its calls is asked by itself; only one that
//! found its row locked knows that already. For that reason only statements that may be repeated are asked in groups.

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

/// So many at most are asked together: the first is answered no earlier than the last.
const MAX_BATCH_SIZE: usize = 16;

/// Calls that wait for a connection, in the order in which they came.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<QueueState>,
    /// A pooler that gives each statement another connection has no transactions of many.
    is_closed: AtomicBool,
}

#[derive(Debug, Default)]
struct QueueState {
    /// Their places ascend.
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

/// What came of a call in a group.
#[derive(Debug)]
pub(super) enum BatchResult {
    /// It was done.
    Done {
        /// When it was sent.
        sent: Instant,
        /// What the function said.
        rows: Vec<Row>,
    },
    /// Nothing was done: another transaction holds the row.
    Locked,
    /// Nothing was done, or nobody knows: it has to be asked by itself.
    RetryUnbatched,
}

/// A place in the queue. Who drops it leaves the queue, unless the call is being asked.
pub(super) struct Ticket<'a> {
    queue: &'a Queue,
    id: u64,
    result: oneshot::Receiver<BatchResult>,
}

impl Queue {
    /// Whether calls are asked in groups at all.
    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed)
    }

    fn close(&self, error: &tokio_postgres::Error) {
        if !self.is_closed.swap(true, Ordering::Relaxed) {
            tracing::info!(
                reason = describe(error),
                "postgresql takes no transactions: each call has one of its own"
            );
        }
    }

    /// Takes a place.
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
        self.state
            .lock()
            .expect("nothing panics while it holds the queue")
    }
}

impl Ticket<'_> {
    /// What came of the call, once a group took it along.
    pub(super) async fn result(&mut self) -> BatchResult {
        (&mut self.result)
            .await
            .unwrap_or(BatchResult::RetryUnbatched)
    }

    /// Leaves the queue; false where it is too late for that.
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
    /// Has a connection that is no longer needed ask what waits for one, before it goes back to the pool.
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
            // The same order everywhere, so that no two groups wait for each other.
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

    /// Whether the connection may be asked more: what went wrong, if anything, was a lock.
    async fn run_batch(&self, checkout: &Checkout, batch: Vec<PendingCall>) -> bool {
        let sent = Instant::now();
        let query = batch.iter().map(|pending| async {
            let parameters = pending.parameters.parameters();
            // Not once more: that would come after the transaction, and hide that it failed.
            let parameters = as_parameters(&parameters);
            checkout.run_once(pending.statement, &parameters).await
        });
        // All of it is sent at once, as each part is when it is polled first.
        let (results, is_committed) = if batch.len() > 1 {
            let begin = checkout.batch_execute("BEGIN ISOLATION LEVEL READ COMMITTED");
            let (begun, results, committed) =
                join3(begin, join_all(query), checkout.batch_execute("COMMIT")).await;
            // As pgbouncer says it; its SQLSTATE is that of other errors as well.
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
        // What came after the failure of one fails for that.
        let first_failure = results.iter().find_map(|result| result.as_ref().err());
        let is_reusable = is_committed && first_failure.is_none_or(is_lock_timeout);
        for (pending, result) in batch.into_iter().zip(results) {
            let result = match result {
                Ok(rows) if is_done => BatchResult::Done { sent, rows },
                Err(error) if is_lock_timeout(&error) => BatchResult::Locked,
                _ => BatchResult::RetryUnbatched,
            };
            // Whoever asked may have gone away.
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

/// Parameters as they are sent, so that they outlive the call that gave them.
#[derive(Debug)]
struct Encoded {
    bytes: BytesMut,
    /// Of each parameter: where it ends, whether it is null, and what it is.
    parameters: Vec<(usize, bool, Type)>,
}

/// Where the tenant, the scope and the key are among the parameters.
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

/// The bytes of a parameter.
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
