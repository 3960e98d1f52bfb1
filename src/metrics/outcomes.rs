//! Outcome counters for claims and lock acquisitions, optionally labelled by tenant.

use super::{Counters, Labels};
use claimlock_domain::claim::ClaimOutcome;
use claimlock_domain::lock::AcquireOutcome;
use claimlock_domain::name::Tenant;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock};

/// The maximum number of tenants that get their own label value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TenantLimit(pub usize);

impl TenantLimit {
    /// Disables the tenant label.
    pub(crate) fn none() -> Self {
        Self(0)
    }
}

/// The label value for tenants first seen after the limit was reached.
const OTHER: &str = "other";

#[derive(Debug)]
pub(super) struct Outcomes {
    claims: Counters,
    acquisitions: Counters,
    /// Shared by all tenants without their own label value.
    other: TenantCounters,
    limit: TenantLimit,
    /// Keyed by tenant name; at most `limit` entries.
    tenants: RwLock<HashMap<String, Arc<TenantCounters>>>,
}

#[derive(Debug)]
struct TenantCounters {
    claims: [Counter; ClaimOutcome::NAMES.len()],
    acquisitions: [Counter; AcquireOutcome::NAMES.len()],
}

impl Outcomes {
    pub(super) fn register(registry: &mut Registry, limit: TenantLimit) -> Self {
        let claims = Counters::default();
        registry.register(
            "claimlock_claims",
            "Claims that got an outcome",
            claims.clone(),
        );
        let acquisitions = Counters::default();
        registry.register(
            "claimlock_lock_acquire",
            "Acquisitions of locks that got an outcome",
            acquisitions.clone(),
        );
        let tenant = (limit.0 > 0).then_some(OTHER);
        Self {
            other: TenantCounters::new(&claims, &acquisitions, tenant),
            claims,
            acquisitions,
            limit,
            tenants: RwLock::default(),
        }
    }

    pub(super) fn claim(&self, tenant: &Tenant, outcome: &ClaimOutcome) {
        self.with_counters(tenant, |counters| counters.claims[outcome.number()].inc());
    }

    pub(super) fn acquire(&self, tenant: &Tenant, outcome: &AcquireOutcome) {
        self.with_counters(tenant, |counters| {
            counters.acquisitions[outcome.number()].inc()
        });
    }

    fn with_counters(&self, tenant: &Tenant, count: impl Fn(&TenantCounters) -> u64) {
        let tenant = tenant.as_str();
        if self.limit.0 == 0 || tenant == OTHER {
            count(&self.other);
            return;
        }
        {
            let tenants = self.tenants.read().unwrap_or_else(PoisonError::into_inner);
            if let Some(counters) = tenants.get(tenant) {
                count(counters);
                return;
            }
            if tenants.len() >= self.limit.0 {
                count(&self.other);
                return;
            }
        }
        let mut tenants = self.tenants.write().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have added tenants between the two locks.
        if tenants.len() >= self.limit.0 && !tenants.contains_key(tenant) {
            count(&self.other);
            return;
        }
        let counters = tenants.entry(tenant.to_owned()).or_insert_with(|| {
            Arc::new(TenantCounters::new(
                &self.claims,
                &self.acquisitions,
                Some(tenant),
            ))
        });
        count(counters);
    }
}

impl TenantCounters {
    fn new(claims: &Counters, acquisitions: &Counters, tenant: Option<&str>) -> Self {
        let labels = |outcome: &str| -> Labels {
            let outcome = ("outcome", outcome.to_owned());
            let tenant = tenant.map(|tenant| ("tenant", tenant.to_owned()));
            [outcome].into_iter().chain(tenant).collect()
        };
        Self {
            claims: ClaimOutcome::NAMES.map(|name| claims.get_or_create_owned(&labels(name))),
            acquisitions: AcquireOutcome::NAMES
                .map(|name| acquisitions.get_or_create_owned(&labels(name))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use claimlock_domain::lease::LossReason;

    fn counted(limit: usize, tenants: &[&str]) -> Vec<String> {
        let mut registry = Registry::default();
        let outcomes = Outcomes::register(&mut registry, TenantLimit(limit));
        for tenant in tenants {
            let tenant = Tenant::parse((*tenant).to_owned()).expect("a tenant");
            outcomes.claim(&tenant, &ClaimOutcome::Lost(LossReason::Forced));
        }
        let mut text = String::new();
        prometheus_client::encoding::prometheus_text::encode(&mut text, &registry)
            .expect("writing to a String cannot fail");
        let mut lines: Vec<String> = text
            .lines()
            .filter(|line| line.starts_with("claimlock_claims_total{outcome=\"lost\""))
            .map(str::to_owned)
            .collect();
        lines.sort();
        lines
    }

    #[test]
    fn tenant_labels_are_opt_in() {
        assert_eq!(
            counted(0, &["a", "b", "other"]),
            ["claimlock_claims_total{outcome=\"lost\"} 3"]
        );
    }

    #[test]
    fn excess_tenants_share_one_label() {
        assert_eq!(
            counted(2, &["a", "other", "b", "c", "a", "d"]),
            [
                "claimlock_claims_total{outcome=\"lost\",tenant=\"a\"} 2",
                "claimlock_claims_total{outcome=\"lost\",tenant=\"b\"} 1",
                "claimlock_claims_total{outcome=\"lost\",tenant=\"other\"} 3",
            ]
        );
    }
}
