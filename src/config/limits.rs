//! Limits on retention and on the size of stored responses.

use claimlock_common::settings::setting::{Setting, Topic};

pub(super) const TOPIC: Topic = Topic {
    heading: "Limits",
    settings: &[
        MAX_RETENTION,
        TOKEN_RETENTION,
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

pub(super) const TOKEN_RETENTION: Setting = Setting::new(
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

pub(super) const COMPRESS_RESPONSES: Setting =
    Setting::switch("compress-responses", "Compress stored responses above 1KiB");
