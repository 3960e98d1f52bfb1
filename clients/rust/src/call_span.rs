//! Client spans: one for each attempt at a call in a sampled trace.

use crate::client::Hook;
use crate::credential::{TraceHeaders, trace_header};
use crate::{Client, Failure};
use std::num::NonZeroU64;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Instant;
use tonic::Code;

/// An attempt that has ended. The server's span is its child.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CallSpan {
    /// The gRPC service, without its package, such as `CoordinationService`.
    pub service: &'static str,
    /// The RPC, such as `AcquireLock`.
    pub method: &'static str,
    /// The `traceparent` of the caller's span.
    pub parent: String,
    /// The span ID that the server received.
    pub id: NonZeroU64,
    /// When the attempt started.
    pub started: Instant,
    /// The status. A wait that the server ended so that it is resent counts as `Ok`.
    pub code: Code,
}

/// Reports its span when dropped, so that a cancelled attempt has one too.
pub(crate) struct OpenSpan {
    span: Option<CallSpan>,
    report: Hook<dyn Fn(CallSpan) + Send + Sync>,
}

impl Client {
    /// Returns a clone that gives each attempt in a sampled [trace](Client::with_trace_context) its
    /// own span ID, and passes the span to `report`, which must not block.
    #[must_use]
    pub fn with_call_spans(&self, report: impl Fn(CallSpan) + Send + Sync + 'static) -> Self {
        let mut client = self.clone();
        client.on_call_span = Some(Arc::new(AssertUnwindSafe(Box::new(report))));
        client
    }

    /// Also returns the trace headers that the attempt must send.
    pub(crate) fn start_span(
        &self,
        service: &'static str,
        method: &'static str,
    ) -> (OpenSpan, TraceHeaders) {
        let (mut headers, report) = (self.trace_headers(), self.on_call_span.clone());
        let span = report.as_ref().and_then(|_| {
            let parent = headers[0].as_ref()?.to_str().ok()?.to_owned();
            let [version, trace, _, flags] = Vec::from_iter(parent.split('-'))[..] else {
                return None;
            };
            let is_sampled = u8::from_str_radix(flags, 16).ok()? & 1 == 1;
            let id: NonZeroU64 = is_sampled.then(rand::random)?;
            headers[0] = trace_header(&format!("{version}-{trace}-{id:016x}-{flags}"));
            Some(CallSpan {
                service,
                method,
                parent,
                id,
                started: Instant::now(),
                code: Code::Cancelled,
            })
        });
        (OpenSpan { span, report }, headers)
    }
}

impl OpenSpan {
    pub(crate) fn end<T>(mut self, result: Result<T, Failure>) -> Result<T, Failure> {
        if let Some(span) = &mut self.span {
            let failure = result.as_ref().err().filter(|it| it.reason != "DRAINING");
            span.code = failure.map_or(Code::Ok, |failure| failure.status.code());
        }
        result
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        if let (Some(span), Some(report)) = (self.span.take(), &self.report) {
            report.0(span);
        }
    }
}
