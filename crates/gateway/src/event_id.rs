//! Finds the event ID of a webhook delivery.

use std::fmt;

use claimlock_client::internal::is_placeholder;
use http::{HeaderMap, HeaderName};
use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// Bounds the memory that an unauthenticated body can use.
const MAX_BATCH: usize = 10_000;
const WILDCARD: &str = "*";

#[derive(Clone, Debug)]
pub(super) enum EventId {
    Header(HeaderName),
    /// The tokens of a JSON Pointer (RFC 6901).
    Json(Vec<String>),
    /// Headers and pointers that identify an event together.
    All(Vec<EventId>),
}

impl EventId {
    /// A list needs its own prefix, because any separator is valid within a single pointer.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let Some(list) = text.strip_prefix("all:") else {
            return Self::parse_one(text);
        };
        let parse = |part: &str| {
            let wildcards = part.split('/').filter(|token| *token == WILDCARD).count();
            Self::parse_one(part).filter(|_| wildcards <= 1)
        };
        list.split(',')
            .map(parse)
            .collect::<Option<_>>()
            .map(Self::All)
    }

    fn parse_one(text: &str) -> Option<Self> {
        if let Some(name) = text.strip_prefix("header:") {
            return name.parse().ok().map(Self::Header);
        }
        let tokens = text.strip_prefix("json:/")?.split('/');
        let unescape =
            |it: &str| (!it.is_empty()).then(|| it.replace("~1", "/").replace("~0", "~"));
        tokens.map(unescape).collect::<Option<_>>().map(Self::Json)
    }

    /// Whether the receiver could read another ID from these headers.
    pub(super) fn is_ambiguous(&self, headers: &HeaderMap) -> bool {
        match self {
            Self::Header(name) => {
                super::headers::is_ambiguous(headers, name)
                    || headers.get_all(name).iter().count() > 1
            }
            Self::Json(_) => false,
            Self::All(parts) => parts.iter().any(|part| part.is_ambiguous(headers)),
        }
    }

    /// IDs are stored, so their format must never change.
    pub(super) fn find(&self, headers: &HeaderMap, body: &[u8]) -> Option<String> {
        match self {
            Self::Header(name) => String::from_utf8(headers.get(name)?.as_bytes().to_vec()).ok(),
            Self::Json(pointer) => scalar(select(body, pointer)?),
            Self::All(parts) => join(parts.iter().map(|part| part.find_part(headers, body)), ","),
        }
    }

    /// Unlike a single ID, a part can be a boolean, or a value from each element of an array.
    fn find_part(&self, headers: &HeaderMap, body: &[u8]) -> Option<String> {
        let Self::Json(pointer) = self else {
            return escape(&self.find(headers, body)?);
        };
        let value = |json: &[u8], pointer: &[String]| match select(json, pointer)? {
            boolean @ ("true" | "false") => Some(boolean.to_owned()),
            other => escape(&scalar(other)?),
        };
        let Some(at) = pointer.iter().position(|token| token == WILDCARD) else {
            return value(body, pointer);
        };
        let array = select(body, &pointer[..at])?;
        // `IgnoredAny` has no size, so counting allocates nothing.
        let count = serde_json::from_str::<Vec<IgnoredAny>>(array).ok()?.len();
        if !(1..=MAX_BATCH).contains(&count) {
            return None;
        }
        let items: Vec<&RawValue> = serde_json::from_str(array).ok()?;
        let rest = &pointer[at + 1..];
        join(items.iter().map(|it| value(it.get().as_bytes(), rest)), ";")
    }
}

/// Returns `None` if any value is missing, because distinct events can share the others.
fn join(values: impl Iterator<Item = Option<String>>, separator: &str) -> Option<String> {
    Some(values.collect::<Option<Vec<_>>>()?.join(separator))
}

fn escape(value: &str) -> Option<String> {
    if is_placeholder(value) {
        return None;
    }
    Some(
        value
            .replace('%', "%25")
            .replace(',', "%2C")
            .replace(';', "%3B"),
    )
}

fn select<'a>(json: &'a [u8], pointer: &[String]) -> Option<&'a str> {
    let mut json = str::from_utf8(json).ok()?.trim_start_matches('\u{feff}');
    for token in pointer {
        let mut parser = serde_json::Deserializer::from_str(json);
        json = parser.deserialize_any(Child(token)).ok()??.get();
        parser.end().ok()?;
    }
    Some(json)
}

/// A number keeps its digits, because rounding would give two events the same ID.
fn scalar(json: &str) -> Option<String> {
    match json.starts_with(|first| matches!(first, '-' | '0'..='9')) {
        true => Some(json.to_owned()),
        false => serde_json::from_str(json).ok(),
    }
}

/// Selects a member or an element without building a tree, which can be many times as large as an
/// unauthenticated body. A repeated member selects nothing, because parsers disagree about it.
struct Child<'a>(&'a str);

impl<'de> Visitor<'de> for Child<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let (mut found, mut is_repeated) = (None, false);
        while let Some((name, value)) = members.next_entry::<String, _>()? {
            is_repeated |= name == self.0 && found.replace(value).is_some();
        }
        Ok(found.filter(|_| !is_repeated))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let (mut found, mut index, wanted) = (None, 0_usize, self.0.parse());
        while let Some(element) = elements.next_element()? {
            found = found.or((wanted == Ok(index)).then_some(element));
            index += 1;
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_ids() {
        let id = EventId::parse("all:json:/a,json:/b/*").unwrap();
        for (a, b, expected) in [
            ("1", r#"[false,"false",0]"#, Some("1,false;false;0")),
            (r#""x,y""#, r#"["%2C;"]"#, Some("x%2Cy,%252C%3B")),
            (r#""""#, "[1]", None),
            ("1", "[1,null]", None),
            ("1", "[]", None),
            ("1", "{}", None),
            ("1", &format!("{:?}", [1; MAX_BATCH + 1]), None),
        ] {
            let body = format!(r#"{{"a":{a},"b":{b}}}"#);
            let found = id.find(&HeaderMap::new(), body.as_bytes());
            assert_eq!(found.as_deref(), expected, "{body}");
        }
        for text in ["all:", "all:json:/a,/b", "all:json:/*/*", "all:all:json:/a"] {
            assert!(EventId::parse(text).is_none(), "{text}");
        }
    }

    #[test]
    fn json_pointers() {
        for (pointer, body, expected) in [
            (
                "/id",
                r#"{"data":{"id":"ch"}, "id" : "e\u0031"}"#,
                Some("e1"),
            ),
            ("/id", "\u{feff}{\"id\":\"é\"}\r\n", Some("é")),
            ("/id", r#"{"a":"\ud83d","b":1e999,"id":-7}"#, Some("-7")),
            (
                "/id",
                r#"{"id":18446744073709551617}"#,
                Some("18446744073709551617"),
            ),
            ("/a~1b/1/~01", r#"{"a/b":[0,{"~1":"e"},2]}"#, Some("e")),
            ("/id", r#"{"id":"a","id":"b"}"#, None),
            ("/id", r#"{"id":"a"} {"id":"b"}"#, None),
            ("/id", r#"{"id":null}"#, None),
            ("/id", r#"{"id":true}"#, None),
            ("/id", r#"{"id":{}}"#, None),
            ("/id", "id=a", None),
            ("/a,json:/*", r#"{"a,json:":{"*":"e,1"}}"#, Some("e,1")),
        ] {
            let id = EventId::parse(&format!("json:{pointer}")).unwrap();
            let found = id.find(&HeaderMap::new(), body.as_bytes());
            assert_eq!(found.as_deref(), expected, "{body}");
        }
    }
}
