//! The active credentials.

use super::PresentedCredentials;
use super::certificate::NamePattern;
use super::federated::FederatedRules;
use super::identity::{Caller, Identity, Rejection};
use super::jwt::JwtRule;
use super::keys::{KeyRefresh, KeySourceError};
use super::token::Digest;
use claimlock_domain::permit::Permit;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::SystemTime;

/// How a caller proves that it holds a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    /// A bearer token with this digest.
    Token(Digest),
    /// A JWT that satisfies this rule.
    Jwt(Box<JwtRule>),
    /// A client certificate with a matching SAN.
    Certificate(NamePattern),
}

/// One entry of the credentials file.
#[derive(Debug)]
pub(super) struct Credential {
    pub(super) proof: Proof,
    pub(super) permit: Permit,
    pub(super) expires: Option<SystemTime>,
}

/// A snapshot of the active credentials.
#[derive(Debug, Default)]
pub(crate) struct Credentials {
    /// By name.
    all: HashMap<Arc<str>, ActiveCredential>,
    tokens: HashMap<Digest, Arc<Identity>>,
    federated: FederatedRules,
}

#[derive(Debug)]
struct ActiveCredential {
    proof: Proof,
    identity: Arc<Identity>,
    /// Index in the file.
    position: usize,
}

impl Credentials {
    /// Builds the set from file entries with unique names and proofs. Callers stay authenticated if
    /// their credential is unchanged from `before`, unless a different rule might now match them
    /// first.
    ///
    /// # Errors
    ///
    /// Fails if a local configuration error prevents loading an issuer's keys.
    pub(super) fn rebuild(before: &Self, file: Vec<Credential>) -> Result<Self, KeySourceError> {
        let mut credentials = Self::default();
        let mut kept = Vec::new();
        let (mut issuers, mut names) = (RuleOrder::default(), RuleOrder::default());
        for (position, credential) in file.into_iter().enumerate() {
            let Credential {
                proof,
                permit,
                expires,
            } = credential;
            let name = permit.name().clone();
            let old = before.all.get(&name);
            let old = old.filter(|old| old.proof == proof && *old.identity.permit() == permit);
            let stays = match &proof {
                Proof::Token(_) => old.is_some(),
                Proof::Jwt(_) => issuers.visit(old.map(|old| old.position)),
                Proof::Certificate(_) => names.visit(old.map(|old| old.position)),
            };
            let identity = match old.filter(|_| stays) {
                Some(old) => {
                    kept.push((old.identity.clone(), expires));
                    old.identity.clone()
                }
                None => Arc::new(Identity::new(permit, expires)),
            };
            match &proof {
                Proof::Token(digest) => {
                    credentials.tokens.insert(*digest, identity.clone());
                }
                Proof::Jwt(rule) => {
                    let federated = &mut credentials.federated;
                    federated.add_issuer(rule, identity.clone(), &before.federated)?;
                }
                Proof::Certificate(names) => {
                    credentials
                        .federated
                        .add_certificate_rule(names.clone(), identity.clone());
                }
            }
            let active = ActiveCredential {
                proof,
                identity,
                position,
            };
            credentials.all.insert(name, active);
        }
        // Update expiry times last, so that a failed reload changes nothing.
        for (identity, expires) in kept {
            identity.expire_at(expires);
        }
        Ok(credentials)
    }

    /// The number of credentials.
    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    /// Revokes the credentials that were not carried over to `now`, and returns their names.
    pub(super) fn revoke_missing_from(&self, now: &Self) -> Vec<Arc<str>> {
        let mut revoked = Vec::new();
        for (name, old) in &self.all {
            let is_kept = |new: &ActiveCredential| Arc::ptr_eq(&new.identity, &old.identity);
            if !now.all.get(name).is_some_and(is_kept) {
                old.identity.revoke();
                revoked.push(name.clone());
            }
        }
        revoked.sort();
        revoked
    }

    /// Looks up the caller, whose credential may have expired. A token overrides a certificate.
    pub(super) fn find(&self, presented: PresentedCredentials<'_>) -> Result<Caller, Rejection> {
        let identity = match presented.authorization {
            Some(authorization) => {
                let token = bearer(authorization).ok_or(Rejection::Invalid)?;
                let digest = Digest::of(token);
                match self.tokens.get(&digest) {
                    Some(identity) => identity.clone(),
                    None => self.federated.authenticate_jwt(digest, token)?,
                }
            }
            None => presented
                .certificate
                .and_then(|certificate| self.federated.authenticate_certificate(certificate))
                .ok_or(Rejection::Invalid)?,
        };
        Ok(Caller(identity))
    }

    /// The next fetch of a JWKS that has never been loaded, if there is one.
    pub(super) fn unloaded_keys(&self) -> Option<KeyRefresh> {
        self.federated.unloaded_keys()
    }
}

/// Detects reordering among rules of one kind, where the first match wins.
#[derive(Debug, Default)]
struct RuleOrder {
    /// The lowest old position that comes after all rules visited so far.
    min_position: usize,
}

impl RuleOrder {
    /// Visits the next rule, given its old position (`None` if new). Returns whether all rules that
    /// precede it now also preceded it before.
    fn visit(&mut self, position: Option<usize>) -> bool {
        let is_in_order = position.is_some_and(|position| position >= self.min_position);
        let next_position = position.map_or(usize::MAX, |position| position + 1);
        self.min_position = self.min_position.max(next_position);
        is_in_order
    }
}

/// Extracts a bearer token (RFC 6750, section 2.1). The scheme is case-insensitive.
fn bearer(authorization: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = authorization.split_at_checked("Bearer ".len())?;
    scheme
        .eq_ignore_ascii_case(b"Bearer ")
        .then_some(token.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::identity::now;
    use claimlock_domain::permit::{Role, TenantPattern};
    use std::time::{Duration, UNIX_EPOCH};

    fn credential(name: &str, token: &str, role: Role) -> Credential {
        let everybody = TenantPattern::parse("*").expect("a pattern");
        Credential {
            proof: Proof::Token(Digest::of(token.as_bytes())),
            permit: Permit::new(name.to_owned(), vec![everybody], vec![role]),
            expires: None,
        }
    }

    fn rebuild(before: &Credentials, file: Vec<Credential>) -> Credentials {
        Credentials::rebuild(before, file).expect("no keys are needed")
    }

    fn find(credentials: &Credentials, authorization: &str) -> Option<Caller> {
        credentials
            .find(PresentedCredentials {
                authorization: Some(authorization.as_bytes()),
                certificate: None,
            })
            .ok()
    }

    #[test]
    fn token_requires_the_bearer_scheme() {
        let file = vec![credential("a", "token-a", Role::Claim)];
        let credentials = rebuild(&Credentials::default(), file);
        for good in ["Bearer token-a", "bearer token-a", "BEARER  token-a "] {
            let caller = find(&credentials, good).expect(good);
            assert_eq!(caller.credential().map(AsRef::as_ref), Some("a"));
        }
        for bad in [
            "",
            "Bearer",
            "Bearer ",
            "token-a",
            "Basic token-a",
            "Bearer token-b",
            "Bearer:token-a",
        ] {
            assert!(find(&credentials, bad).is_none(), "{bad:?}");
        }
        assert!(credentials.find(PresentedCredentials::default()).is_err());
    }

    #[tokio::test]
    async fn unchanged_credential_survives_reload() {
        let before = rebuild(
            &Credentials::default(),
            vec![
                credential("same", "1", Role::Claim),
                credential("put off", "2", Role::Claim),
                credential("gone", "3", Role::Claim),
                credential("other role", "4", Role::Claim),
                credential("other token", "5", Role::Claim),
            ],
        );
        let callers = ["1", "2", "3", "4", "5"].map(|token| {
            let caller = find(&before, &format!("Bearer {token}"));
            caller.expect("it is known")
        });
        let in_an_hour = Some(now() + Duration::from_secs(3600));
        let now = rebuild(
            &before,
            vec![
                credential("same", "1", Role::Claim),
                Credential {
                    expires: in_an_hour,
                    ..credential("put off", "2", Role::Claim)
                },
                credential("other role", "4", Role::Lock),
                credential("other token", "6", Role::Claim),
            ],
        );
        let revoked = before.revoke_missing_from(&now);
        let revoked: Vec<&str> = revoked.iter().map(AsRef::as_ref).collect();
        assert_eq!(revoked, ["gone", "other role", "other token"]);
        for (caller, stays) in callers.iter().zip([true, true, false, false, false]) {
            assert_eq!(caller.check_valid().is_ok(), stays, "{caller:?}");
            if !stays {
                caller.ended().await;
            }
        }
        let ended = tokio::time::timeout(Duration::from_millis(10), callers[0].ended()).await;
        assert!(ended.is_err(), "it is good still");
    }

    /// A rule for certificates with this name.
    fn rule(name: &str, san: &str) -> Credential {
        Credential {
            proof: Proof::Certificate(NamePattern::parse(san).expect("a pattern")),
            ..credential(name, "", Role::Claim)
        }
    }

    #[test]
    fn new_earlier_rule_forces_reauthentication() {
        let file = |names: &[&str]| names.iter().map(|name| rule(name, name)).collect();
        for (then, now, ended) in [
            (&["a", "b"][..], &["a", "b"][..], &[][..]),
            (&["a", "b"], &["a", "b", "new"], &[]),
            (&["a", "b"], &["a", "new", "b"], &["b"]),
            (&["a", "b"], &["new", "a", "b"], &["a", "b"]),
            (&["a", "b"], &["b"], &["a"]),
            (&["a", "b", "c"], &["b", "a", "c"], &["a"]),
        ] {
            let then = rebuild(&Credentials::default(), file(then));
            let revoked = then.revoke_missing_from(&rebuild(&then, file(now)));
            let revoked: Vec<&str> = revoked.iter().map(AsRef::as_ref).collect();
            assert_eq!(revoked, ended, "{now:?}");
        }
    }

    #[test]
    fn invalid_file_changes_no_expiry() {
        let before = rebuild(
            &Credentials::default(),
            vec![credential("a", "1", Role::Claim)],
        );
        let caller = find(&before, "Bearer 1").expect("it is known");
        let expired = Credential {
            expires: Some(UNIX_EPOCH),
            ..credential("a", "1", Role::Claim)
        };
        let lacks_its_keys = "[[jwt]]\nname = 'b'\nissuer = 'i'\naudience = 'a'\njwks-file = '/none'\n\
                              tenants = ['*']\nroles = ['claim']\n";
        let mut file = vec![expired];
        file.extend(
            super::super::credentials_file::read(lacks_its_keys.as_bytes()).expect("a good file"),
        );
        Credentials::rebuild(&before, file).expect_err("there are no keys");
        caller.check_valid().expect("it is as it was");
    }

    #[tokio::test]
    async fn added_expiry_applies_to_open_sessions() {
        let identity = Identity::new(Permit::everything(), None);
        let caller = Caller(Arc::new(identity));
        let ending = tokio::spawn({
            let caller = caller.clone();
            async move { caller.ended().await }
        });
        tokio::task::yield_now().await;
        caller.check_valid().expect("it is good for ever");
        caller.0.expire_at(Some(now() + Duration::from_millis(20)));
        ending.await.expect("no panic");
        caller.check_valid().expect_err("it has expired");
    }
}
