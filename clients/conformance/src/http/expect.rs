//! Checks a response against a case's expectations.

use super::case::Expect;
use super::failed;
use super::request::pattern;
use super::text::Names;
use super::wire::{End, Ended, Response};
use crate::failed::Result;
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};

/// Earlier responses, by their names in the case.
pub(super) type Earlier = HashMap<String, Response>;

/// The prefix of the middleware's problem types.
const PROBLEMS: &str = "https://claimlock.io/problems/";

/// Each kind of problem, its status, and whether it has `Retry-After`.
const KINDS: [(&str, u16, bool); 10] = [
    ("key-missing", 400, false),
    ("key-malformed", 400, false),
    ("in-flight", 409, true),
    ("uncertain", 409, false),
    ("response-gone", 409, false),
    ("lost", 409, true),
    ("mismatch", 422, false),
    ("misconfigured", 500, false),
    ("not-stored", 503, true),
    ("unavailable", 503, true),
];

/// The headers in which a replay may differ from the original.
const NOT_REPLAYED: [&str; 15] = [
    "authorization",
    "connection",
    "content-length",
    "date",
    "idempotency-replayed",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-hop",
];

pub(super) fn order_of(response: &Response) -> Option<u64> {
    response.header("X-Order")?.parse().ok()
}

impl Expect {
    pub(super) fn check(&self, ended: &Ended, earlier: &Earlier, mut names: Names) -> Result<()> {
        if let Some(within) = self.within.filter(|within| ended.after > within.0) {
            return Err(failed!("it took {:?}, over {:?}", ended.after, within.0));
        }
        if let Some(wait) = self.not_before.filter(|wait| ended.after < wait.0) {
            return Err(failed!(
                "it came after {:?}, before {:?}",
                ended.after,
                wait.0
            ));
        }
        let response = match &ended.end {
            End::Complete(response) if self.broken_off => {
                return Err(failed!(
                    "expected a truncated response, got: {}",
                    shown(response)
                ));
            }
            End::Broken(_) if self.broken_off => return Ok(()),
            End::Broken(why) => return Err(failed!("{why}")),
            End::Complete(response) => response,
        };
        names.order = order_of(response).or(names.order);
        self.check_response(response, earlier, names)
            .map_err(|error| error.with(format_args!("in {}", shown(response))))
    }

    pub(super) fn check_response(
        &self,
        response: &Response,
        earlier: &Earlier,
        names: Names,
    ) -> Result<()> {
        if let Some(status) = self.fresh {
            is_status(response, status)?;
            is_replayed(response, false)?;
            if order_of(response).is_none() {
                return Err(failed!(
                    "it has no X-Order, so the handler did not produce it"
                ));
            }
        }
        if let Some(status) = self.status {
            is_status(response, status)?;
        }
        if let Some(replayed) = self.replayed {
            is_replayed(response, replayed)?;
        }
        if let Some(first) = &self.replay {
            is_replay_of(named(earlier, first)?, response)?;
        }
        if let Some(kind) = &self.problem {
            is_problem(response, kind)?;
        }
        if self.not_ours {
            is_replayed(response, false)?;
            if String::from_utf8_lossy(&response.body).contains(PROBLEMS) {
                return Err(failed!("it is a problem of the middleware"));
            }
        }
        for (name, expected) in &self.headers {
            has_header(response, name, &names.fill(expected)?)?;
        }
        self.check_body(response, names)?;
        self.compare(response, earlier)
    }

    fn check_body(&self, response: &Response, names: Names) -> Result<()> {
        let body = &response.body;
        if let Some(json) = &self.json {
            let expected = names.fill_json(json)?;
            let body: Value =
                serde_json::from_slice(body).map_err(|error| failed!("not JSON: {error}"))?;
            if body != expected {
                return Err(failed!("the body is not {expected}"));
            }
        }
        if let Some(text) = &self.text {
            let expected = names.fill(text)?;
            if body != expected.as_bytes() {
                return Err(failed!("the body is not {expected:?}"));
            }
        }
        if let Some(length) = self.length.filter(|length| *length != body.len()) {
            return Err(failed!("it has {} bytes, not {length}", body.len()));
        }
        if self.pattern {
            let expected = match body.len() {
                256 => (0..=255).collect(),
                length => pattern(length),
            };
            if let Some(at) = (0..body.len()).find(|at| body[*at] != expected[*at]) {
                return Err(failed!("byte {at} is {}, not {}", body[at], expected[at]));
            }
        }
        Ok(())
    }

    fn compare(&self, response: &Response, earlier: &Earlier) -> Result<()> {
        if let Some(other) = &self.same_body_as
            && named(earlier, other)?.body != response.body
        {
            return Err(failed!("its body is not that of {other:?}"));
        }
        if let Some(same) = &self.same_headers {
            let other = named(earlier, &same.r#as)?;
            for name in &same.names {
                let (actual, original) = (response.header(name), other.header(name));
                if actual.is_none() || actual != original {
                    return Err(failed!("{name} was {original:?} before, and is {actual:?}"));
                }
            }
        }
        if let Some(differ) = &self.other_headers {
            let other = named(earlier, &differ.than)?;
            for name in &differ.names {
                let (actual, original) = (response.header(name), other.header(name));
                if actual.is_none() || actual == original {
                    return Err(failed!("{name} is {actual:?} again"));
                }
            }
        }
        if let Some(other) = &self.other_order_than {
            let (actual, original) = (order_of(response), order_of(named(earlier, other)?));
            if actual.is_none() || actual == original {
                return Err(failed!("it is order {actual:?} again"));
            }
        }
        Ok(())
    }
}

fn named<'a>(earlier: &'a Earlier, name: &str) -> Result<&'a Response> {
    earlier
        .get(name)
        .ok_or_else(|| failed!("the case has no response named {name:?}"))
}

fn is_status(response: &Response, status: u16) -> Result<()> {
    if response.status == status {
        return Ok(());
    }
    Err(failed!("the status is {}, not {status}", response.status))
}

fn is_replayed(response: &Response, expected: bool) -> Result<()> {
    let replayed = response.header("Idempotency-Replayed");
    if replayed.as_deref() == expected.then_some("true") {
        return Ok(());
    }
    Err(failed!(
        "Idempotency-Replayed is {replayed:?}, but the response {} be a replay",
        if expected { "must" } else { "must not" }
    ))
}

fn has_header(response: &Response, name: &str, expected: &str) -> Result<()> {
    let value = response.header(name);
    let is_match = match expected {
        "any" => value.is_some(),
        "none" => value.is_none(),
        expected => value.as_deref() == Some(expected),
    };
    if is_match {
        return Ok(());
    }
    Err(failed!("{name} is {value:?}, not {expected:?}"))
}

fn is_problem(response: &Response, kind: &str) -> Result<()> {
    let (_, status, is_retryable) = KINDS
        .into_iter()
        .find(|(known, ..)| *known == kind)
        .ok_or_else(|| failed!("unknown problem {kind:?}"))?;
    is_status(response, status)?;
    let media_type = response.header("Content-Type").unwrap_or_default();
    if media_type.split(';').next() != Some("application/problem+json") {
        return Err(failed!(
            "Content-Type is {media_type:?}, not application/problem+json"
        ));
    }
    let body: Value = serde_json::from_slice(&response.body)
        .map_err(|error| failed!("the problem is not JSON: {error}"))?;
    let expected = format!("{PROBLEMS}{kind}");
    if body["type"] != expected {
        return Err(failed!("its type is {}, not {expected}", body["type"]));
    }
    if body["status"] != status {
        return Err(failed!(
            "its member status is {}, not {status}",
            body["status"]
        ));
    }
    for member in ["title", "detail"] {
        if body[member].as_str().is_none_or(str::is_empty) {
            return Err(failed!("its {member} is empty"));
        }
    }
    has_header(response, "Set-Cookie", "none")?;
    has_header(response, "Idempotency-Replayed", "none")?;
    let retry_after = response.header("Retry-After");
    let seconds = retry_after.as_deref().and_then(whole_seconds);
    if is_retryable != seconds.is_some() || is_retryable != retry_after.is_some() {
        return Err(failed!(
            "Retry-After is {retry_after:?}, but must be {}",
            if is_retryable {
                "whole seconds from 1"
            } else {
                "absent"
            }
        ));
    }
    Ok(())
}

fn whole_seconds(text: &str) -> Option<u64> {
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|seconds| digits && *seconds >= 1)
}

fn is_replay_of(first: &Response, replay: &Response) -> Result<()> {
    is_status(replay, first.status)?;
    is_replayed(replay, true)?;
    has_header(replay, "Set-Cookie", "none")?;
    has_header(replay, "Authorization", "none")?;
    has_header(replay, "X-Hop", "none")?;
    has_header(replay, "Proxy-Authenticate", "none")?;
    if replay.body != first.body {
        return Err(failed!(
            "its {} bytes are not the {} bytes of the first",
            replay.body.len(),
            first.body.len()
        ));
    }
    let (original, actual) = (replayable(first), replayable(replay));
    for name in original.keys().chain(actual.keys()) {
        let (original, actual) = (original.get(name), actual.get(name));
        if original != actual {
            return Err(failed!(
                "{name} was {original:?} in the first, and is {actual:?}"
            ));
        }
    }
    Ok(())
}

fn replayable(response: &Response) -> BTreeMap<String, Option<String>> {
    response
        .headers
        .iter()
        .map(|(name, _)| name.to_ascii_lowercase())
        .filter(|name| !NOT_REPLAYED.contains(&name.as_str()))
        .map(|name| (name.clone(), response.header(&name)))
        .collect()
}

/// Formats a response for an error message.
pub(super) fn shown(response: &Response) -> String {
    let headers: Vec<_> = response
        .headers
        .iter()
        .map(|(name, value)| format!("{name}: {}", String::from_utf8_lossy(value)))
        .collect();
    let mut body: String = String::from_utf8_lossy(&response.body)
        .chars()
        .take(300)
        .collect();
    if response.body.len() > 300 {
        body = format!("{body}… ({} bytes)", response.body.len());
    }
    format!("{} [{}] {body:?}", response.status, headers.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: Names = Names { id: 1, order: None };

    fn response(status: u16, headers: &[(&str, &str)], body: &str) -> Response {
        Response {
            status,
            headers: headers
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value.as_bytes().to_vec()))
                .collect(),
            body: body.as_bytes().to_vec(),
        }
    }

    #[test]
    fn replay_must_equal_original() {
        let first = response(
            201,
            &[
                ("X-Order", "1"),
                ("Set-Cookie", "s=1"),
                ("Link", "a"),
                ("Link", "b"),
            ],
            "body",
        );
        let earlier = Earlier::from([("first".to_owned(), first)]);
        let expect = Expect {
            replay: Some("first".to_owned()),
            ..Expect::default()
        };
        let (order, links) = (("x-order", "1"), ("link", "a, b"));
        let replayed = ("Idempotency-Replayed", "true");
        let valid = response(201, &[order, links, replayed, ("Date", "now")], "body");
        expect
            .check_response(&valid, &earlier, NAMES)
            .expect("it is the replay");
        let invalid = [
            response(200, &[order, links, replayed], "body"),
            response(201, &[order, links], "body"),
            response(201, &[order, links, ("Idempotency-Replayed", "1")], "body"),
            response(201, &[links, replayed], "body"),
            response(201, &[order, ("link", "a"), replayed], "body"),
            response(201, &[order, links, replayed, ("X-More", "1")], "body"),
            response(
                201,
                &[order, links, replayed, ("Set-Cookie", "s=1")],
                "body",
            ),
            response(201, &[order, links, replayed], "bodY"),
        ];
        for invalid in invalid {
            let checked = expect.check_response(&invalid, &earlier, NAMES);
            checked.expect_err(&shown(&invalid));
        }
    }

    #[test]
    fn problem_must_be_complete() {
        let kind = |kind: &str| Expect {
            problem: Some(kind.to_owned()),
            ..Expect::default()
        };
        let media_type = ("Content-Type", "application/problem+json");
        let body = |name: &str, status: u16| {
            format!(r#"{{"type":"{PROBLEMS}{name}","title":"t","status":{status},"detail":"d"}}"#)
        };
        let (in_flight, uncertain) = (body("in-flight", 409), body("uncertain", 409));
        let later = ("Retry-After", "1");
        let valid = [
            ("in-flight", response(409, &[media_type, later], &in_flight)),
            ("uncertain", response(409, &[media_type], &uncertain)),
        ];
        for (name, valid) in valid {
            let checked = kind(name).check_response(&valid, &Earlier::new(), NAMES);
            checked.expect(name);
        }
        let invalid = [
            ("in-flight", response(409, &[media_type], &in_flight)),
            (
                "in-flight",
                response(409, &[media_type, ("Retry-After", "0")], &in_flight),
            ),
            (
                "in-flight",
                response(409, &[media_type, ("Retry-After", "0.5")], &in_flight),
            ),
            ("in-flight", response(409, &[later], &in_flight)),
            ("in-flight", response(422, &[media_type, later], &in_flight)),
            ("in-flight", response(409, &[media_type, later], &uncertain)),
            (
                "in-flight",
                response(409, &[media_type, later], &body("in-flight", 400)),
            ),
            ("uncertain", response(409, &[media_type, later], &uncertain)),
            (
                "unknown",
                response(409, &[media_type], &body("unknown", 409)),
            ),
        ];
        for (name, invalid) in invalid {
            let checked = kind(name).check_response(&invalid, &Earlier::new(), NAMES);
            checked.expect_err(&shown(&invalid));
        }
    }
}
