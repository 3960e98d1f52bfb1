//! Rewrites request headers for the upstream.

use std::net::IpAddr;

use claimlock_client::internal::headers::{remove_hop_by_hop, remove_if, tokens};
use claimlock_client::middleware::Claimed;
use http::header::{
    CONNECTION, CONTENT_LENGTH, Entry, FORWARDED, HOST, MAX_FORWARDS, TRANSFER_ENCODING, UPGRADE,
    VIA,
};
use http::{HeaderMap, HeaderName, HeaderValue, Version};

const FENCING_TOKEN: &str = "claimlock-fencing-token";
const ATTEMPT: &str = "claimlock-attempt";
const TAKEN_OVER: &str = "claimlock-taken-over";
const FORWARDED_FOR: &str = "x-forwarded-for";
const FORWARDED_HOST: &str = "x-forwarded-host";
const FORWARDED_PROTO: &str = "x-forwarded-proto";

/// Whether a CGI-style server, which replaces punctuation with `_`, gives both the same variable.
fn is_same_variable(name: &str, other: &str) -> bool {
    let fold = |byte: u8| {
        if byte.is_ascii_alphanumeric() {
            byte
        } else {
            b'_'
        }
    };
    name.len() == other.len() && name.bytes().map(fold).eq(other.bytes().map(fold))
}

fn is_alias(name: &str, of: &str) -> bool {
    name != of && is_same_variable(name, of)
}

/// Whether the upstream could see another value for a header than the gateway does.
pub(super) fn is_ambiguous(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers
        .keys()
        .any(|other| is_alias(other.as_str(), name.as_str()))
        || tokens(headers, CONNECTION)
            .iter()
            .any(|listed| listed == name.as_str())
}

/// Whether the request cannot be forwarded without changing its host or its body.
pub(super) fn is_malformed(headers: &HeaderMap, version: Version) -> bool {
    let is_host = |byte: &u8| byte.is_ascii_alphanumeric() || b".:-_[]~%!$&'()*+,;=".contains(byte);
    let mut hosts = headers.get_all(HOST).iter();
    let has_valid_host = match (hosts.next(), hosts.next()) {
        (Some(host), None) => host.as_bytes().iter().all(is_host),
        (host, _) => host.is_none() && version == Version::HTTP_10,
    };
    !has_valid_host
        || tokens(headers, CONNECTION).iter().any(|it| it == "host")
        || headers.contains_key(TRANSFER_ENCODING)
            && tokens(headers, TRANSFER_ENCODING) != ["chunked"]
}

/// Whether the body has a transfer coding that hyper does not remove.
pub(super) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let codings = tokens(headers, TRANSFER_ENCODING);
    codings.iter().any(|it| it != "chunked" && it != "identity")
}

/// Decrements `Max-Forwards`, or returns false if it is zero (RFC 9110, section 7.6.2).
pub(super) fn count_hop(headers: &mut HeaderMap) -> bool {
    let left = headers
        .get(MAX_FORWARDS)
        .and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
    if let Some(left @ 1..) = left {
        headers.insert(MAX_FORWARDS, (left - 1).into());
    }
    left != Some(0)
}

/// Other upgrades, such as h2c, would carry requests past the gateway.
pub(super) fn is_websocket(headers: &HeaderMap) -> bool {
    tokens(headers, UPGRADE) == ["websocket"]
}

pub(super) fn set_websocket(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

/// Removes what the caller must not pass on, and records this hop.
pub(super) fn forward(headers: &mut HeaderMap, peer: IpAddr, version: Version) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    remove_hop_by_hop(headers);
    remove_if(headers, |name| {
        name == "expect"
            || [FENCING_TOKEN, ATTEMPT, TAKEN_OVER]
                .iter()
                .any(|own| is_same_variable(name, own))
            || [FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO]
                .iter()
                .any(|own| is_alias(name, own))
    });
    append(
        headers,
        const { HeaderName::from_static(FORWARDED_FOR) },
        &peer.to_string(),
    );
    match version {
        Version::HTTP_10 => append(headers, VIA, "1.0 claimlock"),
        _ => append(headers, VIA, "1.1 claimlock"),
    }
    match peer {
        _ if !headers.contains_key(FORWARDED) => {}
        IpAddr::V4(ip) => append(headers, FORWARDED, &format!("for={ip}")),
        IpAddr::V6(ip) => append(headers, FORWARDED, &format!("for=\"[{ip}]\"")),
    }
    headers
        .entry(const { HeaderName::from_static(FORWARDED_PROTO) })
        .or_insert(HeaderValue::from_static("http"));
    if let Some(host) = headers.get(HOST).cloned() {
        headers
            .entry(const { HeaderName::from_static(FORWARDED_HOST) })
            .or_insert(host);
    }
}

/// Extends a list on one line, because some servers read only the first.
pub(super) fn append(headers: &mut HeaderMap, name: HeaderName, member: &str) {
    if let Entry::Vacant(entry) = headers.entry(&name) {
        entry.insert(member.parse().expect("it is a valid header value"));
        return;
    }
    let mut members: Vec<_> = headers
        .get_all(&name)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    members.push(member.as_bytes());
    let list = HeaderValue::try_from(members.join(&b", "[..]));
    headers.insert(name, list.expect("every member is a valid header value"));
}

pub(super) fn set_claim(headers: &mut HeaderMap, claim: &Claimed) {
    let taken_over = if claim.taken_over() { "true" } else { "false" };
    headers.insert(FENCING_TOKEN, claim.fencing_token().into());
    headers.insert(ATTEMPT, claim.attempt().into());
    headers.insert(TAKEN_OVER, HeaderValue::from_static(taken_over));
}
