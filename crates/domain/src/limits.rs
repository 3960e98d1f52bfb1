//! Size and retention limits.

use super::duration::Retention;
use super::name::Tenant;
use super::quota::Quotas;
use std::collections::HashMap;
use std::sync::Arc;

/// Limits that an operator can set.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum retention of keys and responses.
    pub max_retention: MaxRetention,
    /// Maximum stored response body, in bytes.
    pub max_response_body: usize,
    /// Maximum total size of a stored response's header names and values, in bytes.
    pub max_response_headers: usize,
    /// Per-tenant quotas.
    pub quotas: Arc<Quotas>,
}

/// Maximum checkpoint size, in bytes.
pub const MAX_CHECKPOINT: usize = 64 * 1024;

/// The server's maximum retention, with lower per-tenant overrides. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MaxRetention {
    largest: Retention,
    tenants: Arc<HashMap<Tenant, TenantRetention>>,
}

/// One tenant's retention overrides; `None` means no override.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantRetention {
    /// Maximum key retention.
    pub key: Option<Retention>,
    /// Maximum response retention.
    pub response: Option<Retention>,
}

impl From<Retention> for MaxRetention {
    fn from(largest: Retention) -> Self {
        Self::new(largest, HashMap::new())
    }
}

impl MaxRetention {
    /// Combines the server's maximum with per-tenant overrides.
    pub fn new(largest: Retention, tenants: HashMap<Tenant, TenantRetention>) -> Self {
        Self {
            largest,
            tenants: Arc::new(tenants),
        }
    }

    /// The maximum for tenants without an override.
    pub fn of_all(&self) -> Retention {
        self.largest
    }

    /// The tenant's maximum key retention.
    pub fn of(&self, tenant: &Tenant) -> Retention {
        let own = self.tenants.get(tenant).and_then(|own| own.key);
        own.map_or(self.largest, |own| {
            Retention::stored_within(own.millis(), self.largest)
        })
    }

    /// The tenant's maximum response retention, if it has a separate one.
    pub fn of_responses(&self, tenant: &Tenant) -> Option<Retention> {
        let own = self.tenants.get(tenant)?.response?;
        Some(Retention::stored_within(own.millis(), self.of(tenant)))
    }

    /// The tenants with overrides, and their maximum key retention.
    pub fn tenants(&self) -> impl Iterator<Item = (&Tenant, Retention)> {
        self.tenants.keys().map(|tenant| (tenant, self.of(tenant)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::duration::Millis;
    use super::*;

    #[test]
    fn lower_tenant_retention_applies() {
        let tenant = |name: &str| Tenant::parse(name.to_owned()).expect("a tenant");
        let retention = |millis| Retention::largest(Millis::new(millis));
        let own = |key: Option<u64>, response: Option<u64>| TenantRetention {
            key: key.map(retention),
            response: response.map(retention),
        };
        let max = MaxRetention::new(
            retention(100),
            HashMap::from([
                (tenant("short"), own(Some(10), Some(20))),
                (tenant("long"), own(Some(200), None)),
                (tenant("brief"), own(None, Some(5))),
            ]),
        );
        for (name, key, response) in [
            ("short", 10, Some(10)),
            ("long", 100, None),
            ("brief", 100, Some(5)),
            ("other", 100, None),
        ] {
            let tenant = tenant(name);
            assert_eq!(max.of(&tenant), retention(key), "{name}");
            assert_eq!(max.of_responses(&tenant), response.map(retention), "{name}");
        }
    }
}
