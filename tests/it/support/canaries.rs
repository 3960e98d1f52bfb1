//! Distinctive keys, scopes, resources and tokens, to search for where they must not leak.

use super::calls::{Clients, force_release, resolve_claim};
use super::requests::{
    abandon, acquire, claim, complete, millis, release, renew_claim, renew_lock,
};
use claimlock_client::proto::*;

pub const KEY: &str = "ZZkeyZZ";
const RESOURCE: &str = "ZZresourceZZ";
/// Every canary contains this.
pub const MARK: &str = "ZZ";

macro_rules! scoped {
    ($request:expr) => {{
        let mut request = $request;
        request.scope = "ZZscopeZZ".to_owned();
        request
    }};
}

pub fn canary_claim(name: &str) -> ClaimRequest {
    scoped!(claim(KEY, name))
}

/// Makes each kind of call, as the holder and as a contender, with canaries for all identifiers.
pub async fn send_canaries(clients: &mut Clients) {
    let names = ["ZZholderZZ", "ZZcontenderZZ"];
    let client = &mut clients.coordination;
    for name in names {
        let mut request = canary_claim(name);
        client.claim(request.clone()).await.unwrap();
        request.operation = "mismatch".to_owned();
        client.claim(request.clone()).await.unwrap();
        (request.lease, request.on_lease_over) = (millis(0), 99);
        client.claim(request).await.unwrap_err();
        let request = scoped!(renew_claim(KEY, name));
        client.renew_claim(request).await.unwrap();
        client.acquire_lock(acquire(RESOURCE, name)).await.unwrap();
        client.renew_lock(renew_lock(RESOURCE, name)).await.unwrap();
    }
    for name in names {
        let request = scoped!(complete(KEY, name, b"x"));
        client.complete(request).await.unwrap();
        let request = scoped!(abandon(KEY, name, AbandonEffect::None));
        client.abandon(request).await.unwrap();
        client.release_lock(release(RESOURCE, name)).await.unwrap();
    }
    let (resolve, release) = (scoped!(resolve_claim(KEY, 1)), force_release(RESOURCE));
    clients.admin.resolve_claim(resolve).await.unwrap();
    clients.admin.force_release_lock(release).await.unwrap();
}
