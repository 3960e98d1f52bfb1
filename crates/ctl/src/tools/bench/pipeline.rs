//! Multiplexes benchmark callers over one Pipeline stream.
//!
//! One task handles all available responses and sends the next requests as a batch. A task or
//! wake-up per request would take CPU time from a server on the same machine.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use claimlock_client::Failure;
use claimlock_client::internal::Connection;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Outcome;
use claimlock_client::proto::{PipelineRequest, PipelineResponse};
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::runner::{ActiveRound, FAILURE_BACKOFF, Round, RoundOutcome, Runner, Workload};
use super::stats::RoundError;

/// Runs the callers, reopening the stream if it fails.
pub(super) async fn call<W: Workload>(
    runner: Arc<Runner<W>>,
    callers: Range<u32>,
    mut connection: Connection,
) {
    let mut callers = Callers {
        runner,
        first: callers.start,
        rounds: callers.clone().map(|_| None).collect(),
        free: callers.rev().collect(),
        backing_off: Vec::new(),
        backoff_until: Instant::now(),
        next: None,
        in_flight: 0,
        batch: Vec::new(),
    };
    while callers.run_stream(&mut connection).await {}
}

struct Callers<W> {
    runner: Arc<Runner<W>>,
    first: u32,
    /// The current round of each caller.
    rounds: Vec<Option<ActiveRound>>,
    free: Vec<u32>,
    /// Callers that are backing off after a failure.
    backing_off: Vec<u32>,
    backoff_until: Instant,
    /// A round that is not due yet. Its caller is already reserved.
    next: Option<Round>,
    in_flight: usize,
    batch: Vec<PipelineRequest>,
}

impl<W: Workload> Callers<W> {
    /// Runs until the stream or the benchmark ends. Returns whether to open another stream.
    async fn run_stream(&mut self, connection: &mut Connection) -> bool {
        // Each batch has at least one request in flight, so the channel cannot fill up.
        let (outgoing, batches) = mpsc::channel(self.rounds.len());
        let requests = ReceiverStream::new(batches).flat_map(stream::iter);
        let mut responses = pin!(connection.pipeline(requests).try_flatten_stream());
        loop {
            let has_more = self.start_due_rounds(Instant::now());
            if !self.batch.is_empty() {
                let next = Vec::with_capacity(self.batch.len());
                // If the stream has closed, the next read reports it.
                let _ = outgoing.try_send(std::mem::replace(&mut self.batch, next));
            }
            if self.in_flight == 0 && !has_more {
                return false;
            }
            let wakes_at = self.wakes_at();
            tokio::select! {
                // Open the stream lazily, to avoid a busy loop while the server is unavailable.
                response = responses.next(), if self.in_flight > 0 => {
                    let now = Instant::now();
                    let mut received = Some(response);
                    while let Some(response) = received {
                        if !self.on_response(response, now) {
                            return true;
                        }
                        received = responses.next().now_or_never();
                    }
                }
                () = sleep_until(wakes_at), if wakes_at.is_some() => {}
                () = self.runner.stopping.cancelled(), if wakes_at.is_some() => {}
            }
        }
    }

    /// Returns whether more rounds may start later.
    fn start_due_rounds(&mut self, now: Instant) -> bool {
        if self.runner.stopping.is_cancelled() {
            self.backing_off.clear();
            if let Some(round) = self.next.take() {
                self.runner.cancel_round(&round);
            }
            return false;
        }
        if now >= self.backoff_until {
            self.free.append(&mut self.backing_off);
        }
        loop {
            let round = if let Some(mut round) = self.next.take() {
                // Do not count timer lag as server latency.
                round.start = round.start.max(now);
                round
            } else {
                let Some(caller) = self.free.pop() else {
                    return true;
                };
                let Some(round) = self.runner.take_round(caller, now) else {
                    self.free.push(caller);
                    return false;
                };
                round
            };
            if round.start > now {
                self.next = Some(round);
                return true;
            }
            let (active, call) = self.runner.begin(round);
            self.rounds[(round.caller - self.first) as usize] = Some(active);
            self.in_flight += 1;
            self.send(round.caller, call);
        }
    }

    fn send(&mut self, caller: u32, call: Call) {
        self.batch.push(PipelineRequest {
            request_id: i64::from(caller) + 1,
            call: Some(call),
            ..PipelineRequest::default()
        });
    }

    /// The time at which the next round is due or the backoff ends.
    fn wakes_at(&self) -> Option<Instant> {
        let next = self.next.map(|round| round.start);
        let backoff_end = (!self.backing_off.is_empty()).then_some(self.backoff_until);
        next.into_iter().chain(backoff_end).min()
    }

    /// Returns whether the stream is still open.
    fn on_response(
        &mut self,
        response: Option<Result<PipelineResponse, Failure>>,
        now: Instant,
    ) -> bool {
        let problem = match response {
            Some(Ok(PipelineResponse { request_id, result })) => {
                let response = match result {
                    Some(Outcome::Error(error)) => Err(RoundError::Failed(error.into())),
                    Some(outcome) => Ok(outcome),
                    None => Err(RoundError::Unexpected("an outcome that is not known here")),
                };
                if let Ok(caller) = u32::try_from(request_id - 1) {
                    self.record_response(caller, response, now);
                }
                return true;
            }
            Some(Err(failure)) => RoundError::Failed(failure),
            None => RoundError::Unexpected("with the end of the stream"),
        };
        for caller in (self.first..).take(self.rounds.len()) {
            self.record_response(caller, Err(problem.clone()), now);
        }
        self.batch.clear();
        false
    }

    fn record_response(
        &mut self,
        caller: u32,
        response: Result<Outcome, RoundError>,
        now: Instant,
    ) {
        let index = caller.checked_sub(self.first);
        let round = index.and_then(|index| self.rounds.get_mut(index as usize));
        // Ignore responses with an unknown request ID.
        let Some(round) = round else { return };
        let Some(active) = round else { return };
        match self.runner.on_response(active, response, now) {
            Continue(call) => return self.send(caller, call),
            Break(RoundOutcome::Succeeded) => self.free.push(caller),
            Break(RoundOutcome::Failed) => {
                if self.backing_off.is_empty() {
                    self.backoff_until = now + FAILURE_BACKOFF;
                }
                self.backing_off.push(caller);
            }
        }
        *round = None;
        self.in_flight -= 1;
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}
