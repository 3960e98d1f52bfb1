//! `[[jwt]]`: tokens that an issuer has signed.

use super::{Problem, permit, some};
use crate::access::credentials::{Credential, Proof};
use crate::access::jwt::{self, ClaimPath, JwtRule, Subject};
use crate::access::keys::{Origin, Remote};
use jsonwebtoken::Algorithm;
use serde::Deserialize;
use std::path::PathBuf;
use std::sync::Arc;
use toml::Spanned;
use url::Url;

/// What most issuers sign with, Kubernetes among them.
const USUAL: [Algorithm; 2] = [Algorithm::RS256, Algorithm::ES256];

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Given {
    pub(super) name: Spanned<String>,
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
}

impl Given {
    pub(super) fn read(self) -> Result<Credential, Problem> {
        let permit = permit(&self.name, &self.tenants, &self.roles)?;
        let origin = self.origin()?;
        let algorithms = match &self.algorithms {
            None => USUAL.to_vec(),
            Some(given) => some(given, "algorithms must name at least one", |name| {
                let what = "an algorithm must be one of RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA";
                jwt::algorithm(name).ok_or_else(|| what.to_owned())
            })?,
        };
        let rule = JwtRule {
            issuer: filled(self.issuer, "issuer")?,
            audience: filled(self.audience, "audience")?,
            subject: match self.subject {
                None => None,
                Some(subject) => Some(Subject::parse(&filled(subject, "subject")?)),
            },
            algorithms,
            origin,
            tenant_claim: self.tenant_claim,
            roles_claim: self.roles_claim,
        };
        Ok(Credential {
            proof: Proof::Jwt(Box::new(rule)),
            permit,
            expires: None,
        })
    }

    fn origin(&self) -> Result<Origin, Problem> {
        let path =
            |file: &Option<Spanned<PathBuf>>| file.as_ref().map(|file| file.get_ref().clone());
        let fetching = self.jwks_ca_file.as_ref().or(self.jwks_token_file.as_ref());
        match (&self.jwks_file, &self.jwks_url) {
            (Some(file), None) => match fetching {
                None => Ok(Origin::File(file.get_ref().clone())),
                Some(other) => {
                    let what = "jwks-ca-file and jwks-token-file are only good with jwks-url";
                    Err(Problem::with(other, what))
                }
            },
            (None, Some(given)) => match Url::parse(given.get_ref()) {
                Ok(url) if url.scheme() == "https" => Ok(Origin::Url(Arc::new(Remote {
                    url,
                    ca_file: path(&self.jwks_ca_file),
                    token_file: path(&self.jwks_token_file),
                }))),
                _ => Err(Problem::with(given, "jwks-url must be a URL with https://")),
            },
            _ => {
                let what = "the issuer's keys take one of jwks-file and jwks-url";
                Err(Problem::with(&self.name, what))
            }
        }
    }
}

fn filled(given: Spanned<String>, what: &str) -> Result<String, Problem> {
    match given.get_ref().is_empty() {
        true => Err(Problem::with(&given, format!("{what} must not be empty"))),
        false => Ok(given.into_inner()),
    }
}
