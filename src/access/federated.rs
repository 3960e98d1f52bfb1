//! Authenticates identities asserted by a third party: a JWT issuer or a certificate authority.

use super::certificate::{self, NamePattern};
use super::identity::{Identity, Rejection};
use super::jwt::{JwtError, JwtRule, Unverified};
use super::keys::{KeyRefresh, KeySourceError, Keys};
use super::token::Digest;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// JWT and certificate rules, in file order. Successful results are cached to avoid verifying a
/// signature on every request.
#[derive(Debug, Default)]
pub(super) struct FederatedRules {
    issuers: Vec<Issuer>,
    names: Vec<(NamePattern, Arc<Identity>)>,
    jwt_cache: Mutex<IdentityCache>,
    certificate_cache: Mutex<IdentityCache>,
}

#[derive(Debug)]
struct Issuer {
    rule: JwtRule,
    keys: Arc<Keys>,
    identity: Arc<Identity>,
}

impl FederatedRules {
    /// Adds a JWT rule. Reuses the keys of any current or previous rule with the same key source.
    pub(super) fn add_issuer(
        &mut self,
        rule: &JwtRule,
        identity: Arc<Identity>,
        before: &Self,
    ) -> Result<(), KeySourceError> {
        let known = self.issuers.iter().chain(&before.issuers);
        let mut known = known.map(|issuer| &issuer.keys);
        let keys = match known.find(|keys| keys.origin == rule.origin) {
            Some(keys) => keys.clone(),
            None => Arc::new(Keys::open(rule.origin.clone())?),
        };
        self.issuers.push(Issuer {
            rule: rule.clone(),
            keys,
            identity,
        });
        Ok(())
    }

    pub(super) fn add_certificate_rule(&mut self, names: NamePattern, identity: Arc<Identity>) {
        self.names.push((names, identity));
    }

    /// Authenticates a JWT with the first rule that accepts it.
    pub(super) fn authenticate_jwt(
        &self,
        digest: Digest,
        token: &[u8],
    ) -> Result<Arc<Identity>, Rejection> {
        if self.issuers.is_empty() {
            return Err(Rejection::Invalid);
        }
        let mut rejection = Rejection::Invalid;
        let identity = cached(&self.jwt_cache, digest, || {
            self.read(token, &mut rejection)
                .inspect_err(|refusal| tracing::debug!(why = %refusal, "JWT rejected"))
                .ok()
        });
        identity.ok_or(rejection)
    }

    /// Updates `rejection` if the token's key is missing from a JWKS URL.
    fn read(&self, token: &[u8], rejection: &mut Rejection) -> Result<Identity, JwtError> {
        let token = Unverified::read(token)?;
        let mut refused = JwtError::Issuer;
        for Issuer {
            rule,
            keys,
            identity,
        } in &self.issuers
        {
            let refresh = keys.subscribe();
            match rule.accept(&token, keys, identity.permit()) {
                Ok(accepted) => {
                    let key_revoked = Some(accepted.key.revoked());
                    return Ok(identity.narrowed(
                        accepted.permit,
                        Some(accepted.until),
                        key_revoked,
                    ));
                }
                // Prefer the more specific error from a rule whose issuer matches.
                Err(JwtError::Issuer) => {}
                Err(refusal) => {
                    refused = refusal;
                    // Among several URLs, report one that is failing.
                    if let (JwtError::Key, Some(refresh)) = (refusal, refresh)
                        && (matches!(rejection, Rejection::Invalid) || !refresh.was_current())
                    {
                        *rejection = Rejection::UnknownKey(refresh);
                    }
                }
            }
        }
        Err(refused)
    }

    /// The next fetch of a JWKS that has never been loaded, if there is one.
    pub(super) fn unloaded_keys(&self) -> Option<KeyRefresh> {
        let mut issuers = self.issuers.iter();
        issuers.find_map(|issuer| issuer.keys.subscribe().filter(|_| !issuer.keys.is_loaded()))
    }

    /// Authenticates a certificate with the first rule that accepts it.
    pub(super) fn authenticate_certificate(&self, certificate: &[u8]) -> Option<Arc<Identity>> {
        if self.names.is_empty() {
            return None;
        }
        cached(&self.certificate_cache, Digest::of(certificate), || {
            let mut identities = self.names.iter().filter_map(|(names, identity)| {
                let permit = names.accept(certificate, identity.permit())?;
                Some(identity.narrowed(permit, certificate::until(certificate), None))
            });
            identities.next()
        })
    }
}

/// Returns the cached identity if it is still valid; otherwise calls `find` and caches the result.
fn cached(
    identities: &Mutex<IdentityCache>,
    digest: Digest,
    find: impl FnOnce() -> Option<Identity>,
) -> Option<Arc<Identity>> {
    let lock = || identities.lock().expect("identity cache mutex poisoned");
    let known = lock().get(digest);
    if let Some(identity) = known.filter(|identity| !identity.is_expired()) {
        return Some(identity);
    }
    let identity = Arc::new(find()?);
    lock().put(digest, identity.clone());
    Some(identity)
}

/// Entries per cache generation. The cache holds at most twice this many.
const GENERATION_SIZE: usize = 10_000;

/// A two-generation LRU cache. It is keyed by digest, so it contains no usable credentials.
#[derive(Debug, Default)]
struct IdentityCache {
    recent: HashMap<Digest, Arc<Identity>>,
    older: HashMap<Digest, Arc<Identity>>,
}

impl IdentityCache {
    fn get(&mut self, digest: Digest) -> Option<Arc<Identity>> {
        if let Some(identity) = self.recent.get(&digest) {
            return Some(identity.clone());
        }
        let identity = self.older.remove(&digest)?;
        self.put(digest, identity.clone());
        Some(identity)
    }

    fn put(&mut self, digest: Digest, identity: Arc<Identity>) {
        if self.recent.len() >= GENERATION_SIZE {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(digest, identity);
    }
}

#[cfg(test)]
mod tests {
    use super::super::credentials::Credentials;
    use super::super::identity::Caller;
    use super::super::{PresentedCredentials, credentials_file};
    use super::*;
    use crate::access::jwt::issuer::{Issuer, in_seconds, jwks};
    use claimlock_domain::permit::{Permit, Role, TenantPattern};
    use proptest::prelude::*;
    use serde_json::json;

    /// Two rules for the tokens of one issuer, and one for certificates.
    fn credentials(issuer: &Issuer) -> (Credentials, tempfile::TempDir) {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("jwks.json");
        std::fs::write(&path, jwks(&[issuer])).expect("written");
        let rule = |name: &str, more: &str| {
            format!(
                "[[jwt]]\nname = '{name}'\nissuer = 'https://issuer.test'\naudience = 'claimlock'\njwks-file = '{}'\n{more}\n",
                path.display()
            )
        };
        let text = [
            rule("operator", "subject = 'ann'\ntenants = ['*']\nroles = ['admin']"),
            rule("teams", "tenant-claim = 'team'\ntenants = ['team-*']\nroles = ['claim']"),
            "[[certificate]]\nname = 'mesh'\nsan = '{tenant}.test'\ntenants = ['*']\nroles = ['lock']\n".to_owned(),
        ];
        let file = credentials_file::read(text.concat().as_bytes()).expect("a good file");
        let credentials = Credentials::rebuild(&Credentials::default(), file);
        (credentials.expect("the keys are there"), dir)
    }

    fn find(credentials: &Credentials, authorization: &[u8]) -> Option<Caller> {
        credentials
            .find(PresentedCredentials {
                authorization: Some(authorization),
                certificate: None,
            })
            .ok()
    }

    #[tokio::test]
    async fn first_matching_rule_applies() {
        let issuer = Issuer::new("a");
        let (credentials, _dir) = credentials(&issuer);
        let caller = |subject: &str, team: &str| {
            let token = issuer.token(&json!({
                "iss": "https://issuer.test", "aud": "claimlock", "exp": in_seconds(60),
                "sub": subject, "team": team,
            }));
            // The second lookup is served from the cache.
            let both = [(); 2].map(|()| find(&credentials, format!("Bearer {token}").as_bytes()));
            let both = both.map(|caller| caller.map(|caller| caller.permit().clone()));
            assert_eq!(both[0], both[1]);
            both[0].clone()
        };
        let ann = caller("ann", "team-7").expect("she is known");
        assert_eq!(ann.name().as_ref(), "operator/ann");
        ann.has(Role::Admin).expect("she may do all");
        let bob = caller("bob", "team-7").expect("he is known");
        assert_eq!(bob.name().as_ref(), "teams/bob");
        assert!(bob.is_for("team-7") && !bob.is_for("team-8"));
        assert_eq!(caller("bob", "shop"), None);

        let key = rcgen::KeyPair::generate().expect("a key");
        let params = rcgen::CertificateParams::new(["shop.test".to_owned()]).expect("a name");
        let certificate = params.self_signed(&key).expect("a certificate");
        let found = credentials.find(PresentedCredentials {
            authorization: None,
            certificate: Some(certificate.der()),
        });
        let found = found.expect("it is known");
        assert_eq!(found.permit().name().as_ref(), "mesh/shop.test");
        assert!(found.permit().is_for("shop") && !found.permit().is_for("bank"));
    }

    /// Loads one rule for the tenants `shop`, `bank` and `team-*` with these extra fields.
    fn load(issuer: &Issuer, fields: &str) -> Result<Credentials, String> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), jwks(&[issuer])).expect("written");
        let text = format!(
            "[[jwt]]\nname = 'sso'\nissuer = 'i'\naudience = 'a'\njwks-file = '{}'\n\
             tenants = ['shop', 'bank', 'team-*']\nroles = ['claim', 'lock', 'read']\n{fields}\n",
            file.path().display()
        );
        let rules = credentials_file::read(text.as_bytes()).map_err(|error| error.to_string())?;
        Ok(Credentials::rebuild(&Credentials::default(), rules).expect("the keys are there"))
    }

    #[tokio::test]
    async fn roles_and_groups_are_mapped() {
        let keycloak = "tenant-claim = 'groups'\nroles-claim = ['realm_access', 'roles']\n\
            tenant-map = { '/*' = '*', '/shop/*' = 'shop' }\nroles-map = { 'claimlock:*' = '*' }";
        let entra = "tenant-claim = 'groups'\nroles-claim = 'roles'\n\
            [jwt.tenant-map]\n5f1c-77 = ['shop', 'bank']\n\
            [jwt.roles-map]\n'Claims.Write' = ['claim', 'lock']\nAdmins = 'read'";
        let auth0 = "tenant-claim = 'https://app.test/org'\nroles-claim = 'scope'\n\
            roles-map = { 'write:claims' = 'claim', 'read:claims' = 'read' }";
        let realm = |groups: &[&str], roles: &[&str]| json!({"groups": groups, "realm_access": {"roles": roles}});
        let issuer = Issuer::new("a");
        for (fields, mut claims, expected) in [
            (
                keycloak,
                realm(
                    &["/shop", "/shop/eu", "bank", "/other"],
                    &["claimlock:claim", "lock"],
                ),
                Some(("shop", "claim")),
            ),
            (
                keycloak,
                realm(&["/team-7"], &["claimlock:admin", "claimlock:*"]),
                Some(("team-7", "")),
            ),
            (keycloak, realm(&["/*", "/team-*", "/", "shop"], &[]), None),
            (
                entra,
                json!({"groups": ["5f1c-77"], "roles": ["Claims.Write", "Former Admins"]}),
                Some(("bank shop", "claim lock")),
            ),
            (entra, json!({"groups": ["5f1c-778"]}), None),
            (
                auth0,
                json!({"https://app.test/org": "bank", "scope": "openid read:claims write:claims"}),
                Some(("bank", "claim read")),
            ),
        ] {
            (claims["iss"], claims["aud"]) = ("i".into(), "a".into());
            (claims["sub"], claims["exp"]) = ("app".into(), in_seconds(600).into());
            let credentials = load(&issuer, fields).expect("a valid rule");
            let caller = find(
                &credentials,
                format!("Bearer {}", issuer.token(&claims)).as_bytes(),
            );
            let expected = expected.map(|(tenants, roles)| {
                let tenant = |name| TenantPattern::parse(name).expect(name);
                let tenants = tenants.split(' ').map(tenant).collect();
                let roles = roles.split(' ').filter_map(Role::parse).collect();
                Permit::new("sso/app".to_owned(), tenants, roles)
            });
            assert_eq!(
                caller.as_ref().map(Caller::permit),
                expected.as_ref(),
                "{claims}"
            );
        }
    }

    #[tokio::test]
    async fn an_invalid_map_is_rejected_with_its_cause() {
        let issuer = Issuer::new("a");
        for (map, problem) in [
            (
                "tenant-map = { a = 'shop' }",
                "line 2: tenant-map requires tenant-claim",
            ),
            ("roles-map = {}", "line 2: roles-map must not be empty"),
            (
                "roles-map = { a = 'admin' }",
                "line 9: roles-map has a value that",
            ),
            (
                "roles-map = { a = 'claims' }",
                "line 9: roles-map has a value that",
            ),
            ("roles-map = { a = '*' }", "only for a key that ends in *"),
            ("roles-map = { '*:app' = '*' }", "only at the end of a key"),
            ("roles-map = { Claims.Write = 'claim' }", "quote a key"),
            (
                "tenant-claim = 'g'\ntenant-map = { a = 'team-*' }",
                "tenant-map has a value that",
            ),
        ] {
            let error = load(&issuer, &format!("roles-claim = 'r'\n{map}")).expect_err(map);
            assert!(error.contains(problem), "{map}: {error}");
        }
    }

    #[test]
    fn malformed_header_is_rejected() {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let _entered = runtime.enter();
        let (credentials, _dir) = credentials(&Issuer::new("a"));
        let part = proptest::string::string_regex("[A-Za-z0-9_-]{0,40}|eyJhbGciOiJFUzI1NiJ9");
        let part = part.expect("a pattern");
        proptest!(|(bytes: Vec<u8>, parts in prop::collection::vec(part, 0..5))| {
            let token = format!("Bearer {}", parts.join("."));
            let any = [b"Bearer ".as_slice(), &bytes].concat();
            for header in [&bytes, token.as_bytes(), &any] {
                prop_assert!(find(&credentials, header).is_none());
            }
            let certificate = PresentedCredentials { authorization: None, certificate: Some(&bytes) };
            prop_assert!(credentials.find(certificate).is_err());
        });
    }

    #[test]
    fn cache_is_bounded_and_keeps_recent() {
        let mut cached = IdentityCache::default();
        let identity = Arc::new(Identity::without_credential(
            claimlock_domain::permit::Permit::nothing(),
        ));
        let digest = |number: usize| Digest::of(&number.to_be_bytes());
        for number in 0..3 * GENERATION_SIZE {
            cached.put(digest(number), identity.clone());
            assert!(cached.get(digest(0)).is_some(), "{number}");
        }
        assert!(cached.get(digest(1)).is_none());
        assert!(cached.recent.len() + cached.older.len() <= 2 * GENERATION_SIZE);
    }
}
