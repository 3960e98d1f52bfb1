//! Templates for requests, and patterns for responses.

use crate::failed::{Context as _, Failed, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The values saved from responses, by name.
pub type Variables = BTreeMap<String, Value>;

/// The name and operand of an object whose only field starts with `$`.
fn operation(value: &Value) -> Option<(&str, &Value)> {
    let mut fields = value.as_object()?.iter();
    match (fields.next(), fields.next()) {
        (Some((name, operand)), None) => Some((name.strip_prefix('$')?, operand)),
        _ => None,
    }
}

/// Substitutes the variables, `$bytes`, `$repeat` and `$resources`.
pub fn fill(value: &Value, variables: &Variables) -> Result<Value> {
    match (operation(value), value) {
        (Some(("bytes", operand)), _) => {
            let text = fill(operand, variables)?;
            let text = text.as_str().ok_or_else(|| invalid("$bytes", &text))?;
            Ok(json!(BASE64.encode(text)))
        }
        (Some(("repeat", operand)), _) => {
            let repeated = operand
                .as_array()
                .and_then(|operand| match operand.as_slice() {
                    [Value::String(text), Value::Number(times)] => {
                        Some(text.repeat(usize::try_from(times.as_u64()?).ok()?))
                    }
                    _ => None,
                });
            let repeated = repeated.ok_or_else(|| invalid("$repeat", operand))?;
            Ok(json!(repeated))
        }
        (Some(("resources", operand)), _) => {
            let count = operand
                .as_u64()
                .ok_or_else(|| invalid("$resources", operand))?;
            Ok((1..=count)
                .map(|number| json!({"resource": format!("r{number}")}))
                .collect())
        }
        (_, Value::String(text)) => fill_text(text, variables),
        (_, Value::Array(items)) => {
            let items: Result<_> = items.iter().map(|item| fill(item, variables)).collect();
            Ok(Value::Array(items?))
        }
        (_, Value::Object(fields)) => {
            let fields = fields.iter().map(|(name, operand)| {
                let operand = fill(operand, variables)?;
                Ok((name.clone(), operand))
            });
            Ok(Value::Object(fields.collect::<Result<Map<_, _>>>()?))
        }
        _ => Ok(value.clone()),
    }
}

/// A string that is only `${x}` becomes the value, of any type.
fn fill_text(text: &str, variables: &Variables) -> Result<Value> {
    let variable = |name: &str| {
        let value = variables.get(name);
        value.ok_or_else(|| Failed::new(format!("unknown variable {name}")))
    };
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        let named = after.split_once('}');
        let (name, after) = named.ok_or_else(|| Failed::new(format!("{text:?} has no }}")))?;
        let value = variable(name)?;
        if before.is_empty() && after.is_empty() && filled.is_empty() {
            return Ok(value.clone());
        }
        filled.push_str(before);
        match value {
            Value::String(value) => filled.push_str(value),
            value => filled.push_str(&value.to_string()),
        }
        rest = after;
    }
    filled.push_str(rest);
    Ok(json!(filled))
}

fn invalid(operation: &str, operand: &Value) -> Failed {
    Failed::new(format!("invalid operand for {operation}: {operand}"))
}

/// Matches a value against a pattern, and applies `$save`. Objects may have extra fields.
pub fn match_value(
    pattern: &Value,
    value: Option<&Value>,
    kind: Kind,
    variables: &mut Variables,
) -> Result<()> {
    if let Some((operation, operand)) = operation(pattern) {
        return match_operation(operation, operand, value, kind, variables);
    }
    match (pattern, value) {
        (Value::Object(fields), Some(Value::Object(_))) => {
            for (name, pattern) in fields {
                let value = value.and_then(|value| value.get(name));
                let matched = match_value(pattern, value, kind, variables);
                matched.map_err(|failed| failed.prefix(name))?;
            }
            Ok(())
        }
        (Value::Array(patterns), Some(Value::Array(items))) if patterns.len() == items.len() => {
            for (number, (pattern, item)) in patterns.iter().zip(items).enumerate() {
                let matched = match_value(pattern, Some(item), kind, variables);
                matched.map_err(|failed| failed.prefix(number))?;
            }
            Ok(())
        }
        (Value::Null, None) => Ok(()),
        (pattern, None) if kind == Kind::Message && is_default(pattern) => Ok(()),
        (pattern, value) => {
            let pattern = fill(pattern, variables)?;
            ensure(value == Some(&pattern), &pattern.to_string(), value)
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A message of the driver protocol, whose fields must be present.
    Driver,
    /// A protobuf message, which may omit fields with default values.
    Message,
}

fn is_default(pattern: &Value) -> bool {
    match pattern {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty() || text == "0",
        Value::Array(items) => items.is_empty(),
        Value::Object(_) => false,
    }
}

fn ensure(is_match: bool, expected: &str, value: Option<&Value>) -> Result<()> {
    if is_match {
        return Ok(());
    }
    Err(match value {
        Some(value) => Failed::new(format!("expected {expected}, got {value}")),
        None => Failed::new(format!("expected {expected}, got nothing")),
    })
}

fn match_operation(
    operation: &str,
    operand: &Value,
    value: Option<&Value>,
    kind: Kind,
    variables: &mut Variables,
) -> Result<()> {
    let title = format!("{operation} {operand}");
    match operation {
        "present" => ensure(
            value.is_some_and(|value| !value.is_null()),
            "a value",
            value,
        ),
        "absent" => ensure(value.is_none_or(Value::is_null), "nothing", value),
        "save" => {
            let name = operand.as_str().ok_or_else(|| invalid("$save", operand))?;
            let value = value.ok_or_else(|| Failed::new("expected a value, got nothing"))?;
            variables.insert(name.to_owned(), value.clone());
            Ok(())
        }
        "same" => {
            let name = operand.as_str().ok_or_else(|| invalid("$same", operand))?;
            let value = value.ok_or_else(|| Failed::new("expected a value, got nothing"))?;
            let first = variables.entry(name.to_owned());
            let first = first.or_insert_with(|| value.clone());
            ensure(first == value, &first.to_string(), Some(value))
        }
        "bytes" | "repeat" => {
            let filled = fill(&json!({ (format!("${operation}")): operand }), variables)?;
            ensure(
                value == Some(&filled),
                &format!("{title} ({filled})"),
                value,
            )
        }
        "contains" => {
            let part = fill(operand, variables)?;
            let is_match = match value {
                Some(Value::String(text)) => part.as_str().is_some_and(|part| text.contains(part)),
                Some(Value::Array(items)) => items.iter().any(|item| {
                    match_value(&part, Some(item), kind, &mut variables.clone()).is_ok()
                }),
                _ => false,
            };
            ensure(is_match, &title, value)
        }
        "length" => {
            let length = match value {
                Some(Value::String(text)) => Some(text.chars().count()),
                Some(Value::Array(items)) => Some(items.len()),
                _ => None,
            };
            ensure(
                length.map(|length| json!(length)).as_ref() == Some(operand),
                &title,
                value,
            )
        }
        "atLeast" | "atMost" | "above" => {
            let bound =
                number(&fill(operand, variables)?).ok_or_else(|| invalid(operation, operand))?;
            let order = value
                .and_then(number)
                .and_then(|value| value.partial_cmp(&bound));
            let is_match = match operation {
                "atLeast" => order.is_some_and(Ordering::is_ge),
                "atMost" => order.is_some_and(Ordering::is_le),
                _ => order == Some(Ordering::Greater),
            };
            ensure(is_match, &title, value)
        }
        "not" => {
            let matched = match_value(operand, value, kind, &mut variables.clone());
            ensure(matched.is_err(), &title, value)
        }
        "all" | "oneOf" => {
            let patterns = operand
                .as_array()
                .ok_or_else(|| invalid(operation, operand))?;
            let mut failures = Vec::new();
            for pattern in patterns {
                match match_value(pattern, value, kind, variables) {
                    Ok(()) if operation == "oneOf" => return Ok(()),
                    Ok(()) => {}
                    Err(failed) if operation == "all" => return Err(failed),
                    Err(failed) => failures.push(failed.to_string()),
                }
            }
            match operation {
                "all" => Ok(()),
                _ => Err(Failed::new(failures.join("; and "))),
            }
        }
        _ => Err(Failed::new(format!("unknown operator ${operation}"))),
    }
}

/// Parses a number, a decimal string, or a duration such as `"1.500s"` in milliseconds.
fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Number(number) => number.as_f64(),
        Value::String(text) => match text.strip_suffix('s') {
            Some(seconds) => seconds.parse().ok().map(|seconds: f64| seconds * 1000.0),
            None => text.parse().ok(),
        },
        _ => None,
    }
}

/// Ignores whitespace.
pub fn parse_hex(text: &str) -> Result<Vec<u8>> {
    let digits: Vec<_> = text.chars().filter(|c| !c.is_whitespace()).collect();
    let pairs = digits.chunks(2);
    let byte = |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16);
    pairs
        .map(|pair| byte(pair).context(format_args!("{text:?} is not hexadecimal")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &Value, value: &Value) -> Result<()> {
        match_value(pattern, Some(value), Kind::Driver, &mut Variables::new())
    }

    #[test]
    fn patterns_match() {
        for (pattern, value) in [
            (json!({"a": 1}), json!({"a": 1, "b": 2})),
            (json!({"a": {"$present": true}}), json!({"a": false})),
            (json!({"a": {"$absent": true}}), json!({"a": null, "b": 1})),
            (json!({"a": null}), json!({})),
            (json!({"$bytes": "ab"}), json!("YWI=")),
            (json!({"$atLeast": 3}), json!("3")),
            (json!({"$atMost": 1500}), json!("1.500s")),
            (json!({"$above": 2}), json!(3)),
            (json!({"$not": 1}), json!(2)),
            (json!({"$oneOf": [1, 2]}), json!(2)),
            (json!({"$all": [{"$atLeast": 1}, {"$atMost": 2}]}), json!(2)),
            (json!({"$length": 2}), json!("ab")),
            (json!({"$contains": "b"}), json!("abc")),
            (
                json!({"$contains": {"a": 1}}),
                json!([{"a": 2}, {"a": 1, "b": 1}]),
            ),
            (json!([1, {"$present": true}]), json!([1, 2])),
        ] {
            assert_eq!(matches(&pattern, &value), Ok(()), "{pattern} and {value}");
        }
    }

    #[test]
    fn patterns_reject() {
        for (pattern, value) in [
            (json!({"a": 1}), json!({"a": 2})),
            (json!({"a": 1}), json!({})),
            (json!({"a": false}), json!({})),
            (json!({"a": 1}), json!("a")),
            (json!({"a": {"$present": true}}), json!({})),
            (json!({"a": {"$absent": true}}), json!({"a": 0})),
            (json!({"$bytes": "ab"}), json!("YWI")),
            (json!({"$atLeast": 3}), json!("2")),
            (json!({"$atLeast": 3}), json!("x")),
            (json!({"$above": 3}), json!(3)),
            (json!({"$not": 1}), json!(1)),
            (json!({"$oneOf": [1, 2]}), json!(3)),
            (json!({"$all": [{"$atLeast": 1}, {"$atMost": 2}]}), json!(3)),
            (json!({"$length": 2}), json!("a")),
            (json!({"$contains": "d"}), json!("abc")),
            (json!({"$strange": 1}), json!(1)),
            (json!([1]), json!([1, 2])),
            (json!(1), json!("1")),
            (json!("${unknown}"), json!("a")),
        ] {
            let matched = matches(&pattern, &value);
            assert!(matched.is_err(), "{pattern} and {value}");
        }
    }

    #[test]
    fn saved_values_are_substituted() {
        let mut variables = Variables::new();
        let pattern = json!({"token": {"$save": "t"}, "n": {"$save": "n"}});
        let value = json!({"token": "abc", "n": 5});
        match_value(&pattern, Some(&value), Kind::Driver, &mut variables).expect("it matches");
        let request =
            json!({"t": "${t}", "n": "${n}", "both": "${t}-${n}!", "b": {"$bytes": "${t}"}});
        let filled = json!({"t": "abc", "n": 5, "both": "abc-5!", "b": "YWJj"});
        assert_eq!(fill(&request, &variables), Ok(filled));
    }

    #[test]
    fn same_requires_equal_values() {
        let mut variables = Variables::new();
        for (value, matches) in [(1, true), (1, true), (2, false)] {
            let pattern = json!({"$same": "token"});
            let matched = match_value(&pattern, Some(&json!(value)), Kind::Driver, &mut variables);
            assert_eq!(matched.is_ok(), matches, "{value}");
        }
    }

    #[test]
    fn only_messages_omit_defaults() {
        let pattern = json!({"flag": false, "text": "", "many": []});
        for (kind, matches) in [(Kind::Driver, false), (Kind::Message, true)] {
            let matched = match_value(&pattern, Some(&json!({})), kind, &mut Variables::new());
            assert_eq!(matched.is_ok(), matches, "{kind:?}");
        }
    }
}
