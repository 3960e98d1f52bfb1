//! Batches concurrent calls of the same script into one `EVALSHA` to share the per-command I/O and
//! task wake-up cost.
//!
//! There is no batching timer. A call is sent immediately if its script has no batch in flight on
//! the connection. Calls that arrive meanwhile form the next batch, so batches grow with load. A
//! full batch is also sent immediately.

use super::arguments::Arguments;
use super::liveness::Liveness;
use super::scripts::{Lua, NAMES};
use redis::aio::MultiplexedConnection;
use redis::{ErrorKind, RedisError, Value};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::oneshot;

/// A batch takes no more calls once its arguments reach this size.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// One script invocation.
pub(super) struct Call {
    pub(super) script: &'static Lua,
    pub(super) keys: Vec<String>,
    pub(super) arguments: Arguments,
    /// Expired calls are not sent. A call already in flight still runs, unless the script checks
    /// its deadline argument.
    pub(super) deadline: Instant,
}

pub(super) type CallResult = Result<Value, RedisError>;

/// Batches the script calls of one connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct Batcher {
    connection: MultiplexedConnection,
    /// Maximum batch size. Redis is blocked while it runs a batch.
    max_calls: usize,
    /// Indexed by `Lua::index`.
    queues: Arc<[Mutex<Queue>]>,
    liveness: Liveness,
}

/// The unsent calls of one script.
#[derive(Default)]
struct Queue {
    pending: VecDeque<PendingCall>,
    /// Number of sender tasks. Each has at most one batch in flight.
    senders: usize,
}

struct PendingCall {
    call: Call,
    response: oneshot::Sender<CallResult>,
}

impl Batcher {
    /// A `max_calls` of 1 disables batching.
    pub(super) fn new(
        connection: MultiplexedConnection,
        liveness: Liveness,
        max_calls: usize,
    ) -> Self {
        Self {
            connection,
            max_calls,
            queues: NAMES.iter().map(|_| Mutex::default()).collect(),
            liveness,
        }
    }

    /// Queues a call. Dropping the receiver does not cancel it.
    pub(super) fn submit(&self, call: Call) -> oneshot::Receiver<CallResult> {
        let (sender, response) = oneshot::channel();
        let index = call.script.index;
        let pending = PendingCall {
            call,
            response: sender,
        };
        if self.queue(index).push(pending, self.max_calls) {
            tokio::spawn(self.clone().send(index));
        }
        response
    }

    fn queue(&self, index: usize) -> MutexGuard<'_, Queue> {
        let queue = self.queues[index].lock();
        queue.expect("mutex poisoned")
    }

    /// Sends batches of one script until this task is no longer needed.
    async fn send(mut self, index: usize) {
        loop {
            // Let other runnable tasks join the batch.
            tokio::task::yield_now().await;
            let Some(batch) = self.queue(index).next_batch(self.max_calls) else {
                return;
            };
            let rest = self.run(batch).await;
            self.queue(index).requeue(rest);
        }
    }

    /// Runs a batch and delivers the results. Returns the calls that Redis skipped because the
    /// batch used up its time budget.
    async fn run(&mut self, mut batch: VecDeque<PendingCall>) -> VecDeque<PendingCall> {
        let calls = || batch.iter().map(|pending| &pending.call);
        let (Some(first), Some(deadline)) =
            (batch.front(), calls().map(|call| call.deadline).max())
        else {
            return batch;
        };
        let script = first.call.script;
        let command = script.command(calls());
        let liveness = self.liveness.clone();
        let response = async {
            tokio::select! {
                biased;
                response = script.run(&command, &mut self.connection) => response,
                () = liveness.closed() => Err(connection_lost()),
            }
        };
        let responses = match tokio::time::timeout_at(deadline.into(), response).await {
            Ok(Ok(Value::Array(responses))) if !responses.is_empty() => responses,
            Ok(Ok(_)) => return fail_all(batch, &unexpected_reply()),
            Ok(Err(error)) => return fail_all(batch, &error),
            // This was the latest deadline in the batch, so every caller has timed out.
            Err(_) => return VecDeque::new(),
        };
        for response in responses {
            if let Some(pending) = batch.pop_front() {
                pending.respond(match response {
                    Value::SimpleString(error) => Err(as_error(&error)),
                    returned => Ok(returned),
                });
            }
        }
        batch
    }
}

impl Queue {
    /// Queues a call. Returns whether to spawn a sender: there is none, or a batch just filled up.
    fn push(&mut self, pending: PendingCall, max_calls: usize) -> bool {
        self.pending.push_back(pending);
        let needs_sender = self.senders == 0 || self.pending.len().is_multiple_of(max_calls);
        self.senders += usize::from(needs_sender);
        needs_sender
    }

    /// Returns the next batch, or `None` if the sender should exit. Only the last remaining sender
    /// takes a partial batch.
    fn next_batch(&mut self, max_calls: usize) -> Option<VecDeque<PendingCall>> {
        let is_last = self.senders == 1;
        if self.pending.is_empty() || !(is_last || self.pending.len() >= max_calls) {
            self.senders -= 1;
            return None;
        }
        let mut batch = VecDeque::with_capacity(self.pending.len().min(max_calls));
        let (mut bytes, now) = (0, Instant::now());
        while batch.len() < max_calls && bytes < MAX_BATCH_BYTES {
            let Some(next) = self.pending.pop_front() else {
                break;
            };
            // Drop calls that have already timed out.
            if now < next.call.deadline {
                bytes += next.call.arguments.packed().len();
                batch.push_back(next);
            }
        }
        Some(batch)
    }

    /// Returns calls to the front of the queue, preserving their order.
    fn requeue(&mut self, rest: VecDeque<PendingCall>) {
        for next in rest.into_iter().rev() {
            self.pending.push_front(next);
        }
    }
}

impl PendingCall {
    fn respond(self, response: CallResult) {
        // The caller may have been cancelled.
        let _ = self.response.send(response);
    }
}

/// Fails every call with the same error, leaving none to requeue.
fn fail_all(batch: VecDeque<PendingCall>, error: &RedisError) -> VecDeque<PendingCall> {
    for pending in batch {
        pending.respond(Err(error.clone()));
    }
    VecDeque::new()
}

/// Parses a per-call error into the error that an unbatched call would have returned.
fn as_error(text: &str) -> RedisError {
    match redis::parse_redis_value(format!("-{text}\r\n").as_bytes()) {
        Ok(Value::ServerError(error)) => error.into(),
        Ok(_) => unexpected_reply(),
        Err(error) => error,
    }
}

fn unexpected_reply() -> RedisError {
    RedisError::from((ErrorKind::UnexpectedReturnType, "unexpected script reply"))
}

fn connection_lost() -> RedisError {
    RedisError::from((ErrorKind::Io, "connection lost"))
}
