//! Checks that a contended lock was granted in FIFO order.

use std::time::{Duration, Instant};

use claimlock_client::proto::LockAcquired;

/// Requests this close together can be reordered before they reach the queue.
const TOLERANCE_US: i64 = 1000;
const TOLERANCE: Duration = Duration::from_micros(TOLERANCE_US.unsigned_abs());

#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    /// Increases with each grant, and equals the grant time in microseconds.
    fencing_token: i64,
    sent: Instant,
    /// Arrival time at the server, on the same clock as the fencing token.
    received: i64,
}

impl Grant {
    pub(super) fn new(sent: Instant, acquired: &LockAcquired) -> Self {
        let waited = acquired.waited.and_then(|waited| waited.try_into().ok());
        let waited: Duration = waited.unwrap_or_default();
        let waited = i64::try_from(waited.as_micros()).unwrap_or(i64::MAX);
        Self {
            fencing_token: acquired.fencing_token,
            sent,
            received: acquired.fencing_token.saturating_sub(waited),
        }
    }

    /// True only if client and server agree on the order.
    fn is_before(&self, other: &Self) -> bool {
        self.sent + TOLERANCE < other.sent && other.received - self.received > TOLERANCE_US
    }
}

/// Counts the holders that were overtaken by a later request.
pub(super) fn overtaken(grants: &mut [Grant]) -> usize {
    grants.sort_unstable_by_key(|grant| grant.fencing_token);
    let mut overtaken = 0;
    for (index, grant) in grants.iter().enumerate() {
        let before = grants[..index].iter().rev();
        // Grants made before this request arrived cannot have overtaken it.
        let mut while_it_waited = before.take_while(|one| one.fencing_token > grant.received);
        overtaken += usize::from(while_it_waited.any(|one| grant.is_before(one)));
    }
    overtaken
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds grants from (sent, received) times in milliseconds, listed in grant order.
    fn grants(sent: &[(u64, i64)]) -> Vec<Grant> {
        let start = Instant::now();
        let grants = sent.iter().zip(1_000_000..);
        let grants = grants.map(|((sent, received), fencing_token)| Grant {
            fencing_token,
            sent: start + Duration::from_millis(*sent),
            received: *received * 1000,
        });
        let mut grants: Vec<_> = grants.collect();
        grants.reverse();
        grants
    }

    #[test]
    fn overtaking_needs_an_earlier_request() {
        assert_eq!(overtaken(&mut grants(&[(10, 10), (20, 20), (30, 30)])), 0);
        assert_eq!(overtaken(&mut grants(&[(10, 10), (30, 30), (20, 20)])), 1);
        assert_eq!(overtaken(&mut grants(&[(30, 30), (10, 10), (20, 20)])), 2);
        // Reordered in transit.
        assert_eq!(overtaken(&mut grants(&[(10, 10), (30, 20), (20, 30)])), 0);
    }
}
