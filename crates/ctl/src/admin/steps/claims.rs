//! Joins steps with the server's claims. A step's row has no tenant, only the claim's identity.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use claimlock_client::proto::{ClaimInfo, ClaimState, LeaseOverPolicy};
use claimlock_client::{Client, Failure, FailureKind};

use super::super::records::claim::Claim;
use super::super::records::ids::{identity, is_in_tenant};
use super::super::records::lookup;
use claimlock_common::application::{Database, Entry, Error, History, State};

const SEARCH_TIME_LIMIT: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) const INTERRUPTED_LIMITS: &str = "a listed handler may have finished its last \
    step, and a claim that has expired or was lost is not listed";

/// Finds the claims of steps. After a failure it stops calling, so an outage costs one timeout.
pub(crate) struct Finder {
    client: Client,
    tenants: BTreeSet<String>,
    failure: Option<String>,
}

impl Finder {
    /// The client must have no tenant. `tenant` is one to try, and may be empty.
    pub(crate) fn new(client: &Client, tenant: &str) -> Self {
        Self {
            client: client.with_call_timeout(CALL_TIMEOUT),
            tenants: [tenant, "default"].map(str::to_owned).into(),
            failure: None,
        }
    }

    /// The entry's tenant, if it is one of those known so far.
    pub(crate) fn tenant(&self, entry: &Entry) -> Option<String> {
        let mut tenants = self.tenants.iter();
        tenants.find(|tenant| is_in_tenant(entry, tenant)).cloned()
    }

    /// `None` if the server no longer has the claim. An error says why its state is unknown.
    pub(crate) async fn find(&mut self, entry: &Entry) -> Result<Option<Claim>, String> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        match self.read(entry).await {
            Err(failure) if failure.kind == FailureKind::Forbidden => Err(failure.to_string()),
            Err(failure) => Err(self.failure.insert(failure.to_string()).clone()),
            Ok(None) if self.tenant(entry).is_none() => {
                Err("its tenant is unknown; name it with --tenant".to_owned())
            }
            Ok(claim) => Ok(claim),
        }
    }

    async fn read(&mut self, entry: &Entry) -> Result<Option<Claim>, Failure> {
        let mut name = ClaimInfo {
            scope: entry.scope.clone(),
            key: entry.key.clone(),
            ..Default::default()
        };
        // This tries the credential's tenant, and fails if it has several.
        if self.tenant(entry).is_none()
            && let Ok(Some((claim, _))) = Claim::inspect(&self.client, &name, false).await
        {
            self.tenants.insert(claim.info.tenant);
        }
        if self.tenant(entry).is_none() {
            let stop_at = Some(Instant::now() + SEARCH_TIME_LIMIT);
            let learn = |claim: ClaimInfo| self.tenants.extend([claim.tenant]);
            lookup::scan(&self.client, &entry.key, stop_at, learn).await?;
        }
        let Some(tenant) = self.tenant(entry) else {
            return Ok(None);
        };
        name.tenant = tenant;
        let claim = Claim::inspect(&self.client, &name, false).await?;
        Ok(claim.map(|(claim, _)| claim))
    }
}

/// Whether the claim waits for a retry. Uncertain claims have their own listing.
pub(crate) fn is_interrupted(claim: &ClaimInfo) -> bool {
    claim.on_lease_over() != LeaseOverPolicy::MarkUncertain
        && matches!(claim.state(), ClaimState::LeaseOver | ClaimState::Abandoned)
}

/// Those of the claims that have begun a step, unless their function has ended. Each appears once.
pub(crate) async fn with_steps(
    database: &Database,
    claims: Vec<ClaimInfo>,
) -> Result<Vec<(ClaimInfo, Arc<History>)>, Error> {
    let identities = Vec::from_iter(claims.iter().map(identity));
    let mut histories = database.histories(&identities).await?;
    histories.retain(|_, h| h.begun().next().is_some() && h.first(State::Ended).is_none());
    let join = |(claim, identity)| Some((claim, histories.remove(&identity)?));
    let mut joined = Vec::from_iter(claims.into_iter().zip(identities).filter_map(join));
    joined.sort_by_key(|(_, history)| history.entries[0].created_at);
    Ok(joined)
}
