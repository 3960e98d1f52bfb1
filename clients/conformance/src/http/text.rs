//! Expands the `${…}` placeholders of a case.

use super::failed;
use crate::failed::Result;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::fmt::Write as _;

#[derive(Clone, Copy, Debug)]
pub(super) struct Names {
    /// Makes keys, gates and flags unique to the case.
    pub(super) id: u64,
    /// The `X-Order` of the current or the last response.
    pub(super) order: Option<u64>,
}

impl Names {
    /// Expands the innermost placeholder first.
    pub(super) fn fill(self, text: &str) -> Result<String> {
        let mut text = text.to_owned();
        while let Some(start) = text.rfind("${") {
            let length = text[start..].find('}');
            let end = start + length.ok_or_else(|| failed!("no }} in {text:?}"))?;
            let value = self.value(&text[start + 2..end])?;
            text.replace_range(start..=end, &value);
        }
        Ok(text)
    }

    fn value(self, name: &str) -> Result<String> {
        match name.split_once(':').unwrap_or((name, "")) {
            ("id", "") => Ok(self.id.to_string()),
            ("order", "") => self
                .order
                .map(|order| order.to_string())
                .ok_or_else(|| failed!("no response had an X-Order")),
            ("long", length) => {
                let length = length
                    .parse()
                    .map_err(|_| failed!("invalid length: {length:?}"))?;
                Ok(format!("{:x<length$}", self.id))
            }
            ("sha256", text) => Ok(hex(&Sha256::digest(text))),
            _ => Err(failed!("unknown placeholder ${{{name}}}")),
        }
    }

    /// Appends the case's ID, unless the name has placeholders.
    pub(super) fn own(self, name: &str) -> Result<String> {
        if name.contains("${") {
            self.fill(name)
        } else {
            Ok(format!("{name}-{}", self.id))
        }
    }

    /// Expands the strings in JSON. A string that is only `${order}` becomes a number.
    pub(super) fn fill_json(self, value: &Value) -> Result<Value> {
        Ok(match value {
            Value::String(text) if text == "${order}" => {
                let order = self.fill(text)?;
                order
                    .parse::<u64>()
                    .map_or(Value::String(order), Value::from)
            }
            Value::String(text) => Value::String(self.fill(text)?),
            Value::Array(items) => {
                let items = items.iter().map(|item| self.fill_json(item));
                Value::Array(items.collect::<Result<_>>()?)
            }
            Value::Object(members) => {
                let members = members
                    .iter()
                    .map(|(name, value)| Ok((name.clone(), self.fill_json(value)?)));
                Value::Object(members.collect::<Result<_>>()?)
            }
            other => other.clone(),
        })
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a string cannot fail");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: Names = Names {
        id: 7,
        order: Some(3),
    };

    #[test]
    fn nested_placeholders() {
        let digest = hex(&Sha256::digest("a7xxx"));
        let cases = [
            ("k-${id}/${order}", "k-7/3"),
            ("${long:4}", "7xxx"),
            ("${sha256:a${long:4}}", digest.as_str()),
            ("no names}", "no names}"),
        ];
        for (text, filled) in cases {
            assert_eq!(NAMES.fill(text), Ok(filled.to_owned()));
        }
        for text in ["${id", "${nobody}", "${long:x}"] {
            NAMES.fill(text).expect_err(text);
        }
    }

    #[test]
    fn order_becomes_a_number() {
        let json = serde_json::json!({"order": "${order}", "text": ["order ${order}"]});
        let filled = serde_json::json!({"order": 3, "text": ["order 3"]});
        assert_eq!(NAMES.fill_json(&json), Ok(filled));
    }
}
