//! `[[certificate]]`: client certificates.

use super::{SpannedError, permit};
use crate::access::certificate::NamePattern;
use crate::access::credentials::{Credential, Proof};
use serde::Deserialize;
use toml::Spanned;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Entry {
    pub name: Spanned<String>,
    san: Spanned<String>,
    tenants: Spanned<Vec<Spanned<String>>>,
    roles: Spanned<Vec<Spanned<String>>>,
}

impl Entry {
    pub(super) fn read(self) -> Result<Credential, SpannedError> {
        let names = NamePattern::parse(self.san.get_ref()).ok_or_else(|| {
            let message = "san must be a DNS name, URI or email address with at most one {tenant}, \
                and at most one * or {tenant} per segment";
            SpannedError::with(&self.san, message)
        })?;
        Ok(Credential {
            proof: Proof::Certificate(names),
            permit: permit(&self.name, &self.tenants, &self.roles)?,
            expires: None,
        })
    }
}
