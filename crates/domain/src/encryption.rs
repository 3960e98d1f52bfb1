//! Encryption at rest for data stored in Redis and PostgreSQL.
//!
//! An envelope starts with a format byte:
//!
//! - 0: plaintext follows.
//! - 1: a key tag, a nonce and AES-256-GCM ciphertext follow.
//! - 1 with the reserved key tag `deflated`: an envelope of a compressed response follows. A server
//!   that predates compression reports a missing key, on which no client fails open. It would report
//!   a new format byte as an internal error, on which some do.
//!
//! The claim ID and [`Part`] are the associated data, and also derive the AES key via HMAC-SHA-256.
//! An envelope therefore decrypts only for its own claim and part, and random nonces are safe for
//! any number of claims.
//!
//! A keyed hash is the byte 2, a key tag, and HMAC-SHA-256 over the claim ID and the unkeyed hash.
//! It is longer than any unkeyed hash.

mod keys;
mod operation;

use super::compression::{compress, decompress};
use super::failure::{Cause, Failure};
use super::fingerprint::Fingerprint;
use super::name::ClaimId;
use super::response::{ResponseDigest, StoredResponse};
use keys::{Key, KeyTag};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::sync::Arc;

/// The part of a claim that an envelope holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A stored response.
    Response,
    /// A checkpoint.
    Checkpoint,
}

impl Part {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Response => b"response",
            Self::Checkpoint => b"checkpoint",
        }
    }
}

/// Format byte of a plaintext envelope.
const PLAIN: u8 = 0;
/// Format byte of an encrypted envelope.
const ENCRYPTED: u8 = 1;
/// Format byte of a keyed hash.
const KEYED: u8 = 2;
/// The start of a compressed response.
const COMPRESSED: &[u8; 1 + KEY_TAG_BYTES] = b"\x01deflated";
/// Replaces the part's name, so that adding or removing [`COMPRESSED`] fails decryption.
const COMPRESSED_PART: &[u8] = b"compressed response";

const KEY_TAG_BYTES: usize = size_of::<KeyTag>();
const HEADER_BYTES: usize = 1 + KEY_TAG_BYTES + NONCE_LEN;
const AUTH_TAG_BYTES: usize = 16;
const KEYED_BYTES: usize = 1 + KEY_TAG_BYTES + 32;
/// Log hashes are truncated to this length.
const LOG_HASH_BYTES: usize = 8;

/// The plaintext length of an envelope, given its length and first byte; 0 if it is empty.
pub fn plaintext_len(envelope_bytes: i64, first: u8) -> i64 {
    let overhead = match first {
        PLAIN => 1,
        _ => (HEADER_BYTES + AUTH_TAG_BYTES) as i64,
    };
    (envelope_bytes - overhead).max(0)
}

/// Encrypts and decrypts stored data and computes keyed hashes. Cheap to clone.
#[derive(Clone)]
pub struct Encryptor {
    keys: Arc<[Key]>,
    /// Whether new data is encrypted with the first key or stored as plaintext.
    enabled: bool,
    compresses: bool,
}

impl fmt::Debug for Encryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encryptor")
            .field("keys", &self.keys)
            .field("enabled", &self.enabled)
            .finish()
    }
}

impl Encryptor {
    /// An encryptor without keys, which stores plaintext.
    pub fn off() -> Self {
        Self {
            keys: Arc::new([]),
            enabled: false,
            compresses: false,
        }
    }

    /// Parses the contents of a key file: one id and one base64-encoded 32-byte key per line. The
    /// first key encrypts and all keys decrypt. If the first line is `plain`, new data is not
    /// encrypted.
    ///
    /// # Errors
    ///
    /// If the file is malformed. The message never quotes its contents.
    pub fn with_keys(file: &str) -> Result<Self, String> {
        let (keys, enabled) = keys::parse(file)?;
        Ok(Self {
            keys: keys.into(),
            enabled,
            compresses: false,
        })
    }

    /// Sets whether new responses are compressed. Compressed responses are always readable.
    pub fn with_compression(self, compresses: bool) -> Self {
        Self { compresses, ..self }
    }

    /// Whether new data is encrypted.
    pub fn is_on(&self) -> bool {
        self.enabled
    }

    /// The human-readable ids of all keys.
    pub fn key_ids(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|key| key.id.as_str())
    }

    /// Wraps `plain` in an envelope, encrypted if enabled. Empty input gives empty output.
    pub fn seal(&self, id: &ClaimId, part: Part, plain: &[u8]) -> Vec<u8> {
        self.seal_as(id, part.name(), plain)
    }

    fn seal_as(&self, id: &ClaimId, part: &[u8], plain: &[u8]) -> Vec<u8> {
        if plain.is_empty() {
            return Vec::new();
        }
        let Some(key) = self.keys.first().filter(|_| self.enabled) else {
            return [&[PLAIN], plain].concat();
        };
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new()
            .fill(&mut nonce)
            .expect("system random number generator failed");
        let mut envelope = Vec::with_capacity(HEADER_BYTES + plain.len() + AUTH_TAG_BYTES);
        envelope.push(ENCRYPTED);
        envelope.extend_from_slice(&key.tag);
        envelope.extend_from_slice(&nonce);
        envelope.extend_from_slice(plain);
        let name = context(id, part);
        let tag = derive_key(key, &name)
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(&name),
                &mut envelope[HEADER_BYTES..],
            )
            .expect("plaintext is within the AES-GCM size limit");
        envelope.extend_from_slice(tag.as_ref());
        envelope
    }

    /// Returns the plaintext of an envelope.
    pub fn open(&self, id: &ClaimId, part: Part, envelope: &[u8]) -> Result<Vec<u8>, Failure> {
        self.open_as(id, part.name(), envelope)
    }

    fn open_as(&self, id: &ClaimId, part: &[u8], envelope: &[u8]) -> Result<Vec<u8>, Failure> {
        let ciphertext = match envelope.split_first() {
            None => return Ok(Vec::new()),
            Some((&PLAIN, plain)) => return Ok(plain.to_vec()),
            Some((&ENCRYPTED, ciphertext)) => ciphertext,
            Some(_) => return Err(invalid_envelope()),
        };
        let (tag, ciphertext) = ciphertext
            .split_first_chunk()
            .ok_or_else(invalid_envelope)?;
        let (nonce, ciphertext) = ciphertext
            .split_first_chunk()
            .ok_or_else(invalid_envelope)?;
        let key = self.key(tag).ok_or(Failure::SealingKeyGone)?;
        let name = context(id, part);
        let mut plain = ciphertext.to_vec();
        let opened = derive_key(key, &name).open_in_place(
            Nonce::assume_unique_for_key(*nonce),
            Aad::from(&name),
            &mut plain,
        );
        let length = opened.map_err(|_| invalid_envelope())?.len();
        plain.truncate(length);
        Ok(plain)
    }

    /// Serializes a response into an envelope.
    pub fn seal_response(
        &self,
        id: &ClaimId,
        response: &StoredResponse,
    ) -> Result<Vec<u8>, Failure> {
        let plain = response.encode().map_err(encoding_error)?;
        if self.compresses
            && let Some(packed) = compress(&plain)
        {
            return Ok([&COMPRESSED[..], &self.seal_as(id, COMPRESSED_PART, &packed)].concat());
        }
        Ok(self.seal(id, Part::Response, &plain))
    }

    /// Deserializes a response from an envelope.
    pub fn open_response(&self, id: &ClaimId, envelope: &[u8]) -> Result<StoredResponse, Failure> {
        if let Some(inner) = envelope.strip_prefix(COMPRESSED) {
            let plain = match self.open_as(id, COMPRESSED_PART, inner) {
                Err(Failure::Defect(_)) => None,
                packed => decompress(&packed?),
            };
            // Not an internal error, on which a client may fail open and repeat the work.
            let response = plain.and_then(|plain| StoredResponse::decode(&plain).ok());
            return response.ok_or(Failure::ResponseLost);
        }
        let plain = self.open(id, Part::Response, envelope)?;
        StoredResponse::decode(&plain).map_err(encoding_error)
    }

    /// All possible stored forms of a fingerprint, starting with the one to write.
    pub fn fingerprints(&self, id: &ClaimId, fingerprint: &Fingerprint) -> Vec<Vec<u8>> {
        let mut hashes = self.hashes(id, b"fingerprint", fingerprint.as_bytes());
        if let Some(legacy) = fingerprint.accepted_legacy() {
            hashes.extend(self.fingerprints(id, legacy));
        }
        hashes
    }

    /// All possible stored digests of an optional response, starting with the one to write.
    pub fn digests(&self, id: &ClaimId, response: Option<&StoredResponse>) -> Vec<Vec<u8>> {
        let digest = ResponseDigest::of(response);
        self.hashes(id, b"digest", digest.as_bytes())
    }

    fn hashes(&self, id: &ClaimId, purpose: &[u8], plain: &[u8]) -> Vec<Vec<u8>> {
        let mut hashes = Vec::with_capacity(self.keys.len() + 1);
        if !self.keys.is_empty() {
            let mut name = context(id, purpose);
            name.extend_from_slice(plain);
            hashes.extend(self.keys.iter().map(|key| {
                let hash = hmac::sign(&key.hashing, &name);
                [&[KEYED], &key.tag[..], hash.as_ref()].concat()
            }));
        }
        // The unkeyed hash also matches data written before encryption was enabled.
        let index = if self.enabled { hashes.len() } else { 0 };
        hashes.insert(index, plain.to_vec());
        hashes
    }

    /// Whether a stored fingerprint or digest is comparable: unkeyed, or made with a known key.
    pub fn has_key_for(&self, stored: &[u8]) -> bool {
        if stored.len() != KEYED_BYTES {
            return true;
        }
        let tag = stored[1..].first_chunk();
        tag.is_some_and(|tag| self.key(tag).is_some())
    }

    /// Hashes the NUL-joined parts of a name, so that log lines can be correlated without exposing
    /// keys or resource names.
    pub fn log_hash(&self, parts: &[&str]) -> String {
        self.log_hash_with(self.keys.first().filter(|_| self.enabled), parts)
    }

    /// The log hash under every key, followed by the unkeyed hash, for searching older logs.
    pub fn all_log_hashes(&self, parts: &[&str]) -> Vec<String> {
        let keyed = self.keys.iter().map(Some);
        keyed
            .chain([None])
            .map(|key| self.log_hash_with(key, parts))
            .collect()
    }

    fn log_hash_with(&self, key: Option<&Key>, parts: &[&str]) -> String {
        let name = parts.join("\0");
        let hex = |hash: &[u8]| hex::encode(&hash[..LOG_HASH_BYTES]);
        match key {
            Some(key) => hex(hmac::sign(&key.logging, name.as_bytes()).as_ref()),
            None => hex(&Sha256::digest(name)),
        }
    }

    fn key(&self, tag: &KeyTag) -> Option<&Key> {
        self.keys.iter().find(|key| key.tag == *tag)
    }
}

/// Derives the AES key for one part of one claim.
fn derive_key(key: &Key, name: &[u8]) -> LessSafeKey {
    let bytes = hmac::sign(&key.encryption, name);
    let key = UnboundKey::new(&AES_256_GCM, bytes.as_ref());
    LessSafeKey::new(key.expect("HMAC-SHA-256 output is a valid AES-256 key"))
}

/// Encodes a purpose and a claim ID, each part prefixed with its length.
fn context(id: &ClaimId, purpose: &[u8]) -> Vec<u8> {
    let names = [id.tenant.as_str(), id.scope.as_str(), id.key.as_str()];
    let mut context = Vec::new();
    for part in [purpose].into_iter().chain(names.map(str::as_bytes)) {
        context.extend_from_slice(&(part.len() as u64).to_be_bytes());
        context.extend_from_slice(part);
    }
    context
}

fn invalid_envelope() -> Failure {
    Failure::Defect(Cause::new(
        "decryption failed: stored data is corrupt or belongs to another claim",
    ))
}

fn encoding_error(error: impl std::fmt::Display) -> Failure {
    Failure::Defect(Cause::new(format!(
        "invalid stored response encoding: {error}"
    )))
}

#[cfg(test)]
mod tests;
