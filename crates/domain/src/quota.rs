//! Per-tenant quota settings. Quotas apply per server instance.

use super::name::Tenant;
use std::collections::HashMap;
use std::time::Duration;

/// The kinds of quota, named after their settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaKind {
    /// Rate of requests that start new work.
    CallsPerSecond,
    /// Concurrent requests that start new work.
    CallsInFlight,
    /// Concurrent requests that may wait.
    Waiters,
    /// Leases that streams keep alive.
    KeepAliveLeases,
    /// Open streams per connection.
    StreamsPerConnection,
}

impl QuotaKind {
    /// All kinds, in discriminant order.
    pub const ALL: [Self; 5] = [
        Self::CallsPerSecond,
        Self::CallsInFlight,
        Self::Waiters,
        Self::KeepAliveLeases,
        Self::StreamsPerConnection,
    ];

    /// The name used in settings, errors and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::CallsPerSecond => "calls-per-second",
            Self::CallsInFlight => "calls-in-flight",
            Self::Waiters => "waiters",
            Self::KeepAliveLeases => "keep-alive-leases",
            Self::StreamsPerConnection => "streams-per-connection",
        }
    }
}

/// One tenant's limits. `None` means unlimited unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quota {
    /// Rate limit for requests that start new work.
    pub calls_per_second: Option<u32>,
    /// Burst size; defaults to `calls_per_second`.
    pub calls_burst: Option<u32>,
    /// Maximum concurrent requests that do not wait.
    pub calls_in_flight: Option<u32>,
    /// Maximum concurrent requests that may wait.
    pub waiters: Option<u32>,
    /// Number of kept-alive leases at which new claims and acquisitions are rejected.
    pub keep_alive_leases: Option<u32>,
    /// Maximum open streams per connection.
    pub streams_per_connection: Option<u32>,
    /// Maximum lease duration.
    pub max_lease: Duration,
    /// Maximum wait time.
    pub max_wait: Duration,
    /// Maximum stored response body in bytes; `None` uses the server limit.
    pub max_response_body: Option<usize>,
}

impl Default for Quota {
    /// No limits.
    fn default() -> Self {
        Self {
            calls_per_second: None,
            calls_burst: None,
            calls_in_flight: None,
            waiters: None,
            keep_alive_leases: None,
            streams_per_connection: None,
            max_lease: Duration::MAX,
            max_wait: Duration::MAX,
            max_response_body: None,
        }
    }
}

/// The default quota and per-tenant overrides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas {
    /// Applies to each tenant without an override.
    pub for_all: Quota,
    /// Per-tenant overrides.
    pub tenants: HashMap<Tenant, Quota>,
}

impl Quotas {
    /// The tenant's quota, or the default if the tenant is `None` or has no override.
    pub fn of(&self, tenant: Option<&Tenant>) -> &Quota {
        let own = tenant.and_then(|tenant| self.tenants.get(tenant));
        own.unwrap_or(&self.for_all)
    }

    /// Iterates over the overrides and the default.
    pub fn each(&self) -> impl Iterator<Item = &Quota> {
        self.tenants.values().chain([&self.for_all])
    }
}
