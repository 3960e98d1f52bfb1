//! Reads every page of a listing, and asserts the bounds of each.

use super::Fixture;
use claimlock_client::proto::*;
use std::collections::BTreeSet;

pub fn claims_page(page_size: i32, key_prefix: &str) -> ListClaimsRequest {
    ListClaimsRequest {
        page_size,
        key_prefix: key_prefix.to_owned(),
        ..Default::default()
    }
}

pub fn locks_page(page_size: i32, resource_prefix: &str) -> ListLocksRequest {
    ListLocksRequest {
        page_size,
        resource_prefix: resource_prefix.to_owned(),
        ..Default::default()
    }
}

pub async fn list_claims(f: &Fixture, request: ListClaimsRequest) -> Vec<ClaimInfo> {
    list_claims_while(f, request, async |_| {}).await
}

/// Calls `between` with the page number after every page but the last.
pub async fn list_claims_while(
    f: &Fixture,
    mut request: ListClaimsRequest,
    mut between: impl AsyncFnMut(usize),
) -> Vec<ClaimInfo> {
    let mut listed = Vec::new();
    for number in 0.. {
        let page = f.admin().list_claims(request.clone()).await;
        let page = page.unwrap().into_inner();
        assert!(page.claims.len() <= limit(request.page_size));
        let ids = page.claims.iter().map(|c| (&c.tenant, &c.scope, &c.key));
        assert_eq!(BTreeSet::from_iter(ids).len(), page.claims.len());
        listed.extend(page.claims);
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
        between(number).await;
    }
    listed
}

pub async fn list_locks(f: &Fixture, mut request: ListLocksRequest) -> Vec<LockInfo> {
    let mut listed = Vec::new();
    loop {
        let page = f.admin().list_locks(request.clone()).await;
        let page = page.unwrap().into_inner();
        assert!(page.locks.len() <= limit(request.page_size));
        listed.extend(page.locks);
        if page.next_page_token.is_empty() {
            return listed;
        }
        request.page_token = page.next_page_token;
    }
}

fn limit(page_size: i32) -> usize {
    match page_size {
        0 => 50,
        size => size.try_into().unwrap(),
    }
}
