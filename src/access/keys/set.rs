//! Parses a JSON Web Key Set (RFC 7517).

use claimlock_common::text_file::{self, NotText};
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde::Deserialize;
use std::sync::Arc;
use tokio_util::sync::{CancellationToken, DropGuard};

/// An invalid JWKS. The message never quotes its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwksError {
    /// The document is not text.
    #[error(transparent)]
    NotText(#[from] NotText),
    /// The document is not a JWKS.
    #[error("not a JSON Web Key Set")]
    Malformed,
    /// None of the keys can verify a signature.
    #[error("no public key usable for signature verification")]
    NoneUsable,
}

/// One issuer's active keys.
#[derive(Debug, Default)]
pub(crate) struct KeySet(Vec<Arc<Key>>);

/// A public key.
#[derive(Debug)]
pub(crate) struct Key {
    jwk: Jwk,
    pub(crate) decoding: DecodingKey,
    /// The algorithms that this key can verify.
    algorithms: Vec<Algorithm>,
    /// Cancelled when the last set containing the key is dropped.
    revoked: DropGuard,
}

#[derive(Deserialize)]
struct Document {
    keys: Vec<serde_json::Value>,
}

impl KeySet {
    /// Parses a set, reusing unchanged keys from `before`. Skips keys that cannot verify signatures
    /// (RFC 7517, section 5), and symmetric keys, with which any reader of the set could sign.
    pub(crate) fn parse(text: &[u8], before: &Self) -> Result<Self, JwksError> {
        let text = text_file::decode(text)?;
        let document: Document = serde_json::from_str(&text).map_err(|_| JwksError::Malformed)?;
        // An empty set is valid: the issuer may have revoked its last key.
        let is_explicitly_empty = document.keys.is_empty();
        let known = |jwk: Jwk| match before.0.iter().find(|key| key.jwk == jwk) {
            Some(key) => Some(key.clone()),
            None => Key::new(jwk).map(Arc::new),
        };
        let keys = document.keys.into_iter();
        let keys: Vec<_> = keys
            .filter_map(|key| serde_json::from_value(key).ok())
            .filter_map(known)
            .collect();
        match keys.is_empty() && !is_explicitly_empty {
            true => Err(JwksError::NoneUsable),
            false => Ok(Self(keys)),
        }
    }

    /// Finds a key by ID and algorithm. Without an ID, exactly one key must match the algorithm.
    pub(crate) fn find(&self, id: Option<&str>, algorithm: Algorithm) -> Option<Arc<Key>> {
        let mut matching = self.0.iter().filter(|key| {
            let named = id.is_none() || key.jwk.common.key_id.as_deref() == id;
            named && key.algorithms.contains(&algorithm)
        });
        let found = matching.next()?;
        match id.is_none() && matching.next().is_some() {
            true => None,
            false => Some(found.clone()),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Key {
    fn new(jwk: Jwk) -> Option<Self> {
        let is_for_signatures = match &jwk.common.public_key_use {
            None | Some(PublicKeyUse::Signature) => true,
            Some(PublicKeyUse::Encryption | PublicKeyUse::Other(_)) => false,
        };
        let algorithms = algorithms(&jwk);
        if !is_for_signatures || algorithms.is_empty() {
            return None;
        }
        Some(Self {
            decoding: DecodingKey::from_jwk(&jwk).ok()?,
            jwk,
            algorithms,
            revoked: CancellationToken::new().drop_guard(),
        })
    }

    /// Returns a token that is cancelled when the key is revoked.
    pub(crate) fn revoked(&self) -> CancellationToken {
        self.revoked.token().clone()
    }
}

/// The algorithms that the key type supports, restricted by the key's `alg` if present.
fn algorithms(jwk: &Jwk) -> Vec<Algorithm> {
    let by_kind: &[Algorithm] = match &jwk.algorithm {
        AlgorithmParameters::RSA(_) => AlgorithmFamily::Rsa.algorithms(),
        AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P256 => {
            &[Algorithm::ES256]
        }
        AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P384 => {
            &[Algorithm::ES384]
        }
        AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
            AlgorithmFamily::Ed.algorithms()
        }
        _ => &[],
    };
    let own = jwk.common.key_algorithm;
    let is_declared = |algorithm: &Algorithm| own.is_none_or(|own| own == (*algorithm).into());
    by_kind.iter().copied().filter(is_declared).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::jwt::issuer::{Issuer, jwks};
    use serde_json::{Value, json};

    fn set(keys: &[Value]) -> Result<KeySet, JwksError> {
        let text = json!({"keys": keys}).to_string();
        KeySet::parse(text.as_bytes(), &KeySet::default())
    }

    fn with(mut key: Value, name: &str, value: &str) -> Value {
        key[name] = value.into();
        key
    }

    #[test]
    fn set_keeps_only_signing_keys() {
        let key = Issuer::new("a").jwk();
        for (key, is_valid) in [
            (key.clone(), true),
            (with(key.clone(), "alg", "ES256"), true),
            (with(key.clone(), "alg", "ES384"), false),
            (with(key.clone(), "alg", "ECDH-ES"), false),
            (with(key.clone(), "use", "sig"), true),
            (with(key.clone(), "use", "enc"), false),
            (with(key.clone(), "crv", "P-521"), false),
            (with(key.clone(), "kty", "unheard of"), false),
            (with(key.clone(), "x", "no base64!"), false),
            (
                json!({"kty": "oct", "kid": "a", "k": "c2VjcmV0", "alg": "HS256"}),
                false,
            ),
            (json!("a key"), false),
        ] {
            let read = set(std::slice::from_ref(&key));
            let expected = if is_valid {
                Ok(1)
            } else {
                Err(JwksError::NoneUsable)
            };
            assert_eq!(read.map(|set| set.len()), expected, "{key}");
            // An unusable key does not invalidate the others.
            let others = set(&[key, Issuer::new("b").jwk()]).expect("one is good");
            assert_eq!(others.len(), 1 + usize::from(is_valid));
        }
        for text in [
            "",
            "[]",
            "{}",
            r#"{"keys": 7}"#,
            "-----BEGIN PUBLIC KEY-----",
        ] {
            let read = KeySet::parse(text.as_bytes(), &KeySet::default());
            assert_eq!(
                read.map(|set| set.len()),
                Err(JwksError::Malformed),
                "{text}"
            );
        }
    }

    #[test]
    fn missing_kid_uses_the_only_matching_key() {
        let (a, b) = (Issuer::new("a").jwk(), Issuer::new("b").jwk());
        let found = |keys: &[Value], id: Option<&str>| {
            let found = set(keys).expect("good keys").find(id, Algorithm::ES256);
            found.and_then(|key| key.jwk.common.key_id.clone())
        };
        assert_eq!(
            found(&[a.clone(), b.clone()], Some("b")).as_deref(),
            Some("b")
        );
        assert_eq!(found(&[a.clone(), b.clone()], Some("c")), None);
        assert_eq!(found(&[a.clone(), b], None), None);
        assert_eq!(found(&[a], None).as_deref(), Some("a"));
    }

    #[test]
    fn key_is_revoked_with_its_last_set() {
        let (a, b) = (Issuer::new("a"), Issuer::new("b"));
        let first = set(&[a.jwk(), b.jwk()]).expect("good keys");
        let revoked = ["a", "b"].map(|id| {
            let key = first.find(Some(id), Algorithm::ES256);
            key.expect("it is there").revoked()
        });
        let second = KeySet::parse(jwks(&[&b]).as_bytes(), &first).expect("good keys");
        drop(first);
        assert_eq!(
            revoked.each_ref().map(CancellationToken::is_cancelled),
            [true, false]
        );
        drop(second);
        assert!(revoked[1].is_cancelled());
    }
}
