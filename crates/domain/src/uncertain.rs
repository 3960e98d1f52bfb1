//! Finding uncertain claims, and changing a claim only if it is still as it was inspected.

use super::claim::{ClaimInfo, ClaimState, Resolution, ResolveClaim};
use super::duration::{Retention, Timestamp};
use super::name::{ClaimId, OperatorReason};
use super::response::StoredResponse;
use std::time::Duration;

/// Index entries per read. Short enough not to delay requests.
pub const INDEX_PAGE_SIZE: usize = 200;

/// Matches no claim. A refused resolution is sent with it, so that the audit log has the attempt.
pub const REFUSED_ETAG: &str = "refused";
const RECORD_ETAG_DIGITS: usize = 16;

/// Splits an etag into the store's digest of the record, and a suffix that identifies the data
/// losses that were known when it was read.
///
/// A restore can bring back a claim that was forgotten and then paid by a retry. Forgetting it
/// again would repeat the payment, so that resolution also requires the suffix to match.
pub fn split_etag(etag: &str) -> (&str, &str) {
    etag.split_at_checked(RECORD_ETAG_DIGITS)
        .unwrap_or((etag, ""))
}

/// A claim with the details that a safe resolution needs.
#[derive(Clone, Debug)]
pub struct Inspected {
    pub info: ClaimInfo,
    pub etag: String,
    pub lease_end: Timestamp,
    /// Zero while the lease is live.
    pub lease_ended_ago: Duration,
    /// Whether the record still has its holder's token. A resolution removes it.
    pub has_token: bool,
    /// Whether the claim was renewed, completed or abandoned after its lease had ended.
    pub is_late: bool,
    /// Empty unless it was requested.
    pub checkpoint: Vec<u8>,
}

impl Inspected {
    pub fn is_completed_by_operator(&self) -> bool {
        self.info.state == ClaimState::Completed && !self.has_token
    }
}

/// An operator's change to a claim.
#[derive(Clone, Debug)]
pub struct Change {
    pub id: ClaimId,
    pub condition: Condition,
    pub action: Action,
    pub reason: OperatorReason,
    /// The retention of a stored response; `None` keeps it as long as the key.
    pub response_retention: Option<Retention>,
}

/// What the claim must match for a [`Change`] to apply.
#[derive(Clone, Debug)]
pub enum Condition {
    FencingToken(i64),
    Etag(String),
}

#[derive(Clone, Debug)]
pub enum Action {
    Resolve(Resolution),
    /// Keeps an uncertain claim for at least this long from now.
    Extend(Retention),
}

impl Change {
    /// The action's name in the scripts, the SQL functions and the audit log.
    pub fn name(&self) -> &'static str {
        match &self.action {
            Action::Resolve(resolution) => resolution.name(),
            Action::Extend(_) => "extend",
        }
    }

    /// The response to store, if the change completes the claim.
    pub fn response(&self) -> Option<&StoredResponse> {
        match &self.action {
            Action::Resolve(Resolution::Complete(response)) => Some(response),
            _ => None,
        }
    }

    /// The retention of an extended claim, or else of the response.
    pub fn retention(&self) -> Option<Retention> {
        match self.action {
            Action::Extend(retention) => Some(retention),
            Action::Resolve(_) => self.response_retention,
        }
    }
}

impl From<ResolveClaim> for Change {
    fn from(request: ResolveClaim) -> Self {
        Self {
            id: request.id,
            condition: Condition::FencingToken(request.fencing_token),
            action: Action::Resolve(request.resolution),
            reason: request.reason,
            response_retention: request.response_retention,
        }
    }
}

/// Where a page of the index of open claims starts.
#[derive(Clone, Copy, Debug, Default)]
pub struct IndexPosition {
    /// The index's number, if every hash slot has one.
    pub slot: u16,
    /// The lowest sort key.
    pub from: i64,
}

/// The uncertain claims on one page of the index.
#[derive(Debug, Default)]
pub struct IndexPage {
    pub uncertain: Vec<IndexEntry>,
    /// The remaining lease time of each claim in flight. Only Redis reports it.
    pub leases: Vec<Duration>,
    pub next: Option<IndexPosition>,
}

impl IndexPage {
    pub fn append(&mut self, part: Self) {
        self.uncertain.extend(part.uncertain);
        self.leases.extend(part.leases);
        self.next = part.next;
    }
}

#[derive(Debug)]
pub struct IndexEntry {
    pub id: ClaimId,
    /// The time since the lease ended.
    pub age: Duration,
    pub expires_in: Duration,
}

/// Receives the ID and fencing token of each claim that expired unresolved, once across all
/// instances. A read with this callback also removes obsolete entries.
pub type OnExpiry<'a> = &'a (dyn Fn(&ClaimId, i64) + Sync);

/// A summary of all uncertain claims.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    pub count: u32,
    pub oldest: Duration,
    pub next_expiry: Option<Duration>,
}

impl Backlog {
    /// The same claims at a later time.
    pub fn after(mut self, time: Duration) -> Self {
        if let Some(left) = &mut self.next_expiry {
            *left = left.saturating_sub(time);
            self.oldest += time;
        }
        self
    }

    pub fn add(&mut self, age: Duration, expires_in: Duration) {
        self.count += 1;
        self.oldest = self.oldest.max(age);
        self.next_expiry = Some(self.next_expiry.map_or(expires_in, |e| e.min(expires_in)));
    }
}
