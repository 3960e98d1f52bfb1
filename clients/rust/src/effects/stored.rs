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

/// The differences between a value and its stored JSON that are refused. The others are logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refuse {
    /// Any member that is lost or changed.
    Changes,
    /// A member that is lost, if the same object lacks one that the type declares.
    Renames,
    Nothing,
}

/// Decodes `text`, and compares the value with it.
pub(super) fn restore<T: Serialize + DeserializeOwned>(
    what: &str,
    text: &str,
    refuse: Refuse,
) -> Result<T, EffectError> {
    let value = decode(what, text)?;
    let again = serde_json::to_string(&value).ok().filter(|it| it != text);
    let parse = |text: &str| serde_json::from_str::<Value>(text).ok();
    let Some((stored, kept)) = again.and_then(|again| parse(text).zip(parse(&again))) else {
        return Ok(value);
    };
    // A member on which the outcome depends has been read, for example through an alias.
    let is_read = |parent: &str, name: &str| {
        let mut without = stored.clone();
        (without.pointer_mut(parent).and_then(Value::as_object_mut)).map(|it| it.remove(name));
        let other = round_trip::<T>(&without.to_string());
        other.is_none_or(|other| differs(&kept, &other, &round_trip::<T>(text).unwrap_or_default()))
    };
    let Some(member) = changed(&stored, &kept, "", &is_read) else {
        return Ok(value);
    };
    let describe = |member: &str| {
        let type_name = std::any::type_name::<T>();
        format!("{what} has the member {member:?}, which {type_name} loses or changes")
    };
    let refused = match refuse {
        Refuse::Changes => Some(member.clone()),
        Refuse::Renames => renamed(&stored, &kept, "", &is_read),
        Refuse::Nothing => None,
    };
    if let Some(member) = refused {
        return Err(EffectError::Usage(format!(
            "{}: the code must read every member that it or an older version stores; after a \
             rename, add #[serde(alias = \"OLD_NAME\")]",
            describe(&member)
        )));
    }
    tracing::warn!("{}", describe(&member));
    Ok(value)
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

fn pointer(parent: &str, name: &str) -> String {
    format!("{parent}/{}", name.replace('~', "~0").replace('/', "~1"))
}

/// Returns the JSON Pointer of a lost member, in an object where another member has got its default.
fn renamed(
    stored: &Value,
    kept: &Value,
    path: &str,
    is_read: &dyn Fn(&str, &str) -> bool,
) -> Option<String> {
    match (stored, kept) {
        (Value::Object(stored), Value::Object(kept)) => {
            let absent = stored.iter().filter(|(name, _)| !kept.contains_key(*name));
            let (aliased, lost): (Vec<_>, Vec<_>) =
                absent.partition(|(name, _)| is_read(path, name));
            let added = kept.keys().filter(|name| !stored.contains_key(*name));
            match lost.iter().find(|(_, member)| !is_omittable(member)) {
                Some((name, _)) if added.count() > aliased.len() => Some(pointer(path, name)),
                _ => stored.iter().find_map(|(name, member)| {
                    renamed(member, kept.get(name)?, &pointer(path, name), is_read)
                }),
            }
        }
        (Value::Array(stored), Value::Array(kept)) => {
            let mut items = stored.iter().zip(kept).enumerate();
            items.find_map(|(at, (item, kept))| {
                renamed(item, kept, &format!("{path}/{at}"), is_read)
            })
        }
        _ => None,
    }
}

/// Returns a JSON Pointer. Members that only `kept` has are ignored, so that optional ones can be added.
fn changed(
    stored: &Value,
    kept: &Value,
    path: &str,
    is_read: &dyn Fn(&str, &str) -> bool,
) -> Option<String> {
    match (stored, kept) {
        (Value::Object(stored), Value::Object(kept)) => stored.iter().find_map(|(name, member)| {
            let own = pointer(path, name);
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
