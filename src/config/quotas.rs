//! Rate limits and quotas, which apply per tenant on each server instance.

use std::time::Duration;

use claimlock_common::settings::SettingsError;
use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::Sources;
use claimlock_domain::quota::Quota;

pub(super) const TOPIC: Topic = Topic {
    heading: "Quotas per tenant and instance",
    settings: &[
        CALLS_PER_SECOND,
        CALLS_BURST,
        CALLS_IN_FLIGHT,
        WAITERS,
        KEEP_ALIVE_LEASES,
        STREAMS_PER_CONNECTION,
        MAX_LEASE,
        MAX_WAIT,
    ],
};

const CALLS_PER_SECOND: Setting = Setting::new(
    "calls-per-second",
    "COUNT",
    "Rate limit for Claim, AcquireLock and admin reads; 0 means unlimited",
)
.default("0")
.range("0", "1000000");

const CALLS_BURST: Setting = Setting::new(
    "calls-burst",
    "COUNT",
    "Burst size of the rate limit; 0 means the same as --calls-per-second",
)
.default("0")
.range("0", "1000000");

const CALLS_IN_FLIGHT: Setting = Setting::new(
    "calls-in-flight",
    "COUNT",
    "Maximum concurrent Claim, AcquireLock and admin reads, excluding waiters; 0 means \
     unlimited",
)
.default("0")
.range("0", "1000000");

const WAITERS: Setting = Setting::new(
    "waiters",
    "COUNT",
    "Maximum concurrent requests that set `wait`; 0 means unlimited",
)
.default("50000")
.range("0", "1000000");

const KEEP_ALIVE_LEASES: Setting = Setting::new(
    "keep-alive-leases",
    "COUNT",
    "Number of leases on KeepAlive streams at which new grants are rejected; 0 means unlimited",
)
.default("0")
.range("0", "10000000");

const STREAMS_PER_CONNECTION: Setting = Setting::new(
    "streams-per-connection",
    "COUNT",
    "Maximum KeepAlive and Pipeline streams on one connection; 0 means no separate limit",
)
.default("0")
.range("0", "1000");

/// The minimum is the default lease, which clients rely on.
const MAX_LEASE: Setting = Setting::new(
    "max-lease",
    "DURATION",
    "Maximum lease that a client may request. Claim leases are also limited to 1h",
)
.default("24h")
.range("30s", "24h");

const MAX_WAIT: Setting = Setting::new(
    "max-wait",
    "DURATION",
    "Maximum time a request waits, whatever it asks for. Claim waits are also limited to 1m",
)
.default("1h")
.range("0s", "1h");

/// Pairs each count setting with its field. `None` means unlimited.
pub(super) fn counts(quota: &mut Quota) -> [(Setting, &mut Option<u32>); 6] {
    [
        (CALLS_PER_SECOND, &mut quota.calls_per_second),
        (CALLS_BURST, &mut quota.calls_burst),
        (CALLS_IN_FLIGHT, &mut quota.calls_in_flight),
        (WAITERS, &mut quota.waiters),
        (KEEP_ALIVE_LEASES, &mut quota.keep_alive_leases),
        (STREAMS_PER_CONNECTION, &mut quota.streams_per_connection),
    ]
}

/// Pairs each duration setting with its field.
pub(super) fn durations(quota: &mut Quota) -> [(Setting, &mut Duration); 2] {
    [
        (MAX_LEASE, &mut quota.max_lease),
        (MAX_WAIT, &mut quota.max_wait),
    ]
}

/// Reads the quota of tenants that do not override it.
pub(super) fn read(sources: &mut Sources) -> Result<Quota, SettingsError> {
    let mut quota = Quota::default();
    for (setting, field) in counts(&mut quota) {
        *field = Some(sources.count(&setting)?).filter(|limit| *limit > 0);
    }
    for (setting, field) in durations(&mut quota) {
        *field = sources.duration(&setting)?;
    }
    Ok(quota)
}
