//! The changes that an operator can make. Each applies only to the version that a page displayed.

use claimlock_client::proto::resolve_inspected_claim_request::Resolution;
use claimlock_client::proto::{
    ClaimInfo, ClaimState, ForceReleaseLockRequest, GetLockRequest, LateChange, LockHolder,
    LockInfo, ResolveInspectedClaimRequest,
};
use claimlock_client::{Client, Failure};
use serde::{Deserialize, Serialize};

use super::super::records::claim::{Claim, state};
use super::context::Context;
use crate::terminal::humanize::{duration, text};

pub(super) const LATE_HOLDER: &str = "The holder was still active after its lease had ended. ";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Complete,
    Forget,
    Extend,
    Release,
}

impl Action {
    pub(super) const ALL: [Self; 4] = [Self::Complete, Self::Forget, Self::Extend, Self::Release];

    pub(super) fn for_claim(context: &Context<'_>, claim: &Claim) -> &'static [Self] {
        match claim.info.state() {
            _ if !context.has_role("resolve") || claim.details.etag.is_empty() => &[],
            ClaimState::Uncertain => &[Self::Complete, Self::Forget, Self::Extend],
            ClaimState::LeaseOver => &[Self::Complete, Self::Forget],
            _ => &[],
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Complete => "Complete",
            Self::Forget => "Forget",
            Self::Extend => "Extend",
            Self::Release => "Force-release",
        }
    }

    pub(super) fn effect(self) -> &'static str {
        match self {
            Self::Complete => {
                "If the work was done. Retries get the response that you store, and do not run it."
            }
            Self::Forget => {
                "If the work was not done and has stopped. Its holder, or a gateway's upstream, may still be running. The next retry runs it, so a mistake runs it twice."
            }
            Self::Extend => {
                "If you need more time. Retries stay blocked, and the claim expires later."
            }
            Self::Release => {
                "Once a lock has no holder left, the next waiter gets it. This does not stop the holder: it can still write, unless the resource checks fencing tokens."
            }
        }
    }

    /// Whether it can let work run twice.
    pub(super) fn is_dangerous(self) -> bool {
        matches!(self, Self::Forget | Self::Release)
    }
}

/// A claim, or one holder of a lock, as it was displayed.
#[derive(Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) tenant: String,
    pub(super) scope: String,
    pub(super) name: String,
    /// The claim's etag or the holder's fencing token.
    pub(super) version: String,
}

/// Why an action was not, or may not have been, applied to an item.
pub(super) enum NotApplied {
    Changed(String),
    ReadFailed(Box<Failure>),
    WriteFailed(Box<Failure>),
}

impl Item {
    fn new(fields: [&str; 4]) -> Self {
        let [tenant, scope, name, version] = fields.map(str::to_owned);
        Self {
            tenant,
            scope,
            name,
            version,
        }
    }

    pub(super) fn claim(Claim { info, details }: &Claim) -> Self {
        Self::new([&info.tenant, &info.scope, &info.key, &details.etag])
    }

    pub(super) fn lock(lock: &LockInfo, holder: &LockHolder) -> Self {
        let token = holder.fencing_token.to_string();
        Self::new([&lock.tenant, "", &lock.resource, &token])
    }

    pub(super) fn requested(context: &Context<'_>) -> Self {
        Self::new(["tenant", "scope", "name", ""].map(|field| context.get(field)))
    }

    pub(super) fn encode(&self) -> String {
        serde_json::to_string(self).expect("strings are serializable")
    }

    pub(super) fn claim_name(&self) -> ClaimInfo {
        ClaimInfo {
            tenant: self.tenant.clone(),
            scope: self.scope.clone(),
            key: self.name.clone(),
            ..Default::default()
        }
    }

    pub(super) async fn read_claim(&self, client: &Client) -> Result<Option<Claim>, Failure> {
        let name = self.claim_name();
        Ok(Claim::inspect(client, &name, false).await?.map(|c| c.0))
    }

    pub(super) async fn read_lock(&self, client: &Client) -> Result<Option<LockInfo>, Failure> {
        let (tenant, resource) = (self.tenant.clone(), self.name.clone());
        let request = GetLockRequest { tenant, resource };
        Ok(client.get_lock(request).await?.lock)
    }

    /// The holder's fencing token and description, if it still has the lock.
    async fn holder(&self, client: &Client) -> Result<(i64, String), NotApplied> {
        let lock = self.read_lock(client).await.map_err(read_failed)?;
        let holders = lock.unwrap_or_default().holders;
        let is_meant = |holder: &&LockHolder| holder.fencing_token.to_string() == self.version;
        let gone = || NotApplied::Changed("That holder no longer has the lock.".into());
        let holder = holders.iter().find(is_meant).ok_or_else(gone)?;
        let (name, time) = (text(&holder.holder), duration(holder.held_for));
        let description = match holders.len() {
            1 => format!("{name}, the holder for {time}"),
            all => format!("{name}, one of {all} shared holders, for {time}"),
        };
        Ok((holder.fencing_token, description))
    }

    /// Describes the item if it is unchanged.
    pub(super) async fn preview(
        &self,
        client: &Client,
        action: Action,
    ) -> Result<String, NotApplied> {
        if action == Action::Release {
            return Ok(self.holder(client).await?.1);
        }
        match self.read_claim(client).await.map_err(read_failed)? {
            Some(Claim { info, details }) if details.etag == self.version => {
                let (operation, holder) = (text(&info.operation), text(&info.holder));
                let is_late = details.late_change() == LateChange::ByHolder;
                let warning = if is_late { LATE_HOLDER } else { "" };
                let ago = duration(details.lease_ended_ago);
                Ok(format!(
                    "{warning}{operation}, holder {holder}, lease ended {ago} ago"
                ))
            }
            other => Err(changed(other.map(|claim| claim.info))),
        }
    }

    pub(super) async fn resolve(
        &self,
        client: &Client,
        resolution: Resolution,
        reason: &str,
    ) -> Result<String, NotApplied> {
        let response = client.resolve_inspected_claim(ResolveInspectedClaimRequest {
            tenant: self.tenant.clone(),
            scope: self.scope.clone(),
            key: self.name.clone(),
            etag: self.version.clone(),
            reason: reason.to_owned(),
            resolution: Some(resolution),
        });
        let response = response.await.map_err(write_failed)?;
        match response.claim {
            claim if !response.resolved => Err(changed(claim)),
            None => Ok("Forgotten. The next retry runs the work.".into()),
            Some(claim) => {
                let (state, left) = (state(&claim), duration(claim.retention_left));
                Ok(format!("It is {state}, and expires in {left}."))
            }
        }
    }

    pub(super) async fn release(
        &self,
        client: &Client,
        reason: &str,
    ) -> Result<String, NotApplied> {
        // The token comes from a live holder. 0 would release any holder, and the token of an
        // expired one would end its lock delay.
        let (fencing_token, holder) = self.holder(client).await?;
        let response = client.force_release_lock(ForceReleaseLockRequest {
            tenant: self.tenant.clone(),
            resource: self.name.clone(),
            fencing_token,
            reason: reason.to_owned(),
        });
        Ok(
            match response.await.map_err(write_failed)?.released_holders {
                0 => "Its lease had just ended. Any lock delay or minimum hold time was cleared."
                    .into(),
                _ => format!("Released {holder}."),
            },
        )
    }
}

fn read_failed(failure: Failure) -> NotApplied {
    NotApplied::ReadFailed(failure.into())
}

fn write_failed(failure: Failure) -> NotApplied {
    NotApplied::WriteFailed(failure.into())
}

fn changed(now: Option<ClaimInfo>) -> NotApplied {
    NotApplied::Changed(match now {
        Some(now) => format!(
            "It changed after it was displayed, and is now {} (attempt {}).",
            state(&now),
            now.attempt
        ),
        None => "It has already been forgotten, or has expired.".into(),
    })
}
