//! Durations and timestamps. Durations are stored in whole milliseconds, rounded up, and each kind
//! has its own type so that they cannot be mixed up. Timestamps come from the store's clock.

use super::failure::InvalidValue;
use std::time::Duration;

/// Microseconds since the Unix epoch on the Redis clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub i64);

/// Whole milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(u64);

impl Millis {
    /// Rounds up to whole milliseconds, so the result is never shorter than requested.
    pub fn rounded_up(duration: Duration) -> Self {
        let millis = duration.as_nanos().div_ceil(1_000_000);
        Self(u64::try_from(millis).unwrap_or(u64::MAX))
    }

    /// A number of milliseconds.
    pub const fn new(millis: u64) -> Self {
        Self(millis)
    }

    /// The number of milliseconds.
    pub const fn get(self) -> u64 {
        self.0
    }
}

macro_rules! bounded {
    ($(#[$doc:meta])* $type:ident, $field:literal, $min:expr, $max:expr, $range:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct $type(Millis);

        impl $type {
            /// Validates that the duration is within bounds.
            pub fn parse(duration: Duration) -> Result<Self, InvalidValue> {
                let (min, max): (Duration, Duration) = ($min, $max);
                if (min..=max).contains(&duration) {
                    return Ok(Self(Millis::rounded_up(duration)));
                }
                Err(InvalidValue::invalid(concat!($field, " must be ", $range)))
            }

            /// Caps the duration at `longest`.
            pub fn at_most(self, longest: Duration) -> Self {
                Self(self.0.min(Millis::rounded_up(longest)))
            }

            /// The duration in milliseconds.
            pub fn millis(self) -> Millis {
                self.0
            }
        }
    };
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
const NONE: Duration = Duration::ZERO;
const MILLISECOND: Duration = Duration::from_millis(1);
const HOUR: Duration = secs(3600);
const DAY: Duration = secs(24 * 3600);

bounded!(
    /// How long a claim remains valid without renewal.
    ClaimLease,
    "lease",
    MILLISECOND,
    HOUR,
    "1 ms to 1 h"
);
bounded!(
    /// How long a lock remains valid without renewal.
    LockLease,
    "lease",
    MILLISECOND,
    DAY,
    "1 ms to 24 h"
);
bounded!(
    /// Maximum time to wait for an in-flight claim to end.
    ClaimWait,
    "wait",
    NONE,
    secs(60),
    "at most 60 s"
);
bounded!(
    /// Maximum time to wait in a lock's queue.
    LockWait,
    "wait",
    NONE,
    HOUR,
    "at most 1 h"
);
bounded!(
    /// How long a lock stays taken after it was acquired, even if released sooner.
    HoldAtLeast,
    "hold_at_least",
    NONE,
    DAY,
    "at most 24 h"
);
bounded!(
    /// How long a lock stays unavailable after its lease expires without a release.
    LockDelay,
    "lock_delay",
    NONE,
    secs(60),
    "at most 60 s"
);

impl Default for ClaimLease {
    fn default() -> Self {
        Self(Millis::new(30_000))
    }
}

impl Default for LockLease {
    fn default() -> Self {
        Self(Millis::new(30_000))
    }
}

/// How long a key or response is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention(Millis);

impl Retention {
    /// The default retention: 24 h, capped at `largest`.
    pub fn default_within(largest: Retention) -> Self {
        Self(Millis::rounded_up(DAY).min(largest.0))
    }

    /// Validates a key retention: 1 s to `largest`.
    pub fn parse(duration: Duration, largest: Retention) -> Result<Self, InvalidValue> {
        let millis = Millis::rounded_up(duration);
        if duration >= secs(1) && millis <= largest.0 {
            return Ok(Self(millis));
        }
        Err(InvalidValue::invalid(format!(
            "retention must be 1 s to {} s",
            largest.0.get() / 1000
        )))
    }

    /// Validates a response retention, which may be as short as 1 ms.
    pub fn parse_of_response(duration: Duration, largest: Retention) -> Result<Self, InvalidValue> {
        let millis = Millis::rounded_up(duration);
        if duration > NONE && millis <= largest.0 {
            return Ok(Self(millis));
        }
        Err(InvalidValue::invalid(format!(
            "response_retention must be greater than 0 and at most {} s",
            largest.0.get() / 1000
        )))
    }

    /// Wraps the configured maximum retention.
    pub const fn largest(millis: Millis) -> Self {
        Self(millis)
    }

    /// A previously stored retention, capped at `largest`.
    pub fn stored_within(millis: Millis, largest: Retention) -> Self {
        Self(millis.min(largest.0))
    }

    /// The duration in milliseconds.
    pub const fn millis(self) -> Millis {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_duration_is_rounded_up_to_a_millisecond() {
        assert_eq!(Millis::rounded_up(Duration::from_nanos(1)).get(), 1);
        assert_eq!(Millis::rounded_up(Duration::from_micros(1_001)).get(), 2);
        assert_eq!(Millis::rounded_up(Duration::from_millis(7)).get(), 7);
    }

    #[test]
    fn a_lease_keeps_within_its_bounds() {
        assert!(ClaimLease::parse(Duration::from_micros(999)).is_err());
        assert!(ClaimLease::parse(MILLISECOND).is_ok());
        assert!(ClaimLease::parse(HOUR).is_ok());
        assert!(ClaimLease::parse(HOUR + Duration::from_nanos(1)).is_err());
        assert!(LockLease::parse(DAY).is_ok());
    }

    #[test]
    fn the_default_retention_is_never_over_the_largest() {
        let largest = Retention::largest(Millis::new(5_000));
        assert_eq!(Retention::default_within(largest), largest);
    }
}
