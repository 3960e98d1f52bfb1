//! The Prometheus metrics that the server and the gateway share.

use crate::{log_queue, trace};
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeValLike as _;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use std::time::{Duration, SystemTime};
use std::{fmt, fs};

/// The `Content-Type` of a scrape.
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

/// Buckets for RPC and storage latency, in seconds. Most samples are below a millisecond, and few
/// exceed the store timeout.
const LATENCY_BUCKETS: [f64; 15] = [
    0.0001, 0.000_25, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    10.0,
];

/// A histogram of RPC or storage latency.
pub fn latency_histogram() -> Histogram {
    Histogram::new(LATENCY_BUCKETS)
}

/// Registers the metrics that describe the process: its build, its log, and the standard
/// `process_*` set.
#[expect(
    clippy::disallowed_methods,
    reason = "Prometheus compares the start time with its own wall clock"
)]
pub fn register_process(registry: &mut Registry, version: &'static str, commit: &'static str) {
    let build = Info::new([("version", version)]);
    registry.register("claimlock_build", "Build information; always 1", build);
    let commit = Info::new([("commit", commit)]);
    registry.register("claimlock_commit", "Source commit; always 1", commit);
    let started = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    registry.register_collector(Box::new(Process { started }));
}

#[derive(Debug)]
struct Process {
    started: Duration,
}

impl Collector for Process {
    /// Omits what the system does not report: only Linux has `/proc`.
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (name, help) = (
            "claimlock_log_lines_dropped",
            "Log lines that stderr did not accept",
        );
        let series = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        ConstCounter::new(log_queue::dropped_lines()).encode(series)?;
        let (name, help) = (
            "claimlock_spans_dropped",
            "Spans that did not reach the collector",
        );
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (reason, count) in trace::dropped_spans() {
            ConstCounter::new(count).encode(family.encode_family(&[("reason", reason)])?)?;
        }
        if let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) {
            let micros = (usage.user_time() + usage.system_time()).num_microseconds();
            let (name, help) = ("process_cpu_seconds", "User and system CPU time");
            let series = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            ConstCounter::new(micros as f64 / 1e6).encode(series)?;
        }
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let field = |name: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(name))?;
            value.split_whitespace().next()?.parse::<u64>().ok()
        };
        let bytes = |name| field(name).map(|kibibytes| kibibytes * 1024);
        let open = fs::read_dir("/proc/self/fd").map(|fds| fds.count() as u64);
        let limit = getrlimit(Resource::RLIMIT_NOFILE).map(|(soft, _)| soft);
        let started = Some(self.started.as_secs());
        for (name, help, value) in [
            ("resident_memory_bytes", "Resident memory", bytes("VmRSS:")),
            ("virtual_memory_bytes", "Virtual memory", bytes("VmSize:")),
            ("threads", "Operating system threads", field("Threads:")),
            ("open_fds", "Open file descriptors", open.ok()),
            ("max_fds", "Limit on open file descriptors", limit.ok()),
            ("start_time_seconds", "Unix time of startup", started),
        ] {
            let Some(value) = value else { continue };
            let name = format!("process_{name}");
            let series = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
            ConstGauge::new(value as f64).encode(series)?;
        }
        Ok(())
    }
}
