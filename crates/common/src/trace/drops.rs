//! Counts and logs the spans that do not reach the collector. The SDK drops them silently.

use crate::log_throttle::LogThrottle;
use opentelemetry::Context;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{BatchSpanProcessor, Span, SpanData, SpanProcessor};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

static QUEUE_FULL: AtomicU64 = AtomicU64::new(0);
static EXPORT_FAILED: AtomicU64 = AtomicU64::new(0);

/// The number of spans that this process has dropped, by reason.
pub(crate) fn dropped_spans() -> [(&'static str, u64); 2] {
    [
        ("queue_full", &QUEUE_FULL),
        ("export_failed", &EXPORT_FAILED),
    ]
    .map(|(reason, count)| (reason, count.load(Ordering::Relaxed)))
}

pub(super) fn count_failed(spans: usize) {
    EXPORT_FAILED.fetch_add(spans as u64, Ordering::Relaxed);
}

/// Enforces the size of the SDK's queue in front of it, so that the SDK never drops a span.
#[derive(Debug)]
pub(super) struct CountingProcessor {
    pub(super) inner: BatchSpanProcessor,
    /// The exporter subtracts each batch that it receives.
    pub(super) queued: Arc<AtomicUsize>,
    pub(super) capacity: usize,
}

impl SpanProcessor for CountingProcessor {
    fn on_start(&self, span: &mut Span, context: &Context) {
        self.inner.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        static LOG_LIMIT: LogThrottle = LogThrottle::new(1, Duration::from_secs(60));
        let reserve = |queued| (queued < self.capacity).then_some(queued + 1);
        let order = Ordering::Relaxed;
        if self.queued.try_update(order, order, reserve).is_ok() {
            return self.inner.on_end(span);
        }
        let total = QUEUE_FULL.fetch_add(1, order) + 1;
        if LOG_LIMIT.admit().is_some() {
            tracing::warn!(
                target: super::export::LOG_TARGET,
                parent: None,
                total,
                "span queue is full; dropping spans: raise OTEL_BSP_MAX_EXPORT_BATCH_SIZE and \
                 OTEL_BSP_MAX_QUEUE_SIZE, or sample fewer traces"
            );
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.inner.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
