//! Limits on retention and on the size of stored responses.

use std::time::Duration;

use super::setting::{Setting, Topic};
use super::sources::Sources;
use super::{Origin, SettingsError, Warning};

pub(super) const TOPIC: Topic = Topic {
    heading: "Limits",
    settings: &[
        MAX_RETENTION,
        TOKEN_RETENTION,
        MEMORY,
        MAX_RESPONSE_BODY,
        MAX_RESPONSE_HEADERS,
        COMPRESS_RESPONSES,
    ],
};

pub(super) const MAX_RETENTION: Setting = Setting::new(
    "max-retention",
    "DURATION",
    "Maximum retention that a client may request for a key",
)
.default("30d")
.range("1s", "10y");

const TOKEN_RETENTION: Setting = Setting::new(
    "token-retention",
    "DURATION",
    "Time to keep spent tokens and the last fencing token of a lock, so that late retries are \
     recognized",
)
.default("10m")
.range("1s", "24h");

pub(super) const MAX_RESPONSE_BODY: Setting = Setting::new(
    "max-response-body",
    "SIZE",
    "Maximum body size of a stored response",
)
.default("1MiB")
.range("0", "64MiB");

pub(super) const MAX_RESPONSE_HEADERS: Setting = Setting::new(
    "max-response-headers",
    "SIZE",
    "Maximum total size of a stored response's header names and values",
)
.default("32KiB")
.range("0", "1MiB");

pub(super) const COMPRESS_RESPONSES: Setting = Setting::switch(
    "compress-responses",
    "Compress stored responses above 1KiB. Upgrade every instance first: versions without this \
     setting cannot replay them",
);

const MEMORY: Setting = Setting {
    name: "memory",
    help: "Deprecated alias of --token-retention",
    ..TOKEN_RETENTION.hidden()
};

const MEMORY_IS_DEPRECATED: &str =
    "renamed to token-retention; it is a duration (m means minutes), not a memory limit";

/// Reads whichever name has the higher-precedence source. The new name wins a tie.
pub(super) fn token_retention(sources: &mut Sources) -> Result<Duration, SettingsError> {
    let precedence = |setting| match sources.origin(setting) {
        Origin::Flag => 3,
        Origin::Environment => 2,
        Origin::File(_) => 1,
        Origin::Default => 0,
    };
    if precedence(&MEMORY) > precedence(&TOKEN_RETENTION) {
        sources.duration(&MEMORY)
    } else {
        sources.duration(&TOKEN_RETENTION)
    }
}

pub(super) fn deprecation_warning(sources: &Sources) -> Option<Warning> {
    (sources.origin(&MEMORY) != Origin::Default).then(|| Warning {
        about: vec![MEMORY.name.to_owned()],
        advice: MEMORY_IS_DEPRECATED,
    })
}

impl Warning {
    /// Whether it reports an old name that still works, which must not fail `doctor --strict`.
    pub(crate) fn is_deprecation(&self) -> bool {
        self.advice == MEMORY_IS_DEPRECATED
    }
}
