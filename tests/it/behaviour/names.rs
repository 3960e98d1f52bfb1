//! Distinct names never collide, whatever their characters, and operators see them unchanged.

use crate::support::builders::*;
use crate::support::calls::{get_claim, get_lock};
use crate::support::claims::*;
use crate::support::expect::*;
use crate::support::listings::*;
use crate::support::outcome::FIRST;
use crate::support::requests::{acquire, claim, complete};
use crate::support::service::patient;
use crate::support::{Backend, Fixture, behaviour};
use claimlock_client::proto::*;
use futures_util::future::join_all;
use std::collections::BTreeSet;

/// Pairs of these would collide if they were simply joined.
const SEPARATORS: [&str; 10] = ["a", "c", "a:b", "b:c", "a/b", "b/c", "a/", "/a", "/", "//"];
/// Hash tags, escapes, quotes and glob patterns.
const SPECIAL: [&str; 24] = [
    "b", "a:b:c", "{", "}", "{a}", "}{", "a}:r", "}:h", "%", "%2F", "%2f", "%25", "\"", "'",
    "a'b\"c", "*", "?", "[a-z]", "\\", "\\*", " ", " a", "a ", "A",
];

fn awkward() -> Vec<String> {
    // Each `%` takes three bytes in a Redis key.
    let longest = [255, 254].map(|length| "%".repeat(length));
    let short = SEPARATORS.iter().chain(&SPECIAL).map(ToString::to_string);
    short.chain(longest).collect()
}

/// Tenant, scope, and key or resource.
type Name = [String; 3];

fn product(tenants: &[&str], scopes: &[impl ToString], keys: &[impl ToString]) -> BTreeSet<Name> {
    let mut names = BTreeSet::new();
    for tenant in tenants {
        for scope in scopes {
            let name = |key: String| [tenant.to_string(), scope.to_string(), key];
            names.extend(keys.iter().map(ToString::to_string).map(name));
        }
    }
    names
}

fn filtered(names: &BTreeSet<Name>, keep: impl Fn(&Name) -> bool) -> Vec<Name> {
    names.iter().filter(|name| keep(name)).cloned().collect()
}

/// Claims each name with the same token, so a collision would be `already_held`. Then reads each.
async fn claim_and_get(f: &Fixture, names: &BTreeSet<Name>) {
    let one = async |[tenant, scope, key]: &Name| {
        let granted = grant(f, claim(key, "a").tenant(tenant).scope(scope)).await;
        let request = get_claim(key).tenant(tenant).scope(scope);
        let response = f.admin().get_claim(request).await.unwrap();
        let info = response.into_inner().claim.unwrap();
        assert_eq!([&info.tenant, &info.scope, &info.key], [tenant, scope, key]);
        assert_eq!(info.fencing_token, granted.fencing_token);
    };
    for names in Vec::from_iter(names).chunks(50) {
        join_all(names.iter().map(|name| one(name))).await;
    }
}

async fn listed_claims(f: &Fixture, request: ListClaimsRequest) -> Vec<Name> {
    let claims = list_claims(f, request).await.into_iter();
    let mut names = Vec::from_iter(claims.map(|claim| [claim.tenant, claim.scope, claim.key]));
    names.sort_unstable();
    names
}

async fn check_claims(backend: Backend, names: BTreeSet<Name>) {
    let f = on_real_clock(backend, patient()).await;
    claim_and_get(&f, &names).await;
    for prefix in awkward().iter().chain([&String::new()]) {
        let expected = filtered(&names, |[.., key]| key.starts_with(prefix));
        assert_eq!(listed_claims(&f, claims_page(1000, prefix)).await, expected);
    }
    f.finish().await;
}

#[behaviour(claims)]
async fn scopes_and_keys(backend: Backend) {
    let mut names = product(&["default"], &SEPARATORS, &SEPARATORS);
    names.extend(product(&["default"], &[""], &awkward()));
    names.extend(product(&["default"], &awkward(), &["%".repeat(255)]));
    check_claims(backend, names).await;
}

#[behaviour(claims)]
async fn stress_every_scope_with_every_key(backend: Backend) {
    check_claims(backend, product(&["default"], &awkward(), &awkward())).await;
}

#[behaviour(claims)]
async fn tenants(f: &mut Fixture) {
    let tenants = [
        "a", "A", "a.b", "a-b", "a_b", ".", "..", "-", "_", "b", "default", "a.b.c",
    ];
    let names = product(&tenants, &["", "b", ".b", "b.c"], &["c", "b/c"]);
    claim_and_get(f, &names).await;
    for tenant in tenants {
        let listed = listed_claims(f, claims_page(100, "").tenant(tenant)).await;
        assert_eq!(listed, filtered(&names, |[own, ..]| own == tenant));
    }
    let all = listed_claims(f, claims_page(100, "").all_tenants(true)).await;
    assert_eq!(all, Vec::from_iter(names));
}

#[behaviour(locks)]
async fn resources(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    let mut names = product(&["default"], &[""], &awkward());
    names.extend(product(&["a", "a.b", "a-b", "A"], &[""], &SEPARATORS[..6]));
    for [tenant, _, resource] in &names {
        let request = acquire(resource, "a").tenant(tenant).lease(HOUR);
        let acquired = f.call(request).await.acquired();
        assert!(!acquired.already_held, "{tenant} {resource}");
        let response = f.admin().get_lock(get_lock(resource).tenant(tenant)).await;
        let lock = response.unwrap().into_inner().lock.unwrap();
        assert_eq!((&lock.tenant, &lock.resource), (tenant, resource));
        assert_eq!(lock.holders[0].fencing_token, acquired.fencing_token);
    }
    for prefix in awkward().iter().chain([&String::new()]) {
        let locks = list_locks(&f, locks_page(1000, prefix).all_tenants(true)).await;
        assert!(locks.iter().all(|lock| lock.holders.len() == 1));
        let name = |lock: LockInfo| [lock.tenant, String::new(), lock.resource];
        let mut listed = Vec::from_iter(locks.into_iter().map(name));
        listed.sort_unstable();
        assert_eq!(listed, filtered(&names, |[.., r]| r.starts_with(prefix)));
    }
    f.finish().await;
}

#[behaviour(claims, locks)]
async fn empty_tenant_is_default(f: &mut Fixture) {
    grant(f, claim("k", "a")).await;
    check(f, claim("k", "a").tenant("default"), FIRST.held()).await;
    f.call(acquire("r", "a")).await.acquired();
    for tenant in ["", "default"] {
        let claim = f.admin().get_claim(get_claim("k").tenant(tenant)).await;
        assert_eq!(claim.unwrap().into_inner().claim.unwrap().tenant, "default");
        let lock = f.admin().get_lock(get_lock("r").tenant(tenant)).await;
        assert_eq!(lock.unwrap().into_inner().lock.unwrap().tenant, "default");
        let locks = list_locks(f, locks_page(0, "").tenant(tenant)).await;
        assert_eq!(locks.len(), 1);
    }
}

/// Records, separately stored responses and locks share one Redis keyspace.
#[behaviour(claims, locks, redis_locks)]
async fn claims_responses_and_locks(f: &mut Fixture) {
    let names = ["x", "x}:r", "x:r", "x%7D:r", "x}", "x}:h", "/x", "{x}"];
    for name in names {
        grant(f, claim(name, "a")).await;
        let completion = complete(name, "a", name.as_bytes()).response_retention(HOUR);
        check(f, completion, completed(RETENTION)).await;
        assert!(!f.call(acquire(name, "a")).await.acquired().already_held);
    }
    for name in names {
        check(f, claim(name, "b"), replay(name.as_bytes(), 1, RETENTION)).await;
    }
}
