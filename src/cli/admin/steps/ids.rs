//! References and claims' identities, as the application's database stores them.

use claimlock_client::internal::ids::hex;
use claimlock_client::internal::proto::ClaimInfo;

use super::super::claims::export::{clean, fold};
use crate::application::Entry;
use crate::domain::name::claim_identity;

/// Accepts a reference as providers and spreadsheets print it.
pub(in crate::cli) fn parse_reference(text: &str) -> Result<String, &'static str> {
    let reference = fold(clean(text));
    let is_valid = reference.len() == 32 && reference.bytes().all(|c| c.is_ascii_hexdigit());
    is_valid
        .then_some(reference)
        .ok_or("expected a reference, which has 32 hex digits")
}

pub(in crate::cli) fn identity(claim: &ClaimInfo) -> String {
    hex(&claim_identity(&claim.tenant, &claim.scope, &claim.key))
}

pub(in crate::cli) fn is_in_tenant(entry: &Entry, tenant: &str) -> bool {
    hex(&claim_identity(tenant, &entry.scope, &entry.key)) == entry.claim
}
