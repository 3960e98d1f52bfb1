//! Bearer tokens. The server stores only their digests.

use ring::rand::{SecureRandom as _, SystemRandom};
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::hash::{Hash, Hasher};
use subtle::ConstantTimeEq as _;

/// Lets secret scanners recognize Claimlock tokens.
const PREFIX: &str = "clk_";
const RANDOM_BYTES: usize = 32;

/// The SHA-256 digest of a token. Tokens are long and random, so a slow hash would add no
/// protection.
#[derive(Clone, Copy, Eq)]
pub struct Digest([u8; 32]);

impl Digest {
    /// Hashes a token.
    pub fn of(token: &[u8]) -> Self {
        Self(Sha256::digest(token).into())
    }

    /// Parses 64 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text).ok().map(Self)
    }
}

/// Compares in constant time. Map lookup timing can leak information only about digests, from which
/// an attacker cannot derive a token.
impl PartialEq for Digest {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Hash for Digest {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.hash(state);
    }
}

/// Formats as hexadecimal, for the credentials file.
impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Digest(***)")
    }
}

/// A newly generated token. It does not implement `Debug`, to keep it out of logs.
pub(crate) struct NewToken(String);

impl NewToken {
    /// Generates a token with 256 bits from the system's random number generator.
    pub(crate) fn generate() -> Self {
        use base64::Engine as _;
        use base64::engine::general_purpose::URL_SAFE_NO_PAD;

        let mut random = [0; RANDOM_BYTES];
        SystemRandom::new()
            .fill(&mut random)
            .expect("system random number generator failed");
        Self(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random)))
    }

    /// The secret token, to give to the client.
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }

    /// The digest to store in the credentials file.
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(self.0.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_matches_sha256sum() {
        // printf clk_test | sha256sum
        let known = "c1176ed96558e41d0d529ca15efb41beeadcca9e9217f0d4d4b61c6f687b4294";
        let digest = Digest::parse(known).expect("it is one");
        assert_eq!(digest.to_string(), known);
        assert!(digest == Digest::of(b"clk_test"));
        assert!(digest == Digest::parse(&known.to_uppercase()).expect("it is one"));
        assert!(digest != Digest::of(b"clk_tesu"));
        for bad in [
            "",
            &known[1..],
            &known.replace('a', "g"),
            &format!("+{}", &known[1..]),
        ] {
            assert!(Digest::parse(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn tokens_are_unique_and_fixed_length() {
        let (one, other) = (NewToken::generate(), NewToken::generate());
        assert_ne!(one.expose(), other.expose());
        let random = one.expose().strip_prefix(PREFIX).expect("it has it");
        assert_eq!(random.len(), 43);
    }
}
