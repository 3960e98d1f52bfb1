//! The response with which an operator completes a claim.

use claimlock_client::proto::{ClaimInfo, Header, StoredResponse};
use serde_json::value::RawValue;

pub(crate) const JSON: &str = "application/json";

pub(crate) fn content_type(value: &str) -> Header {
    Header {
        name: "content-type".into(),
        value: value.to_owned().into(),
    }
}

/// The one form that every client decodes as a function's return value.
pub(crate) fn value(json: &str) -> StoredResponse {
    StoredResponse {
        status: 0,
        headers: vec![content_type(JSON)],
        body: json.to_owned().into(),
    }
}

/// Whether the operation is one that middleware or the gateway chooses by default. The record
/// does not say who made the claim, so this is only a guess.
pub(crate) fn is_http(claim: &ClaimInfo) -> bool {
    let (method, _) = claim.operation.split_once(' ').unwrap_or_default();
    claim.operation == "webhook" || ["POST", "PUT", "PATCH", "DELETE", "GET"].contains(&method)
}

/// Refuses a body that every retry would fail to parse.
pub(crate) fn check(response: &StoredResponse) -> Result<(), String> {
    let header = |name| {
        let mut headers = response.headers.iter();
        let header = headers.find(|header| header.name.eq_ignore_ascii_case(name))?;
        Some(String::from_utf8_lossy(&header.value).to_lowercase())
    };
    let content_type = header("content-type").unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    let is_json = media_type == JSON || media_type.ends_with("+json");
    let is_bodiless_http = response.status != 0 && response.body.is_empty();
    if !is_json || is_bodiless_http || header("content-encoding").is_some() {
        return Ok(());
    }
    let parsed = serde_json::from_slice::<&RawValue>(&response.body);
    parsed.map(drop).map_err(|error| {
        format!("the body is not JSON: {error}; text needs quotes, and null stands for no value")
    })
}
