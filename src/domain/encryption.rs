//! Sealing: what must not be read by whoever reads Redis or PostgreSQL.
//!
//! An envelope is a byte that says of what form it is, and then
//!
//! - 0: what it holds, to be read by anybody;
//! - 1: the mark of a key, a nonce, and what it holds sealed by AES-256-GCM. The name of the claim and the part are its
//!   additional data, and its key is one of their own, made from both by HMAC-SHA-256: so an envelope opens nowhere else, and
//!   random nonces are enough for any number of claims.
//!
//! A keyed hash is the byte 2, the mark of a key, and HMAC-SHA-256 over the name of the claim and the hash. It is longer than
//! any hash without a key.

mod keys;

use super::failure::{Cause, Failure};
use super::fingerprint::Fingerprint;
use super::name::ClaimId;
use super::response::{ResponseDigest, StoredResponse};
use keys::{Key, Mark};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::sync::Arc;

/// What is sealed.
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

/// Begins an envelope that is none: whoever reads it can read what is in it.
const PLAIN: u8 = 0;
/// Begins one that is.
const SEALED: u8 = 1;
/// Begins a hash with a key.
const KEYED: u8 = 2;

const MARK_BYTES: usize = size_of::<Mark>();
/// What stands before what is sealed.
const HEADER_BYTES: usize = 1 + MARK_BYTES + NONCE_LEN;
const TAG_BYTES: usize = 16;
const KEYED_BYTES: usize = 1 + MARK_BYTES + 32;
/// What is told of a hash in the log.
const LOGGED_BYTES: usize = 8;

/// The bytes in an envelope of this length, of which the first byte is known; none in none.
pub fn plaintext_len(envelope_bytes: i64, first: u8) -> i64 {
    let around = match first {
        PLAIN => 1,
        _ => (HEADER_BYTES + TAG_BYTES) as i64,
    };
    (envelope_bytes - around).max(0)
}

/// Seals and opens. Cheap to clone.
#[derive(Clone)]
pub struct Encryptor {
    keys: Arc<[Key]>,
    /// The first key does. Without, what is new is stored as it is.
    seals: bool,
}

impl fmt::Debug for Encryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sealer")
            .field("keys", &self.keys)
            .field("seals", &self.seals)
            .finish()
    }
}

impl Encryptor {
    /// Seals nothing.
    pub fn off() -> Self {
        Self {
            keys: Arc::new([]),
            seals: false,
        }
    }

    /// With the keys of a file: a line each, an id and 32 bytes in base64. The first one seals, and all of them open. Where the
    /// line `plain` comes first none seals.
    ///
    /// # Errors
    ///
    /// Says what is wrong with the file, without any of its text.
    pub fn with_keys(file: &str) -> Result<Self, String> {
        let (keys, seals) = keys::parse(file)?;
        Ok(Self {
            keys: keys.into(),
            seals,
        })
    }

    /// Whether anything is sealed.
    pub fn is_on(&self) -> bool {
        self.seals
    }

    /// The ids of all keys, for people.
    pub fn key_ids(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|key| key.id.as_str())
    }

    /// The envelope to store. Of nothing it is nothing.
    pub fn seal(&self, id: &ClaimId, part: Part, plain: &[u8]) -> Vec<u8> {
        if plain.is_empty() {
            return Vec::new();
        }
        let Some(key) = self.keys.first().filter(|_| self.seals) else {
            return [&[PLAIN], plain].concat();
        };
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new()
            .fill(&mut nonce)
            .expect("the system has random bytes, or no token could be made either");
        let mut envelope = Vec::with_capacity(HEADER_BYTES + plain.len() + TAG_BYTES);
        envelope.push(SEALED);
        envelope.extend_from_slice(&key.mark);
        envelope.extend_from_slice(&nonce);
        envelope.extend_from_slice(plain);
        let name = named(id, part.name());
        let tag = key_of(key, &name)
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(&name),
                &mut envelope[HEADER_BYTES..],
            )
            .expect("no message is too long for AES-GCM");
        envelope.extend_from_slice(tag.as_ref());
        envelope
    }

    /// What an envelope holds.
    pub fn open(&self, id: &ClaimId, part: Part, envelope: &[u8]) -> Result<Vec<u8>, Failure> {
        let sealed = match envelope.split_first() {
            None => return Ok(Vec::new()),
            Some((&PLAIN, plain)) => return Ok(plain.to_vec()),
            Some((&SEALED, sealed)) => sealed,
            Some(_) => return Err(no_envelope()),
        };
        let (mark, sealed) = sealed.split_first_chunk().ok_or_else(no_envelope)?;
        let (nonce, sealed) = sealed.split_first_chunk().ok_or_else(no_envelope)?;
        let key = self.key(mark).ok_or(Failure::SealingKeyGone)?;
        let name = named(id, part.name());
        let mut plain = sealed.to_vec();
        let opened = key_of(key, &name).open_in_place(
            Nonce::assume_unique_for_key(*nonce),
            Aad::from(&name),
            &mut plain,
        );
        let length = opened.map_err(|_| no_envelope())?.len();
        plain.truncate(length);
        Ok(plain)
    }

    /// A response in its envelope.
    pub fn seal_response(
        &self,
        id: &ClaimId,
        response: &StoredResponse,
    ) -> Result<Vec<u8>, Failure> {
        let plain = postcard::to_stdvec(response).map_err(defect)?;
        Ok(self.seal(id, Part::Response, &plain))
    }

    /// The response in an envelope.
    pub fn open_response(&self, id: &ClaimId, envelope: &[u8]) -> Result<StoredResponse, Failure> {
        let plain = self.open(id, Part::Response, envelope)?;
        postcard::from_bytes(&plain).map_err(defect)
    }

    /// The fingerprint as it is stored, and as it may have been stored before.
    pub fn fingerprints(&self, id: &ClaimId, fingerprint: &Fingerprint) -> Vec<Vec<u8>> {
        self.hashes(id, b"fingerprint", fingerprint.as_bytes())
    }

    /// The digest of a response, or of there being none, as it is stored, and as it may have been stored before.
    pub fn digests(&self, id: &ClaimId, response: Option<&StoredResponse>) -> Vec<Vec<u8>> {
        let digest = ResponseDigest::of(response);
        self.hashes(id, b"digest", digest.as_bytes())
    }

    fn hashes(&self, id: &ClaimId, what: &[u8], plain: &[u8]) -> Vec<Vec<u8>> {
        let mut hashes = Vec::with_capacity(self.keys.len() + 1);
        if !self.keys.is_empty() {
            let mut name = named(id, what);
            name.extend_from_slice(plain);
            hashes.extend(self.keys.iter().map(|key| {
                let hash = hmac::sign(&key.hashing, &name);
                [&[KEYED], &key.mark[..], hash.as_ref()].concat()
            }));
        }
        // From before anything was sealed, or for now.
        let place = if self.seals { hashes.len() } else { 0 };
        hashes.insert(place, plain.to_vec());
        hashes
    }

    /// Whether a stored fingerprint or digest can be compared with.
    pub fn has_key_for(&self, stored: &[u8]) -> bool {
        if stored.len() != KEYED_BYTES {
            return true;
        }
        let mark = stored[1..].first_chunk();
        mark.is_some_and(|mark| self.key(mark).is_some())
    }

    /// What stands for a name in the log, its parts divided by NUL: logs must not hold what callers name their keys and
    /// resources by, and still tell which lines belong together.
    pub fn log_hash(&self, parts: &[&str]) -> String {
        self.logged_with(self.keys.first().filter(|_| self.seals), parts)
    }

    /// The same, and what may have stood for it before.
    pub fn all_log_hashes(&self, parts: &[&str]) -> Vec<String> {
        let keyed = self.keys.iter().map(Some);
        keyed
            .chain([None])
            .map(|key| self.logged_with(key, parts))
            .collect()
    }

    fn logged_with(&self, key: Option<&Key>, parts: &[&str]) -> String {
        let name = parts.join("\0");
        let hex = |hash: &[u8]| {
            let bytes = hash[..LOGGED_BYTES].iter();
            bytes.map(|byte| format!("{byte:02x}")).collect()
        };
        match key {
            Some(key) => hex(hmac::sign(&key.logging, name.as_bytes()).as_ref()),
            None => hex(&Sha256::digest(name)),
        }
    }

    fn key(&self, mark: &Mark) -> Option<&Key> {
        self.keys.iter().find(|key| key.mark == *mark)
    }
}

/// The key of one part of one claim.
fn key_of(key: &Key, name: &[u8]) -> LessSafeKey {
    let bytes = hmac::sign(&key.sealing, name);
    let key = UnboundKey::new(&AES_256_GCM, bytes.as_ref());
    LessSafeKey::new(key.expect("the hash is as long as a key"))
}

/// What something is, and of which claim: each part preceded by its length.
fn named(id: &ClaimId, what: &[u8]) -> Vec<u8> {
    let names = [id.tenant.as_str(), id.scope.as_str(), id.key.as_str()];
    let mut named = Vec::new();
    for part in [what].into_iter().chain(names.map(str::as_bytes)) {
        named.extend_from_slice(&(part.len() as u64).to_be_bytes());
        named.extend_from_slice(part);
    }
    named
}

fn no_envelope() -> Failure {
    Failure::Defect(Cause::new(
        "what is stored was not sealed for this claim, or is no longer as it was",
    ))
}

fn defect(error: postcard::Error) -> Failure {
    Failure::Defect(Cause::new(format!("a stored response: {error}")))
}

#[deprecated(note = "renamed to `Encryptor`")]
#[doc(hidden)]
pub type Sealer = Encryptor;

#[deprecated(note = "renamed to `plaintext_len`")]
#[doc(hidden)]
pub use plaintext_len as bytes_within;

impl Encryptor {
    #[deprecated(note = "renamed to `has_key_for`")]
    #[doc(hidden)]
    pub fn knows(&self, stored: &[u8]) -> bool {
        self.has_key_for(stored)
    }

    #[deprecated(note = "renamed to `log_hash`")]
    #[doc(hidden)]
    pub fn logged(&self, parts: &[&str]) -> String {
        self.log_hash(parts)
    }

    #[deprecated(note = "renamed to `all_log_hashes`")]
    #[doc(hidden)]
    pub fn logged_ever(&self, parts: &[&str]) -> Vec<String> {
        self.all_log_hashes(parts)
    }
}

#[cfg(test)]
mod tests;
