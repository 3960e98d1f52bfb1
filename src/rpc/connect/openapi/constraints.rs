//! The required fields and limits of requests, which protobuf cannot express.
//! `tests/it/behaviour/validation/openapi.rs` compares them with what the server enforces.

use claimlock_domain::limits::MAX_CHECKPOINT;
use prost_reflect::FieldDescriptor;
use serde_json::{Value, json};

const DAY: u32 = 86_400;

/// The message without `Request`, and the field. Returns `None` if only responses have the field.
fn names(field: &FieldDescriptor) -> Option<(&str, &str)> {
    let message = match field.parent_message().name() {
        name @ ("StoredResponse" | "Header") => name,
        name => name.strip_suffix("Request")?,
    };
    Some((message, field.name()))
}

pub(super) fn is_required(field: &FieldDescriptor) -> bool {
    names(field).is_some_and(|names| match names {
        ("Claim", "claim_token") | ("AcquireLock", "lock_token") | ("Abandon", "reason") => false,
        (_, "key" | "resource" | "claim_token" | "lock_token" | "reason" | "etag") => true,
        ("ResolveClaim" | "EndClaim", "fencing_token") | ("Header", "name") => true,
        ("AcknowledgeDataLoss", "id") | (_, "from_lock_token") => true,
        _ => false,
    })
}

#[rustfmt::skip]
fn keywords(field: &FieldDescriptor) -> Option<Value> {
    Some(match names(field)? {
        (_, "tenant") => json!({"maxLength": 64, "pattern": "^[A-Za-z0-9._-]*$"}),
        (_, "key" | "resource") => json!({"minLength": 1, "maxLength": 255, "pattern": "^[ -~]*$"}),
        (_, "scope" | "key_prefix" | "resource_prefix") => json!({"maxLength": 255, "pattern": "^[ -~]*$"}),
        ("Claim" | "AcquireLock", "claim_token" | "lock_token") => json!({"maxLength": 64, "pattern": "^([A-Za-z0-9_-]{16,64})?$"}),
        (_, "claim_token" | "lock_token" | "from_lock_token") => json!({"minLength": 16, "maxLength": 64, "pattern": "^[A-Za-z0-9_-]*$"}),
        (_, "operation" | "holder") => json!({"maxLength": 255, "x-bytes": [0, 255]}),
        ("Abandon", "reason") => json!({"maxLength": 1024, "x-bytes": [0, 1024]}),
        (_, "reason") => json!({"minLength": 1, "maxLength": 1024, "pattern": r"\S", "x-bytes": [1, 1024]}),
        ("AcknowledgeDataLoss", "id") => json!({"pattern": "^[0-9A-Fa-f]{12}$"}),
        (_, "etag") | ("Header", "name") => json!({"minLength": 1}),

        (_, "fingerprint") => json!({"x-bytes": [1, 64]}),
        (_, "checkpoint") => json!({"x-bytes": [0, MAX_CHECKPOINT]}),
        (_, "receipt") => json!({"x-bytes": [0, 256]}),
        ("StoredResponse", "body") => json!({"x-bytes": [0, 1 << 20], "x-setting": "max-response-body"}),
        (_, "headers") => json!({"x-bytes": [0, 32 << 10], "x-setting": "max-response-headers"}),

        ("Claim" | "RenewClaim", "lease") => json!({"x-seconds": [0.001, 3600]}),
        (_, "lease") => json!({"x-seconds": [0.001, DAY]}),
        ("AcquireLock", "wait") => json!({"x-seconds": [0, 3600]}),
        (_, "wait" | "lock_delay" | "default_lock_delay") => json!({"x-seconds": [0, 60]}),
        (_, "hold_at_least") => json!({"x-seconds": [0, DAY]}),
        (_, "retention" | "extend") => json!({"x-seconds": [1, 30 * DAY], "x-setting": "max-retention"}),
        (_, "response_retention") => json!({"x-seconds": [1e-9, 30 * DAY], "x-setting": "max-retention"}),

        (_, "status") => json!({"minimum": 0, "maximum": 999}),
        (_, "page_size") => json!({"minimum": 0, "maximum": 1000}),
        (_, "max_holders") => json!({"minimum": 0, "maximum": 10_000}),
        (_, "checkpoint_sequence") => json!({"x-range": [0, (1_i64 << 53) - 1]}),
        ("ResolveClaim" | "EndClaim", "fencing_token") => json!({"x-range": [1, i64::MAX]}),
        (_, "fencing_token" | "known_fencing_token") => json!({"x-range": [0, i64::MAX]}),
        _ => return None,
    })
}

/// Adds the field's limits. Most viewers hide extensions, so the description repeats those.
pub(super) fn apply(field: &FieldDescriptor, mut schema: Value) -> Value {
    let Some(Value::Object(keywords)) = keywords(field) else {
        return schema;
    };
    let mut text = schema["description"].as_str().unwrap_or("").to_owned();
    for (keyword, value) in keywords {
        let (min, max) = (&value[0], &value[1]);
        text += &match keyword.strip_prefix("x-") {
            Some("setting") => format!(" The server setting {value} changes the maximum."),
            Some("range") => format!("\n\nRange: {min} to {max}."),
            Some(unit) => format!("\n\nRange: {min} to {max} {unit}."),
            None => String::new(),
        };
        schema[keyword] = value;
    }
    super::describe(schema, &text)
}
