//! The evidence in a response. Only its status is ever printed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::time::{Duration, UNIX_EPOCH};

use flate2::read::{GzDecoder, ZlibDecoder};
use http::StatusCode;
use http::response::Parts;
use serde_json::value::RawValue;

use super::report::{Finding, inconclusive};

pub(super) const MAX_RESPONSE: usize = 16 << 20;
/// Outer middleware may set any other header anew on a replay.
const STABLE_HEADERS: [&str; 4] = ["Location", "Content-Location", "Content-Encoding", "ETag"];
/// The parts of a response that can identify its execution.
pub(super) const ID_PARTS: [&str; 2] = ["body", "Location"];
const TRACE_IDS: [&str; 3] = ["requestid", "traceid", "correlationid"];
const REPLAY_MARKERS: [&str; 2] = ["idempotency-replayed", "idempotent-replayed"];

pub(super) struct Response {
    pub(super) status: StatusCode,
    /// What a replay must repeat, by name.
    parts: BTreeMap<&'static str, String>,
    /// The headers and the decoded body. JSON has an entry for each value, such as `body/id`.
    values: BTreeMap<String, String>,
    pub(super) is_marked: bool,
    pub(super) retry_after: Option<Duration>,
    /// The last segment of an RFC 9457 problem type, or empty.
    pub(super) problem: String,
    pub(super) latency: Duration,
}

impl Response {
    pub(super) fn new(head: Parts, body: &[u8], key: &str, latency: Duration) -> Self {
        // An echo of the key must not pass for the ID of an execution.
        let text = |bytes: &[u8]| bytes.escape_ascii().to_string().replace(key, "\0");
        let header = |name| text(head.headers.get(name).map_or(&[], |it| it.as_bytes()));
        let mut parts = BTreeMap::from(STABLE_HEADERS.map(|name| (name, header(name))));
        let content_type = header("content-type").to_lowercase().replace(' ', "");
        parts.insert("Content-Type", content_type);
        let mut values =
            BTreeMap::from_iter(parts.iter().map(|(&name, it)| (name.into(), it.clone())));
        values.insert("success".into(), head.status.is_success().to_string());
        parts.extend([("status", head.status.to_string()), ("body", text(body))]);
        let decoded = decompress(&header("content-encoding"), body);
        let body = decoded.as_deref().unwrap_or(body);
        // Parsing also limits the depth of `flatten`.
        let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let mut add =
            |name: &str, value: &[u8]| drop(values.insert(text(name.as_bytes()), text(value)));
        match str::from_utf8(body) {
            Ok(body) if !json.is_null() => flatten("body", body.trim(), &mut add),
            _ => add("body", body.trim_ascii()),
        }
        let problem = json["type"].as_str().and_then(|uri| uri.rsplit_once('/'));
        let is_true = |name| header(name).eq_ignore_ascii_case("true");
        // An HTTP date counts as too long to wait for.
        let delay = header("retry-after").parse().unwrap_or(u64::MAX);
        let has_delay = head.headers.contains_key("retry-after");
        Self {
            status: head.status,
            parts,
            values,
            is_marked: REPLAY_MARKERS.into_iter().any(is_true),
            retry_after: has_delay.then_some(Duration::from_secs(delay)),
            problem: problem.unwrap_or_default().1.to_owned(),
            latency,
        }
    }

    /// Describes what keeps this from being an exact replay.
    pub(super) fn difference(&self, original: &Self) -> Option<String> {
        let is_same_body = !self
            .changes(original)
            .iter()
            .any(|it| it.starts_with("body"));
        let differs = |name: &&str| self.parts[name] != original.parts[name];
        let describe = |name| match name {
            "body" if is_same_body => "body formatting (member order, spacing or encoding)".into(),
            "status" => format!("status (first {})", original.status),
            _ => name.to_owned(),
        };
        let names = Vec::from_iter(self.parts.keys().copied().filter(differs).map(describe));
        (!names.is_empty()).then(|| {
            format!(
                "a retry got {} with a different {}",
                self.status,
                names.join(", ")
            )
        })
    }

    /// The names of the values that differ.
    pub(super) fn changes(&self, other: &Self) -> BTreeSet<String> {
        let names = self.values.keys().chain(other.values.keys());
        let differs = |name: &&String| self.values.get(*name) != other.values.get(*name);
        names.filter(differs).cloned().collect()
    }

    /// Whether a changed value suggests another execution, unlike a timestamp, a flag or an omission.
    pub(super) fn is_new_id(&self, other: &Self, name: &str) -> bool {
        let id = self.values.get("body/id");
        let is_same_id = id.is_some() && id == other.values.get("body/id");
        let member = leaf(name).to_lowercase().replace(['_', '-'], "");
        let is_trace_id = is_same_id && TRACE_IDS.contains(&&*member);
        let may_be_id =
            |it: &Self| !matches!(it.value(name), "" | "true" | "false") && !it.is_timestamp(name);
        !is_trace_id && is_id_part(name) && may_be_id(self) && may_be_id(other)
    }

    fn value(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    /// Recognizes ISO 8601, and Unix time within an hour of now, which excludes Snowflake IDs.
    pub(super) fn is_timestamp(&self, name: &str) -> bool {
        let shape = self
            .value(name)
            .replace(|it: char| it.is_ascii_digit(), "0");
        let number: f64 = self.value(name).parse().unwrap_or_default();
        #[expect(clippy::disallowed_methods, reason = "responses use wall-clock time")]
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
        let is_now = |per_second: f64| (number / per_second - now).abs() < 3600.0;
        shape.replace(' ', "T").starts_with("0000-00-00T")
            || !name.to_lowercase().ends_with("id") && [1.0, 1e3, 1e6, 1e9].into_iter().any(is_now)
    }

    /// The names of the values in the body and `Location` that are not empty.
    pub(super) fn fields(&self) -> BTreeSet<String> {
        let names = self.values.keys().filter(|name| is_id_part(name));
        let is_set = |name: &&String| !matches!(self.value(name), "" | "null" | "{}" | "[]");
        names.filter(is_set).cloned().collect()
    }

    /// Whether this has one of the named values of `other`, at any depth.
    pub(super) fn repeats(&self, other: &Self, names: &BTreeSet<String>) -> bool {
        let wanted = BTreeSet::from_iter(names.iter().map(|it| (leaf(it), other.value(it))));
        let mut values = self.values.iter();
        values.any(|(name, value)| wanted.contains(&(leaf(name), value)))
    }

    pub(super) fn id_words(&self, ignored: &BTreeSet<String>) -> BTreeSet<&str> {
        let values = self.values.iter();
        let body = values.filter(|(name, _)| name.starts_with("body") && !ignored.contains(*name));
        let texts = body.flat_map(|(name, value)| [name, value]);
        texts.flat_map(|text| id_words(text)).collect()
    }

    pub(super) fn is_conflict(&self) -> bool {
        matches!(self.status.as_u16(), 409 | 423 | 425)
    }

    pub(super) fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500..)
            || self.is_conflict() && self.retry_after.is_some()
    }

    /// The finding for a status that proves nothing.
    pub(super) fn unexpected(&self, request: &str) -> Finding {
        let advice = match self.status.as_u16() {
            300..=399 => "redirects are not followed; check the URL and the credentials",
            401 | 403 => "give reusable credentials that may call this endpoint",
            429 => "raise the rate limit for this user, or run again later",
            _ if self.is_transient() => "check the application's log for errors and stuck requests",
            _ => "give a URL, method and body that succeed with every new key, for both users",
        };
        inconclusive(format!("{request} got {}", self.status), advice)
    }
}

pub(super) fn is_id_part(name: &str) -> bool {
    ID_PARTS.iter().any(|part| name.starts_with(part))
}

fn leaf(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

fn id_words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|it: char| !it.is_alphanumeric() && it != '_');
    words.filter(|word| word.len() >= 8 && word.contains(|it: char| it.is_ascii_digit()))
}

fn decompress(encoding: &str, body: &[u8]) -> Option<Vec<u8>> {
    let (mut decoded, limit) = (Vec::new(), MAX_RESPONSE as u64);
    let result = match encoding {
        "gzip" => GzDecoder::new(body).take(limit).read_to_end(&mut decoded),
        "deflate" => ZlibDecoder::new(body).take(limit).read_to_end(&mut decoded),
        _ => return None,
    };
    result.ok().map(|_| decoded)
}

/// Visits each JSON value. `serde_json::Value` would round long numeric IDs.
fn flatten(path: &str, json: &str, add: &mut impl FnMut(&str, &[u8])) {
    let mut members: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    let items: Vec<&RawValue> = serde_json::from_str(json).unwrap_or_default();
    members.extend((0..).map(|index| index.to_string()).zip(items));
    if members.is_empty() {
        let value = match json.parse::<f64>() {
            Ok(number) if json.len() <= f64::DIGITS as usize => number.to_string(),
            _ => serde_json::from_str(json).unwrap_or_else(|_| json.split_whitespace().collect()),
        };
        add(path, value.as_bytes());
    }
    for (name, value) in members {
        flatten(&format!("{path}/{name}"), value.get(), add);
    }
}
