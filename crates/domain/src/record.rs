//! The claim state exchanged between tiers: mirrored from the ledger to Redis, or imported from
//! Redis into a new ledger.
//!
//! The tiers have different clocks, so times are relative (remaining or elapsed), in microseconds.

use super::duration::Millis;
use std::time::{Duration, Instant};

/// The class of the spent token that marks a key as forgotten by an operator.
const FORGOTTEN: i64 = 2;
/// The class of a spent token whose grant an operator ended.
const ENDED: i64 = 3;

/// The full state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The base of all relative times: when the query was sent, so no later than the read.
    pub as_of: Instant,
    /// Ledger time of the read, in microseconds; 0 if never in a ledger. For display only.
    pub now: i64,
    /// Increases with each change to the row; 0 if never in a ledger.
    pub version: i64,
    /// The ledger epoch at the time of the read. Forgetting any key increases it.
    pub epoch: i64,
    /// The state that was stored, whether or not it has expired since.
    pub state: RecordState,
    /// Token of the current or last holder; empty if there is none.
    pub token: String,
    /// Fencing token of the last grant.
    pub fencing_token: i64,
    /// The highest fencing token issued.
    pub last_fencing_token: i64,
    /// Attempt number of the last grant.
    pub attempt: i64,
    /// 1 for TAKE_OVER, 2 for MARK_UNCERTAIN.
    pub policy: i64,
    /// Lease duration in milliseconds.
    pub lease_ms: i64,
    /// Retention in milliseconds.
    pub retention_ms: i64,
    /// Remaining lease time; negative if expired.
    pub lease_left: i64,
    /// Time since the last grant.
    pub claimed_ago: i64,
    /// Time since the last renewal.
    pub renewed_ago: i64,
    /// Time since the claim was completed or abandoned, if it was.
    pub ended_ago: Option<i64>,
    /// Remaining retention; negative if expired.
    pub expires_left: i64,
    /// The stored fingerprint; empty if there is none.
    pub fingerprint: Vec<u8>,
    /// The operation name.
    pub operation: String,
    /// Name of the last holder.
    pub holder: String,
    /// Rolling back the grant would restore a policy less strict than the current one can become.
    pub before_is_laxer: bool,
    /// An earlier holder may have had an effect.
    pub taken_over: bool,
    /// The checkpoint envelope.
    pub checkpoint: Vec<u8>,
    /// Sequence number of this grant's last checkpoint.
    pub checkpoint_sequence: i64,
    /// Why the claim was abandoned.
    pub abandon_reason: String,
    /// Trace context of the request that created the grant.
    pub origin: Vec<u8>,
    /// The stored response, if any.
    pub response: Option<RecordedResponse>,
    /// The stored response digest; empty unless completed.
    pub digest: Vec<u8>,
    /// Tokens that can no longer hold the key, oldest first.
    pub spent: Vec<SpentToken>,
    /// Remaining validity of the key's last receipt.
    pub receipts_left: i64,
}

impl Record {
    /// The lease time remaining now; `None` if the key is not held or the lease has expired.
    pub fn lease_left(&self) -> Option<Duration> {
        let micros = u64::try_from(self.lease_left).ok()?;
        let left = Duration::from_micros(micros).checked_sub(self.as_of.elapsed())?;
        (self.state == RecordState::InFlight && !left.is_zero()).then_some(left)
    }

    /// Whether an operator has ended the grant in flight.
    pub fn is_ended_by_operator(&self) -> bool {
        let is_ended = |spent: &SpentToken| spent.class == ENDED && spent.token == self.token;
        self.state == RecordState::InFlight && self.spent.iter().any(is_ended)
    }

    /// The earliest time at which the sweep could delete the row. An unfinished claim may have been
    /// completed since, with a shorter retention and without a cache update.
    /// The last tenth of the token retention is left out to allow for clock skew.
    pub fn retained_until(&self, token_retention: Millis) -> Instant {
        let token_retention = i64::try_from(token_retention.get())
            .unwrap_or(i64::MAX)
            .saturating_mul(1000);
        let left = match self.state {
            RecordState::None => self.spent.iter().map(|spent| spent.left).max().unwrap_or(0),
            RecordState::Completed => self.expires_left,
            _ => token_retention.saturating_sub(self.renewed_ago),
        };
        let left = u64::try_from(left - token_retention / 10).unwrap_or(0);
        self.as_of + Duration::from_micros(left)
    }

    /// Whether this ledger row must be kept even if `cached` has a higher version. Versions do not
    /// order a lost commit and a later write that did not check the cache.
    pub fn supersedes(&self, cached: &Self) -> bool {
        let is_completed = |it: &Self| it.state == RecordState::Completed && it.expires_left > 0;
        let was_forgotten = |it: &Self| it.spent.iter().any(|spent| spent.class == FORGOTTEN);
        let is_same_grant = self.fencing_token == cached.fencing_token;
        let has_later_grant = self.last_fencing_token > cached.last_fencing_token;
        if was_forgotten(self)
            && self.state == RecordState::None
            && cached.state != RecordState::None
        {
            return self.last_fencing_token >= cached.last_fencing_token;
        }
        match (is_completed(self), is_completed(cached)) {
            // Only an operator undoes a completion.
            (true, false) => has_later_grant || is_same_grant || !was_forgotten(cached),
            (false, true) => has_later_grant && was_forgotten(self),
            // Neither restore an erased response, nor drop one that did not fit in the cache.
            (true, true) if is_same_grant && self.digest == cached.digest => {
                let response = cached.response.as_ref();
                response.is_some_and(|cached| self.response.is_none() || cached.envelope.is_none())
            }
            _ => has_later_grant,
        }
    }
}

/// The state of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordState {
    /// Only spent tokens and counters are retained.
    None,
    /// A token holds the key, although its lease may have expired.
    InFlight,
    /// The work is done.
    Completed,
    /// Abandoned with effect UNKNOWN.
    GivenUp,
    /// Abandoned with effect NONE.
    Abandoned,
}

/// A stored response's metadata and, if loaded, its envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedResponse {
    /// The response status.
    pub status: i32,
    /// Body size in bytes before encryption.
    pub body_bytes: i64,
    /// Remaining retention; negative if expired.
    pub left: i64,
    /// The envelope in Redis format; `None` if it was not read or no longer exists.
    pub envelope: Option<Vec<u8>>,
}

/// A token that can no longer hold the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpentToken {
    /// The token.
    pub token: String,
    /// The loss reason, as spelled by the Lua scripts.
    pub reason: String,
    /// Remaining retention.
    pub left: i64,
    /// The class it is counted in: 0 never granted, 1 granted, 2 forgotten, 3 ended.
    pub class: i64,
    /// Digest of the response it completed the claim with; empty if it did not.
    pub digest: Vec<u8>,
}
