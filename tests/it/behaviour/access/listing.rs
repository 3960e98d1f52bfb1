//! `all_tenants` lists the tenants that the credential may read, and reveals no other.

use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

const EACH: usize = 3;

/// The sorted tenants of the items on all pages.
macro_rules! list_tenants {
    ($f:ident.$method:ident($request:ident).$items:ident, $token:expr) => {{
        let mut request = $request::default();
        (request.all_tenants, request.page_size) = (true, 2);
        let mut tenants = Vec::new();
        loop {
            let next = with_bearer(Some($token), request.clone());
            let page = $f.admin().$method(next).await.unwrap().into_inner();
            tenants.extend(page.$items.into_iter().map(|item| item.tenant));
            let cursor = URL_SAFE_NO_PAD.decode(&page.next_page_token).unwrap();
            let cursor = String::from_utf8_lossy(&cursor);
            assert!(!cursor.contains("secret"), "{cursor}");
            if cursor.is_empty() {
                tenants.sort_unstable();
                break tenants;
            }
            request.page_token = page.next_page_token;
        }
    }};
}

#[behaviour(claims, locks)]
async fn only_readable_tenants(backend: Backend) {
    let file = CredentialsFile::new(&[
        credential("admin", &["*"], &["admin"]),
        credential("some", &["team-*", "shop", "bank"], &["read"]),
        credential("one", &["shop"], &["read"]),
    ]);
    let (f, clients) = start(backend, &file).await;
    let mut admin = clients.with_token(token_of("admin"));
    for tenant in ["bank", "secret", "shop", "team-a", "team-b", "z-secret"] {
        admin.tenant = Some(tenant);
        for name in (0..EACH).map(|n| format!("{tenant}-{n}")) {
            admin.call(claim(&name, "a")).await.unwrap();
            admin.call(acquire(&name, "a")).await.unwrap();
        }
    }
    for (name, tenants) in [("some", "bank shop team-a team-b"), ("one", "shop")] {
        let expected: Vec<_> = tenants.split(' ').flat_map(|one| [one; EACH]).collect();
        let token = token_of(name);
        let claims = list_tenants!(f.list_claims(ListClaimsRequest).claims, &token);
        assert_eq!(claims, expected);
        let locks = list_tenants!(f.list_locks(ListLocksRequest).locks, &token);
        assert_eq!(locks, expected);
    }
}
