//! Converts inputs and results to and from JSON, and detects JSON that decodes to another value.

use super::EffectError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Returns the JSON of `value`, and the copy that it restores.
pub(super) fn encode<T: Serialize + DeserializeOwned>(
    what: &str,
    value: T,
) -> Result<(String, T), EffectError> {
    let text = serde_json::to_string(&value)
        .map_err(|error| EffectError::Usage(format!("{what} cannot be stored as JSON: {error}")))?;
    decode(what, &text).map(|copy| (text, copy))
}

pub(super) fn decode<T: DeserializeOwned>(what: &str, text: &str) -> Result<T, EffectError> {
    serde_json::from_str(text).map_err(|error| {
        EffectError::Usage(format!("{what} cannot be restored from JSON: {error}"))
    })
}

/// Decodes `text`. If that loses or changes a member, it fails in strict mode, and otherwise warns.
pub(super) fn restore<T: Serialize + DeserializeOwned>(
    what: &str,
    text: &str,
    is_strict: bool,
) -> Result<T, EffectError> {
    let value = decode(what, text)?;
    if let Some(member) = changed_member(text, &value) {
        let type_name = std::any::type_name::<T>();
        let message =
            format!("{what} has the member {member:?}, which {type_name} loses or changes");
        if is_strict {
            return Err(EffectError::Usage(format!(
                "{message}: the code must read every member that it or an older version stores"
            )));
        }
        tracing::warn!("{message}; a strict Resumable refuses this");
    }
    Ok(value)
}

/// Returns a JSON Pointer. Members that only `T` has are ignored, so that optional ones can be added.
fn changed_member<T: Serialize + DeserializeOwned>(text: &str, value: &T) -> Option<String> {
    let again = serde_json::to_string(value).ok().filter(|it| it != text)?;
    let stored: Value = serde_json::from_str(text).ok()?;
    let kept: Value = serde_json::from_str(&again).ok()?;
    // A member on which the outcome depends has been read, for example through an alias.
    let is_read = |parent: &str, name: &str| {
        let mut without = stored.clone();
        (without.pointer_mut(parent).and_then(Value::as_object_mut)).map(|it| it.remove(name));
        let other = round_trip::<T>(&without.to_string());
        other.is_none_or(|other| differs(&kept, &other, &round_trip::<T>(text).unwrap_or_default()))
    };
    changed(&stored, &kept, "", &is_read)
}

fn round_trip<T: Serialize + DeserializeOwned>(text: &str) -> Option<Value> {
    let value: T = serde_json::from_str(text).ok()?;
    serde_json::from_str(&serde_json::to_string(&value).ok()?).ok()
}

/// Ignores the parts that also differ in `repeated`, a second decoding of the same JSON, such as a
/// random default.
fn differs(value: &Value, other: &Value, repeated: &Value) -> bool {
    let is_kept_in = |copy| changed(value, copy, "", &|_, _| false).is_none();
    match value {
        _ if is_kept_in(repeated) => !is_kept_in(other),
        Value::Object(members) => {
            (members.iter()).any(|(name, it)| differs(it, &other[name], &repeated[name]))
        }
        Value::Array(items) => {
            (items.iter().enumerate()).any(|(at, it)| differs(it, &other[at], &repeated[at]))
        }
        _ => false,
    }
}

fn changed(
    stored: &Value,
    kept: &Value,
    path: &str,
    is_read: &dyn Fn(&str, &str) -> bool,
) -> Option<String> {
    match (stored, kept) {
        (Value::Object(stored), Value::Object(kept)) => stored.iter().find_map(|(name, member)| {
            let own = format!("{path}/{}", name.replace('~', "~0").replace('/', "~1"));
            match kept.get(name) {
                Some(kept) => changed(member, kept, &own, is_read),
                None => (!is_omittable(member) && !is_read(path, name)).then_some(own),
            }
        }),
        (Value::Array(stored), Value::Array(kept)) if stored.len() == kept.len() => {
            stored.iter().enumerate().find_map(|(index, item)| {
                let found = changed(item, &kept[index], &format!("{path}/{index}"), is_read)?;
                // A set has no order.
                let is_lost =
                    |other| changed(item, other, &format!("{path}/{index}"), is_read).is_some();
                kept.iter().all(is_lost).then_some(found)
            })
        }
        _ if stored == kept || (is_empty(stored) && is_empty(kept)) => None,
        (Value::Number(stored), Value::Number(kept))
            if stored.to_string().trim_end_matches(".0")
                == kept.to_string().trim_end_matches(".0") =>
        {
            None
        }
        _ => Some(path.to_owned()),
    }
}

/// Whether an encoder might leave the value out as a default.
fn is_omittable(value: &Value) -> bool {
    is_empty(value) || value == false || value == "" || value == 0
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
        _ => value.is_null(),
    }
}
