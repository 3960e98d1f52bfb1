//! The Pipeline stream. Requests are read in batches, so that their store commands share one write.
//! Responses are sent in batches, in completion order.
//!
//! One task runs all requests of a stream and must keep polling them while it waits for anything
//! else. An unpolled request in one of the store driver's queues would block all other clients.

mod flow_control;

use super::convert;
use super::unary::{self, CallContext, UnaryRequest};
use crate::access::Caller;
use crate::coordinator::{Coordinator, Grant, QuotaGuard};
use crate::rpc::backlog::Backlog;
use crate::rpc::codec::Messages;
use crate::rpc::deadline::CallerDeadline;
use crate::rpc::delivery::PendingGrants;
use crate::rpc::expansion::header_memory;
use crate::rpc::extensions::{RequestMemory, UploadPermit};
use crate::rpc::methods::{self, Policy, Priority, Quota};
use crate::rpc::middleware::observability::{log_failure, record_status};
use crate::rpc::rotation::{CallRotation, DrainEnding, Rotation};
use crate::rpc::status;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Outcome;
use claimlock_client::proto::{ClaimResponse, PipelineRequest, PipelineResponse, claim_response};
use claimlock_common::trace;
use claimlock_domain::failure::Failure;
use flow_control::{Batch, FlowControl, PendingResponse};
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
use tonic::{Code, Status};

pub(super) use flow_control::ResponseStream;

const METHOD: &str = "claimlock.v1.CoordinationService/Pipeline";
/// Maximum messages read, and responses collected, before yielding to other tasks.
const BATCH_SIZE: usize = 256;
/// A larger response ends its batch, so that it is sent before more of them accumulate.
const UNBATCHED_BYTES: usize = 64 * 1024;
/// After a small claim response, the size estimate shrinks by itself divided by this.
const ESTIMATE_DECAY_DIVISOR: usize = 16;
/// The estimate never falls below the maximum response size divided by this, so running claims can
/// exceed the stream's byte limit by at most this factor.
const MIN_ESTIMATE_DIVISOR: usize = 4;

/// Maximum bytes charged for a waiting request.
const MAX_WAITER_BYTES: usize = 1024;

/// Serves a stream until the client closes it or disconnects, or until a drain has begun and all
/// in-flight requests have finished.
pub(super) fn serve(
    coordinator: &Arc<Coordinator>,
    messages: Messages<PipelineRequest>,
    context: CallContext,
    quota_guard: Option<QuotaGuard>,
    rotation: CallRotation,
) -> (ResponseStream, PendingGrants) {
    let CallContext {
        caller,
        drain,
        memory,
        upload,
        backlog,
        is_sheddable,
        ..
    } = context;
    #[expect(
        clippy::disallowed_methods,
        reason = "bounded by the stream's flow control"
    )]
    let (sender, batches) = mpsc::unbounded_channel();
    let largest = coordinator.limits().max_response_body;
    let flow = Arc::new(FlowControl::new(largest));
    // A child token lets this stream end its waiting requests without affecting other streams.
    let drain = drain.child_token();
    let revoked = {
        let caller = caller.clone();
        Box::pin(async move { caller.ended().await })
    };
    let mut task = StreamTask {
        messages,
        caller,
        memory,
        upload,
        backlog,
        is_sheddable,
        revoked,
        call: trace::Call::current(),
        sender,
        flow: flow.clone(),
        running: FuturesUnordered::new(),
        cancels: HashMap::new(),
        batch: Vec::new(),
        next: None,
        reserved: 0,
        was_full: false,
        expected: largest,
        min_expected: largest / MIN_ESTIMATE_DIVISOR,
        coordinator: coordinator.clone(),
        drained: Box::pin(drain.clone().cancelled_owned()),
        drain: drain.clone(),
        is_draining: false,
        rotation: rotation.connection.clone(),
        ending: rotation.ending,
        end: None,
    };
    let future = rotation.run(drain, std::future::poll_fn(move |cx| task.poll_batch(cx)));
    // The task yields by itself; tokio's cooperative budget would split batches.
    tokio::spawn(tokio::task::unconstrained(future));
    let grants = PendingGrants::default();
    let responses = ResponseStream {
        batches,
        batch: Vec::new().into_iter(),
        flow,
        grants: grants.clone(),
        quota_guard,
    };
    (responses, grants)
}

/// The request's row in the method table.
fn policy(message: &PipelineRequest) -> Option<&dyn Policy> {
    Some(match message.call.as_ref()? {
        Call::Claim(request) => request,
        Call::RenewClaim(request) => request,
        Call::Complete(request) => request,
        Call::Abandon(request) => request,
        Call::AcquireLock(request) => request,
        Call::RenewLock(request) => request,
        Call::ReleaseLock(request) => request,
        Call::Cancel(_) => return None,
    })
}

/// The name of the request's span.
fn unary_method(message: &PipelineRequest) -> &'static str {
    match message.call {
        Some(Call::Claim(_)) => "claimlock.v1.CoordinationService/Claim",
        Some(Call::RenewClaim(_)) => "claimlock.v1.CoordinationService/RenewClaim",
        Some(Call::Complete(_)) => "claimlock.v1.CoordinationService/Complete",
        Some(Call::Abandon(_)) => "claimlock.v1.CoordinationService/Abandon",
        Some(Call::AcquireLock(_)) => "claimlock.v1.CoordinationService/AcquireLock",
        Some(Call::RenewLock(_)) => "claimlock.v1.CoordinationService/RenewLock",
        Some(Call::ReleaseLock(_)) => "claimlock.v1.CoordinationService/ReleaseLock",
        Some(Call::Cancel(_)) | None => METHOD,
    }
}

struct StreamTask {
    coordinator: Arc<Coordinator>,
    messages: Messages<PipelineRequest>,
    caller: Caller,
    memory: RequestMemory,
    upload: Option<UploadPermit>,
    backlog: Arc<Backlog>,
    is_sheddable: bool,
    /// Ready when the caller's credential expires or is revoked.
    revoked: Pin<Box<dyn Future<Output = ()> + Send>>,
    call: Option<trace::Call>,
    sender: mpsc::UnboundedSender<Batch>,
    flow: Arc<FlowControl>,
    running: FuturesUnordered<RunningCall>,
    /// Abort handles of the running requests, by `request_id`.
    cancels: HashMap<i64, AbortHandle>,
    /// Responses not yet passed to the response stream.
    batch: Vec<PendingResponse>,
    /// A message that was read but is waiting for capacity.
    next: Option<PipelineRequest>,
    /// Bytes reserved for the responses of running claims. A tiny request can replay a megabyte, so
    /// capacity must be reserved in advance.
    reserved: usize,
    /// Bytes to reserve per claim: a decaying maximum of recent response sizes.
    expected: usize,
    min_expected: usize,
    /// Reading stopped because the stream was full.
    was_full: bool,
    drain: CancellationToken,
    drained: Pin<Box<WaitForCancellationFutureOwned>>,
    is_draining: bool,
    rotation: Arc<Rotation>,
    ending: DrainEnding,
    /// Set when reading has ended: the stream's final status, sent after the last response.
    end: Option<Result<(), Status>>,
}

impl StreamTask {
    /// Processes one batch. Ready when the stream has ended.
    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.flow.register_reader(cx.waker());
        if self.flow.is_disconnected() {
            return Poll::Ready(());
        }
        if !self.is_draining && self.drained.as_mut().poll(cx).is_ready() {
            self.is_draining = true;
        }
        if self.end.is_none() && self.revoked.as_mut().poll(cx).is_ready() {
            // Waiting requests watch the credential themselves.
            let refuse = || status::from_failure(Failure::CredentialInvalid);
            let why = match &self.call {
                Some(call) => call.during(refuse),
                None => refuse(),
            };
            self.end = Some(Err(why));
        }
        let more_requests = self.read_messages(cx);
        let more_responses = self.collect_responses(cx);
        if !self.batch.is_empty() {
            // Fails only if the client has disconnected.
            let _ = self.sender.send(Ok(std::mem::take(&mut self.batch)));
        }
        if self.running.is_empty() && (self.is_draining || self.end.is_some()) {
            let drained = || self.ending.stream_status();
            if let Some(status) = self.end.take().map_or_else(drained, Result::err) {
                let _ = self.sender.send(Err(status));
            }
            return Poll::Ready(());
        }
        // Finished requests may have freed reserved capacity, which triggers no other wakeup.
        let capacity_freed =
            std::mem::take(&mut self.was_full) && self.flow.has_capacity(self.reserved);
        if more_requests || more_responses || capacity_freed {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Reads available messages while there is capacity. Returns whether there may be more.
    fn read_messages(&mut self, cx: &mut Context<'_>) -> bool {
        for _ in 0..BATCH_SIZE {
            let has_capacity = self.flow.has_capacity(self.reserved);
            self.was_full |= !has_capacity;
            let Some(message) = self.next_message(cx) else {
                return false;
            };
            // Released if the stream is full, because the client may never read its responses.
            let upload = self.upload.as_ref().and_then(UploadPermit::take);
            if !has_capacity && !self.has_priority(&message) {
                self.next = Some(message);
                return false;
            }
            self.dispatch(message, upload);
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
                let error = status::from_codec_error(&status);
                if error.is_some() {
                    // End waiting requests now, so that the client learns promptly that reading has
                    // stopped.
                    self.drain.cancel();
                }
                // Any error other than a codec error means that the client disconnected.
                self.end = Some(error.map_or(Ok(()), Err));
            }
        }
        None
    }

    /// Whether a message is accepted on a full stream. Requests that can unblock waiters must not
    /// queue behind them.
    fn has_priority(&self, message: &PipelineRequest) -> bool {
        match policy(message) {
            Some(request) => request.priority() == Priority::High && self.flow.has_reserve(),
            None => matches!(message.call, Some(Call::Cancel(_))),
        }
    }

    fn dispatch(&mut self, message: PipelineRequest, upload: Option<UploadPermit>) {
        let request_id = message.request_id;
        let running = self.cancels.get(&request_id);
        if let Some(Call::Cancel(_)) = message.call {
            // Cancelling a finished request has no effect.
            if let Some(running) = running {
                running.abort();
            }
            return;
        }
        let waits = policy(&message).map(Policy::quota) == Some(Quota::Work { waits: true });
        let bytes = match &message.call {
            // A waiter's request is freed after parsing. Charging its full size could leave no
            // capacity for the request that would unblock it.
            _ if waits => message.encoded_len().min(MAX_WAITER_BYTES),
            Some(Call::Complete(call)) => {
                message.encoded_len() + header_memory(call.response.as_ref())
            }
            _ => message.encoded_len(),
        };
        self.flow.record_request(bytes);
        let part = self.call.as_ref().map(|stream| {
            let (parent, state) = (&message.traceparent, &message.tracestate);
            stream.pipelined(unary_method(&message), parent.as_deref(), state.as_deref())
        });
        let parsed = match self.is_draining {
            true => Err(Failure::Draining),
            false => convert::pipeline::call(message, running.is_some()),
        };
        match parsed {
            Ok((call, timeout)) => {
                let unread_time = self.backlog.unread_time();
                let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
                let context = CallContext {
                    deadline: deadline.map(CallerDeadline),
                    unread_time,
                    drain: self.drain.clone(),
                    rotation: None,
                    backlog: self.backlog.clone(),
                    is_sheddable: self.is_sheddable,
                    verdict: None,
                    caller: self.caller.clone(),
                    memory: self.memory.clone(),
                    upload: upload.filter(|_| matches!(call, Call::Claim(_) | Call::Complete(_))),
                    capacity: waits.then(|| self.flow.clone() as _),
                };
                self.start(request_id, bytes, call, context, part);
            }
            Err(failure) => {
                let refuse = || {
                    let status = status::from_failure(failure);
                    SpanEnd::new().failed(&status);
                    failed(&status)
                };
                let outcome = match part {
                    Some(part) => part.during(refuse),
                    None => refuse(),
                };
                self.push_response(request_id, bytes, (outcome, None));
            }
        }
    }

    fn start(
        &mut self,
        request_id: i64,
        bytes: usize,
        call: Call,
        context: CallContext,
        part: Option<trace::Call>,
    ) {
        // A long wait must not block reading, so a waiter reserves capacity only for each attempt.
        let reserved = match &call {
            Call::Claim(claim) if !methods::waits(claim.wait) => self.expected,
            _ => 0,
        };
        self.reserved += reserved;
        let operation = Operation {
            coordinator: self.coordinator.clone(),
            context,
            part,
        };
        let future = match call {
            Call::Claim(call) => operation.run(call, Outcome::Claim),
            Call::RenewClaim(call) => operation.run(call, Outcome::RenewClaim),
            Call::Complete(call) => operation.run(call, Outcome::Complete),
            Call::Abandon(call) => operation.run(call, Outcome::Abandon),
            Call::AcquireLock(call) => operation.run(call, Outcome::AcquireLock),
            Call::RenewLock(call) => operation.run(call, Outcome::RenewLock),
            Call::ReleaseLock(call) => operation.run(call, Outcome::ReleaseLock),
            Call::Cancel(_) => Box::pin(std::future::ready(cancelled())),
        };
        let (cancel, registration) = AbortHandle::new_pair();
        self.cancels.insert(request_id, cancel);
        self.running.push(RunningCall {
            request_id,
            bytes,
            reserved,
            future: Abortable::new(future, registration),
        });
    }

    /// Collects the responses of finished requests. Returns whether there may be more.
    fn collect_responses(&mut self, cx: &mut Context<'_>) -> bool {
        for _ in 0..BATCH_SIZE {
            let Poll::Ready(Some(ended)) = Pin::new(&mut self.running).poll_next(cx) else {
                return false;
            };
            self.cancels.remove(&ended.request_id);
            self.reserved -= ended.reserved;
            let size = self.push_response(ended.request_id, ended.bytes, ended.result);
            if ended.reserved > 0 {
                let decayed = self.expected - self.expected / ESTIMATE_DECAY_DIVISOR;
                self.expected = size.max(decayed).max(self.min_expected);
            }
            if size > UNBATCHED_BYTES {
                break;
            }
        }
        true
    }

    /// Adds a response to the batch and returns its encoded size.
    fn push_response(
        &mut self,
        request_id: i64,
        request: usize,
        result: (Outcome, Option<Grant>),
    ) -> usize {
        let (outcome, grant) = result;
        if matches!(&outcome, Outcome::Error(error) if error.code == Code::Unavailable as i32) {
            self.rotation.record_unavailable();
        }
        let headers = match &outcome {
            Outcome::Claim(ClaimResponse {
                outcome: Some(claim_response::Outcome::Replay(replay)),
                ..
            }) => header_memory(replay.response.as_ref()),
            _ => 0,
        };
        let response = PipelineResponse {
            request_id,
            result: Some(outcome),
        };
        let bytes = response.encoded_len() + headers;
        self.flow.record_response(request, bytes);
        self.batch.push(PendingResponse {
            response,
            bytes,
            grant,
        });
        bytes
    }
}

type CallFuture = Pin<Box<dyn Future<Output = (Outcome, Option<Grant>)> + Send>>;

/// A running request.
struct RunningCall {
    request_id: i64,
    bytes: usize,
    reserved: usize,
    future: Abortable<CallFuture>,
}

struct FinishedCall {
    request_id: i64,
    bytes: usize,
    reserved: usize,
    result: (Outcome, Option<Grant>),
}

impl Future for RunningCall {
    type Output = FinishedCall;

    /// The future is dropped once ready, which rolls back any grant of a cancelled request.
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<FinishedCall> {
        let result = ready!(Pin::new(&mut self.future).poll(cx)).unwrap_or_else(|_| cancelled());
        Poll::Ready(FinishedCall {
            request_id: self.request_id,
            bytes: self.bytes,
            reserved: self.reserved,
            result,
        })
    }
}

/// What a request needs in order to run.
struct Operation {
    coordinator: Arc<Coordinator>,
    context: CallContext,
    part: Option<trace::Call>,
}

impl Operation {
    /// Executes a request through the same code as its unary RPC.
    fn run<M: UnaryRequest>(
        self,
        mut request: M,
        outcome: fn(M::Response) -> Outcome,
    ) -> CallFuture {
        Box::pin(trace::in_call(self.part, async move {
            let mut end = SpanEnd::new();
            match unary::handle(&mut request, &self.coordinator, &self.context).await {
                Ok((response, grant)) => {
                    end.code = Code::Ok;
                    (outcome(response), grant)
                }
                Err(status) => {
                    end.failed(&status);
                    (failed(&status), None)
                }
            }
        }))
    }
}

/// Records the current call's status on its span when dropped, which includes a cancellation.
struct SpanEnd {
    call: Option<trace::Call>,
    code: Code,
}

impl SpanEnd {
    fn new() -> Self {
        let (call, code) = (trace::Call::sampled(), Code::Cancelled);
        Self { call, code }
    }

    /// A drain is routine, as for a resumable unary call.
    fn failed(mut self, status: &Status) {
        let reason = self.call.as_ref().and_then(|call| call.notes().reason());
        self.code = match reason {
            Some(status::DRAINING) => Code::Ok,
            _ => status.code(),
        };
    }
}

impl Drop for SpanEnd {
    fn drop(&mut self) {
        if let Some(call) = &self.call {
            record_status(call, self.code);
        }
    }
}

fn cancelled() -> (Outcome, Option<Grant>) {
    (failed(&status::from_failure(Failure::Cancelled)), None)
}

/// Builds an error outcome and logs it, unless the request was cancelled.
fn failed(status: &Status) -> Outcome {
    if let Some(part) = trace::Call::current()
        && status.code() != Code::Cancelled
    {
        log_failure(METHOD, &part, status.code());
    }
    Outcome::Error(status::call_error(status))
}
