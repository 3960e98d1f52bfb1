//! Batches concurrent calls of the same script into one `EVALSHA` to share the per-command I/O and
//! task wake-up cost.
//!
//! There is no batching timer. A call is sent immediately if its script has no batch in flight on
//! the connection. Calls that arrive meanwhile form the next batch, so batches grow with load. A
//! full batch is also sent immediately. To a distant Redis, several batches may be in flight before
//! calls wait. Concurrent calls have no order: a rollback first waits for the reply or the deadline
//! of the call that it undoes.
//!
//! On a cluster, a script can use only one slot, so a batch is a pipeline with one `EVALSHA` per
//! call. With replica acknowledgements, the pipeline ends with WAIT, which blocks the connection,
//! so only one is in flight. In both cases all scripts share one queue. Behind a sharding proxy,
//! each call also has its own `EVALSHA`.
//!
//! A batch that may write claims or locks also increments a sequence (see `history.rs`).

use super::arguments::Arguments;
use super::commands::{is_redirect, query_all, server_error, unexpected_reply};
use super::history::sequence::{self, Position};
use super::keys::{self, Keys};
use super::liveness::Liveness;
use super::replication::{Acks, BARRIER, Replicas, not_replicated};
use super::scripts::{Lua, NAMES, Retry};
use super::sharding::{Sharding, is_cross_slot};
use super::topology::dialer::Dialer;
use super::topology::signals::Signals;
use super::topology::slots::slot_of;
use crate::store::connector::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, RedisResult, Value};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A batch takes no more calls once its arguments reach this size.
const MAX_BATCH_BYTES: usize = 64 * 1024;
/// The command name, the script hash and the number of keys.
const HEADER_ARGUMENTS: usize = 3;
const HEADER_BYTES: usize = 64;
/// The most calls that share one WAIT.
const MAX_ACKNOWLEDGED_CALLS: usize = 256;
/// Below this round-trip time, larger batches gain more than the wait for them costs.
const DISTANT: Duration = Duration::from_millis(1);
/// Each multiple of this in the round-trip time allows a partial batch in flight. That bounds the
/// command rate, so batches still grow with load.
const DELAY_PER_BATCH: Duration = Duration::from_micros(125);

/// One script invocation.
pub(super) struct Call {
    pub(super) script: &'static Lua,
    pub(super) keys: Keys,
    pub(super) arguments: Arguments,
    /// Expired calls are not sent. A call already in flight still runs, unless the script checks
    /// its deadline argument.
    pub(super) deadline: Instant,
}

type CallResult = Result<Value, RedisError>;

/// What the commands after a batch's scripts have shown.
#[derive(Clone)]
pub(super) struct Proof {
    /// The sequence after the batch. `None` if it was not incremented, or Redis has lost it.
    pub(super) position: RedisResult<Option<Position>>,
    /// Whether a replica that is awaited by default did not acknowledge the batch.
    pub(super) lacks_ack: bool,
}

type Response = RedisResult<(Value, Proof)>;

/// Batches the script calls of one connection. Cheap to clone.
#[derive(Clone)]
pub(super) struct Batcher {
    connection: MultiplexedConnection,
    /// Maximum calls per `EVALSHA`. Redis is blocked while it runs one.
    calls_per_command: usize,
    is_cluster: bool,
    /// Set if batches end with WAIT.
    replicas: Option<Arc<Replicas>>,
    /// One per script, indexed by `Lua::index`, or one for all.
    queues: Arc<[Mutex<Queue>]>,
    liveness: Liveness,
    signals: Arc<Signals>,
}

/// Unsent calls.
struct Queue {
    pending: VecDeque<PendingCall>,
    /// The size of the pending calls' arguments.
    bytes: usize,
    /// Number of sender tasks. Each has at most one batch in flight.
    senders: usize,
    max_senders: usize,
    /// Senders that are waiting for Redis. The others are about to take a batch.
    in_flight: usize,
    /// Maximum batch size.
    max_calls: usize,
    /// Whether the last batch had several calls.
    is_busy: bool,
}

struct PendingCall {
    call: Call,
    response: oneshot::Sender<Response>,
}

impl PendingCall {
    fn bytes(&self) -> usize {
        self.call.arguments.packed().len()
    }
}

impl Batcher {
    /// A `max_calls` of 1 disables batching.
    pub(super) fn new(
        connection: MultiplexedConnection,
        liveness: Liveness,
        max_calls: usize,
        dialer: &Dialer,
        replicas: Option<Arc<Replicas>>,
    ) -> Self {
        let is_cluster = dialer.is_cluster;
        let waits = replicas.is_some();
        let queues = if is_cluster || waits { 1 } else { NAMES.len() };
        let queue = || Queue {
            pending: VecDeque::new(),
            bytes: 0,
            senders: 0,
            in_flight: 0,
            max_senders: if waits { 1 } else { usize::MAX },
            max_calls: if waits {
                MAX_ACKNOWLEDGED_CALLS
            } else {
                max_calls
            },
            is_busy: false,
        };
        Self {
            connection,
            calls_per_command: if is_cluster { 1 } else { max_calls },
            is_cluster,
            replicas,
            queues: (0..queues).map(|_| Mutex::new(queue())).collect(),
            liveness,
            signals: dialer.signals.clone(),
        }
    }

    /// Queues a call. Dropping the receiver does not cancel it.
    pub(super) fn submit(&self, call: Call) -> oneshot::Receiver<Response> {
        let (sender, response) = oneshot::channel();
        let index = call.script.index % self.queues.len();
        let pending = PendingCall {
            call,
            response: sender,
        };
        if self.queue(index).push(pending, self.window()) {
            tokio::spawn(self.clone().send(index));
        }
        response
    }

    fn queue(&self, index: usize) -> MutexGuard<'_, Queue> {
        let queue = self.queues[index].lock();
        queue.expect("mutex poisoned")
    }

    /// How many partial batches of one queue may be in flight.
    fn window(&self) -> usize {
        let delay = self.liveness.server.network_delay();
        if delay < DISTANT {
            return 1;
        }
        usize::try_from(delay.as_micros() / DELAY_PER_BATCH.as_micros()).unwrap_or(usize::MAX)
    }

    /// Sends batches of one queue until this task is no longer needed.
    async fn send(mut self, index: usize) {
        loop {
            // Let other runnable tasks join the batch. That costs a system call and often wakes
            // another thread, which would only delay a lone call.
            if self.queue(index).is_busy || self.window() > 1 {
                tokio::task::yield_now().await;
            }
            let Some(batch) = self.queue(index).next_batch(self.window()) else {
                return;
            };
            let rest = self.run(batch).await;
            self.queue(index).finish_batch(rest);
        }
    }

    /// Runs a batch and delivers the results. Returns the calls that Redis did not start.
    async fn run(&mut self, mut batch: Vec<PendingCall>) -> Vec<PendingCall> {
        let Some(deadline) = batch.iter().map(|pending| pending.call.deadline).max() else {
            return batch;
        };
        if !self.is_cluster {
            batch.sort_by_key(|pending| pending.call.script.index);
        }
        let liveness = self.liveness.clone();
        let results = liveness.guard(self.execute(&batch));
        let (results, proof) = match tokio::time::timeout_at(deadline.into(), results).await {
            Ok(Ok(results)) => results,
            Ok(Err(error)) => {
                for pending in batch {
                    drop(pending.response.send(Err(error.clone())));
                }
                return Vec::new();
            }
            // This was the latest deadline in the batch, so every caller has timed out.
            Err(_) => return Vec::new(),
        };
        let mut rest = Vec::new();
        for (pending, result) in batch.into_iter().zip(results) {
            match result {
                // The caller may have been cancelled.
                Some(result) => drop(pending.response.send(result.map(|it| (it, proof.clone())))),
                None => rest.push(pending),
            }
        }
        rest
    }

    /// Returns each call's result, or `None` if its script was not loaded, used up its time
    /// budget on earlier calls, or was refused because its keys span shards.
    async fn execute(
        &mut self,
        batch: &[PendingCall],
    ) -> RedisResult<(Vec<Option<CallResult>>, Proof)> {
        let sharding = match self.signals.sharding.get() {
            Sharding::None if self.calls_per_command == 1 => Sharding::BySlot,
            detected => detected,
        };
        let calls_per_command = match sharding {
            Sharding::None => self.calls_per_command,
            _ => 1,
        };
        let has_index = |lua: &Lua| sharding == Sharding::BySlot && lua.updates_index();
        let mut commands = Vec::new();
        for calls in batch.chunk_by(|a, b| a.call.script.index == b.call.script.index) {
            commands.extend(calls.chunks(calls_per_command));
        }
        let mut pipeline = Pipeline::new();
        for calls in &commands {
            pipeline.add_command(self.evalsha(calls, has_index(calls[0].call.script)));
        }
        let writes = batch.iter().any(|it| it.call.script.writes().is_some());
        let position = writes.then(|| self.liveness.position()).flatten();
        if let Some(position) = &position {
            position.append(&mut pipeline);
        }
        let acks = self.replicas.as_ref().and_then(|replicas| replicas.acks());
        if let Some(acks) = acks {
            acks.append(&mut pipeline, batch[0].call.keys.tag());
        }
        let sent = Instant::now();
        let mut replies = query_all(&mut self.connection, &pipeline)
            .await?
            .into_iter();
        self.liveness.server.record_round_trip(sent.elapsed());
        let mut next_reply = || replies.next().unwrap_or_else(|| Err(unexpected_reply()));

        let mut results = Vec::with_capacity(batch.len());
        let mut reloaded = Vec::new();
        for calls in commands {
            let (lua, end) = (calls[0].call.script, results.len() + calls.len());
            let error = match next_reply() {
                Ok(Value::Array(values)) if !values.is_empty() => {
                    results.extend(values.into_iter().map(|value| match value {
                        Value::SimpleString(error) => Some(Err(server_error(&error))),
                        value => Some(Ok(value)),
                    }));
                    None
                }
                Ok(_) => Some(unexpected_reply()),
                // Nothing ran: an error within a call is returned as that call's result.
                Err(error) if is_cross_slot(&error) && calls.len() > 1 => {
                    self.signals.sharding.raise(Sharding::BySlot);
                    None
                }
                Err(error) if is_cross_slot(&error) && has_index(lua) && !self.is_cluster => {
                    self.signals.sharding.raise(Sharding::ByTag);
                    None
                }
                Err(error) if error.code() != Some("NOSCRIPT") => Some(error),
                Err(_) if reloaded.contains(&lua.index) => None,
                Err(_) => {
                    reloaded.push(lua.index);
                    lua.script.load_async(&mut self.connection).await.err()
                }
            };
            results.resize(end, error.map(Err));
        }
        let position = position.map_or(Ok(None), |before| before.advance(next_reply()));
        if (position.as_ref()).is_err_and(|error| error.code() == Some("NOSCRIPT")) {
            sequence::SCRIPT.load_async(&mut self.connection).await?;
        }
        let mut lacks_ack = false;
        if let (Some(acks), Some(replicas)) = (acks, &self.replicas) {
            let replies = [next_reply(), next_reply()];
            if replicas.is_configured {
                self.withhold_unconfirmed(acks, acks.check(replies), batch, &mut results)
                    .await;
            } else {
                let needs_script =
                    (replies[0].as_ref()).is_err_and(|e| e.code() == Some("NOSCRIPT"));
                let has_result = results.iter().any(|it| matches!(it, Some(Ok(_))));
                lacks_ack = has_result && !acks.check_default(replies, replicas);
                if needs_script {
                    BARRIER.load_async(&mut self.connection).await?;
                }
            }
        }
        Ok((
            results,
            Proof {
                position,
                lacks_ack,
            },
        ))
    }

    /// Replaces the successful results with errors, unless the replicas acknowledge them.
    async fn withhold_unconfirmed(
        &mut self,
        acks: Acks,
        mut confirmed: RedisResult<()>,
        batch: &[PendingCall],
        results: &mut [Option<CallResult>],
    ) {
        let mut succeeded: Vec<_> = batch.iter().zip(results).collect();
        succeeded.retain(|(_, result)| matches!(result, Some(Ok(_))));
        // If the barrier did not run, repeat it in a slot that the node has just served.
        if let (Err(error), Some((pending, _))) = (&confirmed, succeeded.last())
            && (is_redirect(error) || error.code() == Some("NOSCRIPT"))
        {
            let key = pending.call.keys.tag();
            confirmed = acks.confirm(&mut self.connection, key).await;
        }
        let Err(error) = confirmed else { return };
        for (pending, result) in succeeded {
            *result = Some(Err(match pending.call.script.retry {
                Retry::Safe => error.clone(),
                // The barrier's own error could cause a retry, although the call has run.
                Retry::Unsafe => not_replicated(&error),
            }));
        }
    }

    /// One command that runs `calls`, which all have the same script. On a cluster there is one.
    fn evalsha(&self, calls: &[PendingCall], has_index: bool) -> Cmd {
        let first = &calls[0].call;
        let index_key = has_index.then(|| keys::slot_index(slot_of(first.keys.tag())));
        // In a migrating slot, Redis starts a script if all its keys exist, but aborts it halfway if
        // it deletes one and uses it again. A missing key prevents the start.
        let missing_key = self.is_cluster.then(|| keys::unused(first.keys.tag()));
        let keys = calls.len() * first.keys.count()
            + usize::from(index_key.is_some())
            + usize::from(self.is_cluster);
        let bytes = calls
            .iter()
            .map(|next| next.bytes() + next.call.keys.bytes());
        let mut command = Cmd::with_capacity(
            HEADER_ARGUMENTS + keys + calls.len(),
            HEADER_BYTES + bytes.sum::<usize>(),
        );
        let hash = first.script.script.get_hash();
        command.arg("EVALSHA").arg(hash).arg(keys);
        for pending in calls {
            command.arg(&pending.call.keys);
        }
        command.arg(index_key).arg(missing_key);
        for pending in calls {
            command.arg(pending.call.arguments.packed());
        }
        command
    }
}

impl Queue {
    /// Queues a call. Returns whether to spawn a sender: a batch just filled up, or none is about
    /// to be sent and the window allows another.
    fn push(&mut self, pending: PendingCall, window: usize) -> bool {
        let full_batches = self.full_batches();
        self.bytes += pending.bytes();
        self.pending.push_back(pending);
        let filled_batch = self.full_batches() > full_batches;
        let starts_batch = self.senders == self.in_flight && self.senders < window;
        let needs_sender = (starts_batch || filled_batch) && self.senders < self.max_senders;
        self.senders += usize::from(needs_sender);
        needs_sender
    }

    fn full_batches(&self) -> usize {
        (self.pending.len() / self.max_calls).max(self.bytes / MAX_BATCH_BYTES)
    }

    /// Returns the next batch, or `None` if the sender should exit. Senders beyond the window take
    /// only full batches.
    fn next_batch(&mut self, window: usize) -> Option<Vec<PendingCall>> {
        let (is_in_window, max_calls) = (self.senders <= window, self.max_calls);
        if self.pending.is_empty() || !(is_in_window || self.full_batches() > 0) {
            self.senders -= 1;
            return None;
        }
        let mut batch = Vec::with_capacity(self.pending.len().min(max_calls));
        let (mut bytes, now) = (0, Instant::now());
        while batch.len() < max_calls && bytes < MAX_BATCH_BYTES {
            let Some(next) = self.pending.pop_front() else {
                break;
            };
            self.bytes -= next.bytes();
            // Drop calls that have already timed out.
            if now < next.call.deadline {
                bytes += next.bytes();
                batch.push(next);
            }
        }
        self.is_busy = batch.len() > 1;
        self.in_flight += 1;
        Some(batch)
    }

    /// Returns the calls that did not start to the front of the queue, preserving their order.
    fn finish_batch(&mut self, rest: Vec<PendingCall>) {
        self.in_flight -= 1;
        for next in rest.into_iter().rev() {
            self.bytes += next.bytes();
            self.pending.push_front(next);
        }
    }
}
