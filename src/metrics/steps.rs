//! The backlog in applications' databases. Without `--steps-database-url`, there are no series.

use super::Labels;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Debug)]
pub(crate) struct StepMetrics {
    calls: Family<Labels, Gauge>,
    call_age: Family<Labels, Gauge>,
    functions: Family<Labels, Gauge>,
    function_age: Family<Labels, Gauge>,
    checked_at: Family<Labels, Gauge>,
    check_ok: Family<Labels, Gauge>,
}

impl StepMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let mut gauge = |name: &str, help: &str| {
            let family = Family::<Labels, Gauge>::default();
            registry.register(name, help, family.clone());
            family
        };
        Self {
            calls: gauge(
                "claimlock_steps_pending_calls",
                "Calls that may have been sent and have no result",
            ),
            call_age: gauge(
                "claimlock_steps_oldest_call_age_seconds",
                "Age of the oldest pending call",
            ),
            functions: gauge(
                "claimlock_steps_unfinished_functions",
                "Resumable functions that have begun and have no result",
            ),
            function_age: gauge(
                "claimlock_steps_oldest_function_age_seconds",
                "Age of the oldest unfinished function",
            ),
            checked_at: gauge(
                "claimlock_steps_last_success_timestamp_seconds",
                "Time of the last successful check of the steps database",
            ),
            check_ok: gauge(
                "claimlock_steps_check_ok",
                "1 if the last check of the steps database succeeded",
            ),
        }
    }

    /// Each pair is a count and the oldest age.
    pub(crate) fn set(&self, database: &str, calls: (u32, u32), functions: (u32, u32), at: i64) {
        for (family, value) in [
            (&self.calls, calls.0.into()),
            (&self.call_age, calls.1.into()),
            (&self.functions, functions.0.into()),
            (&self.function_age, functions.1.into()),
            (&self.checked_at, at),
            (&self.check_ok, 1),
        ] {
            family.get_or_create(&labels(database)).set(value);
        }
    }

    /// The other gauges keep their values, so that an outage does not resolve their alerts.
    pub(crate) fn check_failed(&self, database: &str) {
        self.check_ok.get_or_create(&labels(database)).set(0);
    }
}

fn labels(database: &str) -> Labels {
    vec![("database", database.to_owned())]
}
