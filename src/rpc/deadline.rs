//! Request time limits, derived from the client's deadline and the store timeout.

use super::status::from_failure;
use crate::coordinator::CallTime;
use claimlock_domain::failure::Failure;
use http::HeaderMap;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

/// The deadline set by the client.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallerDeadline(pub(super) Instant);

impl CallerDeadline {
    /// Parses the `grpc-timeout` header: at most eight digits and a unit (gRPC over HTTP/2,
    /// "Requests"). A malformed value is ignored.
    pub(super) fn read(headers: &HeaderMap, now: Instant) -> Option<Self> {
        let text = headers.get("grpc-timeout")?.to_str().ok()?;
        let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
        if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
        let count: u64 = digits.parse().ok()?;
        let timeout = match unit {
            "H" => Duration::from_secs(count * 3600),
            "M" => Duration::from_secs(count * 60),
            "S" => Duration::from_secs(count),
            "m" => Duration::from_millis(count),
            "u" => Duration::from_micros(count),
            "n" => Duration::from_nanos(count),
            _ => return None,
        };
        now.checked_add(timeout).map(Self)
    }

    /// Counts the time before the request was read against it.
    pub(super) fn earlier_by(self, unread_time: Duration) -> Self {
        Self(self.0.checked_sub(unread_time).unwrap_or(self.0))
    }

    pub(super) fn has_passed(self) -> bool {
        self.0 <= Instant::now()
    }
}

/// When a request must stop: at the store timeout or just before the client's deadline, whichever
/// comes first.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeLimit {
    pub(super) at: Instant,
    caller_is_first: bool,
}

/// 10% of the client's remaining time, up to this maximum, is reserved for a round trip:
/// `grpc-timeout` is relative, so the request's time in transit counts as well as the response's.
const MAX_MARGIN: Duration = Duration::from_millis(100);

impl TimeLimit {
    pub(super) fn within(caller: Option<CallerDeadline>, store_timeout: Duration) -> Self {
        let now = Instant::now();
        let store_limit = now + store_timeout;
        let caller_limit = caller.map(|deadline| {
            let left = deadline.0.saturating_duration_since(now);
            now + left - (left / 10).min(MAX_MARGIN)
        });
        match caller_limit {
            Some(at) if at < store_limit => Self {
                at,
                caller_is_first: true,
            },
            _ => Self {
                at: store_limit,
                caller_is_first: false,
            },
        }
    }

    /// Adds the drain signal, for a request that may wait.
    pub(super) fn with_drain(self, drain: CancellationToken) -> CallTime {
        CallTime {
            limit: self.at,
            is_callers: self.caller_is_first,
            drain,
        }
    }

    /// Like [`Self::map_failure`], but wraps the value in a response.
    pub(super) fn respond<T>(self, result: Result<T, Failure>) -> Result<Response<T>, Status> {
        self.map_failure(result).map(Response::new)
    }

    /// Converts the failure of a request that ran under this limit to a status.
    pub(super) fn map_failure<T>(self, result: Result<T, Failure>) -> Result<T, Status> {
        result.map_err(|failure| from_failure(self.classify_timeout(failure)))
    }

    /// Reports a store timeout as `DeadlineExceeded` if the client's deadline caused it.
    fn classify_timeout(self, failure: Failure) -> Failure {
        match failure {
            Failure::StoreUnavailable { .. }
                if self.caller_is_first && Instant::now() >= self.at && !failure.is_data_loss() =>
            {
                Failure::DeadlineExceeded
            }
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<Duration> {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", text.parse().expect("a header value"));
        let now = Instant::now();
        CallerDeadline::read(&headers, now).map(|deadline| deadline.0 - now)
    }

    #[test]
    fn margin_is_a_tenth_up_to_100_ms() {
        for (timeout, margin) in [(400, 30..=40), (1000, 90..=100), (60_000, 100..=100)] {
            let deadline = Instant::now() + Duration::from_millis(timeout);
            let limit = TimeLimit::within(Some(CallerDeadline(deadline)), Duration::from_secs(99));
            let actual = (deadline - limit.at).as_millis();
            assert!(margin.contains(&actual), "{timeout}: {actual}");
        }
    }

    #[test]
    fn a_deadline_has_up_to_eight_digits_and_a_unit() {
        assert_eq!(read("1H"), Some(Duration::from_secs(3600)));
        assert_eq!(read("2M"), Some(Duration::from_secs(120)));
        assert_eq!(read("3S"), Some(Duration::from_secs(3)));
        assert_eq!(read("99999999m"), Some(Duration::from_millis(99_999_999)));
        assert_eq!(read("5u"), Some(Duration::from_micros(5)));
        assert_eq!(read("0n"), Some(Duration::ZERO));
        for bad in ["", "S", "5", "5s", "-5S", "123456789S", "5 S", "+5S"] {
            assert_eq!(read(bad), None, "{bad:?}");
        }
    }
}
