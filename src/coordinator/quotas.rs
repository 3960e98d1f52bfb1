//! Enforces per-tenant quotas on this instance.
//!
//! Only requests that start new work are rejected, and before they have any effect. A holder can
//! always renew and finish, because work that cannot be recorded would run again. If such a request
//! creates state anyway (a completion from a receipt), it is charged against later requests.

mod rate_limit;

use crate::metrics::Metrics;
use claimlock_common::log_throttle::LogThrottle;
use claimlock_common::trace;
use claimlock_common::trace::REFUSALS;
use claimlock_domain::failure::Failure;
use claimlock_domain::name::Tenant;
use claimlock_domain::quota::{Quota, QuotaKind, Quotas as Limits};
use rate_limit::{RateLimiter, nanos};
use std::collections::HashMap;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Suggested retry delays for the in-flight quota and for quotas on long-lived resources.
const IN_FLIGHT_RETRY_DELAY: Duration = Duration::from_millis(50);
const LONG_LIVED_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Minimum time between log lines per tenant, which may be rejected thousands of times per second.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Number of accounts at which idle ones are evicted. Clients can invent tenant names.
const SWEEP_THRESHOLD: usize = 1024;

/// Determines which quotas apply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// A claim or lock acquisition.
    Work {
        /// Whether the request may wait.
        waits: bool,
    },
    /// A read-only request.
    Look,
}

/// Tracks and limits each tenant's usage. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Quotas(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    limits: Arc<Limits>,
    /// The quotas configured for at least one tenant. Others are not tracked.
    enabled: EnabledQuotas,
    started: Instant,
    accounts: Mutex<Accounts>,
    /// Per-credential accounts for cross-tenant reads.
    readers: Mutex<Accounts>,
    metrics: Metrics,
}

#[derive(Debug)]
struct EnabledQuotas {
    calls: bool,
    waiters: bool,
    leases: bool,
}

#[derive(Debug, Default)]
struct Accounts {
    by_name: HashMap<String, Arc<Account>>,
    sweep_at: usize,
}

/// One tenant's usage.
#[derive(Debug)]
struct Account {
    quota: Quota,
    limiter: RateLimiter,
    in_flight: QuotaCounter,
    waiters: QuotaCounter,
    leases: QuotaCounter,
    log: LogThrottle,
}

impl Quotas {
    pub(super) fn new(limits: Arc<Limits>, metrics: Metrics) -> Self {
        let any = |enabled: fn(&Quota) -> bool| limits.each().any(enabled);
        let leases = any(|quota| quota.keep_alive_leases.is_some());
        let enabled = EnabledQuotas {
            calls: leases
                || any(|quota| quota.calls_per_second.is_some() || quota.calls_in_flight.is_some()),
            waiters: any(|quota| quota.waiters.is_some()),
            leases,
        };
        Self(Arc::new(Inner {
            limits,
            enabled,
            started: Instant::now(),
            accounts: Mutex::default(),
            readers: Mutex::default(),
            metrics,
        }))
    }

    /// Admits a request, which counts against the tenant's quota until the guard is dropped.
    ///
    /// # Errors
    ///
    /// If the tenant is over a quota. The request has had no effect.
    pub(crate) fn enter(
        &self,
        tenant: &str,
        request: RequestKind,
    ) -> Result<Option<QuotaGuard>, Failure> {
        let waits = request == RequestKind::Work { waits: true };
        if !(self.0.enabled.calls || waits && self.0.enabled.waiters) {
            return Ok(None);
        }
        // Invalid tenant names are rejected by request validation.
        match self.account(tenant) {
            Some(account) => self.enter_as(tenant, &account, request),
            None => Ok(None),
        }
    }

    /// Admits a read across all of a credential's tenants. The default quota applies, per
    /// credential.
    ///
    /// # Errors
    ///
    /// If the credential is over a quota.
    pub(crate) fn enter_cross_tenant_read(
        &self,
        credential: &str,
    ) -> Result<Option<QuotaGuard>, Failure> {
        if !self.0.enabled.calls {
            return Ok(None);
        }
        // Logged in the `tenant` field.
        let name = format!("all, for {credential}");
        let quota = || Some(self.0.limits.for_all.clone());
        match self.account_in(&self.0.readers, &name, quota) {
            Some(account) => self.enter_as(&name, &account, RequestKind::Look),
            None => Ok(None),
        }
    }

    fn enter_as(
        &self,
        name: &str,
        account: &Account,
        request: RequestKind,
    ) -> Result<Option<QuotaGuard>, Failure> {
        let waits = request == RequestKind::Work { waits: true };
        let quota = &account.quota;
        let refused = |kind, retry_after| Err(self.refuse(name, account, kind, retry_after));
        if matches!(request, RequestKind::Work { .. })
            && quota
                .keep_alive_leases
                .is_some_and(|max| account.leases.get() >= max)
        {
            return refused(QuotaKind::KeepAliveLeases, LONG_LIVED_RETRY_DELAY);
        }
        let guard = match waits {
            true => account.waiters.try_increment(quota.waiters),
            false => account.in_flight.try_increment(quota.calls_in_flight),
        };
        let Ok(guard) = guard else {
            return match waits {
                true => refused(QuotaKind::Waiters, LONG_LIVED_RETRY_DELAY),
                false => refused(QuotaKind::CallsInFlight, IN_FLIGHT_RETRY_DELAY),
            };
        };
        if let Some(per_second) = quota.calls_per_second {
            let burst = quota.calls_burst.unwrap_or(per_second);
            if let Err(retry_after) = account.limiter.try_acquire(self.now(), per_second, burst) {
                return refused(QuotaKind::CallsPerSecond, retry_after);
            }
        }
        Ok(guard)
    }

    /// Charges the rate limit for a request that created state but must not be rejected.
    pub(super) fn charge(&self, tenant: &Tenant) {
        if !self.0.enabled.calls {
            return;
        }
        if let Some(account) = self.account(tenant.as_str())
            && let Some(per_second) = account.quota.calls_per_second
        {
            let burst = account.quota.calls_burst.unwrap_or(per_second);
            account.limiter.charge(self.now(), per_second, burst);
        }
    }

    /// Counts a kept-alive lease until the guard is dropped. Never rejects.
    pub(super) fn lease(&self, tenant: &Tenant) -> Option<QuotaGuard> {
        if !self.0.enabled.leases {
            return None;
        }
        Some(self.account(tenant.as_str())?.leases.increment())
    }

    /// Admits a stream, which counts against its connection until the guard is dropped. `tenant` is
    /// `None` for a multi-tenant credential.
    ///
    /// # Errors
    ///
    /// If the connection has reached its stream limit.
    pub(crate) fn open_stream(
        &self,
        tenant: Option<&Tenant>,
        on_connection: &QuotaCounter,
    ) -> Result<Option<QuotaGuard>, Failure> {
        let kind = QuotaKind::StreamsPerConnection;
        let max = self.0.limits.of(tenant).streams_per_connection;
        on_connection.try_increment(max).map_err(|Full| {
            self.0.metrics.over_quota(kind);
            exceeded(kind, LONG_LIVED_RETRY_DELAY)
        })
    }

    /// Returns `None` for an invalid tenant name.
    fn account(&self, tenant: &str) -> Option<Arc<Account>> {
        self.account_in(&self.0.accounts, tenant, || {
            let name = Tenant::parse(tenant.to_owned()).ok()?;
            Some(self.0.limits.of(Some(&name)).clone())
        })
    }

    /// Returns the account, creating it with `quota` if needed.
    fn account_in(
        &self,
        accounts: &Mutex<Accounts>,
        name: &str,
        quota: impl FnOnce() -> Option<Quota>,
    ) -> Option<Arc<Account>> {
        let mut accounts = accounts.lock().expect("mutex poisoned");
        if let Some(account) = accounts.by_name.get(name) {
            return Some(account.clone());
        }
        let account = Arc::new(Account::new(quota()?));
        if accounts.by_name.len() >= accounts.sweep_at.max(SWEEP_THRESHOLD) {
            let now = self.now();
            accounts.by_name.retain(|_, account| !is_idle(account, now));
            accounts.sweep_at = accounts.by_name.len() * 2;
        }
        accounts.by_name.insert(name.to_owned(), account.clone());
        Some(account)
    }

    /// Nanoseconds since creation.
    fn now(&self) -> u64 {
        nanos(self.0.started.elapsed())
    }

    fn refuse(
        &self,
        tenant: &str,
        account: &Account,
        kind: QuotaKind,
        retry_after: Duration,
    ) -> Failure {
        self.0.metrics.over_quota(kind);
        if let Some(suppressed) = account.log.admit() {
            tracing::info!(
                target: REFUSALS,
                tenant,
                quota = kind.name(),
                refused = suppressed + 1,
                trace_id = trace::current_id(),
                span_id = trace::current_span_id(),
                "tenant quota exceeded"
            );
        }
        trace::note_logged();
        exceeded(kind, retry_after)
    }
}

fn exceeded(kind: QuotaKind, retry_after: Duration) -> Failure {
    Failure::QuotaExceeded {
        quota: kind.name(),
        retry_after,
    }
}

impl Account {
    fn new(quota: Quota) -> Self {
        Self {
            quota,
            limiter: RateLimiter::default(),
            in_flight: QuotaCounter::default(),
            waiters: QuotaCounter::default(),
            leases: QuotaCounter::default(),
            log: LogThrottle::new(1, LOG_INTERVAL),
        }
    }
}

/// Whether the account can be evicted without affecting enforcement.
fn is_idle(account: &Arc<Account>, now: u64) -> bool {
    let counts = [&account.in_flight, &account.waiters, &account.leases];
    // Another reference may be about to increment a counter.
    Arc::strong_count(account) == 1
        && counts.iter().all(|count| count.get() == 0)
        && account.limiter.is_idle(now)
        && account.log.is_idle()
}

/// A shared usage counter. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuotaCounter(Arc<AtomicU32>);

/// Holds one unit of a [`QuotaCounter`] until dropped.
#[derive(Debug)]
pub(crate) struct QuotaGuard(Arc<AtomicU32>);

/// The counter is at its limit.
struct Full;

impl QuotaCounter {
    fn get(&self) -> u32 {
        self.0.load(Relaxed)
    }

    fn increment(&self) -> QuotaGuard {
        self.0.fetch_add(1, Relaxed);
        QuotaGuard(self.0.clone())
    }

    /// Increments the counter if it is below `max`. Without a limit, nothing is counted.
    fn try_increment(&self, max: Option<u32>) -> Result<Option<QuotaGuard>, Full> {
        let Some(max) = max else {
            return Ok(None);
        };
        let increment = |now| (now < max).then(|| now + 1);
        match self.0.try_update(Relaxed, Relaxed, increment) {
            Ok(_) => Ok(Some(QuotaGuard(self.0.clone()))),
            Err(_) => Err(Full),
        }
    }
}

impl Drop for QuotaGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::TenantLimit;

    const WORK: RequestKind = RequestKind::Work { waits: false };

    fn quotas(for_all: Quota) -> Quotas {
        let limits = Limits {
            for_all,
            tenants: HashMap::new(),
        };
        Quotas::new(Arc::new(limits), Metrics::new("0", TenantLimit::none()))
    }

    fn accounts(quotas: &Quotas) -> usize {
        quotas.0.accounts.lock().expect("no panic").by_name.len()
    }

    #[test]
    fn drop_returns_the_quota() {
        let quotas = quotas(Quota {
            calls_in_flight: Some(2),
            ..Quota::default()
        });
        let enter = || quotas.enter("shop", WORK);
        let (one, other) = (
            enter().expect("within quota"),
            enter().expect("within quota"),
        );
        enter().expect_err("over quota");
        // Other tenants and waiting requests are unaffected.
        quotas.enter("bank", WORK).expect("within quota");
        let waits = RequestKind::Work { waits: true };
        quotas.enter("shop", waits).expect("no limit");
        drop((one, other));
        assert!(enter().expect("within quota").is_some());
    }

    #[test]
    fn idle_and_invalid_tenants_use_no_memory() {
        let quotas = quotas(Quota {
            calls_in_flight: Some(1),
            ..Quota::default()
        });
        quotas.enter("no tenant", WORK).expect("not counted");
        assert_eq!(accounts(&quotas), 0);
        let held = quotas.enter("held", WORK).expect("within quota");
        for number in 0..100_000 {
            let name = format!("made-up-{number}");
            quotas.enter(&name, WORK).expect("within quota");
        }
        assert!(
            accounts(&quotas) <= SWEEP_THRESHOLD,
            "{}",
            accounts(&quotas)
        );
        quotas.enter("held", WORK).expect_err("it is still counted");
        drop(held);
        quotas.enter("held", WORK).expect("within quota");
    }

    #[test]
    fn no_quota_counts_nothing() {
        let quotas = quotas(Quota::default());
        assert!(quotas.enter("shop", WORK).expect("no limit").is_none());
        assert_eq!(accounts(&quotas), 0);
    }
}
