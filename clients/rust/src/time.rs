//! Durations on the wire.

use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// A duration as the messages have it.
#[must_use]
pub fn to_wire(duration: Duration) -> prost_types::Duration {
    // Nothing that the service takes is anywhere near the limit.
    duration.try_into().unwrap_or(prost_types::Duration {
        seconds: i64::MAX,
        nanos: 0,
    })
}

/// What is told as time left; nothing told, or less than nothing, is none.
pub(crate) fn from_wire(duration: Option<prost_types::Duration>) -> Duration {
    duration
        .and_then(|duration| duration.try_into().ok())
        .unwrap_or_default()
}

/// Longer than anything is waited for, and short enough for every clock and header.
const FOR_EVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The moment that is so much later than another. What a caller or a service takes for endless is not too long for it.
pub(crate) fn later(moment: Instant, by: Duration) -> Instant {
    moment + by.min(FOR_EVER)
}

/// The time of day, in milliseconds: a number that is higher than whatever was counted from zero.
#[expect(
    clippy::disallowed_methods,
    reason = "no time is measured by it, and a clock that is off harms nothing"
)]
pub(crate) fn since_the_epoch() -> i64 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
