//! Settings of metrics and logs.

use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::Sources;
use claimlock_common::settings::{LogLevel, LogSettings, SettingsError, values};

pub(super) const METRICS: Topic = Topic {
    heading: "Metrics",
    settings: &[METRICS_TENANTS],
};

pub(super) const METRICS_TENANTS: Setting = Setting::new(
    "metrics-tenants",
    "COUNT",
    "Number of tenants that get their own metric label; the rest share `other`. 0 omits the \
     label",
)
.default("0")
.range("0", "1000");

pub(super) const LOGS: Topic = Topic {
    heading: "Logs",
    settings: &[LOG_FORMAT, LOG_LEVEL, TRACE_IDENTIFIERS],
};

const LOG_FORMAT: Setting = Setting::new(
    "log-format",
    "FORMAT",
    "Format of the logs on stderr: text or json",
)
.default("text");

const LOG_LEVEL: Setting = Setting::new(
    "log-level",
    "LEVEL",
    "off, error, warn, info, debug or trace, with optional TARGET=LEVEL overrides, as in \
     info,claimlock=debug. Audit events are always logged",
)
.default("info");

pub(super) const TRACE_IDENTIFIERS: Setting = Setting::switch(
    "trace-identifiers",
    "Add keys, scopes, lock resources and holders' names to the exported spans. They may be \
     personal data",
);

pub(super) fn log_settings(sources: &mut Sources) -> Result<LogSettings, SettingsError> {
    Ok(LogSettings {
        format: sources.get(&LOG_FORMAT, values::log_format)?,
        level: sources.get(&LOG_LEVEL, LogLevel::parse)?,
    })
}
