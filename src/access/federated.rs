//! Callers whom others vouch for: the issuer of their token, or the authority that signed their certificate.

use super::certificate::{self, NamePattern};
use super::credentials::Pass;
use super::jwt::{JwtRule, Refusal, Unverified};
use super::keys::{Keys, NoKeys};
use super::token::Digest;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// Whom to believe about whom, in the order of the file. What was believed once is remembered, so that a signature is not
/// checked for every call.
#[derive(Debug, Default)]
pub(super) struct Vouched {
    issuers: Vec<Issuer>,
    names: Vec<(NamePattern, Arc<Pass>)>,
    bearers: Mutex<Remembered>,
    holders: Mutex<Remembered>,
}

#[derive(Debug)]
struct Issuer {
    rule: JwtRule,
    keys: Arc<Keys>,
    pass: Arc<Pass>,
}

impl Vouched {
    /// Believes an issuer. Its keys are those that another rule has from the same place, now or before.
    pub(super) fn add_issuer(
        &mut self,
        rule: &JwtRule,
        pass: Arc<Pass>,
        before: &Self,
    ) -> Result<(), NoKeys> {
        let known = self.issuers.iter().chain(&before.issuers);
        let mut known = known.map(|issuer| &issuer.keys);
        let keys = match known.find(|keys| keys.origin == rule.origin) {
            Some(keys) => keys.clone(),
            None => Arc::new(Keys::open(rule.origin.clone())?),
        };
        self.issuers.push(Issuer {
            rule: rule.clone(),
            keys,
            pass,
        });
        Ok(())
    }

    /// Believes the authorities about certificates with such names.
    pub(super) fn add_names(&mut self, names: NamePattern, pass: Arc<Pass>) {
        self.names.push((names, pass));
    }

    /// The pass of who has this token, if the first rule that is for it lets him in.
    pub(super) fn bearer(&self, digest: Digest, token: &[u8]) -> Option<Arc<Pass>> {
        if self.issuers.is_empty() {
            return None;
        }
        remembered(&self.bearers, digest, || match self.read(token) {
            Ok(pass) => Some(pass),
            Err(refusal) => {
                tracing::debug!(why = %refusal, "a token is refused");
                None
            }
        })
    }

    fn read(&self, token: &[u8]) -> Result<Pass, Refusal> {
        let token = Unverified::read(token)?;
        let mut refused = Refusal::Issuer;
        for Issuer { rule, keys, pass } in &self.issuers {
            match rule.accept(&token, keys, pass.permit()) {
                Ok(accepted) => {
                    let disowned = Some(accepted.key.withdrawn());
                    return Ok(pass.narrowed(accepted.permit, Some(accepted.until), disowned));
                }
                // What a rule for its issuer says of it tells more than that others are not for it.
                Err(Refusal::Issuer) => {}
                Err(refusal) => refused = refusal,
            }
        }
        Err(refused)
    }

    /// Ready when the keys of a token's issuer have been fetched once more, if its key is not among them and that is being done.
    pub(super) fn keys_to_come(
        &self,
        token: &[u8],
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        if self.issuers.is_empty() {
            return None;
        }
        let token = Unverified::read(token).ok()?;
        let mut issuers = self.issuers.iter();
        let issuer = issuers.find(|issuer| issuer.rule.lacks_key(&token, &issuer.keys))?;
        issuer.keys.fetched()
    }

    /// The pass of who has this certificate, if the first rule that is for it lets him in.
    pub(super) fn holder(&self, certificate: &[u8]) -> Option<Arc<Pass>> {
        if self.names.is_empty() {
            return None;
        }
        remembered(&self.holders, Digest::of(certificate), || {
            let mut passes = self.names.iter().filter_map(|(names, pass)| {
                let permit = names.accept(certificate, pass.permit())?;
                Some(pass.narrowed(permit, certificate::until(certificate), None))
            });
            passes.next()
        })
    }
}

/// The pass that was found before, or is found now.
fn remembered(
    passes: &Mutex<Remembered>,
    digest: Digest,
    find: impl FnOnce() -> Option<Pass>,
) -> Option<Arc<Pass>> {
    let lock = || passes.lock().expect("nothing panics while it holds passes");
    let known = lock().get(digest);
    if let Some(pass) = known.filter(|pass| !pass.is_over()) {
        return Some(pass);
    }
    let pass = Arc::new(find()?);
    lock().put(digest, pass.clone());
    Some(pass)
}

/// How many passes are remembered at least, of which those that were asked for last stay. As many again may be.
const REMEMBERED: usize = 10_000;

/// Passes by the digest of what was presented: what is only remembered is worth nothing to who reads it.
#[derive(Debug, Default)]
struct Remembered {
    recent: HashMap<Digest, Arc<Pass>>,
    older: HashMap<Digest, Arc<Pass>>,
}

impl Remembered {
    fn get(&mut self, digest: Digest) -> Option<Arc<Pass>> {
        if let Some(pass) = self.recent.get(&digest) {
            return Some(pass.clone());
        }
        let pass = self.older.remove(&digest)?;
        self.put(digest, pass.clone());
        Some(pass)
    }

    fn put(&mut self, digest: Digest, pass: Arc<Pass>) {
        if self.recent.len() >= REMEMBERED {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(digest, pass);
    }
}

#[cfg(test)]
mod tests {
    use super::super::credentials::{Caller, Credentials};
    use super::super::{Presented, credentials_file};
    use super::*;
    use crate::access::jwt::issuer::{Issuer, in_seconds, jwks};
    use crate::domain::permit::Role;
    use proptest::prelude::*;
    use serde_json::json;

    /// Two rules for the tokens of one issuer, and one for certificates.
    fn credentials(issuer: &Issuer) -> (Credentials, tempfile::TempDir) {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("jwks.json");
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
        let credentials = Credentials::after(&Credentials::default(), file);
        (credentials.expect("the keys are there"), folder)
    }

    fn find(credentials: &Credentials, authorization: &[u8]) -> Option<Caller> {
        credentials.find(Presented {
            authorization: Some(authorization),
            certificate: None,
        })
    }

    #[tokio::test]
    async fn the_first_rule_that_is_for_a_caller_says_what_he_may_do() {
        let issuer = Issuer::new("a");
        let (credentials, _folder) = credentials(&issuer);
        let caller = |subject: &str, team: &str| {
            let token = issuer.token(&json!({
                "iss": "https://issuer.test", "aud": "claimlock", "exp": in_seconds(60),
                "sub": subject, "team": team,
            }));
            // The second time it is remembered.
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
        let found = credentials.find(Presented {
            authorization: None,
            certificate: Some(certificate.der()),
        });
        let found = found.expect("it is known");
        assert_eq!(found.permit().name().as_ref(), "mesh/shop.test");
        assert!(found.permit().is_for("shop") && !found.permit().is_for("bank"));
    }

    #[test]
    fn whatever_stands_in_the_header_is_no_credential_and_does_no_harm() {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let _entered = runtime.enter();
        let (credentials, _folder) = credentials(&Issuer::new("a"));
        let part = proptest::string::string_regex("[A-Za-z0-9_-]{0,40}|eyJhbGciOiJFUzI1NiJ9");
        let part = part.expect("a pattern");
        proptest!(|(bytes: Vec<u8>, parts in prop::collection::vec(part, 0..5))| {
            let token = format!("Bearer {}", parts.join("."));
            let any = [b"Bearer ".as_slice(), &bytes].concat();
            for header in [&bytes, token.as_bytes(), &any] {
                prop_assert!(find(&credentials, header).is_none());
            }
            let certificate = Presented { authorization: None, certificate: Some(&bytes) };
            prop_assert!(credentials.find(certificate).is_none());
        });
    }

    #[test]
    fn what_was_asked_for_last_is_remembered_and_no_more_than_twice_as_much() {
        let mut remembered = Remembered::default();
        let pass = Arc::new(Pass::without_credential(
            crate::domain::permit::Permit::nothing(),
        ));
        let digest = |number: usize| Digest::of(&number.to_be_bytes());
        for number in 0..3 * REMEMBERED {
            remembered.put(digest(number), pass.clone());
            assert!(remembered.get(digest(0)).is_some(), "{number}");
        }
        assert!(remembered.get(digest(1)).is_none());
        assert!(remembered.recent.len() + remembered.older.len() <= 2 * REMEMBERED);
    }
}
