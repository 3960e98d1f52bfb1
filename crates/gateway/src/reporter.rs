//! Counts outcomes, and logs failures at a rate that an outage cannot raise.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use crate::metrics::GatewayMetrics;
use claimlock_common::log_throttle::LogThrottle;

const LOG_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Reporter {
    pub(super) metrics: GatewayMetrics,
    throttles: Mutex<HashMap<&'static str, LogThrottle>>,
}

impl Reporter {
    pub(super) fn report(&self, outcome: &'static str, error: Option<&str>) {
        self.report_on("", outcome, error);
    }

    pub(super) fn report_on(&self, route: &str, outcome: &'static str, error: Option<&str>) {
        self.metrics.count(outcome);
        let Some(error) = error else { return };
        let mut throttles = self.throttles.lock().expect("mutex poisoned");
        let new = || LogThrottle::new(1, LOG_INTERVAL);
        if throttles
            .entry(outcome)
            .or_insert_with(new)
            .admit()
            .is_some()
        {
            drop(throttles);
            let (message, route) = match outcome {
                "key-ignored" | "event-id-missing" => ("request not protected", None),
                "event-body-differs" => ("dropped delivery has a different body", Some(route)),
                _ => ("request failed", None),
            };
            tracing::warn!(outcome, route, error, "{message}");
        }
    }
}
