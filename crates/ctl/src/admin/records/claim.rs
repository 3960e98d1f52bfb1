//! A claim as the server reports it, and as text and JSON.

use bytes::Bytes;
use claimlock_client::proto::{
    ClaimInfo, ClaimState, InspectClaimRequest, InspectedClaim, LeaseOverPolicy,
};
use claimlock_client::{Client, Failure, json};
use serde_json::Value;

use crate::terminal::humanize::{duration, text, timestamp};
use crate::terminal::table;
use crate::{Error, exit};

/// A claim as it was inspected.
#[derive(Clone, Default)]
pub(crate) struct Claim {
    pub(crate) info: ClaimInfo,
    /// Empty if the claim was read without its etag. Its own `claim` field is unset.
    pub(crate) details: InspectedClaim,
}

impl From<InspectedClaim> for Claim {
    fn from(mut details: InspectedClaim) -> Self {
        let info = details.claim.take().unwrap_or_default();
        Self { info, details }
    }
}

impl From<ClaimInfo> for Claim {
    fn from(info: ClaimInfo) -> Self {
        let details = InspectedClaim::default();
        Self { info, details }
    }
}

impl Claim {
    /// Reads a claim of the client's tenant.
    pub(crate) async fn fetch(client: &Client, scope: &str, key: &str) -> Result<Self, Error> {
        let name = ClaimInfo {
            scope: scope.to_owned(),
            key: key.to_owned(),
            ..Default::default()
        };
        let inspected = Self::inspect(client, &name, false).await?;
        inspected
            .map(|(claim, _)| claim)
            .ok_or_else(|| Error::Outcome {
                code: exit::NO_RECORD,
                text: format!("key {key:?} not found in scope {scope:?}"),
            })
    }

    /// Reads the current state of the claim `name`, and optionally its checkpoint.
    pub(crate) async fn inspect(
        client: &Client,
        name: &ClaimInfo,
        with_checkpoint: bool,
    ) -> Result<Option<(Self, Bytes)>, Failure> {
        let request = InspectClaimRequest {
            tenant: name.tenant.clone(),
            scope: name.scope.clone(),
            key: name.key.clone(),
            with_checkpoint,
        };
        let response = client.inspect_claim(request).await?;
        Ok(response
            .claim
            .map(|claim| (claim.into(), response.checkpoint)))
    }

    /// The fields of ClaimInfo and InspectedClaim in one object.
    pub(crate) fn to_json(&self) -> Value {
        let mut object = to_json(&self.info);
        if let Value::Object(details) = json::to_value("InspectedClaim", &self.details) {
            details
                .into_iter()
                .for_each(|(name, value)| object[name] = value);
        }
        object
    }

    /// All fields in human-readable form, followed by `more`.
    pub(crate) fn describe(&self, more: Vec<(&'static str, String)>) -> String {
        let mut fields = fields(&self.info);
        if let Some(end) = self.details.lease_ended_at {
            let lease = fields.iter_mut().filter(|(name, _)| *name == "lease left");
            lease.for_each(|(_, left)| *left = format!("0s, ended {}", timestamp(Some(end))));
        }
        fields.extend(more);
        table::pairs(&fields)
    }
}

pub(crate) fn full_name(claim: &ClaimInfo) -> [String; 3] {
    [&claim.tenant, &claim.scope, &claim.key].map(Clone::clone)
}

/// Whether the holder stopped without a result.
pub(crate) fn is_unresolved(claim: &ClaimInfo) -> bool {
    matches!(claim.state(), ClaimState::Uncertain | ClaimState::LeaseOver)
}

/// The state as `--state` spells it.
pub(crate) fn state(claim: &ClaimInfo) -> &'static str {
    match claim.state() {
        ClaimState::Unspecified => "unknown",
        ClaimState::InFlight => "in-flight",
        ClaimState::LeaseOver => "lease-over",
        ClaimState::Uncertain => "uncertain",
        ClaimState::Completed => "completed",
        ClaimState::Abandoned => "abandoned",
    }
}

/// The state, and whether an operator has ended the grant. One word, for `awk`.
pub(crate) fn state_and_ending(claim: &ClaimInfo) -> String {
    match claim.ended_by_operator() {
        true => format!("{},ended", state(claim)),
        false => state(claim).to_owned(),
    }
}

pub(crate) fn to_json(claim: &ClaimInfo) -> Value {
    json::to_value("ClaimInfo", claim)
}

/// All fields in human-readable form.
pub(crate) fn fields(claim: &ClaimInfo) -> Vec<(&'static str, String)> {
    // Destructured so that a new protobuf field causes a compile error.
    let ClaimInfo {
        tenant,
        scope,
        key,
        operation,
        state: _,
        attempt,
        fencing_token,
        holder,
        on_lease_over: _,
        claimed_at,
        renewed_at,
        completed_at,
        lease_left,
        retention_left,
        response_status,
        response_bytes,
        checkpoint_bytes,
        taken_over,
        abandon_reason,
        trace_id,
        ended_by_operator: _,
    } = claim;
    vec![
        ("tenant", text(tenant)),
        ("scope", text(scope)),
        ("key", text(key)),
        ("operation", text(operation)),
        ("state", state_and_ending(claim)),
        ("attempt", attempt.to_string()),
        ("fencing token", fencing_token.to_string()),
        ("holder", text(holder)),
        ("on lease over", policy(claim).to_owned()),
        ("claimed at", timestamp(*claimed_at)),
        ("renewed at", timestamp(*renewed_at)),
        ("completed at", timestamp(*completed_at)),
        ("lease left", duration(*lease_left)),
        ("retention left", duration(*retention_left)),
        ("response status", response_status.to_string()),
        ("response bytes", response_bytes.to_string()),
        ("checkpoint bytes", checkpoint_bytes.to_string()),
        ("taken over", yes_or_no(*taken_over).to_owned()),
        ("abandon reason", text(abandon_reason)),
        ("trace id", text(trace_id)),
    ]
}

fn policy(claim: &ClaimInfo) -> &'static str {
    match claim.on_lease_over() {
        LeaseOverPolicy::Unspecified => "unknown",
        LeaseOverPolicy::TakeOver => "take over",
        LeaseOverPolicy::MarkUncertain => "mark uncertain",
    }
}

fn yes_or_no(yes: bool) -> &'static str {
    if yes { "yes" } else { "no" }
}
