//! Whether a lock went round in the order in which it was asked for.

use std::time::{Duration, Instant};

use claimlock_client::proto::LockAcquired;

/// Calls that are made within this time of each other can overtake each other on their way, before anybody has a say in it.
const TOGETHER_US: i64 = 1000;
const TOGETHER: Duration = Duration::from_micros(TOGETHER_US.unsigned_abs());

/// One holder's.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    /// Grows with each grant; it is the time at which it was made, in microseconds.
    fencing_token: i64,
    /// When the caller asked.
    asked: Instant,
    /// When the service heard of it, on the clock of the fencing tokens.
    heard: i64,
}

impl Grant {
    pub(super) fn new(asked: Instant, acquired: &LockAcquired) -> Self {
        let waited = acquired.waited.and_then(|waited| waited.try_into().ok());
        let waited: Duration = waited.unwrap_or_default();
        let waited = i64::try_from(waited.as_micros()).unwrap_or(i64::MAX);
        Self {
            fencing_token: acquired.fencing_token,
            asked,
            heard: acquired.fencing_token.saturating_sub(waited),
        }
    }

    /// Only what both ends saw in this order counts.
    fn is_before(&self, other: &Self) -> bool {
        self.asked + TOGETHER < other.asked && other.heard - self.heard > TOGETHER_US
    }
}

/// How many holders had to see somebody get the lock who had asked after them.
pub(super) fn overtaken(grants: &mut [Grant]) -> usize {
    grants.sort_unstable_by_key(|grant| grant.fencing_token);
    let mut overtaken = 0;
    for (place, grant) in grants.iter().enumerate() {
        let before = grants[..place].iter().rev();
        // Whoever had it before this one asked has not overtaken it.
        let mut while_it_waited = before.take_while(|one| one.fencing_token > grant.heard);
        overtaken += usize::from(while_it_waited.any(|one| grant.is_before(one)));
    }
    overtaken
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Grants in the order in which they were made, by the milliseconds at which each was asked for at either end.
    fn grants(asked: &[(u64, i64)]) -> Vec<Grant> {
        let start = Instant::now();
        let grants = asked.iter().zip(1_000_000..);
        let grants = grants.map(|((asked, heard), fencing_token)| Grant {
            fencing_token,
            asked: start + Duration::from_millis(*asked),
            heard: *heard * 1000,
        });
        let mut grants: Vec<_> = grants.collect();
        grants.reverse();
        grants
    }

    #[test]
    fn only_who_asked_before_at_both_ends_was_overtaken() {
        assert_eq!(overtaken(&mut grants(&[(10, 10), (20, 20), (30, 30)])), 0);
        assert_eq!(overtaken(&mut grants(&[(10, 10), (30, 30), (20, 20)])), 1);
        assert_eq!(overtaken(&mut grants(&[(30, 30), (10, 10), (20, 20)])), 2);
        // They crossed on the way.
        assert_eq!(overtaken(&mut grants(&[(10, 10), (30, 20), (20, 30)])), 0);
    }
}
