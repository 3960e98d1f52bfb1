//! Group commit: the next free connection runs queued requests as a batch in one transaction. They
//! share the disk flush and the transaction overhead, which cost more than the statements
//! themselves. What the fast paths decline follows in a second transaction.
//!
//! A batch is atomic. If it fails, each request is retried unbatched, except one that hit a row
//! lock on the general path. Only idempotent statements may therefore be batched.

use super::encoded::{Encoded, as_parameters};
use super::error::is_lock_timeout;
use super::pool::Checkout;
use super::statement::{Parameter, Statement, StatementKind};
use super::{Ledger, fast_path};
use claimlock_common::postgres::describe;
use futures_util::future::{join_all, join3};
use std::collections::VecDeque;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::oneshot;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

/// Bounds latency, because no request completes before its whole batch does.
const MAX_BATCH_SIZE: usize = 16;
const MAX_FAST_BATCH_SIZE: usize = 64;
/// Copying a larger request into and out of an array would cost more than the fast path saves.
const MAX_FAST_REQUEST_BYTES: usize = 32 * 1024;

/// A FIFO queue of requests waiting for a connection.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<QueueState>,
    /// Set behind a pooler in statement mode, which forbids multi-statement transactions.
    is_closed: AtomicBool,
    lacks_fast_paths: AtomicBool,
    is_busy: AtomicBool,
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
    pub(super) id: u64,
    result: oneshot::Receiver<BatchResult>,
}

impl Queue {
    /// Whether group commit is enabled.
    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed) || !self.lacks_fast_paths.load(Ordering::Relaxed)
    }

    /// Whether the last batch had several requests, so that the next is unlikely to arrive alone.
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Records whether the fast paths exist and may be run, and logs a change.
    pub(super) fn set_fast_paths(&self, usable: bool) {
        match self.lacks_fast_paths.swap(!usable, Ordering::Relaxed) {
            true if usable => tracing::info!("ledger fast paths are enabled"),
            false if !usable => tracing::warn!(
                "ledger fast paths are disabled, which lowers throughput; GRANT EXECUTE \
                 ON ALL FUNCTIONS IN SCHEMA claimlock to the server's user"
            ),
            _ => {}
        }
    }

    fn is_fast(&self, pending: &PendingCall) -> bool {
        !self.lacks_fast_paths.load(Ordering::Relaxed)
            && pending.parameters.bytes.len() <= MAX_FAST_REQUEST_BYTES
    }

    fn close(&self, error: &tokio_postgres::Error) {
        if !self.is_closed.swap(true, Ordering::Relaxed) {
            tracing::info!(
                reason = describe(error),
                "statement pooling detected; disabling group commit except for the fast paths"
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

    /// The length of the queue, or `None` if a batch has taken the request with this ID.
    pub(super) fn length_with(&self, id: u64) -> Option<usize> {
        let pending = &self.state().pending;
        (pending.front()?.id <= id).then_some(pending.len())
    }

    fn next_batch(&self) -> Vec<PendingCall> {
        let mut state = self.state();
        let oldest = state.pending.iter().take(MAX_FAST_BATCH_SIZE);
        let fast = oldest.take_while(|pending| self.is_fast(pending)).count();
        let count = state.pending.len().min(MAX_BATCH_SIZE).max(fast);
        if count > 0 {
            self.is_busy.store(count > 1, Ordering::Relaxed);
        }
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
        if self.0.queue.state().pending.is_empty() {
            return;
        }
        let ledger = self.clone();
        tokio::spawn(async move { ledger.run_batches(checkout).await });
    }

    async fn run_batches(&self, mut checkout: Checkout) {
        while !checkout.is_broken() {
            // Let other runnable requests join the batch.
            tokio::task::yield_now().await;
            let batch = self.0.queue.next_batch();
            if batch.is_empty() {
                return;
            }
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
        }
    }

    /// Returns whether the connection is reusable: the batch succeeded or only hit a row lock.
    async fn run_batch(&self, checkout: &Checkout, mut batch: Vec<PendingCall>) -> bool {
        prune_and_sort(&mut batch);
        // A single request is cheaper on the general path.
        if batch
            .iter()
            .filter(|call| self.0.queue.is_fast(call))
            .count()
            < 2
        {
            return self.run_general(checkout, batch).await;
        }
        let fast = batch.extract_if(.., |call| self.0.queue.is_fast(call));
        let mut fast = Vec::from_iter(fast);
        let is_claim = |call: &PendingCall| call.statement.kind == StatementKind::Claim;
        fast.sort_by_key(|call| !is_claim(call));
        let requests = Vec::from_iter(fast.iter().map(|call| &call.parameters));
        let (claims, completions) = requests.split_at(fast.partition_point(is_claim));
        let sent = Instant::now();
        match fast_path::run(checkout, claims, completions).await {
            Ok(replies) => {
                for (call, reply) in fast.into_iter().zip(replies) {
                    match reply.map(|row| vec![row]) {
                        Some(rows) => drop(call.result.send(BatchResult::Done { sent, rows })),
                        None => batch.push(call),
                    }
                }
            }
            // insufficient_privilege or undefined_function, until the health check notices.
            Err(error) if matches!(error.code().map(SqlState::code), Some("42501" | "42883")) => {
                batch.append(&mut fast);
            }
            Err(error) => return is_lock_timeout(&error),
        }
        prune_and_sort(&mut batch);
        self.run_general(checkout, batch).await
    }

    /// Runs one statement per request. A request that is dropped is retried unbatched.
    async fn run_general(&self, checkout: &Checkout, batch: Vec<PendingCall>) -> bool {
        if batch.len() > 1 && self.0.queue.is_closed.load(Ordering::Relaxed) {
            return true;
        }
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

/// Drops cancelled requests. A consistent lock order prevents deadlocks between batches.
fn prune_and_sort(batch: &mut Vec<PendingCall>) {
    batch.retain(|pending| !pending.result.is_closed());
    batch.sort_by(|one, other| one.parameters.claim_id().cmp(&other.parameters.claim_id()));
}
