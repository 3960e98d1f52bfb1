//! A stub server with scripted responses, such as errors or those of a newer version. It records the requests.

use super::cases::{StubResponse, StubScript, StubStatus};
use super::values::parse_hex;
use crate::failed::{Context as _, Failed, Result};
use claimlock_client::json;
use claimlock_client::proto::CallError;
use prost::Message as _;
use prost::bytes::{Buf, BufMut, Bytes};
use prost::encoding::{bytes, int64};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Service, http};
use tonic::metadata::{KeyAndValueRef, MetadataMap};
use tonic::server::{Grpc, NamedService};
use tonic::transport::server::TcpConnectInfo;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

/// Stops on drop.
#[derive(Debug)]
pub struct Stub {
    address: SocketAddr,
    requests: Arc<Mutex<Requests>>,
    task: JoinHandle<()>,
}

/// The requests by RPC name.
type Requests = BTreeMap<String, Vec<Value>>;

impl Stub {
    pub async fn start(responses: &StubScript) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.context("cannot listen")?;
        let address = listener
            .local_addr()
            .context("cannot read the listen address")?;
        let requests = Arc::default();
        let mut prepared = BTreeMap::new();
        for (name, responses) in responses {
            let responses: Result<Vec<_>> = responses
                .iter()
                .map(|response| Prepared::new(name, response))
                .collect();
            prepared.insert(
                name.clone(),
                responses.map_err(|failed| failed.prefix(name))?,
            );
        }
        let handler = Handler {
            responses: Arc::new(prepared),
            requests: Arc::clone(&requests),
            peer: None,
        };
        let serving = tonic::transport::Server::builder()
            .add_service(handler)
            .serve_with_incoming(TcpListenerStream::new(listener));
        let task = tokio::spawn(async move {
            // It runs until it is aborted.
            let _ = serving.await;
        });
        Ok(Self {
            address,
            requests,
            task,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The requests for an RPC so far, each with its metadata.
    pub fn requests(&self, name: &str) -> Vec<Value> {
        locked(&self.requests)
            .get(name)
            .cloned()
            .unwrap_or_default()
    }
}

impl Drop for Stub {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn locked(requests: &Mutex<Requests>) -> MutexGuard<'_, Requests> {
    requests.lock().expect("mutex poisoned")
}

#[derive(Debug, Clone)]
enum Prepared {
    Message(Bytes),
    Status(Status),
    Silence,
    /// The outcome of every KeepAlive message, and its delay.
    Leases(Value, Duration),
}

impl Prepared {
    fn new(name: &str, response: &StubResponse) -> Result<Self> {
        let renewed = json!({"renewed": {"fencingToken": "1"}});
        Ok(match response {
            StubResponse::Response(value) => {
                let bytes = json::to_bytes(&format!("{name}Response"), value);
                Self::Message(bytes.context("response")?.into())
            }
            StubResponse::Bytes(digits) => Self::Message(parse_hex(digits)?.into()),
            StubResponse::Status(spec) => Self::Status(status(spec)?),
            StubResponse::Silence => Self::Silence,
            StubResponse::Renewed => Self::Leases(renewed, Duration::ZERO),
            StubResponse::RenewedAfter(ms) => Self::Leases(renewed, Duration::from_millis(*ms)),
            StubResponse::Lost(reason) => Self::Leases(
                json!({"lost": {"reason": reason, "detail": "stub"}}),
                Duration::ZERO,
            ),
        })
    }
}

fn status(spec: &StubStatus) -> Result<Status> {
    let code = match spec.code.as_str() {
        "CANCELLED" => Code::Cancelled,
        "UNKNOWN" => Code::Unknown,
        "INVALID_ARGUMENT" => Code::InvalidArgument,
        "DEADLINE_EXCEEDED" => Code::DeadlineExceeded,
        "NOT_FOUND" => Code::NotFound,
        "PERMISSION_DENIED" => Code::PermissionDenied,
        "RESOURCE_EXHAUSTED" => Code::ResourceExhausted,
        "ABORTED" => Code::Aborted,
        "UNIMPLEMENTED" => Code::Unimplemented,
        "INTERNAL" => Code::Internal,
        "UNAVAILABLE" => Code::Unavailable,
        "UNAUTHENTICATED" => Code::Unauthenticated,
        other => return Err(Failed::new(format!("unknown status code {other}"))),
    };
    let mut details = ErrorDetails::new();
    if let Some(reason) = &spec.reason {
        details.set_error_info(reason, "claimlock", spec.metadata.clone());
    }
    if let Some(after) = spec.retry_after_ms {
        details.set_retry_info(Some(Duration::from_millis(after)));
    }
    Ok(Status::with_error_details(code, &spec.message, details))
}

#[derive(Debug, Clone)]
struct Handler {
    responses: Arc<BTreeMap<String, Vec<Prepared>>>,
    requests: Arc<Mutex<Requests>>,
    /// Identifies the connection of the request being handled.
    peer: Option<SocketAddr>,
}

impl Handler {
    /// Records a request, and returns its response.
    fn record(&self, name: &str, metadata: &MetadataMap, request: Value) -> Prepared {
        let headers = metadata.iter().filter_map(|header| match header {
            KeyAndValueRef::Ascii(name, value) => {
                Some((name.to_string(), json!(value.to_str().ok()?)))
            }
            KeyAndValueRef::Binary(..) => None,
        });
        let mut requests = locked(&self.requests);
        let new_work = ["Claim", "AcquireLock"].map(|name| requests.get(name));
        let mut new_work = new_work.iter().copied().flatten().flatten();
        let entry = json!({
            "request": request,
            "metadata": headers.collect::<serde_json::Map<_, _>>(),
            "peer": self.peer,
            "behindNewWork": new_work.any(|earlier| earlier["peer"] == json!(self.peer)),
        });
        let requests = requests.entry(name.to_owned()).or_default();
        requests.push(entry);
        let responses = self.responses.get(name);
        let response =
            responses.and_then(|responses| responses.get(requests.len() - 1).or(responses.last()));
        response.cloned().unwrap_or_else(|| {
            Prepared::Status(Status::unimplemented(format!(
                "the stub has no response for {name}"
            )))
        })
    }

    async fn unary(
        self,
        name: String,
        request: Request<Bytes>,
    ) -> std::result::Result<Response<Bytes>, Status> {
        let message = json::from_bytes(&format!("{name}Request"), request.get_ref());
        let message = message.map_err(|error| Status::invalid_argument(error.to_string()))?;
        match self.record(&name, request.metadata(), message) {
            Prepared::Message(bytes) => Ok(Response::new(bytes)),
            Prepared::Status(status) => Err(status),
            Prepared::Silence | Prepared::Leases(..) => std::future::pending().await,
        }
    }

    async fn keep_alive(
        self,
        request: Request<Streaming<Bytes>>,
    ) -> std::result::Result<Response<ResponseStream>, Status> {
        // The stream is recorded as `KeepAlive`, and each message as `KeepAliveRequest`.
        let metadata = request.metadata().clone();
        let (outcome, delay) = match self.record("KeepAlive", &metadata, Value::Null) {
            Prepared::Leases(outcome, delay) => (outcome, delay),
            Prepared::Status(status) => return Err(status),
            Prepared::Message(_) | Prepared::Silence => {
                return Ok(Response::new(Box::pin(tokio_stream::pending())));
            }
        };
        let responses = request.into_inner().map(move |message| {
            let message = json::from_bytes("KeepAliveRequest", &message?);
            let message = message.map_err(|error| Status::invalid_argument(error.to_string()))?;
            let mut response = outcome.clone();
            response["requestId"] = message["requestId"].clone();
            response["leaseRef"] = message["leaseRef"].clone();
            if let (Some(renewed), Some(lease)) =
                (response.get_mut("renewed"), message.get("lease"))
            {
                renewed["leaseLeft"] = lease.clone();
            }
            self.record("KeepAliveRequest", &MetadataMap::new(), message);
            let response = json::to_bytes("KeepAliveResponse", &response);
            response
                .map(Bytes::from)
                .map_err(|error| Status::internal(error.to_string()))
        });
        let responses = responses.then(move |response| async move {
            tokio::time::sleep(delay).await;
            response
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

/// The RPCs of a Pipeline stream: the request's field, the RPC, and the number of the response's field.
const PIPELINED: [(&str, &str, u32); 7] = [
    ("claim", "Claim", 3),
    ("renewClaim", "RenewClaim", 4),
    ("complete", "Complete", 5),
    ("abandon", "Abandon", 6),
    ("acquireLock", "AcquireLock", 7),
    ("renewLock", "RenewLock", 8),
    ("releaseLock", "ReleaseLock", 9),
];
const ERROR_FIELD: u32 = 2;

impl Handler {
    /// Handles each call like a unary RPC.
    fn pipeline(self, request: Request<Streaming<Bytes>>) -> ResponseStream {
        let metadata = request.metadata().clone();
        Box::pin(request.into_inner().filter_map(move |message| {
            let response = message.and_then(|message| self.pipelined(&metadata, &message));
            response.transpose()
        }))
    }

    fn pipelined(
        &self,
        metadata: &MetadataMap,
        message: &Bytes,
    ) -> std::result::Result<Option<Bytes>, Status> {
        let message = json::from_bytes("PipelineRequest", message);
        let message = message.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let call = PIPELINED
            .iter()
            .find(|(field, ..)| message.get(field).is_some());
        let Some((field, name, response_field)) = call else {
            return Ok(None);
        };
        let mut metadata = metadata.clone();
        if let Some(timeout) = message["timeout"].as_str().and_then(|t| t.parse().ok()) {
            metadata.insert("grpc-timeout", timeout);
        }
        let (response_field, response) = match self.record(name, &metadata, message[field].clone())
        {
            Prepared::Message(bytes) => (*response_field, bytes),
            Prepared::Status(status) => (ERROR_FIELD, call_error(&status)),
            Prepared::Silence | Prepared::Leases(..) => return Ok(None),
        };
        let request_id = message["requestId"].as_str().and_then(|id| id.parse().ok());
        let mut encoded = Vec::new();
        int64::encode(1, &request_id.unwrap_or_default(), &mut encoded);
        bytes::encode(response_field, &response, &mut encoded);
        Ok(Some(encoded.into()))
    }
}

fn call_error(status: &Status) -> Bytes {
    let details = status.get_error_details();
    let reason = details.error_info().map(|info| info.reason.clone());
    let after = details.retry_info().and_then(|retry| retry.retry_delay);
    let error = CallError {
        invalid_fields: None,
        code: status.code().into(),
        message: status.message().to_owned(),
        reason: reason.unwrap_or_default(),
        retry_after: after.map(claimlock_client::wire),
        not_executed: details
            .error_info()
            .and_then(|info| info.metadata.get("not_executed")?.parse().ok()),
    };
    error.encode_to_vec().into()
}

type ResponseStream = Pin<Box<dyn Stream<Item = std::result::Result<Bytes, Status>> + Send>>;

impl NamedService for Handler {
    const NAME: &'static str = "claimlock.v1.CoordinationService";
}

impl Service<http::Request<Body>> for Handler {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future =
        Pin<Box<dyn Future<Output = std::result::Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let name = request.uri().path().rsplit('/').next().unwrap_or_default();
        let (name, mut handler) = (name.to_owned(), self.clone());
        handler.peer = request
            .extensions()
            .get()
            .and_then(TcpConnectInfo::remote_addr);
        Box::pin(async move {
            let mut grpc = Grpc::new(Raw);
            Ok(match name.as_str() {
                "KeepAlive" | "Pipeline" => grpc.streaming(Streamed(handler, name), request).await,
                _ => grpc.unary(Unary(handler, name), request).await,
            })
        })
    }
}

struct Unary(Handler, String);

impl tonic::server::UnaryService<Bytes> for Unary {
    type Response = Bytes;
    type Future =
        Pin<Box<dyn Future<Output = std::result::Result<Response<Bytes>, Status>> + Send>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        Box::pin(self.0.clone().unary(self.1.clone(), request))
    }
}

struct Streamed(Handler, String);

impl tonic::server::StreamingService<Bytes> for Streamed {
    type Response = Bytes;
    type ResponseStream = ResponseStream;
    type Future =
        Pin<Box<dyn Future<Output = std::result::Result<Response<ResponseStream>, Status>> + Send>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let handler = self.0.clone();
        if self.1 == "Pipeline" {
            return Box::pin(std::future::ready(Ok(Response::new(
                handler.pipeline(request),
            ))));
        }
        Box::pin(handler.keep_alive(request))
    }
}

/// Passes messages as bytes, so that a response can have fields that this version does not know.
#[derive(Debug, Clone, Copy, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> std::result::Result<(), Status> {
        to.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> std::result::Result<Option<Bytes>, Status> {
        let all = from.remaining();
        Ok(Some(from.copy_to_bytes(all)))
    }
}
