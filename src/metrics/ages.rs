//! The ages that reveal a stuck holder. Each instance reports only the waits and claims that it serves.

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::time::Duration;

#[derive(Clone, Debug, Default)]
pub(crate) struct AgeMetrics {
    pub longest_wait: AgeGauge,
    pub stalled_lock: AgeGauge,
    pub oldest_claim: AgeGauge,
}

/// In whole seconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct AgeGauge(Gauge);

impl AgeGauge {
    pub(crate) fn set(&self, age: Option<Duration>) {
        let seconds = age.unwrap_or_default().as_secs();
        self.0.set(i64::try_from(seconds).unwrap_or(i64::MAX));
    }

    pub(crate) fn seconds(&self) -> i64 {
        self.0.get()
    }
}

impl AgeMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "claimlock_lock_longest_wait_seconds",
            "Age of the longest lock wait that has monitor_wait",
            metrics.longest_wait.0.clone(),
        );
        registry.register(
            "claimlock_lock_stalled_seconds",
            "Longest time without a new holder, among the held locks that have such a wait",
            metrics.stalled_lock.0.clone(),
        );
        registry.register(
            "claimlock_claim_oldest_running_seconds",
            "Time since the oldest running claim was granted",
            metrics.oldest_claim.0.clone(),
        );
        metrics
    }
}
