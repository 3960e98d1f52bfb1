//! References and claims' identities, as the application's database stores them.

use claimlock_client::internal::ids::hex;
use claimlock_client::proto::ClaimInfo;

use claimlock_common::application::Entry;
use claimlock_domain::name::claim_identity;

/// Removes padding, and the `="007"` or `'007` that makes a spreadsheet keep a value as text.
pub(crate) fn clean(cell: &str) -> &str {
    let cell = cell.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\u{200b}".contains(c));
    let formula = cell.strip_prefix('=').unwrap_or(cell);
    let quoted = formula
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    quoted.or(cell.strip_prefix('\'')).unwrap_or(cell)
}

/// Some providers print a reference or downstream key in upper case, or as a UUID.
pub(crate) fn fold(id: &str) -> String {
    let digits = id.replace('-', "");
    let has_id_length = matches!((id.len(), digits.len()), (32 | 36, 32) | (64, 64));
    match has_id_length && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => digits.to_ascii_lowercase(),
        false => id.to_owned(),
    }
}

/// Accepts a reference as providers and spreadsheets print it.
pub(crate) fn parse_reference(text: &str) -> Result<String, &'static str> {
    let reference = fold(clean(text));
    let is_valid = reference.len() == 32 && reference.bytes().all(|c| c.is_ascii_hexdigit());
    is_valid
        .then_some(reference)
        .ok_or("expected a reference, which has 32 hex digits")
}

pub(crate) fn identity(claim: &ClaimInfo) -> String {
    hex(&claim_identity(&claim.tenant, &claim.scope, &claim.key))
}

pub(crate) fn is_in_tenant(entry: &Entry, tenant: &str) -> bool {
    hex(&claim_identity(tenant, &entry.scope, &entry.key)) == entry.claim
}
