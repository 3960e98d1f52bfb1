//! Converts a JSON request to protobuf.
//!
//! prost-reflect parses each value, but this module walks the objects and arrays. Given a whole
//! request, the library would accept duplicate fields, build arrays of any length, and report
//! errors with the value instead of the field. Its base64 is too lenient as well.

use claimlock_common::json_bytes;
use claimlock_common::json_bytes::PlainField;
use claimlock_domain::failure::{Failure, InvalidValue};
use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::Deserializer as _;
use serde::de::value::MapDeserializer;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// Appends the encoded message to `out`. Recursion follows the schema, not the input.
/// `max_header_bytes` limits the number of headers, whose names are never empty.
pub(in crate::rpc) fn to_protobuf(
    message: &MessageDescriptor,
    json: &[u8],
    max_header_bytes: usize,
    out: &mut Vec<u8>,
) -> Result<(), Failure> {
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    object(message, json, "", max_header_bytes, out)
}

fn object(
    message: &MessageDescriptor,
    json: &[u8],
    path: &str,
    max_header_bytes: usize,
    out: &mut Vec<u8>,
) -> Result<(), Failure> {
    let subject = if path.is_empty() {
        message.name()
    } else {
        path
    };
    if !json.trim_ascii_start().starts_with(b"{") {
        return Err(invalid(subject, "must be a JSON object in UTF-8"));
    }
    let mut seen: Vec<(FieldDescriptor, Option<&str>, bool)> = Vec::new();
    let plain_names = || PlainField::all_in(message.name()).map(|plain| plain.json_name.to_owned());
    // With one member more than there are fields, one is unknown or a duplicate.
    let members = children(
        json,
        subject,
        message.fields().len() + plain_names().count() + 1,
    )?;
    for (name, value) in &members {
        let plain = PlainField::find(message.name(), name);
        let field = message.get_field_by_json_name(plain.map_or(name, |plain| plain.target));
        let Some(field) = field.or_else(|| message.get_field_by_name(name)) else {
            // The subject is logged, so it must not be the caller's text.
            let known = message.fields().map(|field| field.json_name().to_owned());
            let known = list(known.chain(plain_names()));
            let why = format!("has an unknown field \"{name:.64}\"; known fields: [{known}]");
            return Err(invalid(subject, &why));
        };
        let path = [path, if path.is_empty() { "" } else { "." }, name].concat();
        let bytes = match plain {
            Some(plain) => plain.decode(value).map_err(|why| invalid(&path, why))?,
            None if field.full_name() == "claimlock.v1.Header.value" => {
                unencoded_value(&members, value)
            }
            None => None,
        };
        let is_set = bytes.is_some() || value.get() != "null";
        let (form, oneof) = (plain.map(|plain| plain.json_name), field.containing_oneof());
        for (other, other_form, was_set) in &seen {
            if *other == field && *other_form == form {
                return Err(invalid(&path, "is a duplicate field"));
            }
            let is_exclusive =
                *other == field || oneof.is_some() && other.containing_oneof() == oneof;
            if is_set && *was_set && is_exclusive {
                let other = other_form.unwrap_or(other.json_name());
                return Err(invalid(&path, &format!("cannot be combined with {other}")));
            }
        }
        match bytes {
            Some(bytes) => prost::encoding::bytes::encode(field.number(), &bytes, out),
            None if is_set => member(&field, value, &path, max_header_bytes, out)?,
            None => {}
        }
        seen.push((field, form, is_set));
    }
    Ok(())
}

fn unencoded_value(header: &Children<'_>, value: &RawValue) -> Option<Vec<u8>> {
    let (_, name) = header.iter().find(|(member, _)| member == "name")?;
    json_bytes::unencoded_content_type(name, value)
}

fn member(
    field: &FieldDescriptor,
    value: &RawValue,
    path: &str,
    max_header_bytes: usize,
    out: &mut Vec<u8>,
) -> Result<(), Failure> {
    let message = match field.kind() {
        Kind::Message(m) if !field.is_map() && m.package_name() != "google.protobuf" => m,
        Kind::Bytes if !field.is_list() => {
            let bytes = json_bytes::base64(value).ok_or_else(|| not_base64(field, path))?;
            prost::encoding::bytes::encode(field.number(), &bytes, out);
            return Ok(());
        }
        kind => {
            // Concatenated encodings are merged, so each field can be a message of its own.
            let alone = MapDeserializer::new([(field.json_name(), value)].into_iter());
            let alone = DynamicMessage::deserialize(field.parent_message().clone(), alone);
            let alone = alone.map_err(|_| invalid(path, &requirement(&kind)))?;
            alone.encode(out).expect("a Vec grows");
            return Ok(());
        }
    };
    let mut nest = |value: &RawValue, path: &str| {
        let mut nested = Vec::new();
        object(
            &message,
            value.get().as_bytes(),
            path,
            max_header_bytes,
            &mut nested,
        )?;
        prost::encoding::bytes::encode(field.number(), &nested, out);
        Ok(())
    };
    if !field.is_list() {
        return nest(value, path);
    }
    if !value.get().starts_with('[') {
        return Err(invalid(path, "must be an array"));
    }
    // The only array is a response's headers.
    let max_items = max_header_bytes;
    let items = children(value.get().as_bytes(), path, max_items + 1)?;
    if items.len() > max_items {
        let why = InvalidValue::too_large(format!("{path} has more than {max_items} items"));
        return Err(Failure::field(path.to_owned(), why));
    }
    for (index, (_, item)) in items.into_iter().enumerate() {
        nest(item, &format!("{path}[{index}]"))?;
    }
    Ok(())
}

fn not_base64(field: &FieldDescriptor, path: &str) -> Failure {
    let alternatives: String = PlainField::all_in(field.parent_message().name())
        .filter(|plain| plain.target == field.json_name())
        .map(|plain| format!(", or use {}", plain.json_name))
        .collect();
    invalid(path, &format!("must be a base64 string{alternatives}"))
}

fn requirement(kind: &Kind) -> String {
    let expected = match kind {
        Kind::String => "a string of valid Unicode",
        Kind::Bool => "true or false",
        Kind::Enum(e) => &format!("one of {}", list(e.values().map(|v| v.name().to_owned()))),
        Kind::Message(m) if m.name() == "Duration" => r#"in seconds, such as "30s" or "0.5s""#,
        other => &format!("a valid {other:?}"),
    };
    format!("must be {expected}")
}

fn list(names: impl Iterator<Item = String>) -> String {
    Vec::from_iter(names).join(", ")
}

fn invalid(path: &str, why: &str) -> Failure {
    let refused = InvalidValue::invalid(format!("{path} {why}"));
    Failure::field(path.to_owned(), refused)
}

/// The members of an object, or the unnamed items of an array.
type Children<'a> = Vec<(String, &'a RawValue)>;

/// Checks the syntax, and returns the first `max` children.
fn children<'a>(json: &'a [u8], subject: &str, max: usize) -> Result<Children<'a>, Failure> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    let children = parser.deserialize_any(First(max));
    let children = children.and_then(|children| parser.end().map(|()| children));
    children.map_err(|error| invalid(subject, &format!("is not valid JSON: {error}")))
}

struct First(usize);

impl<'a> Visitor<'a> for First {
    type Value = Children<'a>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let members = std::iter::from_fn(|| map.next_entry().transpose());
        let first = members.take(self.0).collect::<Result<_, _>>()?;
        IgnoredAny.visit_map(map).map(|_| first)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let items = std::iter::from_fn(|| seq.next_element().transpose());
        let items = items.map(|item| item.map(|item| (String::new(), item)));
        let first = items.take(self.0).collect::<Result<_, _>>()?;
        IgnoredAny.visit_seq(seq).map(|_| first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::descriptors::POOL;
    use claimlock_client::proto::StoredResponse;

    fn transcode(json: &str) -> Option<StoredResponse> {
        let message = POOL.get_message_by_name("claimlock.v1.StoredResponse");
        let mut out = Vec::new();
        to_protobuf(&message?, json.as_bytes(), 100, &mut out).ok()?;
        StoredResponse::decode(&out[..]).ok()
    }

    #[test]
    fn api_and_cli_read_the_same_forms() {
        let header = |name, value| format!(r#""headers":[{{{value},"name":"{name}"}}]"#);
        #[rustfmt::skip]
        let cases: [(&str, Option<&[u8]>); _] = [
            (r#""body":"e3\r\n0=\n","bodyText":null"#, Some(b"{}")),
            (r#""body_text":"e30=\n""#, Some(b"e30=\n")),
            (r#""bodyJson": {"b":1.10, "a":1e999} "#, Some(br#"{"b":1.10, "a":1e999}"#)),
            (r#""bodyJson":null"#, Some(b"null")),
            (r#""bodyJson":1,"bodyText":"1""#, None),
            (r#""body":"two words""#, None),
            (&header("location", r#""valueText":"/a/b""#), Some(b"/a/b")),
            (&header("accept", r#""value":"text/xml""#), Some(b"\xb5\xec\x6d\xff\x19\xa5")),
            (&header("Content-Type", r#""value":"application\/json""#), Some(b"application/json")),
            (&header("content-type", r#""value":"text/html; a=b""#), Some(b"text/html; a=b")),
            (&header("content-type", r#""value":"YS9iO2M9YWI/YWJj""#), Some(b"a/b;c=ab?abc")),
            (&header("content-type", r#""value":"//4=""#), Some(b"\xff\xfe")),
        ];
        for (members, expected) in cases {
            let json = RawValue::from_string(format!("{{{members}}}")).unwrap();
            let response = transcode(json.get());
            assert_eq!(json_bytes::stored_response(&json).ok(), response, "{json}");
            let bytes = response.map(|mut it| it.headers.pop().map_or(it.body, |h| h.value));
            assert_eq!(bytes.as_deref(), expected, "{json}");
        }
    }
}
