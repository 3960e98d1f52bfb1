//! An in-process OTLP trace collector.

use super::eventually;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::routing::post;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::{Span, span::SpanKind};
use prost::Message as _;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::codec::CompressionEncoding;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

pub const PROTOCOLS: [&str; 2] = ["grpc", "http/protobuf"];

/// Stops on drop.
#[derive(Debug)]
pub struct Collector {
    protocol: &'static str,
    pub address: SocketAddr,
    receiver: Receiver,
    task: JoinHandle<()>,
}

#[derive(Debug, Clone, Default)]
struct Receiver(Arc<Mutex<Exports>>);

#[derive(Debug, Default)]
struct Exports {
    spans: Vec<ExportedSpan>,
    /// The `x-test` header of each request.
    headers: Vec<String>,
    /// Whether the latest request was compressed.
    is_gzip: bool,
    /// If set, the spans with this name are rejected through a partial success.
    rejected_name: Option<&'static str>,
}

#[derive(Debug, Clone)]
pub struct ExportedSpan {
    pub span: Span,
    pub attributes: BTreeMap<String, String>,
    pub resource: BTreeMap<String, String>,
}

impl ExportedSpan {
    pub fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.get(name).map(String::as_str)
    }

    pub fn trace_id(&self) -> String {
        hex(&self.span.trace_id)
    }

    pub fn parent_id(&self) -> String {
        hex(&self.span.parent_span_id)
    }

    /// The status code (0 unset, 2 error) and `error.type`.
    pub fn status(&self) -> (i32, Option<&str>) {
        let code = self.span.status.as_ref().map_or(0, |status| status.code);
        (code, self.attribute("error.type"))
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn by_name(attributes: &[KeyValue]) -> BTreeMap<String, String> {
    let entries = attributes.iter().map(|attribute| {
        let text = match attribute.value.clone().and_then(|any| any.value) {
            Some(Value::StringValue(text)) => text,
            Some(Value::IntValue(number)) => number.to_string(),
            other => format!("{other:?}"),
        };
        (attribute.key.clone(), text)
    });
    entries.collect()
}

impl Receiver {
    fn record(
        &self,
        headers: &HeaderMap,
        request: ExportTraceServiceRequest,
    ) -> ExportTraceServiceResponse {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let mut exports = self.0.lock().unwrap();
        exports.headers.push(header("x-test").unwrap_or("").into());
        exports.is_gzip = header("grpc-encoding").or(header("content-encoding")) == Some("gzip");
        let earlier = exports.spans.len();
        for batch in request.resource_spans {
            let resource = by_name(&batch.resource.unwrap_or_default().attributes);
            let spans = batch.scope_spans.into_iter().flat_map(|scope| scope.spans);
            exports.spans.extend(spans.map(|span| ExportedSpan {
                attributes: by_name(&span.attributes),
                resource: resource.clone(),
                span,
            }));
        }
        let partial_success = exports.rejected_name.map(|name| {
            let spans = exports.spans[earlier..].iter();
            ExportTracePartialSuccess {
                rejected_spans: spans.map(|it| i64::from(it.span.name == name)).sum(),
                error_message: "over quota".to_owned(),
            }
        });
        ExportTraceServiceResponse { partial_success }
    }
}

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        Ok(self.record(&metadata.into_headers(), request).into())
    }
}

async fn over_http(State(receiver): State<Receiver>, headers: HeaderMap, body: Bytes) -> Vec<u8> {
    let mut plain = Vec::new();
    if headers.contains_key("content-encoding") {
        let mut decoder = flate2::read::GzDecoder::new(&body[..]);
        decoder.read_to_end(&mut plain).unwrap();
    } else {
        plain = body.into();
    }
    let request = ExportTraceServiceRequest::decode(&plain[..]).unwrap();
    receiver.record(&headers, request).encode_to_vec()
}

async fn serve(protocol: &str, listener: TcpListener, receiver: Receiver) {
    if protocol == "grpc" {
        let service =
            TraceServiceServer::new(receiver).accept_compressed(CompressionEncoding::Gzip);
        let server = tonic::transport::Server::builder().add_service(service);
        let incoming = TcpIncoming::from(listener);
        server.serve_with_incoming(incoming).await.unwrap();
    } else {
        let router = axum::Router::new().route("/v1/traces", post(over_http));
        let router = router.with_state(receiver);
        axum::serve(listener, router).await.unwrap();
    }
}

impl Collector {
    pub async fn start(protocol: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let receiver = Receiver::default();
        Self {
            protocol,
            address: listener.local_addr().unwrap(),
            task: tokio::spawn(serve(protocol, listener, receiver.clone())),
            receiver,
        }
    }

    /// The variables that make a server export to this collector every 20 ms.
    pub fn variables(&self) -> Vec<(&'static str, String)> {
        let endpoint = format!("http://{}", self.address);
        vec![
            ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", self.protocol.to_owned()),
            ("OTEL_EXPORTER_OTLP_HEADERS", "x-test=here".to_owned()),
            ("OTEL_BSP_SCHEDULE_DELAY", "20".to_owned()),
        ]
    }

    pub fn reject(&self, name: &'static str) {
        self.receiver.0.lock().unwrap().rejected_name = Some(name);
    }

    pub fn spans(&self) -> Vec<ExportedSpan> {
        self.receiver.0.lock().unwrap().spans.clone()
    }

    pub fn headers(&self) -> Vec<String> {
        self.receiver.0.lock().unwrap().headers.clone()
    }

    pub fn is_gzip(&self) -> bool {
        self.receiver.0.lock().unwrap().is_gzip
    }

    /// Waits for the first server span with this attribute, and returns it with the other spans of its trace.
    pub async fn trace(&self, name: &str, value: &str) -> (ExportedSpan, Vec<ExportedSpan>) {
        eventually(&format!("a span with {name}={value}"), async || {
            let mut spans = self.spans();
            let index = spans.iter().position(|call| {
                call.span.kind() == SpanKind::Server && call.attribute(name) == Some(value)
            })?;
            let call = spans.remove(index);
            spans.retain(|other| other.span.trace_id == call.span.trace_id);
            Some((call, spans))
        })
        .await
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.task.abort();
    }
}
