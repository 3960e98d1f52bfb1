//! The gateway's span for one HTTP request.

use super::context::{SpanIds, TraceId, tracestate};
use super::export::{SPANS, SpanFilter};
use super::span;
use http::{HeaderValue, Method, Request, StatusCode};
use tracing::{Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// Ends on drop. It has no path, because paths often contain personal data.
#[derive(Debug)]
pub struct HttpSpan(Span);

impl HttpSpan {
    /// Starts a span, and makes it the parent in the request's trace headers. Without an exporter,
    /// returns `None` and changes nothing.
    pub fn begin<B>(request: &mut Request<B>) -> Option<Self> {
        if !tracing::span_enabled!(target: SPANS, Level::INFO) {
            return None;
        }
        let header = request.headers().get("traceparent");
        let caller = header.and_then(|value| SpanIds::parse(value.to_str().ok()?));
        let (span, own) = match SpanFilter::should_sample(caller.map(|it| it.sampled)) {
            true => {
                let state = tracestate(request.headers());
                span::start(http_span(request.method()), caller, Some(&state))
            }
            false => (Span::none(), None),
        };
        // Also pass on a decision not to sample, or the server and the upstream would each decide.
        let parent = own.or(caller).unwrap_or_else(|| SpanIds {
            trace: TraceId((rand::random::<u128>() | 1).to_le_bytes()),
            span: (rand::random::<u64>() | 1).to_le_bytes(),
            sampled: false,
            is_random: false,
        });
        let headers = request.headers_mut();
        if caller.is_none() {
            headers.remove("tracestate");
        }
        if Some(parent) != caller {
            let value = HeaderValue::try_from(parent.traceparent());
            headers.insert("traceparent", value.expect("hex digits are valid"));
        }
        Some(Self(span))
    }

    /// `problem` is the kind of the gateway's own error response.
    pub fn end(self, status: StatusCode, problem: Option<&'static str>) {
        let code = i64::from(status.as_u16());
        self.0.set_attribute("http.response.status_code", code);
        if let Some(problem) = problem {
            self.0.set_attribute("claimlock.error_reason", problem);
        }
        if status.is_server_error() {
            span::fail(&self.0, code.to_string());
        }
    }
}

fn http_span(method: &Method) -> Span {
    // Any other method is untrusted text.
    let known = [
        "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "CONNECT",
    ];
    let method = known.into_iter().find(|known| *known == method.as_str());
    tracing::info_span!(
        target: SPANS,
        parent: None,
        "request",
        otel.name = method.unwrap_or("HTTP"),
        otel.kind = "server",
        http.request.method = method.unwrap_or("_OTHER"),
        url.scheme = "http",
    )
}
