//! Checks for a stuck holder of a lock or claim. An instance knows only the waits and claims that it
//! serves, so each is queried. The ages need no credential, but the names do.

use std::time::Duration;

use claimlock_client::Client;
use claimlock_client::proto::{ListClaimsRequest, ListLockWaitersRequest, ListLocksRequest};
use claimlock_ctl::terminal::humanize::short;
use claimlock_domain::page::OLDEST_PAGE_TOKEN;
use futures_util::future::join_all;

use super::Check;
use crate::rpc::{OLDEST_CLAIM_KEY, STALLED_LOCK_KEY};

const NAMES_SHOWN: usize = 3;
const UNNAMED: &str = "its name needs a credential with the read role for its tenant";

/// Warns about an age of `threshold` or more. The clients must have no tenant.
pub(in crate::doctor) async fn run(
    instances: &[(&str, Client)],
    threshold: Duration,
) -> Vec<Check> {
    let responses = instances.iter().map(|(_, it)| it.health_with_metadata());
    let responses = join_all(responses).await;
    let oldest = |key: &str| {
        let ages = instances.iter().zip(&responses);
        let ages = ages.filter_map(|((_, client), response)| {
            let (_, metadata) = response.as_ref().ok()?;
            let seconds = metadata.get(key)?.to_str().ok()?.parse().ok()?;
            Some((Duration::from_secs(seconds), client))
        });
        let oldest = ages.max_by_key(|(age, _)| *age);
        oldest.filter(|(age, _)| !age.is_zero() && *age >= threshold)
    };
    let mut checks = Vec::new();
    if let Some((age, client)) = oldest(STALLED_LOCK_KEY) {
        let lock = describe_lock(client).await;
        let lock = lock.as_deref().unwrap_or(UNNAMED);
        checks.push(Check::warn(
            "stuck lock",
            format!(
                "a lock with waiters has had no new holder for {}: {lock}",
                short(age)
            ),
            "find the holder's trace with claimlock locks get; if it hangs, stop it or run \
             claimlock locks release, as under ClaimlockLockStuck in the runbook",
        ));
    }
    if let Some((age, client)) = oldest(OLDEST_CLAIM_KEY) {
        let claim = describe_claim(client).await;
        let claim = claim.as_deref().unwrap_or(UNNAMED);
        checks.push(Check::warn(
            "stuck claim",
            format!("a claim has been running for {}: {claim}", short(age)),
            "find the holder's trace with claimlock claims get; if it hangs, stop it or run \
             claimlock claims end, as under ClaimlockClaimStuck in the runbook",
        ));
    }
    checks
}

async fn describe_lock(client: &Client) -> Option<String> {
    let request = ListLocksRequest {
        all_tenants: true,
        page_token: OLDEST_PAGE_TOKEN.to_owned(),
        ..Default::default()
    };
    let lock = client.list_locks(request).await.ok()?.locks.pop()?;
    let request = ListLockWaitersRequest {
        tenant: lock.tenant.clone(),
        resource: lock.resource.clone(),
    };
    let queue = client.list_lock_waiters(request).await.unwrap_or_default();
    let holders = lock.holders.iter().take(NAMES_SHOWN);
    let holders = holders.map(|it| format!("{:?} (fencing token {})", it.holder, it.fencing_token));
    let waiters = queue.waiters.iter().take(NAMES_SHOWN);
    Some(format!(
        "{:?} of tenant {}, held by {}; {} waiting, first {:?}",
        lock.resource,
        lock.tenant,
        Vec::from_iter(holders).join(", "),
        lock.queue_length,
        Vec::from_iter(waiters.map(|waiter| &waiter.holder)),
    ))
}

async fn describe_claim(client: &Client) -> Option<String> {
    let request = ListClaimsRequest {
        all_tenants: true,
        page_token: OLDEST_PAGE_TOKEN.to_owned(),
        ..Default::default()
    };
    let claim = client.list_claims(request).await.ok()?.claims.pop()?;
    Some(format!(
        "{:?} in scope {:?} of tenant {}, held by {:?} (fencing token {})",
        claim.key, claim.scope, claim.tenant, claim.holder, claim.fencing_token,
    ))
}
