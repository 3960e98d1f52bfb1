//! Compares what a person sees or types with what is stored, for the CLI and the console.

use claimlock_client::internal::ids::hex;
use sha2::{Digest as _, Sha256};

use super::claim::Claim;
use crate::terminal::humanize::text;
use claimlock_domain::name::{IdempotencyKey, Operation};

/// The operation, with `*` for the IDs in a path and no query, so that one route is one group.
pub(crate) fn route(claim: &Claim) -> String {
    let operation = text(&claim.info.operation);
    let Some((method, path)) = operation.split_once('/') else {
        return operation;
    };
    let parts = split_query(path).0.split('/');
    let parts = Vec::from_iter(parts.map(|part| if is_id(part) { "*" } else { part }));
    format!("{method}/{}", parts.join("/"))
}

fn split_query(path: &str) -> (&str, &str) {
    path.split_once('?').unwrap_or((path, ""))
}

fn is_id(segment: &str) -> bool {
    let is_version = segment.starts_with('v') && segment.len() <= 3;
    segment.contains(|c: char| c.is_ascii_digit()) && !is_version
}

/// Whether `typed` is exactly the operation, as it was sent or as it is stored. A query that was
/// hashed with an encryption key matches only as it is stored.
pub(crate) fn is_operation(typed: &str, stored: &str) -> bool {
    typed == stored || Operation::with_hashed_query(typed) == stored
}

/// Whether `typed` is the operation or its [`route`]. The method and the query are optional. A
/// router's placeholder, such as `{id}`, matches any segment.
pub(crate) fn is_route(typed: &str, operation: &str) -> bool {
    let shown = text(operation);
    if is_operation(typed, operation) || typed.trim() == shown {
        return true;
    }
    let Some((method, path)) = typed.trim().split_once('/') else {
        return false;
    };
    let Some((own_method, own_path)) = shown.split_once('/') else {
        // Middleware hashes a long URL.
        let hashes = hashed(&format!("/{path}"));
        return hashes.iter().any(|hash| shown == format!("{method}{hash}"));
    };
    let fits = |(typed, own): (&str, &str)| {
        typed == own || (typed == "*" && is_id(own)) || typed.starts_with([':', '{', '<', '['])
    };
    let ((path, query), own_path) = (split_query(path), split_query(own_path).0);
    let with_query = format!("{own_method}/{own_path}?{query}");
    (method.is_empty() || method.trim().eq_ignore_ascii_case(own_method.trim()))
        && (query.is_empty() || is_operation(&with_query, &shown))
        && path.split('/').count() == own_path.split('/').count()
        && path.split('/').zip(own_path.split('/')).all(fits)
}

/// Whether `typed` is the scope as displayed, or the user ID from which it was derived.
pub(crate) fn is_user(typed: &str, scope: &str) -> bool {
    let is = |typed: &str| typed == text(scope) || hashed(typed).iter().any(|hash| hash == scope);
    typed == scope || is(typed) || is(typed.trim())
}

/// The keys under which `typed` may be stored.
pub(crate) fn key_forms(typed: &str) -> Vec<String> {
    let key = typed.trim();
    let mut forms = vec![typed.to_owned(), key.to_owned()];
    // Middleware unquotes a header, whose escapes are a subset of JSON's.
    forms.extend(serde_json::from_str::<String>(key));
    let is_valid = |form: &str| IdempotencyKey::parse(form.to_owned()).is_ok();
    if !is_valid(key) || key.contains(' ') || key.starts_with("sha256:") {
        forms.extend(hashed(key));
    }
    forms.retain(|form| is_valid(form));
    forms.dedup();
    forms
}

/// The prefix with which the server can narrow a search for `prefix` and `key`; either can be empty.
pub(crate) fn key_prefix(prefix: &str, key: &str) -> String {
    match &key_forms(key)[..] {
        [only] if prefix.is_empty() => only.clone(),
        _ => prefix.to_owned(),
    }
}

/// How the clients and the gateway store text that is not a valid name.
fn hashed(name: &str) -> [String; 2] {
    let digest = hex(&Sha256::digest(name));
    [format!("sha256:{digest}"), format!("utf8-sha256:{digest}")]
}
