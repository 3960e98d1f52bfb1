//! The metrics of `claimlock gateway`.

use claimlock_common::metrics::latency_histogram;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use std::time::Duration;

/// The outcomes that an alert may watch, whose series start at zero.
const ALERTED: [&str; 14] = [
    "left-uncertain",
    "key-ignored",
    "failed-open",
    "event-id-missing",
    "event-body-differs",
    "uncertain",
    "lost",
    "not-stored",
    "unavailable",
    "overloaded",
    "misconfigured",
    "upstream-unreachable",
    "upstream-failed",
    "upstream-timeout",
];

pub(crate) struct GatewayMetrics {
    registry: Registry,
    events: Family<[(&'static str, &'static str); 1], Counter>,
    unprotected: Counter,
    protected: Histogram,
    connections: Gauge,
    buffered: Gauge,
}

impl Default for GatewayMetrics {
    fn default() -> Self {
        let mut it = Self {
            registry: Registry::default(),
            events: Family::default(),
            unprotected: Counter::default(),
            protected: latency_histogram(),
            connections: Gauge::default(),
            buffered: Gauge::default(),
        };
        for outcome in ALERTED {
            it.events.get_or_create_owned(&[("outcome", outcome)]);
        }
        let registry = it.registry.sub_registry_with_prefix("claimlock_gateway");
        let help = "Grants, replays and problems, by outcome";
        registry.register("events", help, it.events.clone());
        let help = "Requests forwarded without a claim";
        registry.register("unprotected_requests", help, it.unprotected.clone());
        let help = "Latency of protected requests, until the response starts";
        registry.register_with_unit(
            "protected_request",
            help,
            Unit::Seconds,
            it.protected.clone(),
        );
        registry.register(
            "connections",
            "Open connections from callers",
            it.connections.clone(),
        );
        let help = "Memory used or reserved for bodies";
        registry.register_with_unit("buffered", help, Unit::Bytes, it.buffered.clone());
        it
    }
}

impl GatewayMetrics {
    pub(crate) fn count(&self, outcome: &'static str) {
        self.events.get_or_create(&[("outcome", outcome)]).inc();
    }

    pub(crate) fn unprotected(&self) {
        self.unprotected.inc();
    }

    pub(crate) fn protected(&self, latency: Duration) {
        self.protected.observe(latency.as_secs_f64());
    }

    /// Renders `process` and these metrics, with the current values of the gauges.
    pub(crate) fn text(&self, process: &Registry, connections: usize, buffered: usize) -> String {
        self.connections
            .set(connections.try_into().unwrap_or(i64::MAX));
        self.buffered.set(buffered.try_into().unwrap_or(i64::MAX));
        let mut text = String::new();
        for registry in [process, &self.registry] {
            prometheus_text::encode(&mut text, registry).expect("writing to a String cannot fail");
        }
        text
    }
}
