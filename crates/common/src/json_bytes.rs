//! The forms that a `bytes` field can take in JSON input: base64, text or a JSON value.
//!
//! Text and JSON have their own field names, because plain text can also be valid base64. They are
//! not in `proto/`, because a gRPC client sends bytes as they are.

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::prelude::BASE64_STANDARD;
use base64::{Engine as _, alphabet};
use claimlock_client::proto::StoredResponse;
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use std::borrow::Cow;
use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq)]
pub enum Form {
    Text,
    Json,
}

/// A JSON-only field that sets a `bytes` field.
pub struct PlainField {
    message: &'static str,
    /// The JSON name of the `bytes` field.
    pub target: &'static str,
    pub json_name: &'static str,
    name: &'static str,
    pub form: Form,
}

#[rustfmt::skip]
static PLAIN_FIELDS: [PlainField; 9] = [
    PlainField { message: "ClaimRequest", target: "fingerprint", json_name: "fingerprintText", name: "fingerprint_text", form: Form::Text },
    PlainField { message: "ClaimRequest", target: "body", json_name: "bodyText", name: "body_text", form: Form::Text },
    // Not `body`: a JSON encoder may order the members differently on a retry.
    PlainField { message: "ClaimRequest", target: "jsonBody", json_name: "bodyJson", name: "body_json", form: Form::Json },
    PlainField { message: "ClaimRequest", target: "jsonBody", json_name: "jsonBodyText", name: "json_body_text", form: Form::Text },
    PlainField { message: "RenewClaimRequest", target: "checkpoint", json_name: "checkpointText", name: "checkpoint_text", form: Form::Text },
    PlainField { message: "RenewClaimRequest", target: "checkpoint", json_name: "checkpointJson", name: "checkpoint_json", form: Form::Json },
    PlainField { message: "StoredResponse", target: "body", json_name: "bodyText", name: "body_text", form: Form::Text },
    PlainField { message: "StoredResponse", target: "body", json_name: "bodyJson", name: "body_json", form: Form::Json },
    PlainField { message: "Header", target: "value", json_name: "valueText", name: "value_text", form: Form::Text },
];

impl PlainField {
    pub fn all_in(message: &str) -> impl Iterator<Item = &'static Self> {
        PLAIN_FIELDS.iter().filter(move |f| f.message == message)
    }

    pub fn find(message: &str, name: &str) -> Option<&'static Self> {
        Self::all_in(message).find(|field| field.json_name == name || field.name == name)
    }

    /// Returns `None` if the field is unset. JSON is kept as written, so no number is rounded, and
    /// its `null` is a value, as in `google.protobuf.Value`.
    pub fn decode(&self, value: &RawValue) -> Result<Option<Vec<u8>>, &'static str> {
        match self.form {
            Form::Json => Ok(Some(value.get().into())),
            Form::Text => serde_json::from_str::<Option<String>>(value.get())
                .map(|text| text.map(String::into_bytes))
                .map_err(|_| "must be a string of valid Unicode"),
        }
    }
}

/// Copies only a string that has escapes.
fn string(value: &RawValue) -> Option<Cow<'_, str>> {
    let text = value.get().strip_prefix('"')?.strip_suffix('"')?;
    match text.contains('\\') {
        true => serde_json::from_str(value.get()).ok().map(Cow::Owned),
        false => Some(Cow::Borrowed(text)),
    }
}

/// Rejects trailing bits, without which the unencoded `amount-100` and `amount-109` would be equal.
pub fn base64(value: &RawValue) -> Option<Vec<u8>> {
    const CONFIG: GeneralPurposeConfig =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    static ENGINES: [GeneralPurpose; 2] = [
        GeneralPurpose::new(&alphabet::STANDARD, CONFIG),
        GeneralPurpose::new(&alphabet::URL_SAFE, CONFIG),
    ];
    let mut text = string(value)?;
    if let Cow::Owned(unescaped) = &mut text {
        unescaped.retain(|c| !matches!(c, '\r' | '\n'));
    }
    ENGINES.iter().find_map(|engine| engine.decode(&*text).ok())
}

/// The value of a `content-type` header that was typed without encoding. `application/json` is
/// valid base64, but decodes to binary data.
pub fn unencoded_content_type(name: &RawValue, value: &RawValue) -> Option<Vec<u8>> {
    string(name).filter(|name| name.eq_ignore_ascii_case("content-type"))?;
    let text = string(value).filter(|text| !text.contains(['\r', '\n', '\0']))?;
    let (kind, subtype) = text.split(';').next()?.trim().split_once('/')?;
    // The syntax of RFC 6838, section 4.2.
    let is_name = |part: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "!#$&-^_.+".contains(c);
        part.starts_with(|c: char| c.is_ascii_alphanumeric()) && part.chars().all(is_allowed)
    };
    let is_encoded = base64(value)
        .is_some_and(|bytes| bytes.iter().take_while(|b| **b != b';').all(u8::is_ascii));
    (is_name(kind) && is_name(subtype) && !is_encoded).then(|| text.as_bytes().into())
}

/// Parses the `response` of a `claims resolve --from` line or a `claims reconcile` verdict. Pass
/// the original text: a `Value` has already rounded the large numbers in `bodyJson`.
pub fn stored_response(json: &RawValue) -> Result<StoredResponse, String> {
    let json = to_standard_json("StoredResponse", json)?;
    claimlock_client::json::from_value("StoredResponse", &json).map_err(|error| {
        format!("{error} (body and value are base64; or use bodyText, bodyJson and valueText)")
    })
}

/// Rewrites every form as base64. The rest is left to the protobuf library, because the CLI has
/// always accepted more than the HTTP API does.
fn to_standard_json(message: &str, json: &RawValue) -> Result<Value, String> {
    let invalid = |error| format!("invalid {message}: {error}");
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(json.get())
        .map_err(|_| format!("invalid {message}: expected a JSON object"))?;
    let mut standard = Map::new();
    for (name, value) in &members {
        let plain = PlainField::find(message, name);
        let bytes = match (plain, name.as_str(), members.get("name")) {
            (Some(plain), ..) => plain.decode(value).map_err(|why| format!("{name} {why}"))?,
            (_, "value", Some(header)) => {
                unencoded_content_type(header, value).or_else(|| base64(value))
            }
            (_, "body", _) => base64(value),
            _ => None,
        };
        let value = match bytes {
            Some(bytes) => BASE64_STANDARD.encode(bytes).into(),
            None if value.get() == "null" => continue,
            None if (message, name.as_str()) == ("StoredResponse", "headers") => {
                let headers: Vec<&RawValue> = serde_json::from_str(value.get())
                    .map_err(|_| "headers must be an array of objects with name and valueText")?;
                let headers = headers.iter().map(|each| to_standard_json("Header", each));
                headers.collect::<Result<_, _>>()?
            }
            None => serde_json::from_str(value.get()).map_err(invalid)?,
        };
        let target = plain.map_or(name.as_str(), |plain| plain.target);
        if standard.insert(target.to_owned(), value).is_some() {
            return Err(format!(
                "{name} cannot be combined with another form of {target}"
            ));
        }
    }
    Ok(standard.into())
}
