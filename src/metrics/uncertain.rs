//! The backlog of uncertain claims. Every instance reports the whole deployment's.

use claimlock_domain::uncertain::Backlog;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct UncertainMetrics {
    count: Gauge,
    oldest: Gauge,
    next_expiry: Gauge,
    check_ok: Gauge,
    expired: Counter,
}

impl UncertainMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "claimlock_uncertain_claims",
            "Uncertain claims of all tenants at the last check",
            metrics.count.clone(),
        );
        registry.register(
            "claimlock_uncertain_oldest_age_seconds",
            "Time since the lease of the oldest uncertain claim ended",
            metrics.oldest.clone(),
        );
        registry.register(
            "claimlock_uncertain_next_expiry_seconds",
            "Time until the first uncertain claim expires; 0 if there is none",
            metrics.next_expiry.clone(),
        );
        registry.register(
            "claimlock_uncertain_check_ok",
            "1 if the last check for uncertain claims succeeded and covered all keys",
            metrics.check_ok.clone(),
        );
        registry.register(
            "claimlock_uncertain_expired",
            "Uncertain claims that expired unresolved, counted by one instance each",
            metrics.expired.clone(),
        );
        metrics
    }

    pub(crate) fn set(&self, backlog: &Backlog, is_complete: bool) {
        let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        self.next_expiry.set(backlog.next_expiry.map_or(0, seconds));
        self.oldest.set(seconds(backlog.oldest));
        self.count.set(backlog.count.into());
        self.check_ok.set(is_complete.into());
    }

    /// The other gauges keep their values, so that an outage does not resolve their alerts.
    pub(crate) fn check_failed(&self) {
        self.check_ok.set(0);
    }

    pub(crate) fn expired(&self) {
        self.expired.inc();
    }
}
