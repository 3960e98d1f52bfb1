//! Exports spans to a collector over OTLP.

use super::drops::{self, CountingProcessor};
use super::settings::TraceSettings;
use super::tls::CollectorTls;
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_otlp::tonic_types::metadata::MetadataMap;
use opentelemetry_otlp::{
    Compression, ExporterBuildError, SpanExporter, WithExportConfig as _, WithHttpConfig as _,
    WithTonicConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::resource::TelemetryResourceDetector;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, SpanData,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, Filter};
use tracing_subscriber::registry::LookupSpan;

/// The manual documents this name.
pub(super) const LOG_TARGET: &str = "claimlock::trace::export";

/// The OTLP transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// OTLP over gRPC.
    Grpc,
    /// OTLP over HTTP, as protobuf.
    Http,
}

/// Collector settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Collector {
    /// The transport.
    pub protocol: Protocol,
    /// Whether to use TLS.
    pub tls: bool,
    /// The export timeout per batch.
    pub timeout: Duration,
    /// The sampling ratio for root spans; other spans follow their parent's decision. If `None`, a
    /// span is created for every call and the SDK's sampler decides.
    pub kept: Option<f64>,
}

/// An error setting up trace export.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// An `OTEL_*` variable is invalid.
    #[error("cannot export traces: {0}")]
    Build(#[from] ExporterBuildError),
    /// TLS is enabled, but the system's CA certificates could not be loaded.
    #[error("cannot export traces: failed to load CA certificates: {0}")]
    Authorities(std::io::Error),
}

/// Exports the spans recorded by its [layer](Self::layer). Cheap to clone.
#[derive(Clone, Debug)]
pub struct TraceExporter {
    provider: SdkTracerProvider,
    filter: SpanFilter,
}

impl TraceExporter {
    /// Starts the exporter. Settings that `collector` lacks come from the `OTEL_*` variables. Must
    /// be called within a Tokio runtime.
    pub(crate) fn start(
        service: &'static str,
        collector: &Collector,
        version: &'static str,
    ) -> Result<Self, ExportError> {
        let settings = TraceSettings::read(&|name| std::env::var_os(name)?.into_string().ok());
        let exporter = match collector.protocol {
            Protocol::Grpc => grpc_exporter(collector, &settings)?,
            Protocol::Http => http_exporter(collector, &settings)?,
        };
        let queued = Arc::<AtomicUsize>::default();
        let on_runtime = RuntimeExporter {
            queued: queued.clone(),
            exporter: Arc::new(exporter),
            runtime: Handle::current(),
            healthy: AtomicBool::new(true),
        };
        let batching = BatchConfigBuilder::default()
            .with_scheduled_delay(settings.schedule_delay)
            .with_max_queue_size(settings.max_queue_size)
            .with_max_export_batch_size(settings.max_batch_size);
        let processor = BatchSpanProcessor::builder(on_runtime).with_batch_config(batching.build());
        let processor = CountingProcessor {
            inner: processor.build(),
            queued,
            capacity: settings.max_queue_size,
        };
        let sampler = match collector.kept {
            // `SpanFilter` has already made the sampling decision.
            Some(_) => Sampler::ParentBased(Box::new(Sampler::AlwaysOn)),
            None => Sampler::TraceIdRatioBased(settings.ratio),
        };
        let provider = SdkTracerProvider::builder()
            .with_span_processor(processor)
            .with_sampler(sampler)
            .with_max_attributes_per_span(settings.max_attributes)
            .with_max_links_per_span(settings.max_links)
            .with_resource(resource(settings.resource, service, version));
        Ok(Self {
            provider: provider.build(),
            filter: SpanFilter {
                kept: collector.kept,
            },
        })
    }

    /// Creates an exporter that discards all spans.
    #[cfg(test)]
    pub(crate) fn noop(kept: Option<f64>) -> Self {
        Self {
            provider: SdkTracerProvider::builder().build(),
            filter: SpanFilter { kept },
        }
    }

    /// Returns a `tracing` layer that only receives RPC and database spans, and the collector's
    /// rejections.
    pub fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let spans = tracing_opentelemetry::layer()
            .with_tracer(self.provider.tracer("claimlock"))
            .with_context_activation(false)
            .with_level(false)
            .with_location(false)
            .with_target(false)
            .with_threads(false)
            .with_tracked_inactivity(false)
            .with_filter(self.filter);
        // Directly on a registry, only the last layer's level hint applies.
        drops::partial_success_layer().and_then(spans)
    }

    /// Flushes the remaining spans and shuts down, waiting until `limit` at most.
    pub async fn finish(self, limit: Instant) {
        let left = limit.saturating_duration_since(Instant::now());
        let shutdown =
            tokio::task::spawn_blocking(move || self.provider.shutdown_with_timeout(left));
        match tokio::time::timeout_at(limit.into(), shutdown).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(error))) => {
                tracing::warn!(target: LOG_TARGET, %error, "failed to flush spans on shutdown")
            }
            Ok(Err(_)) | Err(_) => {
                tracing::warn!(target: LOG_TARGET, "timed out flushing spans on shutdown")
            }
        }
    }
}

fn grpc_exporter(
    collector: &Collector,
    settings: &TraceSettings,
) -> Result<SpanExporter, ExportError> {
    let headers = settings.headers.iter().cloned().collect();
    let mut builder = SpanExporter::builder()
        .with_tonic()
        .with_endpoint(settings.endpoint.clone().unwrap_or_default())
        .with_timeout(collector.timeout)
        .with_metadata(MetadataMap::from_headers(headers));
    if settings.gzip {
        builder = builder.with_compression(Compression::Gzip);
    }
    if collector.tls {
        let url = settings.endpoint.clone().unwrap_or_default();
        let channel = CollectorTls::load(settings).for_grpc(url, collector.timeout);
        let failed = |error| ExporterBuildError::InternalFailure(format!("{error:?}"));
        builder = builder.with_channel(channel.map_err(failed)?);
    }
    Ok(builder.build()?)
}

fn http_exporter(
    collector: &Collector,
    settings: &TraceSettings,
) -> Result<SpanExporter, ExportError> {
    // The builder percent-decodes the values.
    let headers = settings.headers.iter().map(|(name, value)| {
        let value = String::from_utf8_lossy(value.as_bytes());
        (name.to_string(), value.replace('%', "%25"))
    });
    let mut builder = SpanExporter::builder()
        .with_http()
        .with_protocol(opentelemetry_otlp::Protocol::HttpBinary)
        .with_endpoint(settings.endpoint.clone().unwrap_or_default())
        .with_timeout(collector.timeout)
        .with_headers(headers.collect());
    if settings.gzip {
        builder = builder.with_compression(Compression::Gzip);
    }
    if collector.tls {
        let tls = CollectorTls::load(settings).for_http();
        let connector = hyper_rustls::HttpsConnectorBuilder::new()
            .with_tls_config(tls.map_err(ExportError::Authorities)?)
            .https_only()
            .enable_http1()
            .build();
        builder = builder.with_http_client(HyperClient::new(connector, collector.timeout, None));
    } else {
        builder =
            builder.with_http_client(HyperClient::with_default_connector(collector.timeout, None));
    }
    Ok(builder.build()?)
}

/// The target of all spans.
pub const SPANS: &str = "claimlock::spans";

/// Enables only RPC and database spans of sampled traces. Sampling happens here because most of a
/// span's cost is incurred before the SDK's sampler runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpanFilter {
    kept: Option<f64>,
}

impl SpanFilter {
    /// Whether to create a span for a call. `parent_sampled` is `None` if it has no parent.
    pub(super) fn should_sample(parent_sampled: Option<bool>) -> bool {
        let kept = tracing::dispatcher::get_default(|all| all.downcast_ref::<Self>()?.kept);
        match (kept, parent_sampled) {
            (None, _) => true,
            (Some(_), Some(kept)) => kept,
            (Some(share), None) => share >= 1.0 || rand::random::<f64>() < share,
        }
    }
}

impl<S> Filter<S> for SpanFilter {
    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        metadata.target() == SPANS
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if metadata.target() == SPANS {
            Interest::always()
        } else {
            Interest::never()
        }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }
}

/// Builds the resource, with defaults for the service name, version and instance.
fn resource(
    attributes: Vec<(String, String)>,
    service: &'static str,
    version: &'static str,
) -> Resource {
    let attributes = attributes.into_iter();
    let instance = uuid::Uuid::new_v4().to_string();
    Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_service_name(service)
        .with_attribute(KeyValue::new("service.version", version))
        .with_attribute(KeyValue::new("service.instance.id", instance))
        .with_attributes(attributes.map(|(name, value)| KeyValue::new(name, value)))
        .build()
}

/// Runs exports on the server's Tokio runtime, because the OTLP clients need one and the batch
/// processor's thread has none. Logs only the first failure and the recovery.
#[derive(Debug)]
struct RuntimeExporter {
    exporter: Arc<SpanExporter>,
    runtime: Handle,
    queued: Arc<AtomicUsize>,
    healthy: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for RuntimeExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let (exporter, spans) = (self.exporter.clone(), batch.len());
        self.queued.fetch_sub(spans, Ordering::Relaxed);
        let task = self
            .runtime
            .spawn(async move { exporter.export(batch).await });
        let result = match task.await {
            Ok(result) => result,
            Err(error) => Err(OTelSdkError::InternalFailure(error.to_string())),
        };
        match result {
            Ok(()) => drops::count_rejected(spans),
            Err(_) => drops::count_failed(spans),
        }
        let was_healthy = self.healthy.swap(result.is_ok(), Ordering::Relaxed);
        match &result {
            Err(error) if was_healthy => {
                tracing::warn!(target: LOG_TARGET, %error, "span export failed; dropping spans until it recovers");
            }
            Ok(()) if !was_healthy => tracing::info!(target: LOG_TARGET, "span export recovered"),
            Ok(()) | Err(_) => {}
        }
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        // Called before the first export, so the `Arc` is not shared yet.
        if let Some(exporter) = Arc::get_mut(&mut self.exporter) {
            exporter.set_resource(resource);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::{Call, RequestInfo};
    use tracing_subscriber::layer::SubscriberExt as _;

    const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    const NOT_SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";

    #[test]
    fn unsampled_trace_builds_no_span() {
        const CALLS: usize = 2000;
        let _guard = crate::trace::test_lock();
        for (kept, traceparent, expected) in [
            (Some(1.0), None, CALLS..=CALLS),
            (Some(0.0), None, 0..=0),
            (Some(0.5), None, CALLS / 4..=CALLS * 3 / 4),
            (Some(0.5), Some(SAMPLED), CALLS..=CALLS),
            (Some(0.5), Some(NOT_SAMPLED), 0..=0),
            // The SDK's sampler decides, so every span is created.
            (None, None, CALLS..=CALLS),
            (None, Some(NOT_SAMPLED), CALLS..=CALLS),
        ] {
            let exporter = TraceExporter::noop(kept);
            // Boxed, as in production.
            let subscriber: Box<dyn Subscriber + Send + Sync> =
                Box::new(tracing_subscriber::registry().with(exporter.layer()));
            let built = tracing::subscriber::with_default(subscriber, || {
                let calls = (0..CALLS).map(|_| {
                    Call::begin(RequestInfo {
                        method: "Claim",
                        traceparent,
                        ..RequestInfo::default()
                    })
                });
                calls.filter(Call::has_span).count()
            });
            assert!(
                expected.contains(&built),
                "{kept:?} {traceparent:?}: {built}"
            );
        }
    }
}
