//! `[[jwt]]`: JSON Web Tokens from an external issuer.

use super::{SpannedError, parse_list, permit};
use crate::access::credentials::{Credential, Proof};
use crate::access::jwt::{self, ClaimMap, ClaimPath, JwtRule, Subject};
use crate::access::keys::{KeySource, Remote};
use claimlock_domain::name::Tenant;
use claimlock_domain::permit::Role;
use jsonwebtoken::Algorithm;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use toml::Spanned;
use url::Url;

/// The algorithms that most issuers use, including Kubernetes.
const DEFAULT_ALGORITHMS: [Algorithm; 2] = [Algorithm::RS256, Algorithm::ES256];

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Entry {
    pub name: Spanned<String>,
    issuer: Spanned<String>,
    audience: Spanned<String>,
    subject: Option<Spanned<String>>,
    algorithms: Option<Spanned<Vec<Spanned<String>>>>,
    jwks_file: Option<Spanned<PathBuf>>,
    jwks_url: Option<Spanned<String>>,
    jwks_ca_file: Option<Spanned<PathBuf>>,
    jwks_token_file: Option<Spanned<PathBuf>>,
    tenants: Spanned<Vec<Spanned<String>>>,
    tenant_claim: Option<ClaimPath>,
    roles: Spanned<Vec<Spanned<String>>>,
    roles_claim: Option<ClaimPath>,
    tenant_map: Option<RawMap>,
    roles_map: Option<RawMap>,
}

type RawMap = BTreeMap<Spanned<String>, Names>;

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "expected a name or a list of names; quote a key that contains a dot"
)]
enum Names {
    One(String),
    Many(Vec<String>),
}

impl Entry {
    pub(super) fn read(self) -> Result<Credential, SpannedError> {
        let permit = permit(&self.name, &self.tenants, &self.roles)?;
        let origin = self.origin()?;
        let algorithms = match &self.algorithms {
            None => DEFAULT_ALGORITHMS.to_vec(),
            Some(raw) => parse_list(raw, "algorithms must not be empty", |name| {
                let message = "unsupported algorithm; expected one of: RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA";
                jwt::algorithm(name).ok_or_else(|| message.to_owned())
            })?,
        };
        let tenant_map = self.map("tenant", &self.tenant_map, &self.tenant_claim, |name| {
            Tenant::parse(name.to_owned()).is_ok() && permit.is_for(name)
        })?;
        let roles_map = self.map("roles", &self.roles_map, &self.roles_claim, |name| {
            Role::parse(name).is_some_and(|role| permit.has(role).is_ok())
        })?;
        let rule = JwtRule {
            issuer: non_empty(self.issuer, "issuer")?,
            audience: non_empty(self.audience, "audience")?,
            subject: match self.subject {
                None => None,
                Some(subject) => Some(Subject::parse(&non_empty(subject, "subject")?)),
            },
            algorithms,
            origin,
            tenant_claim: self.tenant_claim,
            roles_claim: self.roles_claim,
            tenant_map,
            roles_map,
        };
        Ok(Credential {
            proof: Proof::Jwt(Box::new(rule)),
            permit,
            expires: None,
        })
    }

    /// Validates `{field}-map`. `is_allowed` checks a name against the rule's permissions.
    fn map(
        &self,
        field: &str,
        map: &Option<RawMap>,
        claim: &Option<ClaimPath>,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Result<Option<ClaimMap>, SpannedError> {
        let Some(map) = map else { return Ok(None) };
        let error = |at, problem: &str| SpannedError::with(at, format!("{field}-map {problem}"));
        // Without the claim, every token would get all of the rule's permissions.
        if claim.is_none() {
            return Err(error(&self.name, &format!("requires {field}-claim")));
        }
        let mut pairs = Vec::new();
        for (key, names) in map {
            let value = key.get_ref();
            let prefix = value.strip_suffix('*');
            if prefix.unwrap_or(value).contains('*') {
                return Err(error(key, "allows * only at the end of a key"));
            }
            let names = match names {
                Names::One(name) => std::slice::from_ref(name),
                Names::Many(names) => names.as_slice(),
            };
            for name in names {
                if name == "*" && prefix.is_none() {
                    return Err(error(
                        key,
                        "allows the value * only for a key that ends in *",
                    ));
                }
                if name != "*" && !is_allowed(name) {
                    return Err(error(key, "has a value that the rule does not grant"));
                }
                pairs.push((value.clone(), name.clone()));
            }
        }
        match pairs.is_empty() {
            true => Err(error(&self.name, "must not be empty")),
            false => Ok(Some(ClaimMap(pairs))),
        }
    }

    fn origin(&self) -> Result<KeySource, SpannedError> {
        let path =
            |file: &Option<Spanned<PathBuf>>| file.as_ref().map(|file| file.get_ref().clone());
        let fetching = self.jwks_ca_file.as_ref().or(self.jwks_token_file.as_ref());
        match (&self.jwks_file, &self.jwks_url) {
            (Some(file), None) => match fetching {
                None => Ok(KeySource::File(file.get_ref().clone())),
                Some(other) => {
                    let message = "jwks-ca-file and jwks-token-file require jwks-url";
                    Err(SpannedError::with(other, message))
                }
            },
            (None, Some(raw)) => match Url::parse(raw.get_ref()) {
                Ok(url) if url.scheme() == "https" => Ok(KeySource::Url(Arc::new(Remote {
                    url,
                    ca_file: path(&self.jwks_ca_file),
                    token_file: path(&self.jwks_token_file),
                }))),
                _ => Err(SpannedError::with(raw, "jwks-url must be an https:// URL")),
            },
            _ => {
                let message = "exactly one of jwks-file and jwks-url is required";
                Err(SpannedError::with(&self.name, message))
            }
        }
    }
}

fn non_empty(raw: Spanned<String>, message: &str) -> Result<String, SpannedError> {
    match raw.get_ref().is_empty() {
        true => Err(SpannedError::with(
            &raw,
            format!("{message} must not be empty"),
        )),
        false => Ok(raw.into_inner()),
    }
}
