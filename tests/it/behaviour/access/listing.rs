//! A listing of all tenants has those that its caller may read, and tells nothing of others.

use crate::support::calls::Clients;
use crate::support::credentials::{CredentialsFile, bearing, credential, token_of};
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim};
use crate::support::service::Service;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use claimlock::rpc::proto::*;
use std::collections::BTreeSet;

const TENANTS: [&str; 6] = ["bank", "secret-a", "shop", "team-a", "team-b", "zoo"];
const EACH: usize = 7;

/// All that a page token holds can be read by who gets it.
fn tells_of_nobody_else(page_token: &str) {
    let bytes = URL_SAFE_NO_PAD.decode(page_token).expect("it is base64");
    let text = String::from_utf8_lossy(&bytes);
    for other in ["secret-a", "zoo"] {
        assert!(!text.contains(other), "{text}");
    }
}

macro_rules! all_pages {
    ($clients:ident.$method:ident, $request:ident, $items:ident, $token:expr) => {{
        let mut request = $request {
            all_tenants: true,
            page_size: 2,
            ..$request::default()
        };
        let mut listed = Vec::new();
        loop {
            let asked = bearing(Some(&$token), request.clone());
            let page = $clients
                .admin
                .$method(asked)
                .await
                .expect("a page")
                .into_inner();
            listed.extend(page.$items.into_iter().map(|item| item.tenant));
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break listed;
            }
            tells_of_nobody_else(&request.page_token);
        }
    }};
}

#[tokio::test]
async fn all_tenants_are_those_that_the_credential_may_read() {
    let file = CredentialsFile::new(&[
        credential("everybody", &["*"], &["admin"]),
        credential("some", &["team-*", "shop", "bank"], &["read"]),
        credential("one", &["shop"], &["read"]),
    ]);
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, file.settings()).await;
    let mut clients = Clients::of(&service).await;
    clients.token = Some(token_of("everybody"));
    for tenant in TENANTS {
        clients.tenant = Some(tenant);
        for number in 0..EACH {
            let name = format!("{tenant}-{number}");
            let claimed = clients.ask(claim(&name, "a")).await;
            claimed.expect("a claim");
            let acquired = clients.ask(acquire(&name, "a")).await;
            acquired.expect("a lock");
        }
    }
    for (name, expected) in [
        ("some", &["bank", "shop", "team-a", "team-b"][..]),
        ("one", &["shop"]),
    ] {
        let token = token_of(name);
        let claims = all_pages!(clients.list_claims, ListClaimsRequest, claims, token);
        let locks = all_pages!(clients.list_locks, ListLocksRequest, locks, token);
        for listed in [claims, locks] {
            assert_eq!(listed.len(), EACH * expected.len(), "{name}: {listed:?}");
            let tenants: BTreeSet<&str> = listed.iter().map(String::as_str).collect();
            assert_eq!(tenants, BTreeSet::from_iter(expected.iter().copied()));
        }
    }
}
