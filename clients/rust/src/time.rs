//! Time helpers and protobuf duration conversions.

use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Converts a duration to its protobuf form, saturating on overflow.
#[must_use]
pub fn to_wire(duration: Duration) -> prost_types::Duration {
    duration.try_into().unwrap_or(prost_types::Duration {
        seconds: i64::MAX,
        nanos: 0,
    })
}

/// Converts from protobuf. Unset and negative durations become zero.
pub(crate) fn from_wire(duration: Option<prost_types::Duration>) -> Duration {
    duration
        .and_then(|duration| duration.try_into().ok())
        .unwrap_or_default()
}

/// Effectively infinite, but small enough not to overflow an `Instant` or a timeout header.
const MAX_DURATION: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Adds a duration to an instant without overflowing, even for `Duration::MAX`.
pub(crate) fn later(moment: Instant, by: Duration) -> Instant {
    moment + by.min(MAX_DURATION)
}

/// Unix time in milliseconds, used as a value greater than any counter that started at zero.
#[expect(
    clippy::disallowed_methods,
    reason = "not used to measure time, so clock skew is harmless"
)]
pub(crate) fn unix_millis() -> i64 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
