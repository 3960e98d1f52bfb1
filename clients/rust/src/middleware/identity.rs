//! The key, scope, operation and fingerprint of a request. Every language's middleware follows the
//! rules in `clients/conformance/orders.md`, so that they can share keys.

use super::IDEMPOTENCY_KEY;
use super::problem::{KEY_MALFORMED, KEY_MISSING, MISCONFIGURED, Problem};
use crate::internal::is_placeholder;
use crate::proto::claim_request::Request as Content;
use axum::body::Bytes;
use axum::extract::OriginalUri;
use http::{HeaderMap, request};
use regex::bytes::{Regex, RegexBuilder};
use sha2::{Digest as _, Sha256};
use std::sync::LazyLock;

pub(super) const MAX_NAME: usize = 255;
/// A larger body is sent to the server as a digest.
const MAX_INLINE_BODY: usize = 256 << 10;
pub(super) const HASHED_SCOPE: &str = "utf8-sha256:";

/// An RFC 8941 string with optional parameters.
static QUOTED_KEY: LazyLock<Regex> = LazyLock::new(|| {
    let text = r#"(?:[ !#-\[\]-~]|\\["\\])*"#;
    let number = r"-?(?:\d{1,12}\.\d{1,3}|\d{1,15})";
    let token = r"[A-Za-z*][\w!#$%&'*+.^`|~:/-]*";
    let value = format!(r#"{number}|"{text}"|{token}|:[A-Za-z\d+/=]*:|\?[01]"#);
    regex(&format!(
        r#"^"({text})"(?:; *[a-z*][a-z\d_.*-]*(?:=(?:{value}))?)*$"#
    ))
});

pub(super) fn regex(pattern: &str) -> Regex {
    let regex = RegexBuilder::new(pattern).unicode(false).build();
    regex.expect("the pattern is valid")
}

/// Removes the backslashes that escape a quote or a backslash.
pub(super) fn unescape(mut quoted: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(quoted.len());
    while let [b'\\', byte @ (b'"' | b'\\'), rest @ ..] | [byte, rest @ ..] = quoted {
        text.push(*byte);
        quoted = rest;
    }
    text
}

pub(super) fn key(headers: &HeaderMap) -> Result<String, Problem> {
    let mut values = headers.get_all(IDEMPOTENCY_KEY).into_iter();
    let value = values.next().ok_or(KEY_MISSING)?.as_bytes().trim_ascii();
    let is_bare = |byte: &u8| byte.is_ascii_graphic() && !br#"",;\"#.contains(byte);
    let key = match value.iter().all(is_bare) {
        true => value.to_vec(),
        false => unescape(&QUOTED_KEY.captures(value).ok_or(KEY_MALFORMED)?[1]),
    };
    if values.next().is_some() || !(1..=MAX_NAME).contains(&key.len()) {
        return Err(KEY_MALFORMED);
    }
    String::from_utf8(key).map_err(|_| KEY_MALFORMED)
}

/// Converts a user ID to a scope. Rejects values that different users could share.
pub(super) fn scope(user: Option<String>) -> Result<String, Problem> {
    let is_printable = |byte| matches!(byte, b' '..=b'~');
    match user {
        Some(user) if !is_placeholder(&user) => Ok(
            match user.bytes().all(is_printable) && !user.starts_with(HASHED_SCOPE) {
                true => user,
                false => format!("{HASHED_SCOPE}{}", hex_digest(&user)),
            },
        ),
        _ => Err(MISCONFIGURED.caused_by("the scope does not identify a user; authenticate first")),
    }
}

/// `path?query` as sent, even under a nested router.
pub(super) fn target(request: &request::Parts) -> &str {
    let uri = request
        .extensions
        .get::<OriginalUri>()
        .map_or(&request.uri, |uri| &uri.0);
    uri.path_and_query().map_or("/", |target| target.as_str())
}

pub(super) fn operation(request: &request::Parts) -> String {
    let target = target(request);
    match format!("{} {target}", request.method) {
        operation if operation.len() <= MAX_NAME => operation,
        _ => format!("{} sha256:{}", request.method, hex_digest(target)),
    }
}

/// The fingerprint of a body that is not compared as a form.
pub(super) fn content(content_type: &[u8], body: &Bytes) -> Content {
    let media_type = media_type(content_type);
    if body.len() > MAX_INLINE_BODY {
        Content::Fingerprint(Sha256::digest(body).to_vec().into())
    } else if media_type == b"application/json" || media_type.ends_with(b"+json") {
        Content::JsonBody(body.clone())
    } else {
        Content::Body(body.clone())
    }
}

pub(super) fn media_type(content_type: &[u8]) -> Vec<u8> {
    let media_type = content_type.split(|&byte| byte == b';').next();
    media_type
        .unwrap_or_default()
        .trim_ascii()
        .to_ascii_lowercase()
}

pub(super) fn hex_digest(data: &(impl AsRef<[u8]> + ?Sized)) -> String {
    Sha256::digest(data)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
