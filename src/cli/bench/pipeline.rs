//! Callers whose calls go over one Pipeline stream.
//!
//! One task does what all of them do: it hears every answer that has come, and hands on what follows in one bunch. So no call
//! costs a task or a wake-up of its own, which would be taken from the service where both share a machine.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Outcome;
use claimlock_client::proto::{PipelineRequest, PipelineResponse};
use claimlock_client::{Connection, Failure};
use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::run::{AFTER_A_FAILURE, Ended, Job, Round, Running, UnderWay};
use super::stats::Problem;

/// Does what these callers do, over one stream, and over another where that broke.
pub(super) async fn call<J: Job>(
    running: Arc<Running<J>>,
    callers: Range<u32>,
    mut connection: Connection,
) {
    let mut callers = Callers {
        running,
        first: callers.start,
        rounds: callers.clone().map(|_| None).collect(),
        free: callers.rev().collect(),
        resting: Vec::new(),
        rested_at: Instant::now(),
        next: None,
        in_flight: 0,
        bunch: Vec::new(),
    };
    while callers.need_another_stream(&mut connection).await {}
}

struct Callers<J> {
    running: Arc<Running<J>>,
    first: u32,
    /// What each of them does.
    rounds: Vec<Option<UnderWay>>,
    free: Vec<u32>,
    /// Those whose calls failed.
    resting: Vec<u32>,
    rested_at: Instant,
    /// The next round, where it is not due yet. Its caller is not free any more.
    next: Option<Round>,
    in_flight: usize,
    /// What is to be sent.
    bunch: Vec<PipelineRequest>,
}

impl<J: Job> Callers<J> {
    /// Goes on over a stream until that or the load is over.
    async fn need_another_stream(&mut self, connection: &mut Connection) -> bool {
        // There is a call in flight for each bunch at least.
        let (outgoing, bunches) = mpsc::channel(self.rounds.len());
        let requests = ReceiverStream::new(bunches).flat_map(stream::iter);
        let mut answers = pin!(connection.pipeline(requests).try_flatten_stream());
        loop {
            let goes_on = self.begin_what_is_due(Instant::now());
            if !self.bunch.is_empty() {
                let next = Vec::with_capacity(self.bunch.len());
                // Where the stream is over, that is heard next.
                let _ = outgoing.try_send(std::mem::replace(&mut self.bunch, next));
            }
            if self.in_flight == 0 && !goes_on {
                return false;
            }
            let wakes_at = self.wakes_at();
            tokio::select! {
                // Opened by the first call, so that a service that is away is not asked all the time.
                answer = answers.next(), if self.in_flight > 0 => {
                    let now = Instant::now();
                    let mut heard = Some(answer);
                    while let Some(answer) = heard {
                        if !self.hear(answer, now) {
                            return true;
                        }
                        heard = answers.next().now_or_never();
                    }
                }
                () = sleep_until(wakes_at), if wakes_at.is_some() => {}
                () = self.running.is_over.cancelled(), if wakes_at.is_some() => {}
            }
        }
    }

    /// Returns whether there may be more to begin later.
    fn begin_what_is_due(&mut self, now: Instant) -> bool {
        if self.running.is_over.is_cancelled() {
            self.resting.clear();
            if let Some(round) = self.next.take() {
                self.running.give_back(&round);
            }
            return false;
        }
        if now >= self.rested_at {
            self.free.append(&mut self.resting);
        }
        loop {
            let round = if let Some(mut round) = self.next.take() {
                // The timer's lateness is not the service's.
                round.start = round.start.max(now);
                round
            } else {
                let Some(caller) = self.free.pop() else {
                    return true;
                };
                let Some(round) = self.running.take_round(caller, now) else {
                    self.free.push(caller);
                    return false;
                };
                round
            };
            if round.start > now {
                self.next = Some(round);
                return true;
            }
            let (under_way, call) = self.running.begin(round);
            self.rounds[(round.caller - self.first) as usize] = Some(under_way);
            self.in_flight += 1;
            self.send(round.caller, call);
        }
    }

    fn send(&mut self, caller: u32, call: Call) {
        self.bunch.push(PipelineRequest {
            request_id: i64::from(caller) + 1,
            timeout: None,
            call: Some(call),
        });
    }

    /// When there is something to do, whatever is heard until then.
    fn wakes_at(&self) -> Option<Instant> {
        let next = self.next.map(|round| round.start);
        let rested = (!self.resting.is_empty()).then_some(self.rested_at);
        next.into_iter().chain(rested).min()
    }

    /// Returns whether there may be more to hear.
    fn hear(&mut self, answer: Option<Result<PipelineResponse, Failure>>, now: Instant) -> bool {
        let problem = match answer {
            Some(Ok(PipelineResponse { request_id, result })) => {
                let answer = match result {
                    Some(Outcome::Error(error)) => Err(Problem::Failed(error.into())),
                    Some(outcome) => Ok(outcome),
                    None => Err(Problem::Unexpected("an outcome that is not known here")),
                };
                if let Ok(caller) = u32::try_from(request_id - 1) {
                    self.answered(caller, answer, now);
                }
                return true;
            }
            Some(Err(failure)) => Problem::Failed(failure),
            None => Problem::Unexpected("with the end of the stream"),
        };
        for caller in (self.first..).take(self.rounds.len()) {
            self.answered(caller, Err(problem.clone()), now);
        }
        self.bunch.clear();
        false
    }

    fn answered(&mut self, caller: u32, answer: Result<Outcome, Problem>, now: Instant) {
        let place = caller.checked_sub(self.first);
        let round = place.and_then(|place| self.rounds.get_mut(place as usize));
        // Nobody waits for an answer to what was not asked.
        let Some(round) = round else { return };
        let Some(under_way) = round else { return };
        match self.running.hear(under_way, answer, now) {
            Continue(call) => return self.send(caller, call),
            Break(Ended::Well) => self.free.push(caller),
            Break(Ended::Failed) => {
                if self.resting.is_empty() {
                    self.rested_at = now + AFTER_A_FAILURE;
                }
                self.resting.push(caller);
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
