//! Binds a stored response to its host, for `claimlock gateway`. Two hosts can have different users
//! with the same ID. The host is not in the scope, or a retry on an alias would run again.

use super::identity::hex_digest;
use crate::internal::headers::tokens;
use crate::proto;
use http::header::HOST;
use http::{HeaderMap, HeaderName};

/// A header of the stored response, which this layer never replays or takes from a handler. It is not
/// a hop-by-hop header, because other languages' middleware would send that and break the response.
pub(super) const DIGEST: &str = "claimlock-host-sha256";

/// The digest of a request's host.
pub(super) struct Host(String);

impl Host {
    /// A proxy may have moved the host to `X-Forwarded-Host`, and a caller can forge that, so both count.
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let mut hosts = tokens(headers, HOST);
        hosts.extend(tokens(headers, HeaderName::from_static("x-forwarded-host")));
        let mut names = Vec::from_iter(hosts.iter().map(|host| {
            let name = [":80", ":443", ":"]
                .iter()
                .find_map(|port| host.strip_suffix(port));
            name.unwrap_or(host).trim_end_matches('.')
        }));
        names.dedup();
        Self(hex_digest(&names.join(",")))
    }

    pub(super) fn mark(host: Option<&Self>, response: crate::Response) -> crate::Response {
        match host {
            Some(host) => response.header(DIGEST, host.0.as_str()),
            None => response,
        }
    }

    /// False without a digest, as for a response that middleware or an operator stored.
    pub(super) fn differs(host: Option<&Self>, stored: &proto::StoredResponse) -> bool {
        let mark = stored.headers.iter().find(|it| it.name == DIGEST);
        host.zip(mark)
            .is_some_and(|(host, mark)| mark.value != host.0.as_bytes())
    }
}
