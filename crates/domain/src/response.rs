//! Stored responses, which are replayed byte for byte.

use super::digest::PartHasher;
use super::failure::{InvalidValue, Violations};
use super::limits::Limits;
use postcard::{DeserializerError, SerializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};
use std::convert::Infallible;

/// Ordered name-value pairs; names may repeat.
pub type Headers = Vec<(String, Vec<u8>)>;

/// An HTTP response, or any bytes with status 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredResponse {
    status: i32,
    headers: Headers,
    body: Vec<u8>,
}

impl StoredResponse {
    /// Validates a response and records violations under `field`. `max_body` is the tenant's body
    /// size limit.
    pub fn parse(
        violations: &mut Violations,
        field: &str,
        status: i32,
        headers: Headers,
        body: Vec<u8>,
        limits: &Limits,
        max_body: usize,
    ) -> Option<Self> {
        let status = violations.check(
            format!("{field}.status"),
            (0..=999)
                .contains(&status)
                .then_some(status)
                .ok_or_else(|| InvalidValue::invalid("status must be 0 to 999")),
        );
        // Report only the first unnamed header; there may be thousands.
        let named = match headers.iter().position(|(name, _)| name.is_empty()) {
            Some(nameless) => violations.check(
                format!("{field}.headers[{nameless}].name"),
                Err(InvalidValue::invalid("a header must have a name")),
            ),
            None => Some(()),
        };
        let header_bytes = headers.iter().map(|(n, v)| n.len() + v.len()).sum();
        let headers = violations.check(
            format!("{field}.headers"),
            check_size(header_bytes, limits.max_response_headers, "headers").map(|()| headers),
        );
        let body = violations.check(
            format!("{field}.body"),
            check_size(body.len(), max_body, "body").map(|()| body),
        );
        named?;
        Some(Self {
            status: status?,
            headers: headers?,
            body: body?,
        })
    }

    /// Rebuilds a response read from storage, without validation.
    pub fn stored(status: i32, headers: Headers, body: Vec<u8>) -> Self {
        Self {
            status,
            headers,
            body,
        }
    }

    /// The same bytes as the derived `Serialize`, which would grow its buffer byte by byte.
    pub(super) fn encode(&self) -> Result<Vec<u8>, SerializerError<Infallible, Infallible>> {
        let head = postcard::to_vec(&(self.status, &self.headers, self.body.len()))?;
        Ok([&head[..], &self.body[..]].concat())
    }

    pub(super) fn decode(
        bytes: &[u8],
    ) -> Result<Self, DeserializerError<UnexpectedEnd, Infallible>> {
        let (status, headers, body): (i32, Headers, &[u8]) = postcard::from_bytes(bytes)?;
        Ok(Self::stored(status, headers, body.to_vec()))
    }

    /// The HTTP status; 0 if there is none.
    pub fn status(&self) -> i32 {
        self.status
    }

    /// Ordered name-value pairs; names may repeat.
    pub fn headers(&self) -> &[(String, Vec<u8>)] {
        &self.headers
    }

    /// The body.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Splits the response into status, headers and body.
    pub fn into_parts(self) -> (i32, Headers, Vec<u8>) {
        (self.status, self.headers, self.body)
    }
}

fn check_size(bytes: usize, max: usize, field: &str) -> Result<(), InvalidValue> {
    if bytes <= max {
        return Ok(());
    }
    Err(InvalidValue::too_large(format!(
        "{field} must be at most {max} bytes"
    )))
}

/// A SHA-256 digest for comparing responses without retaining them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseDigest([u8; 32]);

impl ResponseDigest {
    /// Hashes a response. `None` has its own distinct digest.
    pub fn of(response: Option<&StoredResponse>) -> Self {
        let mut hash = PartHasher::new();
        if let Some(response) = response {
            hash.add(&response.status.to_be_bytes());
            hash.add(&response.body);
            for (name, value) in &response.headers {
                hash.add(name.as_bytes());
                hash.add(value);
            }
        }
        Self(hash.finish())
    }

    /// The raw digest.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: i32, headers: &[(&str, &str)], body: &[u8]) -> StoredResponse {
        StoredResponse {
            status,
            headers: headers
                .iter()
                .map(|(n, v)| ((*n).to_owned(), v.as_bytes().to_vec()))
                .collect(),
            body: body.to_vec(),
        }
    }

    #[test]
    fn different_responses_differ_in_digest() {
        let all = [
            ResponseDigest::of(None),
            ResponseDigest::of(Some(&response(0, &[], b""))),
            ResponseDigest::of(Some(&response(200, &[], b""))),
            ResponseDigest::of(Some(&response(200, &[], b"a"))),
            ResponseDigest::of(Some(&response(200, &[("a", "b")], b""))),
            ResponseDigest::of(Some(&response(200, &[("ab", "")], b""))),
            ResponseDigest::of(Some(&response(200, &[("a", "b"), ("a", "b")], b""))),
            ResponseDigest::of(Some(&response(200, &[("a", "1"), ("a", "2")], b""))),
            ResponseDigest::of(Some(&response(200, &[("a", "2"), ("a", "1")], b""))),
        ];
        for (i, one) in all.iter().enumerate() {
            for other in &all[i + 1..] {
                assert_ne!(one, other);
            }
        }
    }
}
