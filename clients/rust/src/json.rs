//! The proto3 JSON mapping for API messages: lowerCamelCase names, 64-bit integers as strings,
//! bytes as base64, durations like `"29.5s"`, and unset fields omitted.

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};
use serde_json::Value;
use std::sync::LazyLock;

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let descriptors = include_bytes!("generated/contract.binpb");
    DescriptorPool::decode(&descriptors[..]).expect("generated descriptors are valid")
});

/// The input is not a valid message of the named type.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The JSON has unknown fields or wrong types.
    #[error("invalid {0}: {1}")]
    Json(String, #[source] serde_json::Error),
    /// The bytes are not a valid protobuf encoding of the message.
    #[error("invalid {0}: {1}")]
    Bytes(String, #[source] prost::DecodeError),
}

fn descriptor(name: &str) -> MessageDescriptor {
    DESCRIPTORS
        .get_message_by_name(&format!("claimlock.v1.{name}"))
        .expect("name must be a claimlock.v1 message")
}

/// Converts a message to JSON. `name` is its unqualified type name, such as `ClaimResponse`.
///
/// # Panics
///
/// Panics if `name` is not a `claimlock.v1` message or does not match `message`.
#[must_use]
pub fn to_value(name: &str, message: &impl Message) -> Value {
    from_bytes(name, &message.encode_to_vec()).expect("name must match the message type")
}

/// Parses a message from JSON. `name` is its unqualified type name, such as `ClaimRequest`.
///
/// # Errors
///
/// Fails if the JSON does not match the message type.
///
/// # Panics
///
/// Panics if `name` is not a `claimlock.v1` message or does not match `M`.
pub fn from_value<M: Message + Default>(name: &str, value: &Value) -> Result<M, DecodeError> {
    let bytes = to_bytes(name, value)?;
    Ok(M::decode(bytes.as_slice()).expect("name must match the message type"))
}

/// Converts JSON to the protobuf binary encoding.
///
/// # Errors
///
/// Fails if the JSON does not match the message type.
///
/// # Panics
///
/// Panics if `name` is not a `claimlock.v1` message.
pub fn to_bytes(name: &str, value: &Value) -> Result<Vec<u8>, DecodeError> {
    DynamicMessage::deserialize(descriptor(name), value)
        .map(|message| message.encode_to_vec())
        .map_err(|error| DecodeError::Json(name.to_owned(), error))
}

/// Converts the protobuf binary encoding to JSON.
///
/// # Errors
///
/// Fails if the bytes do not match the message type.
///
/// # Panics
///
/// Panics if `name` is not a `claimlock.v1` message.
pub fn from_bytes(name: &str, bytes: &[u8]) -> Result<Value, DecodeError> {
    let message = DynamicMessage::decode(descriptor(name), bytes)
        .map_err(|error| DecodeError::Bytes(name.to_owned(), error))?;
    Ok(serde_json::to_value(&message).expect("API messages serialize to JSON"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::ClaimRequest;
    use serde_json::json;

    #[test]
    fn message_round_trips_through_json() {
        let value = json!({"key": "order", "body": "AAE=", "lease": "1.500s", "onLeaseOver": "LEASE_OVER_POLICY_MARK_UNCERTAIN"});
        let message: ClaimRequest = from_value("ClaimRequest", &value).expect("it is one");
        assert_eq!(message.lease.map(|lease| lease.nanos), Some(500_000_000));
        assert_eq!(to_value("ClaimRequest", &message), value);
    }

    #[test]
    fn mismatched_json_is_rejected() {
        for value in [json!({"kee": "order"}), json!({"key": 1}), json!([])] {
            let message = from_value::<ClaimRequest>("ClaimRequest", &value);
            assert!(message.is_err(), "{value}: {message:?}");
        }
    }
}
