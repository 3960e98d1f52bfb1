//! CORS headers for the responses that do not come from the upstream: errors and replays.

use claimlock_client::internal::headers::{remove_if, tokens};
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS as ALLOW_CREDENTIALS,
    ACCESS_CONTROL_ALLOW_ORIGIN as ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS as EXPOSE_HEADERS,
    VARY,
};
use http::{HeaderMap, HeaderValue};
use url::Url;

use super::headers::append;

/// The allowed origins, which may include `*`.
pub(crate) struct Cors(pub(crate) Vec<HeaderValue>);

impl Cors {
    /// Returns the origin as a browser spells it.
    pub(crate) fn parse_origin(text: &str) -> Result<HeaderValue, &'static str> {
        let is_origin = |url: &Url| {
            url.has_host()
                && matches!(url.path(), "" | "/")
                && !text.contains(['*', '@', '?', '#', ','])
        };
        let origin = match Url::parse(text).ok().filter(is_origin) {
            Some(url) => url.as_str().trim_end_matches('/').parse().ok(),
            None => (text == "*").then_some(HeaderValue::from_static("*")),
        };
        origin.ok_or(
            "expected * or one origin without a path or wildcards, such as https://shop.example",
        )
    }

    /// Adapts `headers` to a caller from `origin`. A replay's are those of the first caller.
    pub(super) fn apply(&self, origin: Option<HeaderValue>, headers: &mut HeaderMap) {
        let varies = tokens(headers, VARY).iter().any(|name| name == "origin");
        if !varies && !self.0.is_empty() {
            append(headers, VARY, "Origin");
        }
        let stored = headers.get(ALLOW_ORIGIN);
        let suits = stored.is_some_and(|it| it == "*" || Some(it) == origin.as_ref());
        let any = self.0.iter().find(|it| *it == "*" && origin.is_some());
        let listed = self.0.iter().find(|it| Some(*it) == origin.as_ref());
        match listed.or(any) {
            None if suits || origin.is_none() && !varies => {}
            None => remove_if(headers, |name| name.starts_with("access-control-")),
            Some(allowed) => {
                if !suits {
                    // If the upstream allowed another origin, it also decided about credentials.
                    let replaced = headers.insert(ALLOW_ORIGIN, allowed.clone());
                    if allowed == "*" {
                        headers.remove(ALLOW_CREDENTIALS);
                    } else if replaced.is_none() {
                        headers.insert(ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
                    }
                }
                append(headers, EXPOSE_HEADERS, "Idempotency-Replayed, Retry-After");
            }
        }
    }
}
