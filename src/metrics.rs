//! Prometheus metrics.
//!
//! Cardinality is bounded: the only client-controlled label is the tenant, which is opt-in and
//! capped. Known series are initialized to zero so that their first increment shows up in `rate()`.
//! Callers hold handles to their series to avoid a label lookup per request.

mod ages;
mod calls;
mod capacity;
mod outcomes;
mod quorum;
mod replication;
mod steps;
mod uncertain;

pub(crate) use ages::AgeMetrics;
pub(crate) use calls::{CallMetrics, Code, MethodMetrics, MethodName};
pub(crate) use capacity::MemorySample;
pub(crate) use outcomes::TenantLimit;

use capacity::CapacityMetrics;
use claimlock_common::metrics::{latency_histogram, register_process};
use claimlock_domain::claim::ClaimOutcome;
use claimlock_domain::lease::{LeaseName, LossReason};
use claimlock_domain::lock::AcquireOutcome;
use claimlock_domain::name::Tenant;
use claimlock_domain::quota::QuotaKind;
use outcomes::Outcomes;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use quorum::QuorumMetrics;
use replication::ReplicationMetrics;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use steps::StepMetrics;
use uncertain::UncertainMetrics;

/// The labels of one series.
type Labels = Vec<(&'static str, String)>;
type Counters = Family<Labels, Counter>;
type Histograms = Family<Labels, Histogram, fn() -> Histogram>;

/// Buckets for lock wait and hold times, in seconds, up to one day.
const LOCK_BUCKETS: [f64; 30] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0,
    7.5, 10.0, 15.0, 30.0, 60.0, 120.0, 300.0, 600.0, 900.0, 1800.0, 3600.0, 7200.0, 21_600.0,
    86_400.0,
];

/// All metrics of one server instance. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Metrics(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    registry: Registry,
    handled: Counters,
    handling: Histograms,
    outcomes: Outcomes,
    uncertain: UncertainMetrics,
    steps: StepMetrics,
    ages: AgeMetrics,
    lock_wait: Histogram,
    lock_held: Histogram,
    lost: [Counter; LossReason::ALL.len()],
    over_quota: [Counter; QuotaKind::ALL.len()],
    store_duration: Histograms,
    store_up: Gauge,
    replication: ReplicationMetrics,
    quorum: QuorumMetrics,
    capacity: CapacityMetrics,
    ledger_duration: Histograms,
    /// A family, so that the series only exists if a ledger is configured.
    ledger_up: Family<Labels, Gauge>,
    ledger_clean: Family<Labels, Gauge>,
    swept: [Counter; SweepAction::ALL.len()],
    connections: Gauge,
    connection_rejected: [Counter; ConnectionRejection::ALL.len()],
    /// A family, so that the series only exists if TLS is enabled.
    certificate_expiry: Family<Labels, Gauge>,
    waiters: Gauge,
    lock_leases: Gauge,
    claim_leases: Gauge,
}

fn lock_histogram() -> Histogram {
    Histogram::new(LOCK_BUCKETS)
}

impl Metrics {
    /// Registers all metrics. `version` is exported in `claimlock_build_info`.
    pub(crate) fn new(version: &'static str, tenants: TenantLimit) -> Self {
        let mut registry = Registry::default();

        let handled = Counters::default();
        registry.register(
            "grpc_server_handled",
            "Completed RPCs, by status code",
            handled.clone(),
        );
        let handling = histograms(latency_histogram);
        registry.register_with_unit(
            "grpc_server_handling",
            "RPC latency, from request headers to the end of the response",
            Unit::Seconds,
            handling.clone(),
        );
        let outcomes = Outcomes::register(&mut registry, tenants);
        let uncertain = UncertainMetrics::register(&mut registry);
        let steps = StepMetrics::register(&mut registry);
        let ages = AgeMetrics::register(&mut registry);
        let lock_wait = lock_histogram();
        registry.register_with_unit(
            "claimlock_lock_wait",
            "Wait time of successful lock acquisitions",
            Unit::Seconds,
            lock_wait.clone(),
        );
        let lock_held = lock_histogram();
        registry.register_with_unit(
            "claimlock_lock_held",
            "Lock hold time, recorded on release, forced release or detected expiry",
            Unit::Seconds,
            lock_held.clone(),
        );
        let lost = Counters::default();
        registry.register(
            "claimlock_lease_lost",
            "Responses reporting that a token no longer holds its claim or lock",
            lost.clone(),
        );
        let lost = LossReason::ALL.map(|reason| {
            let labels = vec![("reason", reason.name().to_owned())];
            lost.get_or_create_owned(&labels)
        });
        let over_quota = Counters::default();
        registry.register(
            "claimlock_quota_refused",
            "Requests rejected because the tenant exceeded a quota",
            over_quota.clone(),
        );
        let over_quota = QuotaKind::ALL.map(|kind| {
            let labels = vec![("quota", kind.name().to_owned())];
            over_quota.get_or_create_owned(&labels)
        });
        let store_duration = histograms(latency_histogram);
        registry.register_with_unit(
            "claimlock_store_duration",
            "Redis script latency, including timeouts",
            Unit::Seconds,
            store_duration.clone(),
        );
        let store_up = Gauge::default();
        registry.register(
            "claimlock_store_up",
            "1 if Redis passed the last health check (every 500 ms)",
            store_up.clone(),
        );
        let replication = ReplicationMetrics::register(&mut registry);
        let quorum = QuorumMetrics::register(&mut registry);
        let capacity = CapacityMetrics::register(&mut registry);
        let ledger_duration = histograms(latency_histogram);
        registry.register_with_unit(
            "claimlock_ledger_duration",
            "PostgreSQL statement latency, including timeouts",
            Unit::Seconds,
            ledger_duration.clone(),
        );
        let ledger_up = Family::default();
        registry.register(
            "claimlock_ledger_up",
            "1 if PostgreSQL passed the last health check (at most 1 s ago)",
            ledger_up.clone(),
        );
        let ledger_clean = Family::default();
        registry.register_with_unit(
            "claimlock_ledger_clean_timestamp",
            "Last time this instance found no expired ledger rows left to clean up",
            Unit::Seconds,
            ledger_clean.clone(),
        );
        let swept = Counters::default();
        registry.register(
            "claimlock_ledger_swept",
            "Ledger rows processed by this instance's cleanup, by action",
            swept.clone(),
        );
        let swept = SweepAction::ALL.map(|what| {
            let labels = vec![("what", what.name().to_owned())];
            swept.get_or_create_owned(&labels)
        });
        let connections = Gauge::default();
        registry.register(
            "claimlock_connections",
            "Open connections on the gRPC port",
            connections.clone(),
        );
        let connection_rejected = Counters::default();
        registry.register(
            "claimlock_connections_turned_away",
            "Connections refused or evicted because of the connection limit",
            connection_rejected.clone(),
        );
        let connection_rejected = ConnectionRejection::ALL.map(|how| {
            let labels = vec![("how", how.name().to_owned())];
            connection_rejected.get_or_create_owned(&labels)
        });
        let certificate_expiry = Family::default();
        registry.register_with_unit(
            "claimlock_tls_certificate_expiry_timestamp",
            "Expiry time of the server's TLS certificate",
            Unit::Seconds,
            certificate_expiry.clone(),
        );
        let waiters = Gauge::default();
        registry.register(
            "claimlock_waiters",
            "Requests waiting for a lock or for an in-flight claim to finish",
            waiters.clone(),
        );
        let leases = Family::<Labels, Gauge>::default();
        registry.register(
            "claimlock_leases",
            "Leases attached to KeepAlive streams",
            leases.clone(),
        );
        let leases = |kind: &str| leases.get_or_create_owned(&vec![("kind", kind.to_owned())]);
        register_process(&mut registry, version, env!("BUILD_COMMIT"));

        Self(Arc::new(Inner {
            registry,
            handled,
            handling,
            outcomes,
            uncertain,
            steps,
            ages,
            lock_wait,
            lock_held,
            lost,
            over_quota,
            store_duration,
            store_up,
            replication,
            quorum,
            capacity,
            ledger_duration,
            ledger_up,
            ledger_clean,
            swept,
            connections,
            connection_rejected,
            certificate_expiry,
            waiters,
            lock_leases: leases("lock"),
            claim_leases: leases("claim"),
        }))
    }

    /// Encodes all metrics in Prometheus text format 0.0.4, which every scraper supports.
    pub(crate) fn text(&self) -> String {
        let mut text = String::with_capacity(64 * 1024);
        match prometheus_text::encode(&mut text, &self.0.registry) {
            Ok(()) => text,
            Err(error) => unreachable!("writing to a String cannot fail: {error}"),
        }
    }

    /// Creates the series for the given gRPC methods.
    pub(crate) fn calls(&self, methods: impl IntoIterator<Item = MethodName>) -> CallMetrics {
        CallMetrics::new(&self.0.handled, &self.0.handling, methods)
    }

    /// Creates one latency series per Redis script, in the order of `names`.
    pub(crate) fn scripts(
        &self,
        names: impl IntoIterator<Item = &'static str>,
    ) -> Vec<ScriptMetrics> {
        let one = |name: &str| {
            let labels = vec![("script", name.to_owned())];
            ScriptMetrics(self.0.store_duration.get_or_create_owned(&labels))
        };
        names.into_iter().map(one).collect()
    }

    /// Creates one latency series per ledger statement, in the order of `names`.
    pub(crate) fn statements(
        &self,
        names: impl IntoIterator<Item = &'static str>,
    ) -> Vec<StatementMetrics> {
        let one = |name: &str| {
            let labels = vec![("statement", name.to_owned())];
            StatementMetrics(self.0.ledger_duration.get_or_create_owned(&labels))
        };
        names.into_iter().map(one).collect()
    }

    /// Records the outcome of a Claim request.
    pub(crate) fn claim(&self, tenant: &Tenant, outcome: &ClaimOutcome) {
        self.0.outcomes.claim(tenant, outcome);
        if let ClaimOutcome::Lost(reason) = outcome {
            self.lost(*reason);
        }
    }

    /// Records the outcome and wait time of an AcquireLock request.
    pub(crate) fn acquire_lock(&self, tenant: &Tenant, outcome: &AcquireOutcome, waited: Duration) {
        self.0.outcomes.acquire(tenant, outcome);
        match outcome {
            AcquireOutcome::Acquired(acquired) if !acquired.already_held => {
                self.0.lock_wait.observe(waited.as_secs_f64());
            }
            AcquireOutcome::Lost(reason) => self.lost(*reason),
            AcquireOutcome::Acquired(_) | AcquireOutcome::Held(_) => {}
        }
    }

    pub(crate) fn ages(&self) -> &AgeMetrics {
        &self.0.ages
    }

    pub(crate) fn steps(&self) -> &StepMetrics {
        &self.0.steps
    }

    pub(crate) fn uncertain(&self) -> &UncertainMetrics {
        &self.0.uncertain
    }

    /// Counts a lost lease reported to a client.
    pub(crate) fn lost(&self, reason: LossReason) {
        self.0.lost[reason as usize].inc();
    }

    /// Counts a request rejected by a quota.
    pub(crate) fn over_quota(&self, kind: QuotaKind) {
        self.0.over_quota[kind as usize].inc();
    }

    /// Records the total hold time of a lock.
    pub(crate) fn lock_held(&self, held: Duration) {
        self.0.lock_held.observe(held.as_secs_f64());
    }

    /// Counts an open connection until the guard is dropped.
    pub(crate) fn connection(&self) -> GaugeGuard {
        GaugeGuard::increment(&self.0.connections)
    }

    /// Counts a connection closed because of the connection limit.
    pub(crate) fn connection_rejected(&self, how: ConnectionRejection) {
        self.0.connection_rejected[how as usize].inc();
    }

    /// Counts a waiting request until the guard is dropped.
    pub(crate) fn waiter(&self) -> GaugeGuard {
        GaugeGuard::increment(&self.0.waiters)
    }

    /// Counts a lease on a KeepAlive stream until the guard is dropped.
    pub(crate) fn lease(&self, lease: &LeaseName) -> GaugeGuard {
        GaugeGuard::increment(match lease {
            LeaseName::Lock(..) => &self.0.lock_leases,
            LeaseName::Claim(..) => &self.0.claim_leases,
        })
    }

    /// Records the result of a Redis health check.
    pub(crate) fn store_is_up(&self, up: bool) {
        self.0.store_up.set(i64::from(up));
    }

    pub(crate) fn replication(&self) -> &ReplicationMetrics {
        &self.0.replication
    }

    pub(crate) fn quorum(&self) -> &QuorumMetrics {
        &self.0.quorum
    }

    pub(crate) fn capacity(&self) -> &CapacityMetrics {
        &self.0.capacity
    }

    /// Counts ledger rows processed by the sweeper.
    pub(crate) fn swept(&self, what: SweepAction, rows: u64) {
        self.0.swept[what as usize].inc_by(rows);
    }

    /// Records the result of a PostgreSQL health check.
    pub(crate) fn ledger_is_up(&self, up: bool) {
        let series = self.0.ledger_up.get_or_create_owned(&Labels::new());
        series.set(i64::from(up));
    }

    /// Records the server certificate's expiry, as time since the Unix epoch.
    pub(crate) fn certificate_expires(&self, at: Duration) {
        let series = self
            .0
            .certificate_expiry
            .get_or_create_owned(&Labels::new());
        series.set(i64::try_from(at.as_secs()).unwrap_or(i64::MAX));
    }

    /// Records that the ledger currently has no backlog of expired rows.
    #[expect(
        clippy::disallowed_methods,
        reason = "Prometheus compares the value with its own wall clock"
    )]
    pub(crate) fn ledger_is_clean(&self) {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let seconds = now.map_or(0, |now| i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        let series = self.0.ledger_clean.get_or_create_owned(&Labels::new());
        series.set(seconds);
    }
}

/// How a connection was closed at the connection limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionRejection {
    /// A new connection was closed immediately.
    Refused,
    /// An unused connection was evicted to admit a new one.
    Displaced,
}

impl ConnectionRejection {
    const ALL: [Self; 2] = [Self::Refused, Self::Displaced];

    fn name(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Displaced => "displaced",
        }
    }
}

/// What the sweeper did with a ledger row that was due for cleanup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SweepAction {
    /// The row was deleted.
    Deleted,
    /// The stored response was erased.
    Erased,
    /// The row had not expired yet and was rescheduled.
    Postponed,
}

impl SweepAction {
    const ALL: [Self; 3] = [Self::Deleted, Self::Erased, Self::Postponed];

    fn name(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Erased => "erased",
            Self::Postponed => "postponed",
        }
    }
}

/// Increments a gauge on creation and decrements it on drop.
#[derive(Debug)]
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    fn increment(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The latency histogram of one Redis script.
#[derive(Clone, Debug)]
pub(crate) struct ScriptMetrics(Histogram);

impl ScriptMetrics {
    /// Records one execution.
    pub(crate) fn took(&self, time: Duration) {
        self.0.observe(time.as_secs_f64());
    }
}

/// The latency histogram of one SQL statement.
#[derive(Clone, Debug)]
pub(crate) struct StatementMetrics(Histogram);

impl StatementMetrics {
    /// Records one execution.
    pub(crate) fn took(&self, time: Duration) {
        self.0.observe(time.as_secs_f64());
    }
}

fn histograms(one: fn() -> Histogram) -> Histograms {
    Histograms::new_with_constructor(one)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_is_counted_under_its_own_reason() {
        let metrics = Metrics::new("1.2.3", TenantLimit::none());
        for (times, reason) in LossReason::ALL.into_iter().enumerate() {
            for _ in 0..times {
                metrics.lost(reason);
            }
        }
        let text = metrics.text();
        for (times, reason) in LossReason::ALL.into_iter().enumerate() {
            let line = format!(
                "claimlock_lease_lost_total{{reason=\"{}\"}} {times}\n",
                reason.name()
            );
            assert!(text.contains(&line), "{line}{text}");
        }
        assert!(
            text.contains("claimlock_build_info{version=\"1.2.3\"} 1\n"),
            "{text}"
        );
    }
}
