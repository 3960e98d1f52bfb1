//! A 307 or 308 that sends a request, with its key, to the URL that will handle it.
//!
//! That URL binds the key to another operation, so a retry of the first request is a mismatch. The
//! redirect is therefore stored under a key of its own, and leads the retry to its replay.

use super::host::Host;
use super::identity::{hex_digest, target};
use crate::proto;
use crate::{Attempt, Client, Effect, Failure, Policy, Request};
use http::header::{HOST, LOCATION};
use http::{StatusCode, request, response};
use percent_encoding::percent_decode_str;
use std::time::Duration;
use url::Url;

/// The URL of a request as its caller sees it.
pub(super) fn request_url(head: &request::Parts) -> String {
    let header = |name| head.headers.get(name)?.to_str().ok()?.split(',').next();
    let scheme = header("x-forwarded-proto").or(head.uri.scheme_str());
    let host = header(HOST.as_str()).or(head.uri.authority().map(|it| it.as_str()));
    let (scheme, host) = (scheme.unwrap_or("http"), host.unwrap_or("localhost"));
    format!("{scheme}://{host}{}", target(head))
}

/// The request's URL and the response's only `Location`.
fn endpoints(url: &str, response: &response::Parts) -> Option<(Url, Url)> {
    let mut locations = response.headers.get_all(LOCATION).into_iter();
    let location = locations.next().filter(|_| locations.next().is_none())?;
    let from = Url::parse(url).ok()?;
    let to = from.join(str::from_utf8(location.as_bytes()).ok()?).ok()?;
    Some((from, to))
}

/// Whether a response comes from routing. Any other 307 may follow the work, because it is the
/// default redirect of several frameworks.
pub(super) fn is_routing(url: &str, response: &response::Parts) -> bool {
    let same = |a, b| percent_decode_str(a).eq(percent_decode_str(b));
    if response.status != StatusCode::TEMPORARY_REDIRECT {
        return response.status == StatusCode::PERMANENT_REDIRECT;
    }
    let Some((from, to)) = endpoints(url, response) else {
        return false;
    };
    let [old, new] = [from.path(), to.path()];
    same(old.trim_end_matches('/'), new.trim_end_matches('/'))
        && same(from.query().unwrap_or(""), to.query().unwrap_or(""))
        && to.fragment().is_none()
        && (from.origin() != to.origin() || !same(old, new))
}

fn derived(message: &proto::ClaimRequest) -> Request {
    let digest = hex_digest(&format!("{}\n{}", message.key, message.operation));
    let request = Request {
        message: proto::ClaimRequest {
            key: format!("redirect:{digest}"),
            claim_token: String::new(),
            ..message.clone()
        },
        ..Request::default()
    };
    request.on_lease_over(Policy::TakeOver)
}

/// Stores a routing redirect that changes the operation, or the `host` to which the response is
/// bound. If this fails, retries get 422 or 409.
pub(super) async fn store(
    client: &Client,
    message: &proto::ClaimRequest,
    url: &str,
    host: Option<&Host>,
    response: &response::Parts,
    retention: Option<Duration>,
) {
    let client = client.with_load_shedding(false);
    let leads_away = |(a, b): (Url, Url)| {
        (a.path(), a.query()) != (b.path(), b.query())
            || host.is_some() && (a.host(), a.port()) != (b.host(), b.port())
    };
    if endpoints(url, response).is_some_and(leads_away)
        && let Ok(Attempt::Claimed(mut claim)) = client.begin(&derived(message)).await
    {
        let stored = crate::Response::new(response.status.as_u16().into(), Vec::new())
            .header(LOCATION.as_str(), response.headers[LOCATION].as_bytes());
        let _ = claim
            .complete(Some(Host::mark(host, stored)), retention)
            .await;
    }
}

/// Returns the redirect that the same request received earlier.
pub(super) async fn find(
    client: &Client,
    message: &proto::ClaimRequest,
) -> Result<Option<proto::Replay>, Failure> {
    let is_redirect = |stored: &proto::StoredResponse| matches!(stored.status, 307 | 308);
    match client.begin(&derived(message)).await? {
        Attempt::Replay(replay) if replay.response.as_ref().is_some_and(is_redirect) => {
            return Ok(Some(replay));
        }
        Attempt::Claimed(claim) => drop(claim.abandon(Effect::None, "no stored redirect").await),
        _ => {}
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routing_redirects() {
        for (status, locations, expected) in [
            (308, "/receipt", true),
            (307, "/a%20b/?c=d", true),
            (307, "%61%20b/?c=d", true),
            (307, "https://shop.example/a%20b?c=d", true),
            (307, "//www.shop.example/a%20b/?c=d", true),
            (307, "http://SHOP.example:80/a%20b?c=d", false),
            (307, "/a%20b?c=d", false),
            (307, "/a%20b/", false),
            (307, "/a%20b/?c=d#paid", false),
            (307, "/a%20b/?c=d /receipt", false),
            (307, "https://shop.example/receipt?c=d", false),
            (307, "http://[", false),
            (307, "", false),
            (303, "/a%20b/?c=d", false),
        ] {
            let response = http::Response::builder().status(status);
            let each = locations.split_whitespace();
            let response = each.fold(response, |it, value| it.header(LOCATION, value));
            let head = response.body(()).unwrap().into_parts().0;
            let found = is_routing("http://shop.example/a%20b?c=d", &head);
            assert_eq!(found, expected, "{status} {locations}");
        }
    }
}
