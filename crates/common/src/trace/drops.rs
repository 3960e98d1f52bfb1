//! Counts and logs the spans that do not reach the collector. The SDK drops them silently.

use crate::log_throttle::LogThrottle;
use opentelemetry::Context;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{BatchSpanProcessor, Span, SpanData, SpanProcessor};
use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{self, Layer};
use tracing_subscriber::registry::LookupSpan;

static QUEUE_FULL: AtomicU64 = AtomicU64::new(0);
static EXPORT_FAILED: AtomicU64 = AtomicU64::new(0);
static REJECTED: AtomicU64 = AtomicU64::new(0);
/// The response to the current export. An event cannot be logged while another is being handled.
static PARTIAL_SUCCESS: Mutex<Option<PartialSuccess>> = Mutex::new(None);

/// The number of spans that this process has dropped, by reason.
pub(crate) fn dropped_spans() -> [(&'static str, u64); 3] {
    [
        ("queue_full", &QUEUE_FULL),
        ("export_failed", &EXPORT_FAILED),
        ("rejected", &REJECTED),
    ]
    .map(|(reason, count)| (reason, count.load(Ordering::Relaxed)))
}

pub(super) fn count_failed(spans: usize) {
    EXPORT_FAILED.fetch_add(spans as u64, Ordering::Relaxed);
}

/// A response in which the collector rejects some spans, or only gives a warning.
#[derive(Default)]
struct PartialSuccess {
    rejected: u64,
    message: String,
}

impl Visit for PartialSuccess {
    fn record_i64(&mut self, field: &Field, value: i64) {
        if field.name() == "rejected_spans" {
            self.rejected = value.try_into().unwrap_or(0);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        const MAX_CHARS: usize = 1000;
        if field.name() == "error_message" {
            self.message = value.chars().take(MAX_CHARS).collect();
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}

struct PartialSuccessLayer;

impl<S: Subscriber> Layer<S> for PartialSuccessLayer {
    fn on_event(&self, event: &Event<'_>, _: layer::Context<'_, S>) {
        let mut response = PartialSuccess::default();
        event.record(&mut response);
        *PARTIAL_SUCCESS.lock().expect("mutex poisoned") = Some(response);
    }
}

/// Whether this is one of the OpenTelemetry crates' own diagnostics.
pub(crate) fn is_sdk_event(metadata: &Metadata<'_>) -> bool {
    metadata.target().starts_with("opentelemetry")
}

/// The OTLP exporters return `Ok` for a partial success, and reveal it only in a diagnostic event.
pub(super) fn partial_success_layer<S>() -> impl Layer<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let filter = filter_fn(|it| is_sdk_event(it) && it.name().ends_with(".PartialSuccess"));
    PartialSuccessLayer.with_filter(filter.with_max_level_hint(LevelFilter::WARN))
}

/// Counts and logs the rejections in the export of `spans` spans that has just ended.
pub(super) fn count_rejected(spans: usize) {
    static LOG_LIMIT: LogThrottle = LogThrottle::new(1, Duration::from_secs(60));
    let Some(response) = PARTIAL_SUCCESS.lock().expect("mutex poisoned").take() else {
        return;
    };
    let rejected = response.rejected.min(spans as u64);
    let total = REJECTED.fetch_add(rejected, Ordering::Relaxed) + rejected;
    if LOG_LIMIT.admit().is_some() {
        tracing::warn!(
            target: super::export::LOG_TARGET,
            rejected,
            total,
            error = response.message,
            "the collector rejected spans or returned a warning"
        );
    }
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
