//! Converts a JSON request to protobuf.
//!
//! prost-reflect parses each value, but this module walks the objects and arrays. Given a whole
//! request, the library would accept duplicate fields, build arrays of any length, and report
//! errors with the value instead of the field. Its base64 is too lenient as well.

use crate::domain::failure::{Failure, InvalidValue};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::Deserializer as _;
use serde::de::value::MapDeserializer;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// Appends the encoded message to `out`. Recursion follows the schema, not the input.
pub(in crate::rpc) fn to_protobuf(
    message: &MessageDescriptor,
    json: &[u8],
    max_items: usize,
    out: &mut Vec<u8>,
) -> Result<(), Failure> {
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    object(message, json, "", max_items, out)
}

fn object(
    message: &MessageDescriptor,
    json: &[u8],
    path: &str,
    max_items: usize,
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
    let mut seen: Vec<(FieldDescriptor, bool)> = Vec::new();
    // With one member more than there are fields, one is unknown or a duplicate.
    for (name, value) in children(json, subject, message.fields().len() + 1)? {
        let field = message.get_field_by_json_name(&name);
        let Some(field) = field.or_else(|| message.get_field_by_name(&name)) else {
            // The subject is logged, so it must not be the caller's text.
            let known = list(message.fields().map(|field| field.json_name().to_owned()));
            let why = format!("has an unknown field \"{name:.64}\"; known fields: [{known}]");
            return Err(invalid(subject, &why));
        };
        let path = [path, if path.is_empty() { "" } else { "." }, &name].concat();
        let is_set = value.get() != "null";
        let oneof = field.containing_oneof().filter(|_| is_set);
        for (other, was_set) in &seen {
            if *other == field {
                return Err(invalid(&path, "is a duplicate field"));
            }
            if *was_set && oneof.is_some() && other.containing_oneof() == oneof {
                let why = format!("cannot be combined with {}", other.json_name());
                return Err(invalid(&path, &why));
            }
        }
        if is_set {
            member(&field, value, &path, max_items, out)?;
        }
        seen.push((field, is_set));
    }
    Ok(())
}

fn member(
    field: &FieldDescriptor,
    value: &RawValue,
    path: &str,
    max_items: usize,
    out: &mut Vec<u8>,
) -> Result<(), Failure> {
    let message = match field.kind() {
        Kind::Message(m) if !field.is_map() && m.package_name() != "google.protobuf" => m,
        Kind::Bytes if !field.is_list() => {
            let bytes = base64(value).ok_or_else(|| invalid(path, "must be a base64 string"))?;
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
            max_items,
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
    let items = children(value.get().as_bytes(), path, max_items + 1)?;
    if items.len() > max_items {
        let why = InvalidValue::too_large(format!("{path} has more than {max_items} items"));
        return Err(Failure::field(path.to_owned(), why));
    }
    let mut items = items.iter().enumerate();
    items.try_for_each(|(index, (_, item))| nest(item, &format!("{path}[{index}]")))
}

/// Rejects trailing bits, without which the unencoded `amount-100` and `amount-109` would be equal.
fn base64(value: &RawValue) -> Option<Vec<u8>> {
    const CONFIG: GeneralPurposeConfig =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    static ENGINES: [GeneralPurpose; 2] = [
        GeneralPurpose::new(&alphabet::STANDARD, CONFIG),
        GeneralPurpose::new(&alphabet::URL_SAFE, CONFIG),
    ];
    let decode = |text: &str| ENGINES.iter().find_map(|engine| engine.decode(text).ok());
    // Only a string with escapes needs a copy.
    let text = value.get().strip_prefix('"')?.strip_suffix('"')?;
    match text.contains('\\') {
        true => decode(&serde_json::from_str::<String>(value.get()).ok()?),
        false => decode(text),
    }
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
