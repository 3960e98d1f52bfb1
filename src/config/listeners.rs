//! Settings of the listening ports: addresses, authentication, connections and graceful shutdown.

use std::time::Duration;

use super::Config;
use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::Sources;
use claimlock_common::settings::{SettingsError, values};

pub(super) const ADDRESSES: Topic = Topic {
    heading: "Addresses",
    settings: &[GRPC_ADDR, HTTP_ADDR, NO_HTTP_API],
};

pub(super) const GRPC_ADDR: Setting = Setting::new(
    "grpc-addr",
    "IP:PORT",
    "Listen address for gRPC and the HTTP API. Port 0 picks a free port, which the first line on \
     stdout reports",
)
.default("127.0.0.1:7420");

pub(super) const HTTP_ADDR: Setting = Setting::new(
    "http-addr",
    "IP:PORT",
    "HTTP listen address for /healthz, /readyz and /metrics. Port 0 picks a free port",
)
.default("127.0.0.1:7421");

pub(super) const NO_HTTP_API: Setting = Setting::switch(
    "no-http-api",
    "Serve only gRPC on --grpc-addr, and refuse HTTP and JSON calls",
);

pub(super) const AUTHENTICATION: Topic = Topic {
    heading: "Authentication",
    settings: &[CREDENTIALS_FILE, NO_CREDENTIALS],
};

pub(super) const CREDENTIALS_FILE: Setting = Setting::new(
    "credentials-file",
    "PATH",
    "TOML file of accepted credentials, reloaded on change. Create one with `claimlock \
     credential new`",
)
.if_unset("no authentication")
.security_critical();

pub(super) const NO_CREDENTIALS: Setting = Setting::switch(
    "no-credentials",
    "Allow a non-loopback address without authentication. Ignored if --credentials-file is set",
);

pub(super) const SHUTDOWN: Topic = Topic {
    heading: "Graceful shutdown",
    settings: &[DRAIN_DELAY, DRAIN_GRACE, EXIT_ON_STDIN_CLOSE],
};

pub(super) const DRAIN_DELAY: Setting = Setting::new(
    "drain-delay",
    "DURATION",
    "Time to keep serving after SIGTERM while readiness checks fail, so that load balancers \
     notice. At most --drain-grace",
)
.default("0s")
.range("0s", "1h");

pub(super) const DRAIN_GRACE: Setting = Setting::new(
    "drain-grace",
    "DURATION",
    "Maximum time from SIGTERM to exit, including --drain-delay",
)
.default("10s")
.range("0s", "1h");

pub(super) const EXIT_ON_STDIN_CLOSE: Setting = Setting::switch(
    "exit-on-stdin-close",
    "Shut down when standard input closes, so that a test's server does not outlive a killed test",
);

pub(super) const CONNECTIONS: Topic = Topic {
    heading: "Connections",
    settings: &[
        MAX_CONNECTIONS,
        REQUEST_MEMORY,
        MAX_CONNECTION_AGE,
        MAX_STREAM_DURATION,
    ],
};

pub(super) const MAX_CONNECTIONS: Setting = Setting::new(
    "max-connections",
    "COUNT",
    "Maximum open connections. At the limit, the oldest one that has served no request is \
     evicted",
)
.default("10000")
.range("10", "1000000");

pub(super) const REQUEST_MEMORY: Setting = Setting::new(
    "request-memory",
    "SIZE",
    "Memory limit for in-flight requests and responses, in addition to 256KiB per connection. \
     Large Claims and Completes wait for memory; requests over the limit fail with OVERLOADED. \
     The default is at most a quarter of the container's memory limit",
)
.default("256MiB")
.range("16MiB", "1TiB");

/// The default of [`REQUEST_MEMORY`] in a container too small for the usual one. Requests can use
/// twice the setting, which leaves half of the container for everything else.
pub(super) fn request_memory_within(container_bytes: u64) -> Option<String> {
    let mebibytes = container_bytes / 4 / (1024 * 1024);
    (mebibytes < 256).then(|| format!("{}MiB", mebibytes.max(16)))
}

pub(super) const MAX_CONNECTION_AGE: Setting = Setting::new(
    "max-connection-age",
    "DURATION",
    "Age, with 10% jitter, at which a connection is closed gracefully so that clients \
     rebalance; 0s means never",
)
.default("0s")
.range("1s", "30d");

pub(super) const MAX_STREAM_DURATION: Setting = Setting::new(
    "max-stream-duration",
    "DURATION",
    "Longest time before a client library must resume a wait or reopen a stream. Keep it below \
     any proxy's timeout; 0s means never",
)
.default("25s")
.range("1s", "30d");

/// Refuses an address that other machines can reach, unless it has TLS and authentication or opts out.
pub(super) fn require_protection(
    sources: &Sources,
    settings: &Config,
) -> Result<(), SettingsError> {
    let needs = [
        (
            settings.tls.is_none() && !settings.insecure,
            "TLS (--tls-cert-file and --tls-key-file)",
            "--insecure (CLAIMLOCK_INSECURE=true)",
        ),
        (
            settings.credentials_file.is_none() && !settings.no_credentials,
            "authentication (--credentials-file)",
            "--no-credentials (CLAIMLOCK_NO_CREDENTIALS=true)",
        ),
    ];
    let (missing, opt_outs): (Vec<_>, Vec<_>) = (needs.into_iter())
        .filter_map(|(is_missing, need, opt_out)| is_missing.then_some((need, opt_out)))
        .unzip();
    let address = settings.grpc_addr;
    if missing.is_empty() || address.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    let problem = format!(
        "the non-loopback address {address} requires {}. For a new deployment, claimlock init \
         creates these files. For a trial, or if a proxy or the network protects the port, set {}",
        missing.join(" and "),
        opt_outs.join(" and ")
    );
    Err(sources.invalid(&GRPC_ADDR, &problem))
}

/// Reads a duration for which `0s` means unlimited.
pub(super) fn optional_limit(
    sources: &mut Sources,
    setting: &Setting,
) -> Result<Option<Duration>, SettingsError> {
    let (min, max) = setting.bounds();
    sources.get(setting, values::duration_or_none(min, max))
}

pub(super) fn validate(sources: &Sources, settings: &Config) -> Result<(), SettingsError> {
    if settings.drain_delay > settings.drain_grace {
        let problem = "the delay must not exceed the grace period";
        return Err(sources.conflict(&DRAIN_DELAY, &DRAIN_GRACE, problem));
    }
    if settings.grpc_addr == settings.http_addr && settings.grpc_addr.port() != 0 {
        return Err(sources.conflict(&GRPC_ADDR, &HTTP_ADDR, "the addresses must differ"));
    }
    Ok(())
}
