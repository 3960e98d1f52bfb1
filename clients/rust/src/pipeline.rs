//! Multiplexes the calls of a client and its clones over Pipeline streams.
//!
//! Non-blocking calls share one stream. Blocking calls use separate streams, so that they cannot
//! starve the releases and completions they are waiting for. Streams are opened on demand and
//! replaced when they break or drain. Calls on a broken stream are retried like unary RPCs on a
//! broken connection.

use crate::credential::{CallMetadata, TraceHeaders};
use crate::failure::{CREDENTIAL_INVALID, Failure, FailureKind, UNKNOWN_OUTCOME};
use crate::proto::coordination_service_client::CoordinationServiceClient;
use crate::proto::pipeline_request::Call;
use crate::proto::pipeline_response::Result as Outcome;
use crate::proto::{CallError, CancelCall, PipelineRequest};
use crate::time;
use crate::transport::{Channel, MAX_MESSAGE, was_open_at};
use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream as Messages, StreamExt as _};
use tonic::{Code, Request, Status};

/// The delay before trying again if the server does not support Pipeline.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Per stream. Below the number of in-flight calls at which the server stops reading.
const MAX_BLOCKING_CALLS: usize = 9_000;
/// The error reason during graceful shutdown.
const DRAINING: &str = "DRAINING";

/// A client's Pipeline streams.
pub(crate) struct Pipeline {
    channel: Channel,
    metadata: Arc<CallMetadata>,
    stream: Mutex<Option<Arc<Stream>>>,
    blocking: Mutex<Vec<Arc<Stream>>>,
    last_request_id: AtomicI64,
    /// All calls use unary RPCs until this time.
    unary_until: Mutex<Option<Instant>>,
}

/// The result of a pipelined call.
enum Reply {
    Outcome(Outcome),
    /// The stream ended, failing all of its calls.
    Broken(Status),
    /// The failure may be unrelated to this call: an unidentified message was invalid, the stream
    /// was rejected, or the stream's credential is no longer valid.
    RetryUnary,
    /// The server does not implement Pipeline.
    Unsupported,
}

struct Stream {
    /// The request IDs of calls to send or cancel.
    requests: mpsc::UnboundedSender<Outgoing>,
    calls: Arc<Calls>,
    opened: Instant,
}

enum Outgoing {
    Call(i64),
    Cancel(i64),
}

/// The calls awaiting a response on one stream.
#[derive(Default)]
struct Calls(Mutex<PendingCalls>);

#[derive(Default)]
struct PendingCalls {
    by_id: HashMap<i64, PendingCall>,
    is_closed: bool,
}

struct PendingCall {
    responder: oneshot::Sender<Reply>,
    /// Kept here until it is sent, so that it is freed if the caller cancels first.
    unsent: Option<Box<PipelineRequest>>,
}

impl Pipeline {
    pub(crate) fn new(channel: Channel, metadata: Arc<CallMetadata>) -> Self {
        Self {
            channel,
            metadata,
            stream: Mutex::default(),
            blocking: Mutex::default(),
            last_request_id: AtomicI64::default(),
            unary_until: Mutex::default(),
        }
    }

    /// Sends a call over a stream. Returns `None` if a unary RPC must be used instead.
    pub(crate) async fn call(
        &self,
        timeout: Duration,
        call: Call,
        [traceparent, tracestate]: TraceHeaders,
    ) -> Option<Result<Outcome, Status>> {
        if locked(&self.unary_until).is_some_and(|until| Instant::now() < until) {
            return None;
        }
        let request_id = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let stream = match waits(&call) {
            true => self.blocking_stream(),
            false => self.stream(),
        };
        let traceparent = traceparent.as_ref().or(self.metadata.traceparent.as_ref());
        let [traceparent, tracestate] =
            [traceparent, tracestate.as_ref()].map(|it| Some(it?.to_str().ok()?.to_owned()));
        let request = PipelineRequest {
            request_id,
            traceparent,
            tracestate,
            timeout: Some(time::to_wire(timeout)),
            call: Some(call),
        };
        // The stream just closed. Do not loop: during runtime shutdown, the next would close too.
        let Some(reply) = stream.calls.register(request) else {
            return Some(Err(broken("stream task stopped")));
        };
        let guard = CancelGuard { stream, request_id };
        // If the stream has ended, the error arrives through `reply`.
        let _ = guard.stream.requests.send(Outgoing::Call(request_id));
        match reply.await {
            Ok(Reply::Outcome(outcome)) => Some(Ok(outcome)),
            Ok(Reply::Broken(status)) => Some(Err(status)),
            Ok(Reply::RetryUnary) => None,
            Ok(Reply::Unsupported) => {
                *locked(&self.unary_until) = Some(Instant::now() + UNSUPPORTED_RETRY_DELAY);
                None
            }
            // The reader task's runtime has shut down.
            Err(_) => Some(Err(broken("stream task stopped"))),
        }
    }

    /// Stops using the stream for new calls if it may have carried a call sent at `sent`.
    pub(crate) fn retire(&self, sent: Instant) {
        locked(&self.stream).take_if(|stream| was_open_at(stream.opened, sent));
    }

    fn stream(&self) -> Arc<Stream> {
        let mut stream = locked(&self.stream);
        match &*stream {
            Some(open) if open.is_open() => open.clone(),
            _ => stream.insert(Stream::open(self)).clone(),
        }
    }

    /// Returns a stream with capacity for another blocking call. Closes surplus idle streams.
    fn blocking_stream(&self) -> Arc<Stream> {
        let mut streams = locked(&self.blocking);
        let mut available = None;
        streams.retain(|stream| {
            let waiting = stream.is_open().then(|| stream.calls.len());
            let has_capacity = waiting.is_some_and(|waiting| waiting < MAX_BLOCKING_CALLS);
            let is_needed = available.is_none() || waiting != Some(0);
            if has_capacity && available.is_none() {
                available = Some(stream.clone());
            }
            waiting.is_some() && is_needed
        });
        available.unwrap_or_else(|| {
            let stream = Stream::open(self);
            streams.push(stream.clone());
            stream
        })
    }
}

/// Whether the call can block on another holder.
fn waits(call: &Call) -> bool {
    let wait = match call {
        Call::Claim(claim) => claim.wait,
        Call::AcquireLock(acquire) => acquire.wait,
        _ => None,
    };
    wait.is_some_and(|wait| wait.seconds > 0 || wait.nanos > 0)
}

impl Stream {
    /// Opens a stream and spawns its reader on the current runtime.
    fn open(pipeline: &Pipeline) -> Arc<Self> {
        #[expect(
            clippy::disallowed_methods,
            reason = "bounded by the number of pending calls"
        )]
        let (requests, sent) = mpsc::unbounded_channel();
        let calls = Arc::new(Calls::default());
        let sent = UnboundedReceiverStream::new(sent).filter_map({
            let calls = calls.clone();
            move |sent| calls.take(sent)
        });
        let mut request = Request::new(sent);
        pipeline.metadata.apply(request.metadata_mut());
        let stub = CoordinationServiceClient::new(pipeline.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE);
        tokio::spawn(ResponseReader(calls.clone()).dispatch(stub, request));
        Arc::new(Self {
            requests,
            calls,
            opened: Instant::now(),
        })
    }

    fn is_open(&self) -> bool {
        !self.requests.is_closed() && !locked(&self.calls.0).is_closed
    }
}

impl Calls {
    /// Returns the receiver for the call's reply, or `None` if the stream is closed to new calls.
    fn register(&self, request: PipelineRequest) -> Option<oneshot::Receiver<Reply>> {
        let request = Box::new(request);
        let mut waiting = locked(&self.0);
        if waiting.is_closed {
            return None;
        }
        let (responder, reply) = oneshot::channel();
        let request_id = request.request_id;
        let unsent = Some(request);
        waiting
            .by_id
            .insert(request_id, PendingCall { responder, unsent });
        Some(reply)
    }

    fn len(&self) -> usize {
        locked(&self.0).by_id.len()
    }

    /// Returns the message to send, or `None` if the call was cancelled in the meantime.
    fn take(&self, sent: Outgoing) -> Option<PipelineRequest> {
        match sent {
            Outgoing::Call(request_id) => {
                let mut waiting = locked(&self.0);
                let request = waiting.by_id.get_mut(&request_id)?.unsent.take()?;
                Some(*request)
            }
            Outgoing::Cancel(request_id) => Some(PipelineRequest {
                request_id,
                call: Some(Call::Cancel(CancelCall {})),
                ..PipelineRequest::default()
            }),
        }
    }

    fn dispatch(&self, request_id: i64, outcome: Outcome) {
        let mut waiting = locked(&self.0);
        let reason = match &outcome {
            Outcome::Error(error) => error.reason.as_str(),
            _ => "",
        };
        // The call had no effect, and the client may have a newer credential by now.
        let is_credential_invalid = reason == CREDENTIAL_INVALID;
        if is_credential_invalid || reason == DRAINING {
            // Pending calls finish on this stream. New calls open a new one.
            waiting.is_closed = true;
        }
        // Cancelled calls have already been removed.
        if let Some(call) = waiting.by_id.remove(&request_id) {
            let _ = call.responder.send(match is_credential_invalid {
                true => Reply::RetryUnary,
                false => Reply::Outcome(outcome),
            });
        }
    }

    fn end(&self, reply: impl Fn() -> Reply) {
        let mut waiting = locked(&self.0);
        waiting.is_closed = true;
        for (_, call) in waiting.by_id.drain() {
            let _ = call.responder.send(reply());
        }
    }
}

/// Routes a stream's responses to their callers. Dropping it fails all pending calls.
struct ResponseReader(Arc<Calls>);

impl ResponseReader {
    async fn dispatch(
        self,
        mut stub: CoordinationServiceClient<Channel>,
        request: Request<impl Messages<Item = PipelineRequest> + Send + 'static>,
    ) {
        let mut responses = match stub.pipeline(request).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => {
                return match Failure::from(status.clone()).kind {
                    FailureKind::Unimplemented => self.0.end(|| Reply::Unsupported),
                    FailureKind::Quota | FailureKind::Unauthenticated => {
                        self.0.end(|| Reply::RetryUnary);
                    }
                    // The stream was not accepted, so each call fails as a unary RPC would have.
                    _ => self.0.end(|| Reply::Broken(status.clone())),
                };
            }
        };
        let mut got_response = false;
        let status = loop {
            match responses.message().await {
                Ok(Some(response)) => {
                    got_response = true;
                    let unknown = || Outcome::Error(unknown_outcome());
                    let outcome = response.result.unwrap_or_else(unknown);
                    self.0.dispatch(response.request_id, outcome);
                }
                Ok(None) => break broken("closed by the server"),
                Err(status) => break status,
            }
        };
        tracing::debug!(%status, "Pipeline stream ended");
        let failure = Failure::from(status.clone());
        let was_refused = !got_response && failure.nothing_happened();
        match failure.kind {
            FailureKind::Unavailable => self.0.end(|| Reply::Broken(status.clone())),
            FailureKind::Invalid => self.0.end(|| Reply::RetryUnary),
            // A server may send response headers before it rejects the stream.
            FailureKind::Unimplemented if was_refused => self.0.end(|| Reply::Unsupported),
            FailureKind::Quota | FailureKind::Unauthenticated if was_refused => {
                self.0.end(|| Reply::RetryUnary);
            }
            FailureKind::Forbidden if was_refused => self.0.end(|| Reply::Broken(status.clone())),
            // The outcome of the individual calls is unknown.
            _ => self.0.end(|| Reply::Broken(broken(status.message()))),
        }
    }
}

impl Drop for ResponseReader {
    fn drop(&mut self) {
        self.0.end(|| Reply::Broken(broken("stream task stopped")));
    }
}

/// Cancels a call on drop if it was sent and is still awaiting its response.
struct CancelGuard {
    stream: Arc<Stream>,
    request_id: i64,
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        let cancelled = locked(&self.stream.calls.0).by_id.remove(&self.request_id);
        if cancelled.is_some_and(|call| call.unsent.is_none()) {
            // If the stream has ended, the call has too.
            let _ = self.stream.requests.send(Outgoing::Cancel(self.request_id));
        }
    }
}

fn broken(why: &str) -> Status {
    Status::unavailable(format!("Pipeline stream failed: {why}"))
}

/// An unrecognized result, which must never be treated as a grant.
fn unknown_outcome() -> CallError {
    CallError {
        code: Code::Internal.into(),
        message: "unknown outcome in Pipeline response".to_owned(),
        reason: UNKNOWN_OUTCOME.to_owned(),
        ..CallError::default()
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("mutex poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn expired_credential_falls_back_to_unary() {
        let calls = Calls::default();
        let request = |request_id| PipelineRequest {
            request_id,
            ..PipelineRequest::default()
        };
        let reply = calls.register(request(1)).expect("it takes calls");
        let error = CallError {
            code: Code::Unauthenticated.into(),
            reason: CREDENTIAL_INVALID.to_owned(),
            ..CallError::default()
        };
        calls.dispatch(1, Outcome::Error(error));
        assert!(matches!(reply.await, Ok(Reply::RetryUnary)));
        assert!(calls.register(request(2)).is_none(), "it takes no more");
    }
}
