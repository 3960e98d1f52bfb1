//! Claim requests and outcomes.

use super::duration::{ClaimLease, ClaimWait, Retention, Timestamp};
use super::fingerprint::Fingerprint;
use super::loss::LossReason;
use super::name::{AbandonReason, ClaimId, Holder, Operation, OperatorReason, Prefix};
use super::page::Position;
use super::permit::TenantFilter;
use super::receipt::Receipt;
use super::response::StoredResponse;
use super::token::ClaimToken;
use std::time::Duration;

/// What happens if a lease expires before its claim is completed. Ordered by increasing strictness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseOverPolicy {
    /// The next claim takes over.
    TakeOver,
    /// The claim becomes uncertain until it is resolved.
    MarkUncertain,
}

/// Claims a key.
#[derive(Clone, Debug)]
pub struct Claim {
    /// The claim's name.
    pub id: ClaimId,
    /// Identifies the execution.
    pub token: ClaimToken,
    /// The operation name.
    pub operation: Operation,
    /// The request fingerprint.
    pub fingerprint: Fingerprint,
    /// Human-readable holder name.
    pub holder: Holder,
    /// Lease duration.
    pub lease: ClaimLease,
    /// How long the key is retained.
    pub retention: Retention,
    /// What happens if the lease expires. `None` gives a new claim `MarkUncertain`, and leaves a
    /// stored policy as it is.
    pub on_lease_over: Option<LeaseOverPolicy>,
    /// Maximum time to wait for an in-flight claim to end.
    pub wait: ClaimWait,
}

impl Claim {
    /// Whether a new claim gets the policy `MarkUncertain`.
    pub fn marks_uncertain(&self) -> bool {
        self.on_lease_over != Some(LeaseOverPolicy::TakeOver)
    }

    /// The policy as the scripts and SQL functions take it. A stricter one has a greater number.
    pub fn policy_number(&self) -> u8 {
        match self.on_lease_over {
            None => 0,
            Some(LeaseOverPolicy::TakeOver) => 1,
            Some(LeaseOverPolicy::MarkUncertain) => 2,
        }
    }

    /// The claim to retry with after a mismatch, if version 0.1.0 wrote the record with this
    /// `origin` and fingerprints this request differently.
    pub fn for_legacy_record(&self, origin: &[u8]) -> Option<Box<Self>> {
        Some(Box::new(Self {
            fingerprint: self.fingerprint.for_legacy_record(origin)?,
            ..self.clone()
        }))
    }
}

/// Renews a claim.
#[derive(Clone, Debug)]
pub struct RenewClaim {
    /// The claim's name.
    pub id: ClaimId,
    /// Identifies the execution.
    pub token: ClaimToken,
    /// New lease duration, counted from now; `None` reuses the claim's.
    pub lease: Option<ClaimLease>,
    /// Replaces the stored checkpoint.
    pub checkpoint: Option<Checkpoint>,
}

/// Progress saved for the next attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Opaque application data.
    pub bytes: Vec<u8>,
    /// Increases within a grant; 0 always overwrites.
    pub sequence: u64,
}

/// Completes a claim.
#[derive(Clone, Debug)]
pub struct Complete {
    /// The claim's name.
    pub id: ClaimId,
    /// Identifies the execution.
    pub token: ClaimToken,
    /// The response to replay, if any.
    pub response: Option<StoredResponse>,
    /// Key retention, counted from now; `None` reuses the claim's.
    pub retention: Option<Retention>,
    /// Response retention; `None` keeps it as long as the key.
    pub response_retention: Option<Retention>,
    /// The claim's receipt, if the client supplied it.
    pub receipt: Option<Receipt>,
}

/// Whether the work of an abandoned claim may have had side effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbandonEffect {
    /// No side effects.
    None,
    /// Side effects are possible.
    Unknown,
}

/// Abandons a claim.
#[derive(Clone, Debug)]
pub struct Abandon {
    /// The claim's name.
    pub id: ClaimId,
    /// Identifies the execution.
    pub token: ClaimToken,
    /// Whether the work may have had side effects.
    pub effect: AbandonEffect,
    /// Keeps fingerprint and checkpoint for the next claim.
    pub keep_checkpoint: bool,
    /// For the logs and the operator.
    pub reason: AbandonReason,
}

/// The outcome of [`Claim`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimOutcome {
    /// The token holds the key.
    Claimed(Claimed),
    /// Another token holds the key.
    InFlight(InFlight),
    /// The work is done.
    Replay(Replay),
    /// The key was used for another request.
    Mismatch {
        /// The operation of the original request.
        operation: String,
    },
    /// The holder's result is unknown and the claim must be resolved.
    Uncertain(Uncertain),
    /// The token is spent.
    Lost(LossReason),
}

impl ClaimOutcome {
    /// Outcome names for metrics, logs and traces, indexed by [`Self::number`].
    pub const NAMES: [&str; 6] = [
        "claimed",
        "in_flight",
        "replay",
        "mismatch",
        "uncertain",
        "lost",
    ];

    /// The index into [`Self::NAMES`].
    pub fn number(&self) -> usize {
        match self {
            Self::Claimed(_) => 0,
            Self::InFlight(_) => 1,
            Self::Replay(_) => 2,
            Self::Mismatch { .. } => 3,
            Self::Uncertain(_) => 4,
            Self::Lost(_) => 5,
        }
    }

    /// The name used in metrics, logs and traces.
    pub fn name(&self) -> &'static str {
        Self::NAMES[self.number()]
    }
}

/// A grant of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimed {
    /// The token that holds it.
    pub token: ClaimToken,
    /// Higher than that of every earlier grant of this key.
    pub fencing_token: i64,
    /// 1 for the first grant.
    pub attempt: i64,
    /// Time left on the lease.
    pub lease_left: Duration,
    /// True if the token already held the key, as on a retry.
    pub already_held: bool,
    /// True if an earlier holder may have had side effects.
    pub taken_over: bool,
    /// The checkpoint saved by an earlier attempt.
    pub checkpoint: Vec<u8>,
    /// Opaque bytes for Complete.
    pub receipt: Vec<u8>,
}

/// Another token holds the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InFlight {
    /// Suggested retry delay.
    pub retry_after: Duration,
    /// Time left on the holder's lease.
    pub lease_left: Duration,
    /// The holder's attempt.
    pub attempt: i64,
    /// When it was granted.
    pub claimed_at: Timestamp,
    /// Human-readable holder name.
    pub holder: String,
}

/// The result of a completed claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replay {
    /// The response, unless none was stored or it has expired.
    pub response: Option<StoredResponse>,
    /// When it was completed.
    pub completed_at: Timestamp,
    /// Remaining key retention.
    pub retention_left: Duration,
    /// The attempt that completed it.
    pub attempt: i64,
    /// Encoded trace context of the request that was granted that attempt.
    pub origin: Vec<u8>,
}

/// A claim whose holder stopped without a known result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uncertain {
    /// When the lease ended.
    pub since: Timestamp,
    /// The holder's attempt number.
    pub attempt: i64,
    /// The last checkpoint.
    pub checkpoint: Vec<u8>,
    /// Human-readable holder name.
    pub holder: String,
}

/// The outcome of [`Complete`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompleteOutcome {
    /// The result is stored.
    Completed {
        /// Remaining key retention.
        retention_left: Duration,
        /// The record was missing and was rebuilt from the receipt.
        by_receipt: bool,
    },
    /// The token does not hold the claim.
    Lost(LossReason),
}

/// The outcome of [`Abandon`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbandonOutcome {
    /// The claim was abandoned.
    Abandoned,
    /// The token does not hold the claim.
    Lost(LossReason),
}

/// The state of a claim as an operator sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimState {
    /// A lease is live.
    InFlight,
    /// The lease expired; the next claim takes over.
    LeaseOver,
    /// The claim must be resolved.
    Uncertain,
    /// The work is done.
    Completed,
    /// Abandoned without side effects.
    Abandoned,
}

/// The admin view of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimInfo {
    /// The claim's name.
    pub id: ClaimId,
    /// The operation name.
    pub operation: String,
    /// The current state.
    pub state: ClaimState,
    /// The last attempt.
    pub attempt: i64,
    /// The last fencing token.
    pub fencing_token: i64,
    /// Name of the last holder.
    pub holder: String,
    /// What happens if the lease expires.
    pub on_lease_over: LeaseOverPolicy,
    /// When the last grant was made.
    pub claimed_at: Option<Timestamp>,
    /// When it was last renewed.
    pub renewed_at: Option<Timestamp>,
    /// When it was completed.
    pub completed_at: Option<Timestamp>,
    /// Time left on a live lease.
    pub lease_left: Option<Duration>,
    /// Remaining key retention.
    pub retention_left: Duration,
    /// The status of the stored response.
    pub response_status: i32,
    /// Size of the stored response body.
    pub response_bytes: i64,
    /// Size of the checkpoint.
    pub checkpoint_bytes: i64,
    /// True if an earlier holder may have had side effects.
    pub taken_over: bool,
    /// Why the claim was abandoned or ended.
    pub abandon_reason: String,
    /// An operator ended the grant, and nobody has completed or replaced it since.
    pub ended_by_operator: bool,
    /// Trace ID of the request that created the grant.
    pub trace_id: String,
}

/// Lists claims, a page at a time.
#[derive(Clone, Debug)]
pub struct ListClaims {
    /// The tenants to list.
    pub whose: TenantFilter,
    /// Key prefix.
    pub prefix: Prefix,
    /// Optional state filter.
    pub state: Option<ClaimState>,
    /// Maximum number of items per page.
    pub page_size: usize,
    /// Where the page starts.
    pub start: Position,
}

impl ListClaims {
    /// Whether the claim matches the tenant and prefix filters. Ignores the state filter.
    pub fn covers(&self, id: &ClaimId) -> bool {
        self.whose.has(id.tenant.as_str()) && id.key.as_str().starts_with(self.prefix.as_str())
    }
}

/// How an operator resolves a claim.
#[derive(Clone, Debug)]
pub enum Resolution {
    /// The work was done: every later claim replays this.
    Complete(StoredResponse),
    /// The work was not done: the next claim may do it, with any request.
    Forget,
    /// Keeps the key completed and removes its response.
    EraseResponse,
}

impl Resolution {
    /// The name used in the Lua scripts and the audit log.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Complete(_) => "complete",
            Self::Forget => "forget",
            Self::EraseResponse => "erase_response",
        }
    }
}

/// Resolves a claim.
#[derive(Clone, Debug)]
pub struct ResolveClaim {
    /// The claim's name.
    pub id: ClaimId,
    /// Fencing token of the grant that the operator inspected.
    pub fencing_token: i64,
    /// Recorded in the audit log.
    pub reason: OperatorReason,
    /// The resolution to apply.
    pub resolution: Resolution,
    /// Response retention for [`Resolution::Complete`]; `None` keeps it as long as the key.
    pub response_retention: Option<Retention>,
}

/// Ends a running claim: its holder cannot renew, and its policy applies when the lease expires.
#[derive(Clone, Debug)]
pub struct EndClaim {
    /// The claim's name.
    pub id: ClaimId,
    /// Fencing token of the grant to end.
    pub fencing_token: i64,
    /// Recorded in the audit log and in the claim.
    pub reason: OperatorReason,
}

/// The result of [`ResolveClaim`] or [`EndClaim`].
#[derive(Clone, Debug)]
pub struct Resolved {
    /// False if the claim has changed since it was inspected, or a live lease prevents a resolution.
    pub resolved: bool,
    /// The claim before the request.
    pub before: Option<ClaimInfo>,
    /// The claim after the request.
    pub after: Option<ClaimInfo>,
}
