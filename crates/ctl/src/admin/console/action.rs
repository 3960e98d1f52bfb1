//! The changes that an operator can make. Each applies only to the version that a page displayed.

use claimlock_client::proto::resolve_inspected_claim_request::Resolution;
use claimlock_client::proto::{
    ClaimInfo, ClaimState, EndClaimRequest, GetLockRequest, LateChange, LockHolder, LockInfo,
};
use claimlock_client::{Client, Failure};
use serde::{Deserialize, Serialize};

use super::super::change::ChangeError;
use super::super::claims::batch::{Change, describe_change};
use super::super::claims::end;
use super::super::locks::release::release;
use super::super::records::claim::{Claim, state};
use super::context::Context;
use crate::terminal::humanize::{age, duration, text};

/// Starts the version of a lock that was displayed without a holder.
const VACANT: &str = "after ";
pub(super) const LATE_HOLDER: &str = "The holder was still active after its lease had ended. ";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Complete,
    Forget,
    Extend,
    End,
    Release,
}

impl Action {
    pub(super) const ALL: [Self; 5] = [
        Self::Complete,
        Self::Forget,
        Self::Extend,
        Self::End,
        Self::Release,
    ];

    pub(super) fn for_claim(context: &Context<'_>, claim: &Claim) -> &'static [Self] {
        match claim.info.state() {
            _ if !context.has_role("resolve") => &[],
            ClaimState::InFlight if !claim.info.ended_by_operator() => &[Self::End],
            _ if claim.details.etag.is_empty() => &[],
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
            Self::End => "End",
            Self::Release => "Force-release",
        }
    }

    pub(super) fn effect(self) -> &'static str {
        match self {
            Self::Complete => {
                "If the work was done. Retries get the value or response that you store, and do not run it."
            }
            Self::Forget => {
                "If the work was not done and has stopped. Its holder, or a gateway's upstream, may still be running. The next retry runs it, so a mistake runs it twice."
            }
            Self::Extend => {
                "If you need more time. Retries stay blocked, and the claim expires later."
            }
            Self::End => {
                "If its holder hangs. The holder can no longer renew, but its work may continue. When the lease ends, the claim becomes uncertain or the next retry runs the work again, as its policy says."
            }
            Self::Release => {
                "Once a lock has no holder left, the next waiter gets it, without any minimum hold time or lock delay. This does not stop the holder: it can still write, unless the resource checks fencing tokens."
            }
        }
    }

    /// Whether it can let work run twice.
    pub(super) fn is_dangerous(self) -> bool {
        matches!(self, Self::Forget | Self::End | Self::Release)
    }
}

/// A claim, or one holder of a lock, as it was displayed.
#[derive(Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) tenant: String,
    pub(super) scope: String,
    pub(super) name: String,
    /// The fencing token of a lock or a running claim; the etag of any other claim.
    pub(super) version: String,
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
        let version = match info.state() {
            ClaimState::InFlight => &info.fencing_token.to_string(),
            _ => &details.etag,
        };
        Self::new([&info.tenant, &info.scope, &info.key, version])
    }

    pub(super) fn lock(lock: &LockInfo, holder: &LockHolder) -> Self {
        let token = holder.fencing_token.to_string();
        Self::new([&lock.tenant, "", &lock.resource, &token])
    }

    /// A lock that has no holder, but is not free yet.
    pub(super) fn vacant_lock(lock: &LockInfo) -> Self {
        let version = format!("{VACANT}{}", lock.fencing_token);
        Self::new([&lock.tenant, "", &lock.resource, &version])
    }

    pub(super) fn fencing_token(&self) -> &str {
        self.version.trim_start_matches(VACANT)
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

    /// The grant's fencing token and description, if the lock still has it as displayed.
    pub(super) fn grant(&self, lock: &LockInfo) -> Result<(i64, String), ChangeError> {
        // The token comes from the lock. 0 would release any holder, and the token of one that has
        // expired since would end its lock delay.
        let changed = |why: &str| ChangeError::Changed(why.to_owned());
        if self.version.starts_with(VACANT) {
            let is_vacant = lock.holders.is_empty() && lock.fencing_token != 0;
            if !is_vacant || self.version != Self::vacant_lock(lock).version {
                return Err(changed("the lock is free, or has been granted again"));
            }
            let left = duration(lock.free_in);
            let description = format!("its minimum hold time or lock delay, with {left} left");
            return Ok((lock.fencing_token, description));
        }
        let is_meant = |holder: &&LockHolder| holder.fencing_token.to_string() == self.version;
        let holder = lock.holders.iter().find(is_meant);
        let holder = holder.ok_or_else(|| changed("that holder no longer has the lock"))?;
        let (name, time) = (text(&holder.holder), duration(holder.held_for));
        let description = match lock.holders.len() {
            1 => format!("{name}, the holder for {time}"),
            all => format!("{name}, one of {all} shared holders, for {time}"),
        };
        Ok((holder.fencing_token, description))
    }

    /// Describes the claim if it is unchanged.
    pub(super) async fn preview(&self, client: &Client) -> Result<String, ChangeError> {
        let Claim { info, details } = match self.read_claim(client).await? {
            Some(claim) if Self::claim(&claim).version == self.version => claim,
            other => return Err(changed(other.map(|claim| claim.info).as_ref())),
        };
        let (operation, holder) = (text(&info.operation), text(&info.holder));
        if info.state() == ClaimState::InFlight {
            let (ago, next) = (age(info.claimed_at), end::consequence(&info));
            return Ok(format!(
                "{operation}, holder {holder}, claimed {ago} ago. If you end it, {next}."
            ));
        }
        let is_late = details.late_change() == LateChange::ByHolder;
        let warning = if is_late { LATE_HOLDER } else { "" };
        let ago = duration(details.lease_ended_ago);
        Ok(format!(
            "{warning}{operation}, holder {holder}, lease ended {ago} ago"
        ))
    }

    pub(super) async fn resolve(
        &self,
        client: &Client,
        resolution: Resolution,
        reason: &str,
    ) -> Result<String, ChangeError> {
        let mut change = Change {
            claim: self.claim_name().into(),
            resolution,
            reason: reason.to_owned(),
        };
        change.claim.details.etag.clone_from(&self.version);
        match change.send(client).await? {
            (false, claim) => Err(changed(claim.as_ref())),
            (true, None) => Ok("Forgotten. The next retry runs the work.".into()),
            (true, Some(claim)) => {
                let (state, left) = (state(&claim), duration(claim.retention_left));
                Ok(format!("It is {state}, and expires in {left}."))
            }
        }
    }

    pub(super) async fn end(&self, client: &Client, reason: &str) -> Result<String, ChangeError> {
        let request = EndClaimRequest {
            tenant: self.tenant.clone(),
            scope: self.scope.clone(),
            key: self.name.clone(),
            fencing_token: self.version.parse().unwrap_or_default(),
            reason: reason.to_owned(),
        };
        let response = end::send(client, &request).await?;
        match response.claim {
            Some(claim) if response.ended => Ok(format!("Ended: {}.", end::consequence(&claim))),
            claim => Err(changed(claim.as_ref())),
        }
    }

    pub(super) async fn release(
        &self,
        client: &Client,
        lock: &LockInfo,
        reason: &str,
    ) -> Result<String, ChangeError> {
        let (fencing_token, grant) = self.grant(lock)?;
        Ok(match release(client, lock, fencing_token, reason).await? {
            0 if lock.holders.is_empty() => format!("Cleared {grant}."),
            0 => {
                "Its lease had just ended. Any lock delay or minimum hold time was cleared.".into()
            }
            _ => format!("Released {grant}."),
        })
    }
}

fn changed(now: Option<&ClaimInfo>) -> ChangeError {
    ChangeError::Changed(describe_change(now))
}
