//! Calls over Pipeline streams for a client and all its clones, where its settings ask for that.
//!
//! All calls that are answered at once share one. Those that may wait have others, on which they can fill all the room that there is
//! without being in the way of what they wait for. Each stream is opened by the first call for it, and by the next one after it broke
//! or began to drain. Whatever waits for an answer on one that breaks fails as a call does whose connection broke, and is tried
//! again like that.

use crate::client::Shared;
use crate::failure::{CREDENTIAL_INVALID, Failure, FailureKind};
use crate::proto::coordination_service_client::CoordinationServiceClient;
use crate::proto::pipeline_request::Call;
use crate::proto::pipeline_response::Result as Outcome;
use crate::proto::{CallError, CancelCall, PipelineRequest};
use crate::time;
use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_stream::{Stream as Messages, StreamExt as _};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Where the service has no such streams, being older than this client say, it is asked for one again after this.
const ASKED_FOR_AGAIN_AFTER: Duration = Duration::from_secs(60);
/// Calls that wait on one stream, at most: fewer than a service reads before it has answered some.
const MOST_WAITING: usize = 9_000;
/// The reason of a call's error where the service is about to end.
const DRAINING: &str = "DRAINING";

/// The way over a client's streams.
#[derive(Default)]
pub(crate) struct Pipeline {
    stream: Mutex<Option<Arc<Stream>>>,
    of_those_that_wait: Mutex<Vec<Arc<Stream>>>,
    last_request_id: AtomicI64,
    /// Until then all calls go by themselves.
    alone_until: Mutex<Option<Instant>>,
}

/// What a call is told.
enum Told {
    Outcome(Outcome),
    /// The stream ended, and so it is for all that were on it.
    Broken(Status),
    /// It is to go by itself: something on the stream could not be read, and nobody knows which call that was; or the stream was
    /// refused, or its credential is good no longer, neither of which says anything of this call.
    Alone,
    /// The service has no such streams.
    Unknown,
}

struct Stream {
    /// Those of calls, by their request_id, and those of calls that are cancelled.
    requests: mpsc::UnboundedSender<ToSend>,
    calls: Arc<Calls>,
}

enum ToSend {
    Call(i64),
    Cancel(i64),
}

/// Those that wait for an answer on a stream.
#[derive(Default)]
struct Calls(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    by_id: HashMap<i64, OfCall>,
    takes_no_more: bool,
}

struct OfCall {
    tell: oneshot::Sender<Told>,
    /// Until the stream takes it. It is gone with a caller who gives up before.
    unsent: Option<Box<PipelineRequest>>,
}

impl Pipeline {
    /// What comes of a call over the stream. Nothing where it is to go by itself.
    pub(crate) async fn ask(
        &self,
        shared: &Shared,
        timeout: Duration,
        call: Call,
    ) -> Option<Result<Outcome, Status>> {
        if locked(&self.alone_until).is_some_and(|until| Instant::now() < until) {
            return None;
        }
        let request_id = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let stream = match waits(&call) {
            true => self.stream_to_wait_on(shared),
            false => self.stream(shared),
        };
        let request = PipelineRequest {
            request_id,
            timeout: Some(time::to_wire(timeout)),
            call: Some(call),
        };
        // One that ended just now takes none. The next may do so as well, where the runtime is about to end.
        let Some(told) = stream.calls.enter(request) else {
            return Some(Err(broken("it is gone")));
        };
        let asked = Asked { stream, request_id };
        // Where the stream is over, its end is told.
        let _ = asked.stream.requests.send(ToSend::Call(request_id));
        match told.await {
            Ok(Told::Outcome(outcome)) => Some(Ok(outcome)),
            Ok(Told::Broken(status)) => Some(Err(status)),
            Ok(Told::Alone) => None,
            Ok(Told::Unknown) => {
                *locked(&self.alone_until) = Some(Instant::now() + ASKED_FOR_AGAIN_AFTER);
                None
            }
            // Its task went with the runtime that it was on.
            Err(_) => Some(Err(broken("it is gone"))),
        }
    }

    fn stream(&self, shared: &Shared) -> Arc<Stream> {
        let mut stream = locked(&self.stream);
        match &*stream {
            Some(open) if open.takes_more() => open.clone(),
            _ => stream.insert(Stream::open(shared)).clone(),
        }
    }

    /// One with room for another call that waits. Those that are not needed any more are closed.
    fn stream_to_wait_on(&self, shared: &Shared) -> Arc<Stream> {
        let mut streams = locked(&self.of_those_that_wait);
        let mut with_room = None;
        streams.retain(|stream| {
            let waiting = stream.takes_more().then(|| stream.calls.len());
            let has_room = waiting.is_some_and(|waiting| waiting < MOST_WAITING);
            let is_needed = with_room.is_none() || waiting != Some(0);
            if has_room && with_room.is_none() {
                with_room = Some(stream.clone());
            }
            waiting.is_some() && is_needed
        });
        with_room.unwrap_or_else(|| {
            let stream = Stream::open(shared);
            streams.push(stream.clone());
            stream
        })
    }
}

/// Whether a call may be answered late, because of others.
fn waits(call: &Call) -> bool {
    let wait = match call {
        Call::Claim(claim) => claim.wait,
        Call::AcquireLock(acquire) => acquire.wait,
        _ => None,
    };
    wait.is_some_and(|wait| wait.seconds > 0 || wait.nanos > 0)
}

impl Stream {
    /// Opens one, on the runtime of whoever calls.
    fn open(shared: &Shared) -> Arc<Self> {
        #[expect(
            clippy::disallowed_methods,
            reason = "there are no more in it than callers who wait"
        )]
        let (requests, sent) = mpsc::unbounded_channel();
        let calls = Arc::new(Calls::default());
        let sent = UnboundedReceiverStream::new(sent).filter_map({
            let calls = calls.clone();
            move |sent| calls.take(sent)
        });
        let mut request = Request::new(sent);
        shared.who_asks.tell(request.metadata_mut());
        let stub = CoordinationServiceClient::new(shared.channel())
            .max_decoding_message_size(crate::call::MAX_MESSAGE)
            .max_encoding_message_size(crate::call::MAX_MESSAGE);
        tokio::spawn(Hearing(calls.clone()).hear(stub, request));
        Arc::new(Self { requests, calls })
    }

    fn takes_more(&self) -> bool {
        !self.requests.is_closed() && !locked(&self.calls.0).takes_no_more
    }
}

impl Calls {
    /// Where its answer will be told; nothing where the stream takes no more calls.
    fn enter(&self, request: PipelineRequest) -> Option<oneshot::Receiver<Told>> {
        let request = Box::new(request);
        let mut waiting = locked(&self.0);
        if waiting.takes_no_more {
            return None;
        }
        let (tell, told) = oneshot::channel();
        let request_id = request.request_id;
        let unsent = Some(request);
        waiting.by_id.insert(request_id, OfCall { tell, unsent });
        Some(told)
    }

    fn len(&self) -> usize {
        locked(&self.0).by_id.len()
    }

    /// What is to be sent now; nothing for a call whose caller gave up meanwhile.
    fn take(&self, sent: ToSend) -> Option<PipelineRequest> {
        match sent {
            ToSend::Call(request_id) => {
                let mut waiting = locked(&self.0);
                let request = waiting.by_id.get_mut(&request_id)?.unsent.take()?;
                Some(*request)
            }
            ToSend::Cancel(request_id) => Some(PipelineRequest {
                request_id,
                timeout: None,
                call: Some(Call::Cancel(CancelCall {})),
            }),
        }
    }

    fn hear(&self, request_id: i64, outcome: Outcome) {
        let mut waiting = locked(&self.0);
        let reason = match &outcome {
            Outcome::Error(error) => error.reason.as_str(),
            _ => "",
        };
        // The client may have another credential by now, and nothing was done for this one.
        let is_of_credential = reason == CREDENTIAL_INVALID;
        if is_of_credential || reason == DRAINING {
            // The others on it finish; whoever comes from now on finds a new one, perhaps with a new credential.
            waiting.takes_no_more = true;
        }
        // Whoever cancelled does not wait any more.
        if let Some(call) = waiting.by_id.remove(&request_id) {
            let _ = call.tell.send(match is_of_credential {
                true => Told::Alone,
                false => Told::Outcome(outcome),
            });
        }
    }

    fn end(&self, told: impl Fn() -> Told) {
        let mut waiting = locked(&self.0);
        waiting.takes_no_more = true;
        for (_, call) in waiting.by_id.drain() {
            let _ = call.tell.send(told());
        }
    }
}

/// Whoever hears what is told on a stream. With the value all that wait on it are told that it is over.
struct Hearing(Arc<Calls>);

impl Hearing {
    async fn hear(
        self,
        mut stub: CoordinationServiceClient<Channel>,
        request: Request<impl Messages<Item = PipelineRequest> + Send + 'static>,
    ) {
        let mut answers = match stub.pipeline(request).await {
            Ok(answers) => answers.into_inner(),
            Err(status) => {
                return match Failure::from(status.clone()).kind {
                    FailureKind::Unimplemented => self.0.end(|| Told::Unknown),
                    FailureKind::Quota | FailureKind::Unauthenticated => {
                        self.0.end(|| Told::Alone);
                    }
                    // Nothing was taken: each call fails as it would have by itself.
                    _ => self.0.end(|| Told::Broken(status.clone())),
                };
            }
        };
        let mut is_heard = false;
        let status = loop {
            match answers.message().await {
                Ok(Some(answer)) => {
                    is_heard = true;
                    let unknown = || Outcome::Error(unknown_outcome());
                    let outcome = answer.result.unwrap_or_else(unknown);
                    self.0.hear(answer.request_id, outcome);
                }
                Ok(None) => break broken("the service closed it"),
                Err(status) => break status,
            }
        };
        tracing::debug!(%status, "a stream that carried calls is over");
        let failure = Failure::from(status.clone());
        let was_refused = !is_heard && failure.nothing_happened();
        match failure.kind {
            FailureKind::Unavailable => self.0.end(|| Told::Broken(status.clone())),
            FailureKind::Invalid => self.0.end(|| Told::Alone),
            // A service may send its headers before it says so.
            FailureKind::Unimplemented if was_refused => self.0.end(|| Told::Unknown),
            FailureKind::Quota | FailureKind::Unauthenticated if was_refused => {
                self.0.end(|| Told::Alone);
            }
            FailureKind::Forbidden if was_refused => self.0.end(|| Told::Broken(status.clone())),
            // It says nothing of what became of any one call.
            _ => self.0.end(|| Told::Broken(broken(status.message()))),
        }
    }
}

impl Drop for Hearing {
    fn drop(&mut self) {
        self.0.end(|| Told::Broken(broken("it is gone")));
    }
}

/// A call that waits for its answer. Dropped before that, it is cancelled, if it was sent.
struct Asked {
    stream: Arc<Stream>,
    request_id: i64,
}

impl Drop for Asked {
    fn drop(&mut self) {
        let given_up = locked(&self.stream.calls.0).by_id.remove(&self.request_id);
        if given_up.is_some_and(|call| call.unsent.is_none()) {
            // Where the stream is over, so is the call.
            let _ = self.stream.requests.send(ToSend::Cancel(self.request_id));
        }
    }
}

fn broken(why: &str) -> Status {
    Status::unavailable(format!("the stream that carries calls broke: {why}"))
}

/// An answer that this client does not understand, which is never a grant.
fn unknown_outcome() -> CallError {
    CallError {
        code: Code::Internal.into(),
        message: "the service answered with what this client does not know".to_owned(),
        ..CallError::default()
    }
}

fn locked<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().expect("nothing panics while it holds it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_call_goes_by_itself_where_the_credential_of_its_stream_is_good_no_longer() {
        let calls = Calls::default();
        let request = |request_id| PipelineRequest {
            request_id,
            ..PipelineRequest::default()
        };
        let told = calls.enter(request(1)).expect("it takes calls");
        let error = CallError {
            code: Code::Unauthenticated.into(),
            reason: CREDENTIAL_INVALID.to_owned(),
            ..CallError::default()
        };
        calls.hear(1, Outcome::Error(error));
        assert!(matches!(told.await, Ok(Told::Alone)));
        assert!(calls.enter(request(2)).is_none(), "it takes no more");
    }
}
