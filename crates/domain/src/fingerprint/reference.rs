//! The tree-based canonicalizer of version 0.1.0, which tests compare with the streaming one.

use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use std::fmt;

const MAX_SAFE_INTEGER: u64 = (1 << 53) - 1;

/// The canonical form (RFC 8785). Returns `None` unless the input is I-JSON, for which all
/// implementations agree.
pub(crate) fn canonical(bytes: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(bytes).ok()?;
    if has_inexact_integer(text) {
        return None;
    }
    let IJson(value) = serde_json::from_str(text).ok()?;
    serde_json_canonicalizer::to_vec(&value).ok()
}

/// Whether the text has an integer literal that a double may not represent exactly. The parser
/// cannot detect this because it may convert the literal to a float.
fn has_inexact_integer(text: &str) -> bool {
    let mut rest = text.bytes().peekable();
    while let Some(byte) = rest.next() {
        match byte {
            b'"' => skip_string(&mut rest),
            b'0'..=b'9' => {
                let mut integer = u64::from(byte - b'0');
                let mut is_integer = true;
                while let Some(next) =
                    rest.next_if(|b| matches!(b, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-'))
                {
                    match next {
                        b'0'..=b'9' => {
                            let digit = u64::from(next - b'0');
                            integer = integer.saturating_mul(10).saturating_add(digit);
                        }
                        _ => is_integer = false,
                    }
                }
                if is_integer && integer > MAX_SAFE_INTEGER {
                    return true;
                }
            }
            _ => {}
        }
    }
    false
}

fn skip_string(rest: &mut impl Iterator<Item = u8>) {
    while let Some(byte) = rest.next() {
        match byte {
            b'\\' => drop(rest.next()),
            b'"' => return,
            _ => {}
        }
    }
}

/// A JSON value without duplicate names.
struct IJson(serde_json::Value);

impl<'de> serde::Deserialize<'de> for IJson {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(IJsonVisitor).map(Self)
    }
}

struct IJsonVisitor;

impl<'de> Visitor<'de> for IJsonVisitor {
    type Value = serde_json::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("I-JSON")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<Self::Value, E> {
        serde_json::Number::from_f64(value)
            .map(Into::into)
            .ok_or_else(|| E::custom("number out of range"))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(serde_json::Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut values = Vec::new();
        while let Some(IJson(value)) = items.next_element()? {
            values.push(value);
        }
        Ok(values.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut object = serde_json::Map::new();
        while let Some((name, IJson(value))) = members.next_entry::<String, IJson>()? {
            if object.insert(name, value).is_some() {
                return Err(A::Error::custom("duplicate object key"));
            }
        }
        Ok(object.into())
    }
}
