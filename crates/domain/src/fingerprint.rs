//! Request fingerprints, which detect reuse of a key for a different request.
//!
//! Version 1 is SHA-256 over `"claimlock-1"`, the kind (`none`, `digest`, `raw`, `json`), the
//! operation and the content, each prefixed with its length as a big-endian `u64`.
//!
//! # Records from version 0.1.0
//!
//! JSON with a long number (see `LongNumbers`) also has a legacy fingerprint, which 0.1.0 stored.
//! It must not match newer records, because the legacy fingerprint of `1.000000000000000001` is
//! also the current fingerprint of `1`. New records are therefore marked (`mark_origin`), and a
//! claim that mismatches an unmarked record is retried with its legacy fingerprint.

pub(super) mod canonical;
#[cfg(any(feature = "fuzzing", test))]
pub(super) mod reference;

use super::digest::PartHasher;
use super::failure::InvalidValue;
use super::name::Operation;
use canonical::{Canonical, LongNumbers};

const DOMAIN: &[u8] = b"claimlock-1";
const VERSION: u8 = 1;

/// A fingerprint: the byte 1 for its version, then the 32 bytes of the hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    bytes: Vec<u8>,
    /// What version 0.1.0 computes for the same request, if that differs.
    legacy: Option<Box<Fingerprint>>,
    accepts_legacy: bool,
}

/// The request content supplied by the client.
#[derive(Clone, Copy, Debug)]
pub enum Content<'a> {
    /// Nothing: only the operation is compared.
    None,
    /// A client-computed digest, 1 to 64 bytes.
    Digest(&'a [u8]),
    /// The bytes of a request.
    Raw(&'a [u8]),
    /// A JSON request. Canonicalized (RFC 8785), except that numbers too long for a double are
    /// compared exactly. Hashed as raw bytes if it is otherwise not I-JSON (RFC 7493) or nests more
    /// than 127 deep.
    Json(&'a [u8]),
}

impl Fingerprint {
    /// The fingerprint of an operation and its content.
    pub fn of(operation: &Operation, content: Content<'_>) -> Result<Self, InvalidValue> {
        let operation = operation.as_str().as_bytes();
        Ok(match content {
            Content::None => Self::hash("none", operation, b""),
            Content::Digest(digest) if (1..=64).contains(&digest.len()) => {
                Self::hash("digest", operation, digest)
            }
            Content::Digest(_) => {
                return Err(InvalidValue::invalid("fingerprint must be 1 to 64 bytes"));
            }
            Content::Raw(bytes) => Self::hash("raw", operation, bytes),
            Content::Json(bytes) => Self::of_json(operation, bytes, LongNumbers::Exact),
        })
    }

    /// Wraps stored bytes if they are a well-formed fingerprint.
    pub fn stored(bytes: Vec<u8>) -> Option<Self> {
        let is_valid =
            bytes.first() == Some(&VERSION) && bytes.len() == 1 + PartHasher::OUTPUT_BYTES;
        is_valid.then(|| Self::new(bytes))
    }

    /// The bytes to store and to compare.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The hash without the version. Applications store it, so it must never change.
    pub fn digest(&self) -> &[u8] {
        &self.bytes[1..]
    }

    /// The fingerprint to retry with after a mismatch, if the record with this `origin` may hold
    /// the legacy fingerprint.
    pub(super) fn for_legacy_record(&self, origin: &[u8]) -> Option<Self> {
        let is_unmarked = origin.len().is_multiple_of(2);
        (is_unmarked && self.legacy.is_some() && !self.accepts_legacy).then(|| Self {
            accepts_legacy: true,
            ..self.clone()
        })
    }

    /// The legacy fingerprint, if it counts as a match.
    pub(super) fn accepted_legacy(&self) -> Option<&Self> {
        self.legacy.as_deref().filter(|_| self.accepts_legacy)
    }

    fn new(bytes: Vec<u8>) -> Self {
        Self {
            bytes,
            legacy: None,
            accepts_legacy: false,
        }
    }

    fn of_json(operation: &[u8], bytes: &[u8], long_numbers: LongNumbers) -> Self {
        let (canonical, has_long_number) = Canonical::parse(bytes, long_numbers);
        let mut fingerprint = match canonical {
            Some(canonical) => Self::hash_with("json", operation, canonical.len(), |hash| {
                canonical.write(|bytes| hash.update(bytes));
            }),
            None => Self::hash("raw", operation, bytes),
        };
        if has_long_number && long_numbers == LongNumbers::Exact {
            let legacy = Self::of_json(operation, bytes, LongNumbers::Legacy);
            fingerprint.legacy = (legacy != fingerprint).then(|| Box::new(legacy));
        }
        fingerprint
    }

    fn hash(kind: &str, operation: &[u8], content: &[u8]) -> Self {
        let len = content.len() as u64;
        Self::hash_with(kind, operation, len, |hash| hash.update(content))
    }

    /// `content` must write `len` bytes.
    fn hash_with(
        kind: &str,
        operation: &[u8],
        len: u64,
        content: impl FnOnce(&mut ring::digest::Context),
    ) -> Self {
        let mut hash = PartHasher::new();
        for part in [DOMAIN, kind.as_bytes(), operation] {
            hash.add(part);
        }
        hash.add_with(len, content);
        Self::new([&[VERSION], &hash.finish()[..]].concat())
    }
}

/// Marks a new record as having a current fingerprint, by giving its trace origin an odd length.
/// Version 0.1.0 writes 0, 16 or 24 bytes, and preserves but ignores one more. It has no other
/// field that every record keeps and that clients do not see.
pub fn mark_origin(origin: &[u8]) -> Vec<u8> {
    [origin, &[1]].concat()
}

#[cfg(test)]
mod tests;
