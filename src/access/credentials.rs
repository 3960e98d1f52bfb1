//! The credentials in force at one time, and those who were let in with one of them.

use super::Presented;
use super::certificate::NamePattern;
use super::federated::Vouched;
use super::jwt::JwtRule;
use super::keys::NoKeys;
use super::token::Digest;
use crate::domain::failure::Failure;
use crate::domain::permit::{Permit, Role};
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// What shows that a caller has a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    /// The token of this digest.
    Token(Digest),
    /// A token that an issuer has signed.
    Jwt(Box<JwtRule>),
    /// A certificate with such a name.
    Certificate(NamePattern),
}

/// A credential as the file has it.
#[derive(Debug)]
pub(super) struct Credential {
    pub(super) proof: Proof,
    pub(super) permit: Permit,
    /// From when on it is good no longer.
    pub(super) expires: Option<SystemTime>,
}

/// All that are in force at one time.
#[derive(Debug, Default)]
pub struct Credentials {
    /// By name.
    all: HashMap<Arc<str>, InForce>,
    tokens: HashMap<Digest, Arc<Pass>>,
    vouched: Vouched,
}

/// One of them.
#[derive(Debug)]
struct InForce {
    proof: Proof,
    pass: Arc<Pass>,
    /// Where it stands in the file.
    place: usize,
}

impl Credentials {
    /// Those of a file, of which names and proofs differ. Whoever was let in with one that is still the same stays in, unless he
    /// might be another one's by now: of rules the first counts that is for a caller.
    ///
    /// # Errors
    ///
    /// When an issuer's keys cannot be had, for a reason on this side.
    pub(super) fn after(before: &Self, file: Vec<Credential>) -> Result<Self, NoKeys> {
        let mut credentials = Self::default();
        let mut kept = Vec::new();
        let (mut issuers, mut names) = (Order::default(), Order::default());
        for (place, credential) in file.into_iter().enumerate() {
            let Credential {
                proof,
                permit,
                expires,
            } = credential;
            let name = permit.name().clone();
            let old = before.all.get(&name);
            let old = old.filter(|old| old.proof == proof && old.pass.permit == permit);
            let stays = match &proof {
                Proof::Token(_) => old.is_some(),
                Proof::Jwt(_) => issuers.next_was_at(old.map(|old| old.place)),
                Proof::Certificate(_) => names.next_was_at(old.map(|old| old.place)),
            };
            let pass = match old.filter(|_| stays) {
                Some(old) => {
                    kept.push((old.pass.clone(), expires));
                    old.pass.clone()
                }
                None => Arc::new(Pass::new(permit, expires)),
            };
            match &proof {
                Proof::Token(digest) => {
                    credentials.tokens.insert(*digest, pass.clone());
                }
                Proof::Jwt(rule) => {
                    let vouched = &mut credentials.vouched;
                    vouched.add_issuer(rule, pass.clone(), &before.vouched)?;
                }
                Proof::Certificate(names) => {
                    credentials.vouched.add_names(names.clone(), pass.clone());
                }
            }
            let in_force = InForce { proof, pass, place };
            credentials.all.insert(name, in_force);
        }
        // Only now: a file that cannot be used changes nothing.
        for (pass, expires) in kept {
            pass.expire_at(expires);
        }
        Ok(credentials)
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// Ends those that are not in force any more. Returns their names.
    pub(super) fn withdraw_what_is_not_in(&self, now: &Self) -> Vec<Arc<str>> {
        let mut withdrawn = Vec::new();
        for (name, old) in &self.all {
            let is_kept = |new: &InForce| Arc::ptr_eq(&new.pass, &old.pass);
            if !now.all.get(name).is_some_and(is_kept) {
                old.pass.withdraw();
                withdrawn.push(name.clone());
            }
        }
        withdrawn.sort();
        withdrawn
    }

    /// Whose credential is presented, if it is one of these. It may have expired. A token counts before a certificate.
    pub(super) fn find(&self, presented: Presented<'_>) -> Option<Caller> {
        let pass = match presented.authorization {
            Some(authorization) => {
                let token = bearer(authorization)?;
                let digest = Digest::of(token);
                match self.tokens.get(&digest) {
                    Some(pass) => pass.clone(),
                    None => self.vouched.bearer(digest, token)?,
                }
            }
            None => self.vouched.holder(presented.certificate?)?,
        };
        Some(Caller(pass))
    }

    /// Ready when it is worth to ask once more about somebody who is not known: his token may be signed with a key that its
    /// issuer has not had for long.
    pub(super) fn keys_to_come(
        &self,
        presented: Presented<'_>,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.vouched.keys_to_come(bearer(presented.authorization?)?)
    }
}

/// The rules of one kind up to the next one, of which the first counts that is for a caller.
#[derive(Debug, Default)]
struct Order {
    /// From this place on a rule stood behind all of them before.
    behind_all: usize,
}

impl Order {
    /// Whether those before the next rule stood before it then as well, when it was at this place; none for a new one.
    fn next_was_at(&mut self, place: Option<usize>) -> bool {
        let stood_behind = place.is_some_and(|place| place >= self.behind_all);
        let behind_it = place.map_or(usize::MAX, |place| place + 1);
        self.behind_all = self.behind_all.max(behind_it);
        stood_behind
    }
}

/// The token of a header (RFC 6750, section 2.1), whose scheme may be in capitals or not.
fn bearer(authorization: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = authorization.split_at_checked("Bearer ".len())?;
    scheme
        .eq_ignore_ascii_case(b"Bearer ")
        .then_some(token.trim_ascii())
}

/// What somebody is let in with: a permit, for as long as it is good.
#[derive(Debug)]
pub(super) struct Pass {
    permit: Permit,
    /// From when on its credential is good no longer, which can change; that of one that was withdrawn is long ago. None where
    /// it needs no credential.
    term: Option<Arc<watch::Sender<Option<SystemTime>>>>,
    /// The same of what was presented, where that says so itself.
    presented_until: Option<SystemTime>,
    /// Cancelled when what was presented is good no longer by what it was signed with.
    disowned: Option<CancellationToken>,
}

impl Pass {
    fn new(permit: Permit, expires: Option<SystemTime>) -> Self {
        Self {
            permit,
            term: Some(Arc::new(watch::Sender::new(expires))),
            presented_until: None,
            disowned: None,
        }
    }

    /// That of those who need no credential.
    pub(super) fn without_credential(permit: Permit) -> Self {
        Self {
            permit,
            term: None,
            presented_until: None,
            disowned: None,
        }
    }

    /// That of one of those whom the credential is for. It is over when theirs is.
    pub(super) fn narrowed(
        &self,
        permit: Permit,
        until: Option<SystemTime>,
        disowned: Option<CancellationToken>,
    ) -> Self {
        Self {
            permit,
            term: self.term.clone(),
            presented_until: until,
            disowned,
        }
    }

    pub(super) fn permit(&self) -> &Permit {
        &self.permit
    }

    pub(super) fn is_over(&self) -> bool {
        let is_disowned = self
            .disowned
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled);
        let credential = self.term.as_ref().and_then(|term| *term.borrow());
        is_disowned || is_over(self.until(credential))
    }

    fn expire_at(&self, expires: Option<SystemTime>) {
        if let Some(term) = &self.term {
            term.send_if_modified(|now| std::mem::replace(now, expires) != expires);
        }
    }

    fn withdraw(&self) {
        self.expire_at(Some(UNIX_EPOCH));
    }

    /// From when on it is good no longer, where its credential says this.
    fn until(&self, credential: Option<SystemTime>) -> Option<SystemTime> {
        credential.into_iter().chain(self.presented_until).min()
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a credential expires by the calendar, and changes nothing of a claim or lock"
)]
pub(super) fn now() -> SystemTime {
    SystemTime::now()
}

fn is_over(until: Option<SystemTime>) -> bool {
    until.is_some_and(|until| now() >= until)
}

/// Who asks. Cheap to clone.
#[derive(Clone)]
pub struct Caller(pub(super) Arc<Pass>);

impl Caller {
    /// What its credential is called; none where it needs none.
    pub fn credential(&self) -> Option<&Arc<str>> {
        self.0.term.as_ref().map(|_| self.0.permit.name())
    }

    /// Whether it hangs on a credential, which can end before it does.
    pub fn has_credential(&self) -> bool {
        self.0.term.is_some()
    }

    /// What its credential allows while it is good.
    pub fn permit(&self) -> &Permit {
        &self.0.permit
    }

    /// Whether its credential is good still.
    ///
    /// # Errors
    ///
    /// When it was withdrawn, or has expired.
    pub fn is_good(&self) -> Result<(), Failure> {
        match self.0.is_over() {
            true => Err(Failure::CredentialInvalid),
            false => Ok(()),
        }
    }

    /// Whether it may do this with a request's tenant, which is filled in where the request names none.
    ///
    /// # Errors
    ///
    /// When it may not, or its credential is good no longer.
    pub fn admit(&self, role: Role, tenant: &mut String) -> Result<(), Failure> {
        self.is_good()?;
        self.0.permit.admit(role, tenant)
    }

    /// Whether it may do this for some tenant.
    ///
    /// # Errors
    ///
    /// When it may not, or its credential is good no longer.
    pub fn has(&self, role: Role) -> Result<(), Failure> {
        self.is_good()?;
        self.0.permit.has(role)
    }

    /// Ready once its credential is good no longer.
    pub async fn ended(&self) {
        let Some(term) = &self.0.term else {
            return std::future::pending().await;
        };
        let mut term = term.subscribe();
        loop {
            let until = self.0.until(*term.borrow_and_update());
            if is_over(until) {
                return;
            }
            let comes = async {
                match until.map(|until| until.duration_since(now())) {
                    Some(left) => tokio::time::sleep(left.unwrap_or_default()).await,
                    None => std::future::pending().await,
                }
            };
            let disowned = async {
                match &self.0.disowned {
                    Some(disowned) => disowned.cancelled().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = term.changed() => {}
                () = comes => {}
                () = disowned => return,
            }
        }
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Caller({:?})", self.0.permit.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::permit::TenantPattern;
    use std::time::Duration;

    fn credential(name: &str, token: &str, role: Role) -> Credential {
        let everybody = TenantPattern::parse("*").expect("a pattern");
        Credential {
            proof: Proof::Token(Digest::of(token.as_bytes())),
            permit: Permit::new(name.to_owned(), vec![everybody], vec![role]),
            expires: None,
        }
    }

    fn after(before: &Credentials, file: Vec<Credential>) -> Credentials {
        Credentials::after(before, file).expect("no keys are needed")
    }

    fn find(credentials: &Credentials, authorization: &str) -> Option<Caller> {
        credentials.find(Presented {
            authorization: Some(authorization.as_bytes()),
            certificate: None,
        })
    }

    #[test]
    fn a_token_is_known_behind_the_scheme_bearer_alone() {
        let file = vec![credential("a", "token-a", Role::Claim)];
        let credentials = after(&Credentials::default(), file);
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
        assert!(credentials.find(Presented::default()).is_none());
    }

    #[tokio::test]
    async fn who_was_let_in_stays_in_while_the_credential_is_the_same() {
        let before = after(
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
        let now = after(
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
        let withdrawn = before.withdraw_what_is_not_in(&now);
        let withdrawn: Vec<&str> = withdrawn.iter().map(AsRef::as_ref).collect();
        assert_eq!(withdrawn, ["gone", "other role", "other token"]);
        for (caller, stays) in callers.iter().zip([true, true, false, false, false]) {
            assert_eq!(caller.is_good().is_ok(), stays, "{caller:?}");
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
    fn who_is_in_by_a_rule_has_to_come_again_once_another_one_stands_before_it() {
        let file = |names: &[&str]| names.iter().map(|name| rule(name, name)).collect();
        for (then, now, ended) in [
            (&["a", "b"][..], &["a", "b"][..], &[][..]),
            (&["a", "b"], &["a", "b", "new"], &[]),
            (&["a", "b"], &["a", "new", "b"], &["b"]),
            (&["a", "b"], &["new", "a", "b"], &["a", "b"]),
            (&["a", "b"], &["b"], &["a"]),
            (&["a", "b", "c"], &["b", "a", "c"], &["a"]),
        ] {
            let then = after(&Credentials::default(), file(then));
            let withdrawn = then.withdraw_what_is_not_in(&after(&then, file(now)));
            let withdrawn: Vec<&str> = withdrawn.iter().map(AsRef::as_ref).collect();
            assert_eq!(withdrawn, ended, "{now:?}");
        }
    }

    #[test]
    fn a_file_that_cannot_be_used_changes_no_date() {
        let before = after(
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
        Credentials::after(&before, file).expect_err("there are no keys");
        caller.is_good().expect("it is as it was");
    }

    #[tokio::test]
    async fn a_date_that_is_set_later_ends_those_who_are_in_already() {
        let pass = Pass::new(Permit::everything(), None);
        let caller = Caller(Arc::new(pass));
        let ending = tokio::spawn({
            let caller = caller.clone();
            async move { caller.ended().await }
        });
        tokio::task::yield_now().await;
        caller.is_good().expect("it is good for ever");
        caller.0.expire_at(Some(now() + Duration::from_millis(20)));
        ending.await.expect("no panic");
        caller.is_good().expect_err("it has expired");
    }
}
