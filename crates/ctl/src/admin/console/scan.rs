//! Reads listings within a time limit. The server's pages can be empty although more follow.

use std::time::{Duration, Instant};

use claimlock_client::Failure;
use claimlock_client::internal::resource_name;
use claimlock_client::proto::{ListLocksRequest, ListUncertainClaimsRequest, LockInfo};

use super::super::records::claim::Claim;
use super::super::records::search;
use super::context::Context;
use crate::terminal::listing::Page;

pub(super) const PAGE_SIZE: u8 = 50;
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(2);

/// Reads from `start` until there are `wanted` items, the listing ends, or `limit` has passed.
pub(super) async fn collect<T, F: Future<Output = Result<Page<T>, Failure>>>(
    start: &str,
    (wanted, limit): (usize, Duration),
    read: impl Fn(String) -> F,
) -> Result<Page<T>, Failure> {
    let started = Instant::now();
    let mut found = read(start.to_owned()).await?;
    while !found.next.is_empty() && found.items.len() < wanted && started.elapsed() < limit {
        let page = read(found.next).await?;
        found.items.extend(page.items);
        found.next = page.next;
    }
    Ok(found)
}

pub(super) async fn uncertain(
    context: &Context<'_>,
    page_size: u8,
    page_token: String,
) -> Result<Page<Claim>, Failure> {
    let request = ListUncertainClaimsRequest {
        tenant: context.tenant().to_owned(),
        all_tenants: context.tenant().is_empty(),
        key_prefix: search::key_prefix(context.get("prefix"), context.get("key")),
        scan: false,
        page_size: page_size.into(),
        page_token,
    };
    let page = context
        .console
        .client
        .list_uncertain_claims(request)
        .await?;
    Ok(Page {
        items: page.claims.into_iter().map(Claim::from).collect(),
        next: page.next_page_token,
    })
}

pub(super) async fn locks(
    context: &Context<'_>,
    page_size: u8,
    page_token: String,
) -> Result<Page<LockInfo>, Failure> {
    let request = ListLocksRequest {
        tenant: context.tenant().to_owned(),
        all_tenants: context.tenant().is_empty(),
        resource_prefix: resource_name(context.get("prefix")),
        page_size: page_size.into(),
        page_token,
    };
    let page = context.console.client.list_locks(request).await?;
    Ok(Page {
        items: page.locks,
        next: page.next_page_token,
    })
}
