//! Sees each call to its end, and records how it was answered.

use super::authentication::Door;
use super::log_rate_limit::{Line, Sparing};
use crate::access::Caller;
use crate::metrics::{CallMetrics, Code, MethodMetrics, MethodName, Metrics};
use crate::trace::{Arrival, Call, REFUSALS};
use http::{HeaderMap, Request};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;
use tonic::Code as GrpcCode;

/// Knows every method that is served.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Observer {
    calls: CallMetrics,
    strangers: Arc<Strangers>,
}

/// What is said in the log of those who have shown nothing.
#[derive(Debug, Default)]
pub(in crate::rpc) struct Strangers {
    calls: Sparing,
    /// Those with whom no TLS came about.
    pub(in crate::rpc) handshakes: Sparing,
}

impl Observer {
    /// Of the services that these descriptors describe.
    pub(in crate::rpc) fn new(metrics: &Metrics, descriptors: &[&[u8]]) -> Self {
        Self {
            calls: metrics.calls(descriptors.iter().flat_map(|set| methods(set))),
            strangers: Arc::default(),
        }
    }

    pub(in crate::rpc) fn strangers(&self) -> &Strangers {
        &self.strangers
    }

    /// A call begins that came from this address, and of whom if that is known.
    pub(in crate::rpc) fn begin<B>(
        &self,
        request: &Request<B>,
        peer: Option<SocketAddr>,
        caller: Option<&Caller>,
    ) -> Observed {
        let path = request.uri().path();
        let method = self.calls.at(path).clone();
        let is_known = caller.is_some_and(|caller| caller.is_good().is_ok());
        let is_strangers = !is_known || Door::at(path) == Door::Open;
        let header = |name: &str| request.headers().get(name)?.to_str().ok();
        let authority = request.uri().authority();
        let call = Call::begin(Arrival {
            method: method.name(),
            traceparent: header("traceparent"),
            tracestate: header("tracestate"),
            server: authority.map(|server| (server.host(), server.port_u16())),
            peer,
            credential: caller.and_then(Caller::credential),
        });
        Observed {
            method,
            started: Instant::now(),
            call,
            strangers: is_strangers.then(|| self.strangers.clone()),
            is_answered: false,
        }
    }
}

fn methods(descriptor_set: &[u8]) -> Vec<MethodName> {
    let set = FileDescriptorSet::decode(descriptor_set)
        .expect("the build script made it, or that of a library did");
    let mut methods = Vec::new();
    for file in &set.file {
        for service in &file.service {
            methods.extend(service.method.iter().map(|method| MethodName {
                service: format!("{}.{}", file.package(), service.name()),
                method: method.name().to_owned(),
                client_streams: method.client_streaming(),
                server_streams: method.server_streaming(),
            }));
        }
    }
    methods
}

/// A call on its way. Dropped without an answer, its caller went away.
#[derive(Debug)]
pub(in crate::rpc) struct Observed {
    method: Arc<MethodMetrics>,
    started: Instant,
    call: Call,
    /// None where it is known who asks.
    strangers: Option<Arc<Strangers>>,
    is_answered: bool,
}

impl Observed {
    pub(in crate::rpc) fn call(&self) -> &Call {
        &self.call
    }

    /// It was answered, if these headers or trailers have a status: the first one counts.
    pub(in crate::rpc) fn saw(&mut self, headers: &HeaderMap) {
        if let Some(code) = code(headers) {
            self.answered(code);
        }
    }

    /// It was answered with this code.
    pub(in crate::rpc) fn answered(&mut self, code: GrpcCode) {
        if std::mem::replace(&mut self.is_answered, true) {
            return;
        }
        self.method
            .handled(Code(code.into()), self.started.elapsed());
        self.call.answered(word(code), is_failure(code));
        match code {
            GrpcCode::Ok => {}
            // Nobody was refused anything.
            GrpcCode::Cancelled => {
                tracing::debug!(
                    target: REFUSALS,
                    method = self.method.name(),
                    trace_id = self.call.trace_id().map(tracing::field::display),
                    "the caller went away"
                );
            }
            _ => {
                let strangers = self.strangers.as_ref().map(|strangers| &strangers.calls);
                log(self.method.name(), &self.call, code, strangers);
            }
        }
    }
}

/// The one line of a message on a stream that failed.
pub(in crate::rpc) fn log_failure(method: &str, call: &Call, code: GrpcCode) {
    log(method, call, code, None);
}

fn log(method: &str, call: &Call, code: GrpcCode, strangers: Option<&Sparing>) {
    let notes = call.notes();
    if notes.is_logged() {
        return;
    }
    let Some(line) = strangers.map_or(Some(Line::default()), Sparing::line) else {
        return;
    };
    tracing::info!(
        target: REFUSALS,
        method,
        code = word(code),
        reason = notes.reason(),
        fields = notes.bad_fields(),
        subject = notes.subject(),
        credential = call.credential(),
        trace_id = call.trace_id().map(tracing::field::display),
        left_out = line.left_out,
        "call failed"
    );
}

impl Drop for Observed {
    fn drop(&mut self) {
        self.answered(GrpcCode::Cancelled);
    }
}

/// The status that ends a call, where headers or trailers have one.
pub(in crate::rpc) fn code(headers: &HeaderMap) -> Option<GrpcCode> {
    Some(GrpcCode::from_bytes(headers.get("grpc-status")?.as_bytes()))
}

/// Those that OpenTelemetry counts as failures of a server: all others are its caller's doing.
fn is_failure(code: GrpcCode) -> bool {
    use GrpcCode::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    let failures = [
        Unknown,
        DeadlineExceeded,
        Unimplemented,
        Internal,
        Unavailable,
        DataLoss,
    ];
    failures.contains(&code)
}

/// The name of a code in gRPC's own documents.
fn word(code: GrpcCode) -> &'static str {
    match code {
        GrpcCode::Ok => "OK",
        GrpcCode::Cancelled => "CANCELLED",
        GrpcCode::Unknown => "UNKNOWN",
        GrpcCode::InvalidArgument => "INVALID_ARGUMENT",
        GrpcCode::DeadlineExceeded => "DEADLINE_EXCEEDED",
        GrpcCode::NotFound => "NOT_FOUND",
        GrpcCode::AlreadyExists => "ALREADY_EXISTS",
        GrpcCode::PermissionDenied => "PERMISSION_DENIED",
        GrpcCode::ResourceExhausted => "RESOURCE_EXHAUSTED",
        GrpcCode::FailedPrecondition => "FAILED_PRECONDITION",
        GrpcCode::Aborted => "ABORTED",
        GrpcCode::OutOfRange => "OUT_OF_RANGE",
        GrpcCode::Unimplemented => "UNIMPLEMENTED",
        GrpcCode::Internal => "INTERNAL",
        GrpcCode::Unavailable => "UNAVAILABLE",
        GrpcCode::DataLoss => "DATA_LOSS",
        GrpcCode::Unauthenticated => "UNAUTHENTICATED",
    }
}
