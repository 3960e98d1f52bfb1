//! Detects stored JSON that decodes to another value than was stored.

use super::EffectError;
use super::step::decode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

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
                "{message}: keep reading it until the functions that stored it have finished"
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
        let other = serde_json::from_str::<T>(&without.to_string()).ok();
        let other = other.and_then(|it| serde_json::to_string(&it).ok());
        let other = other.and_then(|it| serde_json::from_str(&it).ok());
        other.is_none_or(|other| changed(&kept, &other, "", &|_, _| false).is_some())
    };
    changed(&stored, &kept, "", &is_read)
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
            let mut pairs = stored.iter().zip(kept).enumerate();
            let found = pairs.find_map(|(index, (stored, kept))| {
                changed(stored, kept, &format!("{path}/{index}"), is_read)
            });
            // A set has no order.
            found.filter(|_| sorted(stored) != sorted(kept))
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

fn sorted(items: &[Value]) -> Vec<String> {
    let mut texts = Vec::from_iter(items.iter().map(Value::to_string));
    texts.sort();
    texts
}
