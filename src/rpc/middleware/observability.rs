//! Records metrics, traces and failure logs for each request.

use crate::access::Caller;
use crate::metrics::{CallMetrics, Code, MethodMetrics, MethodName, Metrics};
use crate::rpc::methods::AuthRequirement;
use crate::rpc::{rotation, status};
use claimlock_common::log_throttle::LogThrottle;
use claimlock_common::trace;
use claimlock_common::trace::{Call, REFUSALS, RequestInfo};
use http::{HeaderMap, Request};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;
use tonic::Code as GrpcCode;

/// Holds the per-method metrics and the log rate limiters.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Observer {
    pub(in crate::rpc) calls: CallMetrics,
    log_limits: Arc<LogLimits>,
}

/// Rate limits for log lines caused by unauthenticated clients.
#[derive(Debug)]
pub(in crate::rpc) struct LogLimits {
    calls: LogThrottle,
    /// Failed TLS handshakes.
    pub(in crate::rpc) handshakes: LogThrottle,
}

impl Observer {
    /// Registers metrics for every method in the encoded descriptor sets.
    pub(in crate::rpc) fn new(metrics: &Metrics, descriptors: &[&[u8]]) -> Self {
        Self {
            calls: metrics.calls(descriptors.iter().flat_map(|set| methods(set))),
            log_limits: Arc::new(LogLimits {
                calls: status::flood_throttle(),
                handshakes: status::flood_throttle(),
            }),
        }
    }

    pub(in crate::rpc) fn log_limits(&self) -> &LogLimits {
        &self.log_limits
    }

    /// Starts observing a request.
    pub(in crate::rpc) fn begin<B>(
        &self,
        request: &Request<B>,
        peer: Option<SocketAddr>,
        caller: Option<&Caller>,
    ) -> Observation {
        let path = request.uri().path();
        let method = self.calls.at(path).clone();
        let is_known = caller.is_some_and(|caller| caller.check_valid().is_ok());
        let is_unauthenticated =
            !is_known || AuthRequirement::for_path(path) == AuthRequirement::Public;
        let header = |name: &str| request.headers().get(name)?.to_str().ok();
        let host = header("host").and_then(|host| host.parse().ok());
        let authority = request.uri().authority().or(host.as_ref());
        let traceparent = header("traceparent");
        let tracestate = traceparent.map(|_| trace::tracestate(request.headers()));
        let call = Call::begin(RequestInfo {
            method: method.name(),
            traceparent,
            tracestate: tracestate.as_deref(),
            server: authority.map(|server| (server.host(), server.port_u16())),
            peer,
            credential: caller.and_then(Caller::credential),
        });
        Observation {
            method,
            started: Instant::now(),
            call,
            log_limits: is_unauthenticated.then(|| self.log_limits.clone()),
            is_resumable: rotation::is_resumable(request.headers()),
            is_finished: false,
        }
    }
}

pub(in crate::rpc) fn methods(descriptor_set: &[u8]) -> Vec<MethodName> {
    let set =
        FileDescriptorSet::decode(descriptor_set).expect("generated descriptor sets are valid");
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

/// An in-flight request. Dropping it without a status records a cancellation.
#[derive(Debug)]
pub(in crate::rpc) struct Observation {
    method: Arc<MethodMetrics>,
    started: Instant,
    call: Call,
    /// `None` for authenticated callers.
    log_limits: Option<Arc<LogLimits>>,
    is_resumable: bool,
    is_finished: bool,
}

impl Observation {
    pub(in crate::rpc) fn call(&self) -> &Call {
        &self.call
    }

    /// Records the status in these headers or trailers, if any.
    pub(in crate::rpc) fn record_headers(&mut self, headers: &HeaderMap) {
        match code(headers) {
            // Routine for a resumable call, so it must not count toward the error rate.
            Some(GrpcCode::Unavailable) if self.is_resumable && status::is_draining(headers) => {
                self.finish(GrpcCode::Ok);
            }
            Some(code) => self.finish(code),
            None => {}
        }
    }

    /// Records the final status. Only the first call has an effect.
    pub(in crate::rpc) fn finish(&mut self, code: GrpcCode) {
        if std::mem::replace(&mut self.is_finished, true) {
            return;
        }
        self.method
            .handled(Code(code.into()), self.started.elapsed());
        record_status(&self.call, code);
        match code {
            GrpcCode::Ok => {}
            // A cancellation is not a rejection, so log it only at debug level.
            GrpcCode::Cancelled => {
                tracing::debug!(
                    target: REFUSALS,
                    method = self.method.name(),
                    trace_id = self.call.trace_id().map(tracing::field::display),
                    span_id = self.call.span_id(),
                    "client disconnected"
                );
            }
            _ => {
                let log_limits = self.log_limits.as_ref().map(|log_limits| &log_limits.calls);
                log(self.method.name(), &self.call, code, log_limits);
            }
        }
    }
}

/// Records a call's final status on its span.
pub(in crate::rpc) fn record_status(call: &Call, code: GrpcCode) {
    call.record_status(code_name(code), is_failure(code));
}

/// Logs the failure of one stream message, unless it has already been logged or is only a drain.
pub(in crate::rpc) fn log_failure(method: &str, call: &Call, code: GrpcCode) {
    if call.notes().reason() != Some(status::DRAINING) {
        log(method, call, code, None);
    }
}

fn log(method: &str, call: &Call, code: GrpcCode, log_limits: Option<&LogThrottle>) {
    // These failures come in floods, from authenticated callers too.
    static OVERLOAD: LogThrottle = status::flood_throttle();
    let is_overload = matches!(
        code,
        GrpcCode::Unavailable | GrpcCode::DeadlineExceeded | GrpcCode::ResourceExhausted
    );
    let log_limits = log_limits.or(is_overload.then_some(&OVERLOAD));
    let notes = call.notes();
    if notes.is_logged() {
        return;
    }
    let Some(left_out) = log_limits.map_or(Some(0), LogThrottle::admit) else {
        return;
    };
    tracing::info!(
        target: REFUSALS,
        method,
        code = code_name(code),
        reason = notes.reason(),
        fields = notes.bad_fields(),
        subject = notes.subject(),
        credential = call.credential(),
        trace_id = call.trace_id().map(tracing::field::display),
        span_id = call.span_id(),
        left_out = (left_out > 0).then_some(left_out),
        "call failed"
    );
}

impl Drop for Observation {
    fn drop(&mut self) {
        self.finish(GrpcCode::Cancelled);
    }
}

/// Parses `grpc-status` from headers or trailers.
pub(in crate::rpc) fn code(headers: &HeaderMap) -> Option<GrpcCode> {
    Some(GrpcCode::from_bytes(headers.get("grpc-status")?.as_bytes()))
}

/// Whether OpenTelemetry classifies the code as a server error.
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

/// The code's canonical gRPC name.
fn code_name(code: GrpcCode) -> &'static str {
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
