//! A Pipeline client with any number of calls in flight.

use super::credentials::with_bearer;
use super::requests::proto_duration;
use super::service::Coordination;
use super::{BOUND, Outcome};
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as CallResult;
use claimlock_client::proto::*;
use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

/// A request that can be sent on a Pipeline.
pub trait Pipelined: Clone + Send + 'static {
    type Response: Into<Outcome>;

    fn into_call(self) -> Call;
    fn response(result: CallResult) -> Self::Response;
}

macro_rules! calls {
    ($($request:ident: $method:ident, $variant:ident => $response:ident;)*) => {
        $(impl Pipelined for $request {
            type Response = $response;

            fn into_call(self) -> Call {
                Call::$variant(self)
            }

            fn response(result: CallResult) -> $response {
                match result {
                    CallResult::$variant(response) => response,
                    other => panic!("expected {}, got {other:?}", stringify!($response)),
                }
            }
        })*

        /// Makes a Pipeline call as a unary RPC.
        pub async fn unary(mut client: Coordination, call: Call) -> Result<CallResult, Status> {
            Ok(match call {
                $(Call::$variant(request) => CallResult::$variant(client.$method(request).await?.into_inner()),)*
                Call::Cancel(_) => panic!("Cancel is not an RPC"),
            })
        }
    };
}

calls! {
    ClaimRequest: claim, Claim => ClaimResponse;
    RenewClaimRequest: renew_claim, RenewClaim => RenewClaimResponse;
    CompleteRequest: complete, Complete => CompleteResponse;
    AbandonRequest: abandon, Abandon => AbandonResponse;
    AcquireLockRequest: acquire_lock, AcquireLock => AcquireLockResponse;
    RenewLockRequest: renew_lock, RenewLock => RenewLockResponse;
    ReleaseLockRequest: release_lock, ReleaseLock => ReleaseLockResponse;
}

pub fn pipeline_request(request_id: i64, call: Call) -> PipelineRequest {
    PipelineRequest {
        request_id,
        call: Some(call),
        ..PipelineRequest::default()
    }
}

/// Pending calls by request ID. If an ID is in use twice, the later call gets the first response.
type Pending = Arc<Mutex<HashMap<i64, Vec<oneshot::Sender<CallResult>>>>>;

/// An open stream. A response that matches no pending call fails the test.
#[derive(Debug)]
pub struct Pipeline {
    requests: mpsc::UnboundedSender<PipelineRequest>,
    pending: Pending,
    last_id: AtomicI64,
    reader: JoinHandle<Result<(), Status>>,
}

/// A call in flight.
#[derive(Debug)]
pub struct Sent<C> {
    pub request_id: i64,
    result: oneshot::Receiver<CallResult>,
    call: PhantomData<C>,
}

impl Pipeline {
    pub async fn open(client: &Coordination) -> Self {
        Self::open_with(client, None).await.unwrap()
    }

    pub async fn open_with(client: &Coordination, token: Option<&str>) -> Result<Self, Status> {
        #[expect(clippy::disallowed_methods, reason = "the test bounds the queue")]
        let (requests, receiver) = mpsc::unbounded_channel();
        let request = with_bearer(token, UnboundedReceiverStream::new(receiver));
        let responses = client.clone().pipeline(request).await?.into_inner();
        let pending = Pending::default();
        Ok(Self {
            requests,
            reader: tokio::spawn(dispatch(responses, pending.clone())),
            pending,
            last_id: AtomicI64::new(0),
        })
    }

    pub fn send<C: Pipelined>(&self, call: C) -> Sent<C> {
        self.send_within(call, None)
    }

    pub fn send_within<C: Pipelined>(&self, call: C, timeout: Option<Duration>) -> Sent<C> {
        let request_id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut request = pipeline_request(request_id, call.into_call());
        request.timeout = timeout.and_then(proto_duration);
        Sent {
            request_id,
            result: self.enqueue(request),
            call: PhantomData,
        }
    }

    fn enqueue(&self, request: PipelineRequest) -> oneshot::Receiver<CallResult> {
        let (sender, result) = oneshot::channel();
        let mut pending = self.pending.lock().unwrap();
        pending.entry(request.request_id).or_default().push(sender);
        // If the stream has ended, waiting for the result fails.
        let _ = self.requests.send(request);
        result
    }

    /// Makes a call that must not fail.
    pub async fn call(&self, call: impl Pipelined) -> Outcome {
        self.try_call(call).await.unwrap()
    }

    pub async fn try_call(&self, call: impl Pipelined) -> Result<Outcome, Status> {
        self.send(call).result().await
    }

    pub async fn call_raw(&self, request: PipelineRequest) -> Result<CallResult, Status> {
        receive(self.enqueue(request)).await
    }

    pub fn cancel(&self, request_id: i64) {
        let cancel = pipeline_request(request_id, Call::Cancel(CancelCall {}));
        self.requests.send(cancel).unwrap();
    }

    /// Half-closes the stream, and returns its final status.
    pub async fn finish(self) -> Result<(), Status> {
        drop(self.requests);
        timeout(BOUND, self.reader).await.unwrap().unwrap()
    }

    /// Waits for the server to end the stream.
    pub async fn closed(self) -> Result<(), Status> {
        timeout(BOUND, self.reader).await.unwrap().unwrap()
    }

    /// Cancels the stream.
    pub fn abort(self) {
        self.reader.abort();
    }
}

async fn dispatch(mut stream: Streaming<PipelineResponse>, pending: Pending) -> Result<(), Status> {
    loop {
        let next = stream.message().await;
        let mut pending = pending.lock().unwrap();
        let Ok(Some(response)) = next else {
            pending.clear();
            return next.map(drop);
        };
        let caller = pending.get_mut(&response.request_id).and_then(Vec::pop);
        let caller = caller.unwrap_or_else(|| panic!("unsolicited {response:?}"));
        let _ = caller.send(response.result.unwrap());
    }
}

async fn receive(result: oneshot::Receiver<CallResult>) -> Result<CallResult, Status> {
    let result = timeout(BOUND, result).await.unwrap();
    match result.expect("the stream ended without a response") {
        CallResult::Error(error) => Err(as_status(error)),
        result => Ok(result),
    }
}

impl<C: Pipelined> Sent<C> {
    pub async fn result(self) -> Result<Outcome, Status> {
        Ok(C::response(receive(self.result).await?).into())
    }

    pub async fn outcome(self) -> Outcome {
        self.result().await.unwrap()
    }

    pub fn is_pending(&self) -> bool {
        self.result.is_empty()
    }
}

/// The status of the equivalent unary RPC.
pub fn as_status(error: CallError) -> Status {
    let mut details = ErrorDetails::with_error_info(error.reason, "claimlock", []);
    if let Some(delay) = error.retry_after {
        details.set_retry_info(Some(delay.try_into().unwrap()));
    }
    for invalid in error.invalid_fields.into_iter().flat_map(|it| it.fields) {
        details.add_bad_request_violation(invalid.field, invalid.description);
    }
    Status::with_error_details(Code::from_i32(error.code), error.message, details)
}
