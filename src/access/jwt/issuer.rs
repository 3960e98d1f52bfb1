//! A JWT issuer for tests, also used by `tests/it`.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Signs with ES256.
pub(crate) struct Issuer {
    id: String,
    key: EcdsaKeyPair,
}

impl Issuer {
    /// Generates a key with this `kid`.
    pub(crate) fn new(id: &str) -> Self {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).expect("a new key");
        let key = EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random);
        Self {
            id: id.to_owned(),
            key: key.expect("a good key"),
        }
    }

    /// The public key as a JWK.
    pub(crate) fn jwk(&self) -> Value {
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": self.id, "x": encode(x), "y": encode(y)})
    }

    /// A token with these claims.
    pub(crate) fn token(&self, claims: &Value) -> String {
        self.signed(&json!({"alg": "ES256", "kid": self.id}), claims)
    }

    /// A token with a custom header, which need not match the actual signature.
    pub(crate) fn signed(&self, header: &Value, claims: &Value) -> String {
        signed(header, claims, |message| {
            let signature = self.key.sign(&SystemRandom::new(), message);
            signature.expect("it can sign").as_ref().to_vec()
        })
    }
}

/// A token signed by `sign`.
pub(crate) fn signed(
    header: &Value,
    claims: &Value,
    sign: impl FnOnce(&[u8]) -> Vec<u8>,
) -> String {
    let part = |part: &Value| encode(part.to_string().as_bytes());
    let message = format!("{}.{}", part(header), part(claims));
    let signature = sign(message.as_bytes());
    format!("{message}.{}", encode(&signature))
}

/// The JWKS document for these issuers.
pub(crate) fn jwks(issuers: &[&Issuer]) -> String {
    let keys: Vec<_> = issuers.iter().map(|issuer| issuer.jwk()).collect();
    json!({"keys": keys}).to_string()
}

/// The Unix time `seconds` from now.
pub(crate) fn in_seconds(seconds: i64) -> i64 {
    #[expect(clippy::disallowed_methods, reason = "JWTs use wall-clock time")]
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now: Duration| now.as_secs().cast_signed()) + seconds
}

/// Encodes as unpadded base64url.
pub(crate) fn encode(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}
