//! A service that answers what ours does not: the next version's, or one that refuses. It says what it was asked, and how.

use super::cases::{Answer, StandIn as Answers, Status as Refusal};
use super::values::bytes_of_digits;
use crate::failed::{Doing as _, Failed, Result};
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
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

/// A running stand-in, gone with the value.
#[derive(Debug)]
pub struct StandIn {
    address: SocketAddr,
    asked: Arc<Mutex<Asked>>,
    task: JoinHandle<()>,
}

/// What it was asked, by the calls' names.
type Asked = BTreeMap<String, Vec<Value>>;

impl StandIn {
    /// Starts one on a free port.
    ///
    /// # Errors
    ///
    /// Where no port is free, or an answer is not well formed.
    pub async fn start(answers: &Answers) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.doing("no port is free")?;
        let address = listener.local_addr().doing("a port has no address")?;
        let asked = Arc::default();
        let mut prepared = BTreeMap::new();
        for (name, answers) in answers {
            let answers: Result<Vec<_>> = answers
                .iter()
                .map(|answer| Prepared::of(name, answer))
                .collect();
            prepared.insert(name.clone(), answers.map_err(|failed| failed.of(name))?);
        }
        let desk = Desk {
            answers: Arc::new(prepared),
            asked: Arc::clone(&asked),
        };
        let serving = tonic::transport::Server::builder()
            .add_service(desk)
            .serve_with_incoming(TcpListenerStream::new(listener));
        let task = tokio::spawn(async move {
            // It ends with the value alone.
            let _ = serving.await;
        });
        Ok(Self {
            address,
            asked,
            task,
        })
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// What it was asked by calls of this name so far: each with its request, its metadata and, on a stream, the stream's
    /// number.
    #[must_use]
    pub fn asked(&self, name: &str) -> Vec<Value> {
        locked(&self.asked).get(name).cloned().unwrap_or_default()
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn locked(asked: &Mutex<Asked>) -> MutexGuard<'_, Asked> {
    asked.lock().expect("nothing panics while it holds it")
}

/// An answer that can be given.
#[derive(Debug, Clone)]
enum Prepared {
    Message(Bytes),
    Status(Status),
    Silence,
    Leases(Value),
}

impl Prepared {
    fn of(name: &str, answer: &Answer) -> Result<Self> {
        Ok(match answer {
            Answer::Response(value) => {
                let bytes = json::to_bytes(&format!("{name}Response"), value);
                Self::Message(bytes.doing("response")?.into())
            }
            Answer::Bytes(digits) => Self::Message(bytes_of_digits(digits)?.into()),
            Answer::Status(refusal) => Self::Status(status(refusal)?),
            Answer::Silence => Self::Silence,
            Answer::Renewed => Self::Leases(json!({"renewed": {"fencingToken": "1"}})),
            Answer::Lost(reason) => {
                Self::Leases(json!({"lost": {"reason": reason, "detail": "by a stand-in"}}))
            }
        })
    }
}

fn status(refusal: &Refusal) -> Result<Status> {
    let code = match refusal.code.as_str() {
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
        other => return Err(Failed::new(format!("there is no code {other}"))),
    };
    let mut details = ErrorDetails::new();
    if let Some(reason) = &refusal.reason {
        details.set_error_info(reason, "claimlock", []);
    }
    if let Some(after) = refusal.retry_after_ms {
        details.set_retry_info(Some(Duration::from_millis(after)));
    }
    Ok(Status::with_error_details(code, &refusal.message, details))
}

/// Where calls come in.
#[derive(Debug, Clone)]
struct Desk {
    answers: Arc<BTreeMap<String, Vec<Prepared>>>,
    asked: Arc<Mutex<Asked>>,
}

impl Desk {
    /// Takes a note of what was asked, and finds the answer.
    fn asked(&self, name: &str, metadata: &MetadataMap, request: Value) -> Prepared {
        let headers = metadata.iter().filter_map(|header| match header {
            KeyAndValueRef::Ascii(name, value) => {
                Some((name.to_string(), json!(value.to_str().ok()?)))
            }
            KeyAndValueRef::Binary(..) => None,
        });
        let note =
            json!({"request": request, "metadata": headers.collect::<serde_json::Map<_, _>>()});
        let mut asked = locked(&self.asked);
        let asked = asked.entry(name.to_owned()).or_default();
        asked.push(note);
        let answers = self.answers.get(name);
        let answer = answers.and_then(|answers| answers.get(asked.len() - 1).or(answers.last()));
        answer.cloned().unwrap_or_else(|| {
            Prepared::Status(Status::unimplemented(format!(
                "no answer to {name} is known"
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
        match self.asked(&name, request.metadata(), message) {
            Prepared::Message(bytes) => Ok(Response::new(bytes)),
            Prepared::Status(status) => Err(status),
            Prepared::Silence | Prepared::Leases(_) => std::future::pending().await,
        }
    }

    async fn keep_alive(
        self,
        request: Request<Streaming<Bytes>>,
    ) -> std::result::Result<Response<Told>, Status> {
        // The stream itself is noted as `KeepAlive`, each message on it as `KeepAliveRequest`.
        let metadata = request.metadata().clone();
        let outcome = match self.asked("KeepAlive", &metadata, Value::Null) {
            Prepared::Leases(outcome) => outcome,
            Prepared::Status(status) => return Err(status),
            Prepared::Message(_) | Prepared::Silence => {
                return Ok(Response::new(Box::pin(tokio_stream::pending())));
            }
        };
        let answers = request.into_inner().map(move |message| {
            let message = json::from_bytes("KeepAliveRequest", &message?);
            let message = message.map_err(|error| Status::invalid_argument(error.to_string()))?;
            let mut answer = outcome.clone();
            answer["requestId"] = message["requestId"].clone();
            answer["leaseRef"] = message["leaseRef"].clone();
            if let (Some(renewed), Some(lease)) = (answer.get_mut("renewed"), message.get("lease"))
            {
                renewed["leaseLeft"] = lease.clone();
            }
            self.asked("KeepAliveRequest", &MetadataMap::new(), message);
            let answer = json::to_bytes("KeepAliveResponse", &answer);
            answer
                .map(Bytes::from)
                .map_err(|error| Status::internal(error.to_string()))
        });
        Ok(Response::new(Box::pin(answers)))
    }
}

/// The calls that a Pipeline stream carries: as their messages are named on it, by themselves, and the answer's field.
const CARRIED: [(&str, &str, u32); 7] = [
    ("claim", "Claim", 3),
    ("renewClaim", "RenewClaim", 4),
    ("complete", "Complete", 5),
    ("abandon", "Abandon", 6),
    ("acquireLock", "AcquireLock", 7),
    ("renewLock", "RenewLock", 8),
    ("releaseLock", "ReleaseLock", 9),
];
const ERROR_FIELD: u32 = 2;

impl Desk {
    /// Each call is noted and answered as if it had come by itself.
    fn pipeline(self, request: Request<Streaming<Bytes>>) -> Told {
        let metadata = request.metadata().clone();
        Box::pin(request.into_inner().filter_map(move |message| {
            let answer = message.and_then(|message| self.carried(&metadata, &message));
            answer.transpose()
        }))
    }

    /// The answer to a call on a stream, if it gets any.
    fn carried(
        &self,
        metadata: &MetadataMap,
        message: &Bytes,
    ) -> std::result::Result<Option<Bytes>, Status> {
        let message = json::from_bytes("PipelineRequest", message);
        let message = message.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let call = CARRIED
            .iter()
            .find(|(field, ..)| message.get(field).is_some());
        let Some((field, name, answer_field)) = call else {
            return Ok(None);
        };
        let mut metadata = metadata.clone();
        if let Some(timeout) = message["timeout"].as_str().and_then(|t| t.parse().ok()) {
            metadata.insert("grpc-timeout", timeout);
        }
        let (answer_field, answer) = match self.asked(name, &metadata, message[field].clone()) {
            Prepared::Message(bytes) => (*answer_field, bytes),
            Prepared::Status(status) => (ERROR_FIELD, call_error(&status)),
            Prepared::Silence | Prepared::Leases(_) => return Ok(None),
        };
        let request_id = message["requestId"].as_str().and_then(|id| id.parse().ok());
        let mut told = Vec::new();
        int64::encode(1, &request_id.unwrap_or_default(), &mut told);
        bytes::encode(answer_field, &answer, &mut told);
        Ok(Some(told.into()))
    }
}

fn call_error(status: &Status) -> Bytes {
    let details = status.get_error_details();
    let reason = details.error_info().map(|info| info.reason.clone());
    let after = details.retry_info().and_then(|retry| retry.retry_delay);
    let error = CallError {
        code: status.code().into(),
        message: status.message().to_owned(),
        reason: reason.unwrap_or_default(),
        retry_after: after.map(claimlock_client::wire),
    };
    error.encode_to_vec().into()
}

/// What a stream answers.
type Told = Pin<Box<dyn Stream<Item = std::result::Result<Bytes, Status>> + Send>>;

impl NamedService for Desk {
    const NAME: &'static str = "claimlock.v1.CoordinationService";
}

impl Service<http::Request<Body>> for Desk {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future =
        Pin<Box<dyn Future<Output = std::result::Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let name = request.uri().path().rsplit('/').next().unwrap_or_default();
        let (name, desk) = (name.to_owned(), self.clone());
        Box::pin(async move {
            let mut grpc = Grpc::new(Raw);
            Ok(match name.as_str() {
                "KeepAlive" | "Pipeline" => grpc.streaming(OfStream(desk, name), request).await,
                _ => grpc.unary(OfCall(desk, name), request).await,
            })
        })
    }
}

struct OfCall(Desk, String);

impl tonic::server::UnaryService<Bytes> for OfCall {
    type Response = Bytes;
    type Future =
        Pin<Box<dyn Future<Output = std::result::Result<Response<Bytes>, Status>> + Send>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        Box::pin(self.0.clone().unary(self.1.clone(), request))
    }
}

struct OfStream(Desk, String);

impl tonic::server::StreamingService<Bytes> for OfStream {
    type Response = Bytes;
    type ResponseStream = Told;
    type Future = Pin<Box<dyn Future<Output = std::result::Result<Response<Told>, Status>> + Send>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let desk = self.0.clone();
        if self.1 == "Pipeline" {
            return Box::pin(std::future::ready(Ok(Response::new(
                desk.pipeline(request),
            ))));
        }
        Box::pin(desk.keep_alive(request))
    }
}

/// Messages as the bytes that they are, so that one can be answered that this version does not know.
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
