//! Calls of a script that are made at once go to Redis as one: a bunch. So they share what a call costs beside its script: a command
//! to be written, read and answered, and the wake-up of whoever waits for that.
//!
//! No call waits for company while none of its script is on its way on its connection. Those that come meanwhile make up the next
//! bunch, the larger the more there is to do. One that is full does not wait either.

use super::arguments::Arguments;
use super::liveness::Liveness;
use super::scripts::{Lua, NAMES};
use redis::aio::MultiplexedConnection;
use redis::{ErrorKind, RedisError, Value};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::oneshot;

/// With so much to say the next call is left to the next bunch.
const MAX_BATCH_BYTES: usize = 64 * 1024;

/// A call of a script.
pub(super) struct Call {
    pub(super) script: &'static Lua,
    pub(super) keys: Vec<String>,
    pub(super) arguments: Arguments,
    /// When it is given up. One that is on its way by then is made all the same, unless Redis is told when it is too late.
    pub(super) deadline: Instant,
}

/// What a script returned, or why it did not.
pub(super) type CallResult = Result<Value, RedisError>;

/// The calls of scripts on a connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct Batcher {
    connection: MultiplexedConnection,
    /// Of a bunch. Redis does nothing else while it runs one.
    max_calls: usize,
    /// Each at its script's number.
    queues: Arc<[Mutex<Queue>]>,
    liveness: Liveness,
}

/// The calls of a script that are to be made.
#[derive(Default)]
struct Queue {
    pending: VecDeque<PendingCall>,
    /// How many send them, a bunch at a time each.
    senders: usize,
}

struct PendingCall {
    call: Call,
    response: oneshot::Sender<CallResult>,
}

impl Batcher {
    /// With a single call to a bunch none waits for another.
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

    /// Makes a call, whether or not anybody still waits for the answer by then.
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
        queue.expect("nothing panics while it holds the line")
    }

    /// Sends one bunch of a script after the other, until nobody waits.
    async fn send(mut self, index: usize) {
        loop {
            // Whoever is about to make a call comes along.
            tokio::task::yield_now().await;
            let Some(batch) = self.queue(index).next_batch(self.max_calls) else {
                return;
            };
            let rest = self.run(batch).await;
            self.queue(index).requeue(rest);
        }
    }

    /// Has a bunch run, and answers its calls. Those that Redis left, since the others had taken it long enough, are returned.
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
            // Each of those who wait has a limit of its own, and this was the last.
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
    /// Takes a call. True where one more is to send: nobody does, or a bunch has just become full.
    fn push(&mut self, pending: PendingCall, max_calls: usize) -> bool {
        self.pending.push_back(pending);
        let needs_sender = self.senders == 0 || self.pending.len().is_multiple_of(max_calls);
        self.senders += usize::from(needs_sender);
        needs_sender
    }

    /// What is to be sent next. None where a sender has nothing left to do: what is not a full bunch is for the last of them.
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
            // Whoever waited was told that it failed.
            if now < next.call.deadline {
                bytes += next.call.arguments.packed().len();
                batch.push_back(next);
            }
        }
        Some(batch)
    }

    /// Has calls be the first of the next bunch.
    fn requeue(&mut self, rest: VecDeque<PendingCall>) {
        for next in rest.into_iter().rev() {
            self.pending.push_front(next);
        }
    }
}

impl PendingCall {
    fn respond(self, response: CallResult) {
        // Whoever asked may have gone away.
        let _ = self.response.send(response);
    }
}

/// Nothing is left of a bunch of which each call came to the same error.
fn fail_all(batch: VecDeque<PendingCall>, error: &RedisError) -> VecDeque<PendingCall> {
    for pending in batch {
        pending.respond(Err(error.clone()));
    }
    VecDeque::new()
}

/// What Redis would have said of a call that was run by itself.
fn as_error(text: &str) -> RedisError {
    match redis::parse_redis_value(format!("-{text}\r\n").as_bytes()) {
        Ok(Value::ServerError(error)) => error.into(),
        Ok(_) => unexpected_reply(),
        Err(error) => error,
    }
}

fn unexpected_reply() -> RedisError {
    RedisError::from((ErrorKind::UnexpectedReturnType, "no answer of a script"))
}

fn connection_lost() -> RedisError {
    RedisError::from((ErrorKind::Io, "the connection broke"))
}
