//! Pipeline: calls are taken off the stream in bunches, so that what they ask of the store goes there in one write, and are
//! answered in bunches, in whatever order they end.
//!
//! One task runs all calls of a stream. It never stops polling them while it waits for something else: whoever holds a place in
//! a queue of the store's driver and does not move on would hold up everybody else's calls.

mod flow_control;

use super::convert;
use super::unary::{self, Answered, Terms};
use crate::access::Caller;
use crate::coordinator::{Coordinator, Counted, Grant};
use crate::domain::failure::Failure;
use crate::rpc::deadline::CallerDeadline;
use crate::rpc::extensions::Unheard;
use crate::rpc::middleware::observability::log_failure;
use crate::rpc::proto::pipeline_request::Call;
use crate::rpc::proto::pipeline_response::Result as Outcome;
use crate::rpc::proto::{PipelineRequest, PipelineResponse};
use crate::rpc::status;
use crate::trace;
use flow_control::{Answer, Bunch, Room};
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::FuturesUnordered;
use prost::Message as _;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;
use tokio::sync::mpsc;
use tokio_stream::Stream as _;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::{Code, Status, Streaming};

pub(super) use flow_control::Told;

const METHOD: &str = "claimlock.v1.CoordinationService/Pipeline";
/// How many messages are taken, and how many answers gathered, before other tasks have their turn.
const BUNCH: usize = 256;
/// By how much less is expected of the next answer to a claim after one that was small: one part in so many.
const FORGETS: usize = 16;
/// However small they were, this part of the largest is expected at least: should all that run have a large one after all, they take
/// so many times the room that there is, and no more.
const LARGEST_FOR_LEAST: usize = 4;

/// What a call that waits takes of the room at most.
const WAITING_TAKES: usize = 1024;

/// Serves a stream until its client ends it or goes away, or until it drains and all its calls in flight have been answered.
pub(super) fn serve(
    coordinator: &Arc<Coordinator>,
    messages: Streaming<PipelineRequest>,
    caller: Caller,
    counted: Option<Counted>,
    drain: CancellationToken,
) -> (Told, Unheard) {
    #[expect(
        clippy::disallowed_methods,
        reason = "there is no more in it than the stream has room for"
    )]
    let (answers, bunches) = mpsc::unbounded_channel();
    let largest = coordinator.limits().max_response_body;
    let room = Arc::new(Room::for_answers_up_to(largest));
    // Of this stream alone, which may have to end before its calls would.
    let drain = drain.child_token();
    let withdrawn = {
        let caller = caller.clone();
        Box::pin(async move { caller.ended().await })
    };
    let mut conversation = Conversation {
        messages,
        caller,
        withdrawn,
        call: trace::Call::current(),
        answers,
        room: room.clone(),
        running: FuturesUnordered::new(),
        cancels: HashMap::new(),
        bunch: Vec::new(),
        next: None,
        reserved: 0,
        lacked_room: false,
        expected: largest,
        least_expected: largest / LARGEST_FOR_LEAST,
        coordinator: coordinator.clone(),
        drained: Box::pin(drain.clone().cancelled_owned()),
        drain,
        is_draining: false,
        end: None,
    };
    let conversing = std::future::poll_fn(move |cx| conversation.turn(cx));
    // It has turns of its own, and the runtime's count of what they do would end them early.
    tokio::spawn(tokio::task::unconstrained(conversing));
    let told = Told {
        bunches,
        bunch: Vec::new().into_iter(),
        room: room.clone(),
        counted,
    };
    (told, Unheard(room))
}

fn waits(message: &PipelineRequest) -> bool {
    unary::waits(match &message.call {
        Some(Call::Claim(claim)) => claim.wait,
        Some(Call::AcquireLock(acquire)) => acquire.wait,
        _ => None,
    })
}

struct Conversation {
    coordinator: Arc<Coordinator>,
    messages: Streaming<PipelineRequest>,
    caller: Caller,
    /// Ready once the caller's credential is good no longer.
    withdrawn: Pin<Box<dyn Future<Output = ()> + Send>>,
    call: Option<trace::Call>,
    answers: mpsc::UnboundedSender<Bunch>,
    room: Arc<Room>,
    running: FuturesUnordered<Running>,
    /// By request_id, of all that run.
    cancels: HashMap<i64, AbortHandle>,
    /// Answers that are not handed on yet.
    bunch: Vec<Answer>,
    /// What was read last, where there was no room for it.
    next: Option<PipelineRequest>,
    /// Room for the answers to the claims that run. A request of some bytes may be answered with a stored response of a
    /// megabyte, which it would be too late to make room for then.
    reserved: usize,
    /// For each of them: as for the largest lately.
    expected: usize,
    least_expected: usize,
    /// Messages were left for want of room.
    lacked_room: bool,
    drain: CancellationToken,
    drained: Pin<Box<WaitForCancellationFutureOwned>>,
    is_draining: bool,
    /// No more messages come: how the stream ends once the last call is answered.
    end: Option<Result<(), Status>>,
}

impl Conversation {
    /// Does what there is to do. Ready when the stream is over.
    fn turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.room.wakes(cx.waker());
        if self.room.is_left() {
            return Poll::Ready(());
        }
        if !self.is_draining && self.drained.as_mut().poll(cx).is_ready() {
            self.is_draining = true;
        }
        if self.end.is_none() && self.withdrawn.as_mut().poll(cx).is_ready() {
            // Those that wait see it too, and end by themselves.
            let refuse = || status::from_failure(Failure::CredentialInvalid);
            let why = match &self.call {
                Some(call) => call.during(refuse),
                None => refuse(),
            };
            self.end = Some(Err(why));
        }
        let were_more = self.take_messages(cx);
        let are_more = self.gather_answers(cx);
        if !self.bunch.is_empty() {
            // Where nobody takes it, the client has gone away.
            let _ = self.answers.send(Ok(std::mem::take(&mut self.bunch)));
        }
        if self.running.is_empty() && (self.is_draining || self.end.is_some()) {
            let end = self.end.take().unwrap_or_else(|| Err(status::draining()));
            if let Err(status) = end {
                let _ = self.answers.send(Err(status));
            }
            return Poll::Ready(());
        }
        // Calls that ended may have made room, of which nobody else tells.
        let has_room_again =
            std::mem::take(&mut self.lacked_room) && self.room.is_there(self.reserved);
        if were_more || are_more || has_room_again {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Takes the messages that have come, as far as there is room. Returns whether there may be more.
    fn take_messages(&mut self, cx: &mut Context<'_>) -> bool {
        for _ in 0..BUNCH {
            let has_room = self.room.is_there(self.reserved);
            self.lacked_room |= !has_room;
            let Some(message) = self.next_message(cx) else {
                return false;
            };
            if !has_room && !self.goes_first(&message) {
                self.next = Some(message);
                return false;
            }
            self.take(message);
        }
        true
    }

    fn next_message(&mut self, cx: &mut Context<'_>) -> Option<PipelineRequest> {
        if self.end.is_some() {
            return None;
        }
        if let Some(message) = self.next.take() {
            return Some(message);
        }
        match Pin::new(&mut self.messages).poll_next(cx) {
            Poll::Pending => {}
            Poll::Ready(Some(Ok(message))) => return Some(message),
            Poll::Ready(None) => self.end = Some(Ok(())),
            Poll::Ready(Some(Err(status))) => {
                let told = status::of_codec(&status);
                if told.is_some() {
                    // Nothing more is read, which clients have to hear of before those that wait are answered.
                    self.drain.cancel();
                }
                // What the codec did not say is said of a client that went away.
                self.end = Some(told.map_or(Ok(()), Err));
            }
        }
        None
    }

    /// Whether a message is taken though there is no room: what those on a full stream wait for is not to wait behind them.
    fn goes_first(&self, message: &PipelineRequest) -> bool {
        match &message.call {
            Some(Call::Cancel(_)) => true,
            Some(
                Call::Complete(_)
                | Call::Abandon(_)
                | Call::ReleaseLock(_)
                | Call::RenewClaim(_)
                | Call::RenewLock(_),
            ) => self.room.has_reserve(),
            Some(Call::Claim(_) | Call::AcquireLock(_)) | None => false,
        }
    }

    fn take(&mut self, message: PipelineRequest) {
        let request_id = message.request_id;
        let running = self.cancels.get(&request_id);
        if let Some(Call::Cancel(_)) = message.call {
            // One that has been answered meanwhile is over.
            if let Some(running) = running {
                running.abort();
            }
            return;
        }
        let waits = waits(&message);
        let bytes = match waits {
            // Its request is read and gone by then. A stream full of those that wait would leave no room for what they wait for.
            true => message.encoded_len().min(WAITING_TAKES),
            false => message.encoded_len(),
        };
        self.room.enter(bytes);
        let part = self.call.as_ref().map(trace::Call::part);
        let parsed = match self.is_draining {
            true => Err(Failure::Draining),
            false => convert::pipeline::call(message, running.is_some()),
        };
        match parsed {
            Ok((call, timeout)) => {
                let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
                let terms = Terms {
                    deadline: deadline.map(CallerDeadline),
                    drain: self.drain.clone(),
                    caller: self.caller.clone(),
                    listener: waits.then(|| self.room.clone() as _),
                };
                self.start(request_id, bytes, call, terms, part);
            }
            Err(failure) => {
                let refuse = || failed(&status::from_failure(failure));
                let outcome = match part {
                    Some(part) => part.during(refuse),
                    None => refuse(),
                };
                self.answer(request_id, bytes, (outcome, None));
            }
        }
    }

    fn start(
        &mut self,
        request_id: i64,
        bytes: usize,
        call: Call,
        terms: Terms,
        part: Option<trace::Call>,
    ) {
        // One that waits may do so for long, and is not to keep others from being read: it takes room when it asks.
        let reserved = match &call {
            Call::Claim(claim) if !unary::waits(claim.wait) => self.expected,
            _ => 0,
        };
        self.reserved += reserved;
        let asking = ask(self.coordinator.clone(), call, terms);
        let asking: Asking = match part {
            Some(part) => Box::pin(part.scope(asking)),
            None => Box::pin(asking),
        };
        let (cancel, registration) = AbortHandle::new_pair();
        self.cancels.insert(request_id, cancel);
        self.running.push(Running {
            request_id,
            bytes,
            reserved,
            asking: Abortable::new(asking, registration),
        });
    }

    /// Gathers answers to calls that have ended. Returns whether there may be more.
    fn gather_answers(&mut self, cx: &mut Context<'_>) -> bool {
        for _ in 0..BUNCH {
            let Poll::Ready(Some(ended)) = Pin::new(&mut self.running).poll_next(cx) else {
                return false;
            };
            self.cancels.remove(&ended.request_id);
            self.reserved -= ended.reserved;
            let answer = self.answer(ended.request_id, ended.bytes, ended.answer);
            if ended.reserved > 0 {
                let forgetting = self.expected - self.expected / FORGETS;
                self.expected = answer.max(forgetting).max(self.least_expected);
            }
        }
        true
    }

    /// Returns how many bytes the answer has.
    fn answer(
        &mut self,
        request_id: i64,
        request: usize,
        answer: (Outcome, Option<Grant>),
    ) -> usize {
        let (outcome, grant) = answer;
        let response = PipelineResponse {
            request_id,
            result: Some(outcome),
        };
        let bytes = response.encoded_len();
        self.room.is_answered(request, bytes);
        self.bunch.push(Answer {
            response,
            bytes,
            grant,
        });
        bytes
    }
}

type Asking = Pin<Box<dyn Future<Output = (Outcome, Option<Grant>)> + Send>>;

/// A call that runs.
struct Running {
    request_id: i64,
    bytes: usize,
    reserved: usize,
    asking: Abortable<Asking>,
}

struct Ended {
    request_id: i64,
    bytes: usize,
    reserved: usize,
    answer: (Outcome, Option<Grant>),
}

impl Future for Running {
    type Output = Ended;

    /// Dropped once it is ready, it takes back what a call that was cancelled may have got.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Ended> {
        let answer = match ready!(Pin::new(&mut self.asking).poll(cx)) {
            Ok(answer) => answer,
            Err(_) => (failed(&status::from_failure(Failure::Cancelled)), None),
        };
        Poll::Ready(Ended {
            request_id: self.request_id,
            bytes: self.bytes,
            reserved: self.reserved,
            answer,
        })
    }
}

/// Asks as the unary call would.
async fn ask(coordinator: Arc<Coordinator>, call: Call, terms: Terms) -> (Outcome, Option<Grant>) {
    let on = &*coordinator;
    let answered = match call {
        Call::Claim(call) => as_outcome(unary::answer(call, on, terms).await, Outcome::Claim),
        Call::RenewClaim(call) => {
            as_outcome(unary::answer(call, on, terms).await, Outcome::RenewClaim)
        }
        Call::Complete(call) => as_outcome(unary::answer(call, on, terms).await, Outcome::Complete),
        Call::Abandon(call) => as_outcome(unary::answer(call, on, terms).await, Outcome::Abandon),
        Call::AcquireLock(call) => {
            as_outcome(unary::answer(call, on, terms).await, Outcome::AcquireLock)
        }
        Call::RenewLock(call) => {
            as_outcome(unary::answer(call, on, terms).await, Outcome::RenewLock)
        }
        Call::ReleaseLock(call) => {
            as_outcome(unary::answer(call, on, terms).await, Outcome::ReleaseLock)
        }
        Call::Cancel(_) => Err(status::from_failure(Failure::Cancelled)),
    };
    answered.unwrap_or_else(|status| (failed(&status), None))
}

fn as_outcome<T>(answered: Answered<T>, outcome: fn(T) -> Outcome) -> Answered<Outcome> {
    answered.map(|(answer, grant)| (outcome(answer), grant))
}

/// The answer to a call that failed, which has its line in the log, but for one that was cancelled: nobody was refused anything.
fn failed(status: &Status) -> Outcome {
    if let Some(part) = trace::Call::current()
        && status.code() != Code::Cancelled
    {
        log_failure(METHOD, &part, status.code());
    }
    Outcome::Error(status::call_error(status))
}
