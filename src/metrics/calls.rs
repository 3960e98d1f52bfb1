//! Per-method gRPC metrics, using the names from go-grpc-middleware.

use super::{Counters, Histograms, Labels};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// gRPC status code names, indexed by code.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
/// The label shared by all unknown methods, so that clients cannot create new series.
const UNKNOWN: &str = "unknown";

/// A numeric gRPC status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Code(pub i32);

/// A gRPC method as declared in the proto files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MethodName {
    /// The fully qualified service name.
    pub service: String,
    /// The method name.
    pub method: String,
    /// Whether the request is a stream.
    pub client_streams: bool,
    /// Whether the response is a stream.
    pub server_streams: bool,
}

impl MethodName {
    fn kind(&self) -> &'static str {
        match (self.client_streams, self.server_streams) {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        }
    }
}

/// Metrics for each served method, plus one shared set for unknown methods.
#[derive(Clone, Debug)]
pub(crate) struct CallMetrics {
    /// Keyed by request path, `/service/method`.
    known: Arc<HashMap<String, Arc<MethodMetrics>>>,
    unknown: Arc<MethodMetrics>,
}

impl CallMetrics {
    pub(super) fn new(
        handled: &Counters,
        handling: &Histograms,
        methods: impl IntoIterator<Item = MethodName>,
    ) -> Self {
        let register = |name: String, kind: &str, service: &str, method: &str| {
            let labels = || -> Labels {
                vec![
                    ("grpc_type", kind.to_owned()),
                    ("grpc_service", service.to_owned()),
                    ("grpc_method", method.to_owned()),
                ]
            };
            let counter_for = |code: &str| {
                let labels = [labels(), vec![("grpc_code", code.to_owned())]].concat();
                handled.get_or_create_owned(&labels)
            };
            Arc::new(MethodMetrics {
                name,
                handled: CODES.map(counter_for),
                handling: handling.get_or_create_owned(&labels()),
            })
        };
        let known = methods.into_iter().map(|name| {
            let full = format!("{}/{}", name.service, name.method);
            let metrics = register(full.clone(), name.kind(), &name.service, &name.method);
            (format!("/{full}"), metrics)
        });
        Self {
            known: Arc::new(known.collect()),
            unknown: register("_OTHER".to_owned(), UNKNOWN, UNKNOWN, UNKNOWN),
        }
    }

    /// Returns the metrics for a request path.
    pub(crate) fn at(&self, path: &str) -> &Arc<MethodMetrics> {
        self.known.get(path).unwrap_or(&self.unknown)
    }
}

/// The series of one method.
#[derive(Debug)]
pub(crate) struct MethodMetrics {
    name: String,
    handled: [Counter; CODES.len()],
    handling: Histogram,
}

impl MethodMetrics {
    /// `service/method`, or `_OTHER` for unknown methods.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Records a completed RPC.
    pub(crate) fn handled(&self, code: Code, took: Duration) {
        // The gRPC specification maps undefined codes to UNKNOWN.
        let number = usize::try_from(code.0).unwrap_or(2);
        self.handled.get(number).unwrap_or(&self.handled[2]).inc();
        self.handling.observe(took.as_secs_f64());
    }
}
