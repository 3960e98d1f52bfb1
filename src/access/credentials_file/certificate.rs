//! `[[certificate]]`: client certificates.

use super::{Problem, permit};
use crate::access::certificate::NamePattern;
use crate::access::credentials::{Credential, Proof};
use serde::Deserialize;
use toml::Spanned;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Given {
    pub(super) name: Spanned<String>,
    san: Spanned<String>,
    tenants: Spanned<Vec<Spanned<String>>>,
    roles: Spanned<Vec<Spanned<String>>>,
}

impl Given {
    pub(super) fn read(self) -> Result<Credential, Problem> {
        let names = NamePattern::parse(self.san.get_ref()).ok_or_else(|| {
            let what = "san must be a DNS name, a URI or an e-mail address, with one {tenant} at most, and one * or {tenant} \
                        at most between two dots or slashes";
            Problem::with(&self.san, what)
        })?;
        Ok(Credential {
            proof: Proof::Certificate(names),
            permit: permit(&self.name, &self.tenants, &self.roles)?,
            expires: None,
        })
    }
}
