//! Sets up logging and optional trace export. Logs go to stderr, one line per event; stdout is
//! reserved for the startup line.

use std::io::{self, IsTerminal, Write};

use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{FilterExt, Targets, filter_fn};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::log_queue::Stderr;
use crate::settings::{LogFormat, LogSettings, Warning};
use crate::trace::{
    Collector, ExportError, Protocol, SPANS, TraceExporter, TraceSettings, is_sdk_event,
};
use claimlock_domain::audit;
use std::time::Instant;

/// Reads the trace export settings, and warns about invalid ones.
pub fn traces() -> (Option<Collector>, Vec<Warning>) {
    let settings = TraceSettings::read(&|name| std::env::var_os(name)?.into_string().ok());
    let traces = settings.is_enabled.then(|| Collector {
        protocol: if settings.grpc {
            Protocol::Grpc
        } else {
            Protocol::Http
        },
        tls: settings.uses_tls(),
        timeout: settings.timeout,
        kept: settings.parent_based.then_some(settings.ratio),
    });
    let warnings = settings.warnings.into_iter().map(|(name, advice)| Warning {
        about: vec![name],
        advice,
    });
    (traces, warnings.collect())
}

/// An error initializing logging or tracing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A global subscriber is already installed.
    #[error("logging is already initialized in this process")]
    StartedBefore(#[source] tracing_subscriber::util::TryInitError),
    /// The trace exporter could not be set up.
    #[error(transparent)]
    Export(#[from] ExportError),
}

/// A handle for flushing telemetry on shutdown.
#[derive(Clone, Debug)]
pub struct Telemetry {
    exporter: Option<TraceExporter>,
}

impl Telemetry {
    /// Flushes the remaining spans, waiting until `limit` at most.
    pub async fn finish(self, limit: Instant) {
        if let Some(exporter) = self.exporter {
            exporter.finish(limit).await;
        }
    }
}

/// Installs the global logger and starts trace export. Must be called within a Tokio runtime.
/// `service` is the default service name in traces.
///
/// # Errors
///
/// Fails if logging is already initialized or the trace exporter cannot be set up.
pub fn start(
    service: &'static str,
    settings: &LogSettings,
    traces: Option<&Collector>,
) -> Result<Telemetry, Error> {
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let ansi = io::stderr().is_terminal() && !no_color;
    let exporter = traces.map(|collector| {
        // The global logger needs the exporter, so its startup warnings go to a temporary one.
        tracing::subscriber::with_default(subscriber(settings, None, ansi, LogWriter), || {
            TraceExporter::start(service, collector, env!("CARGO_PKG_VERSION"))
        })
    });
    let exporter = exporter.transpose()?;
    subscriber(settings, exporter.as_ref(), ansi, LogWriter)
        .try_init()
        .map_err(Error::StartedBefore)?;
    Ok(Telemetry { exporter })
}

fn subscriber<W>(
    settings: &LogSettings,
    exporter: Option<&TraceExporter>,
    ansi: bool,
    writer: W,
) -> Box<dyn Subscriber + Send + Sync>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let audit = Targets::new().with_target(audit::TARGET, Level::INFO);
    // The log layer must not enable export spans, or they would be created needlessly. Without a
    // level hint, this filter would be evaluated for every trace-level event in dependencies.
    // The SDK's events are not rate-limited, so the exporter logs its own instead.
    let exclude_spans = filter_fn(|metadata| metadata.target() != SPANS && !is_sdk_event(metadata));
    let exclude_spans = exclude_spans.with_max_level_hint(LevelFilter::TRACE);
    let filter = settings.level.filter().or(audit).and(exclude_spans);
    let lines = tracing_subscriber::fmt::layer()
        // Write errors would be reported on stderr, which panics if stderr is closed.
        .log_internal_errors(false)
        .with_ansi(ansi)
        .with_writer(OneLine(writer));
    let lines = match settings.format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines
            .json()
            .flatten_event(true)
            .with_span_list(false)
            .boxed(),
    };
    let registry = tracing_subscriber::registry().with(lines.with_filter(filter));
    // Do not use `Option<Layer>`: `None` has no filter, so it enables every span in every
    // dependency.
    match exporter {
        Some(exporter) => Box::new(registry.with(exporter.layer())),
        None => Box::new(registry),
    }
}

/// Marks audit lines as essential.
struct LogWriter;

impl MakeWriter<'_> for LogWriter {
    type Writer = Stderr;

    fn make_writer(&self) -> Stderr {
        Stderr::Droppable
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Stderr {
        match event.target() {
            audit::TARGET => Stderr::Essential,
            _ => Stderr::Droppable,
        }
    }
}

/// Escapes line breaks so that client-supplied values cannot forge log lines.
struct OneLine<W>(W);

impl<'a, W: MakeWriter<'a>> MakeWriter<'a> for OneLine<W> {
    type Writer = OneLineWriter<W::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        OneLineWriter(self.0.make_writer())
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        OneLineWriter(self.0.make_writer_for(event))
    }
}

struct OneLineWriter<W>(W);

impl<W: Write> Write for OneLineWriter<W> {
    /// Relies on the formatting layer writing each event in a single call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = event.strip_suffix(b"\n").unwrap_or(event);
        if text.contains(&b'\n') || text.contains(&b'\r') {
            let mut line = Vec::with_capacity(event.len() + 8);
            for byte in text {
                match byte {
                    b'\n' => line.extend_from_slice(b"\\n"),
                    b'\r' => line.extend_from_slice(b"\\r"),
                    _ => line.push(*byte),
                }
            }
            line.push(b'\n');
            self.0.write_all(&line)?;
        } else {
            self.0.write_all(event)?;
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::settings::LogLevel;
    use crate::trace::{self, Call, Database, RequestInfo};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tracing::Event;
    use tracing::span::{Attributes, Id, Record};
    use tracing::subscriber::Interest;

    #[derive(Clone, Default)]
    struct Written(Arc<Mutex<Vec<u8>>>);

    impl Write for Written {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0
                .lock()
                .expect("no test panics while it writes")
                .write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns the lines logged by `events`.
    fn logged(format: LogFormat, level: &str, events: impl FnOnce()) -> Vec<String> {
        let _guard = trace::test_lock();
        let level = LogLevel::parse(level).expect("tests give valid levels");
        let written = Written::default();
        let writer = written.clone();
        let settings = LogSettings { format, level };
        let subscriber = subscriber(&settings, None, false, move || writer.clone());
        tracing::subscriber::with_default(subscriber, events);
        let bytes = written.0.lock().expect("no test panics while it writes");
        let text = String::from_utf8(bytes.clone()).expect("logs are UTF-8");
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn the_level_decides_what_is_logged() {
        let lines = logged(LogFormat::Text, "warn,claimlock::store=debug", || {
            tracing::info!("quiet");
            tracing::warn!(attempt = 3, "loud");
            tracing::debug!(target: "claimlock::store", "close");
        });
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(
            lines[0].contains("WARN") && lines[0].ends_with("loud attempt=3"),
            "{lines:?}"
        );
        assert!(lines[1].ends_with("claimlock::store: close"), "{lines:?}");
    }

    #[test]
    fn frame_logs_are_opt_in() {
        for (level, lines) in [("info", 0), ("debug", 1), ("info,h2=warn", 1)] {
            let logged = logged(LogFormat::Text, level, || {
                tracing::warn!(target: "h2::proto::ping_pong", "recv PING ack that we never sent");
            });
            assert_eq!(logged.len(), lines, "{level}: {logged:?}");
        }
    }

    #[test]
    fn no_level_silences_the_audit() {
        for level in ["off", "error", "claimlock=error", "claimlock::audit=off"] {
            let lines = logged(LogFormat::Text, level, || {
                tracing::info!(target: audit::TARGET, reason = "stuck", "lock forced open");
                tracing::debug!(target: audit::TARGET, "details");
            });
            assert_eq!(lines.len(), 1, "{level}: {lines:?}");
            assert!(
                lines[0].contains("lock forced open reason=\"stuck\""),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn a_more_verbose_level_holds_for_the_audit_too() {
        let lines = logged(LogFormat::Text, "debug", || {
            tracing::debug!(target: audit::TARGET, "details");
        });
        assert_eq!(lines.len(), 1);
    }

    #[test]
    fn json_is_one_flat_object_per_line() {
        let lines = logged(LogFormat::Json, "info", || {
            let call = tracing::info_span!("call", method = "Claim");
            call.in_scope(|| tracing::info!(outcome = "claimed", attempt = 2, "answered\nwell"));
        });
        assert_eq!(lines.len(), 1);
        let event: serde_json::Value = serde_json::from_str(&lines[0]).expect("it is JSON");
        assert_eq!(event["level"], "INFO");
        assert_eq!(event["message"], "answered\nwell");
        assert_eq!(
            (&event["outcome"], &event["attempt"]),
            (&"claimed".into(), &2.into())
        );
        assert_eq!(event["span"]["method"], "Claim");
    }

    /// A subscriber wrapper that counts created spans.
    struct Counting<S> {
        inner: S,
        built: Arc<AtomicUsize>,
    }

    impl<S: Subscriber> Subscriber for Counting<S> {
        fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
            self.inner.register_callsite(metadata)
        }

        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            self.inner.enabled(metadata)
        }

        fn max_level_hint(&self) -> Option<LevelFilter> {
            self.inner.max_level_hint()
        }

        fn new_span(&self, span: &Attributes<'_>) -> Id {
            self.built.fetch_add(1, Ordering::Relaxed);
            self.inner.new_span(span)
        }

        fn record(&self, span: &Id, values: &Record<'_>) {
            self.inner.record(span, values);
        }

        fn record_follows_from(&self, span: &Id, follows: &Id) {
            self.inner.record_follows_from(span, follows);
        }

        fn event(&self, event: &Event<'_>) {
            self.inner.event(event);
        }

        fn enter(&self, span: &Id) {
            self.inner.enter(span);
        }

        fn exit(&self, span: &Id) {
            self.inner.exit(span);
        }
    }

    /// Counts the spans created by a call with one Redis script, including an enclosing h2 span.
    fn spans_of_a_call(subscriber: impl Subscriber + Send + Sync) -> usize {
        let _guard = trace::test_lock();
        let built = Arc::<AtomicUsize>::default();
        let counting = Counting {
            inner: subscriber,
            built: built.clone(),
        };
        tracing::subscriber::with_default(counting, || {
            let frame = tracing::trace_span!(target: "h2::codec", "frame");
            let _frame = frame.entered();
            let call = Call::begin(RequestInfo {
                method: "Claim",
                traceparent: Some("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
                ..RequestInfo::default()
            });
            let database = Database {
                system: trace::System::Redis,
                namespace: "0".to_owned(),
            };
            call.during(|| drop(trace::db_span(&database, "claim")));
            call.record_status("OK", false);
        });
        built.load(Ordering::Relaxed)
    }

    fn logs(level: &str, exporter: Option<&TraceExporter>) -> impl Subscriber + Send + Sync {
        let level = LogLevel::parse(level).expect("tests give valid levels");
        let format = LogFormat::Json;
        subscriber(&LogSettings { format, level }, exporter, false, io::sink)
    }

    /// Logging creates no export spans at any level.
    #[test]
    fn no_span_is_built_unless_traces_are_exported() {
        // The h2 span is created if the log filter enables it.
        for (level, of_library) in [
            ("info", 0),
            ("off,claimlock::spans=trace", 0),
            ("trace", 1),
            ("[call]=trace", 1),
        ] {
            let built = spans_of_a_call(logs(level, None));
            assert_eq!(built, of_library, "{level}");
        }
        // With an exporter, the call's span is created. The database span is not: the wrapper hides
        // the exporter from downcasts, so the call has no span IDs.
        let exporter = TraceExporter::noop(Some(0.0));
        assert_eq!(spans_of_a_call(logs("off", Some(&exporter))), 1);
    }

    #[test]
    fn verbose_library_events_are_disabled() {
        let exporter = TraceExporter::noop(Some(1.0));
        for exporter in [None, Some(&exporter)] {
            let hint = logs("warn", exporter).max_level_hint();
            // The audit log's level applies regardless of the configured level.
            assert_eq!(hint, Some(LevelFilter::INFO));
        }
    }

    #[test]
    fn a_value_cannot_forge_a_line() {
        let lines = logged(LogFormat::Text, "info", || {
            tracing::info!(reason = %"stuck\r\nINFO forged", "lock forced open");
        });
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].contains("stuck\\r\\nINFO forged"), "{lines:?}");
    }
}
