//! Tokens that prove ownership of a claim or lock.

use super::failure::InvalidValue;
use uuid::Uuid;

macro_rules! token {
    ($(#[$doc:meta])* $type:ident, $name:literal) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub struct $type(String);

        impl $type {
            /// Validates a token: 16 to 64 characters from `[A-Za-z0-9_-]`.
            pub fn parse(text: String) -> Result<Self, InvalidValue> {
                let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-');
                if (16..=64).contains(&text.len()) && text.bytes().all(allowed) {
                    return Ok(Self(text));
                }
                Err(InvalidValue::invalid(concat!($name, " must be 16 to 64 characters from [A-Za-z0-9_-]")))
            }

            /// Validates the token, or generates one if `text` is empty.
            pub fn or_new(text: String) -> Result<Self, InvalidValue> {
                if text.is_empty() {
                    return Ok(Self(Uuid::new_v4().to_string()));
                }
                Self::parse(text)
            }

            /// The token as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
    };
}

token!(
    /// Identifies one execution of a key's work.
    ClaimToken,
    "claim_token"
);
token!(
    /// Identifies one acquisition of a lock.
    LockToken,
    "lock_token"
);

/// Identifies one request, to distinguish its grant from a later grant to the same token. Never
/// empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Nonce([u8; 16]);

impl Nonce {
    /// Generates a random nonce.
    pub fn new() -> Self {
        Self(rand::random())
    }

    /// The 16 raw bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Default for Nonce {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_length_and_alphabet() {
        assert!(ClaimToken::parse("a".repeat(16)).is_ok());
        assert!(ClaimToken::parse("Az09_-".repeat(10)).is_ok());
        for bad in [
            "a".repeat(15),
            "a".repeat(65),
            format!("{}!", "a".repeat(16)),
            format!("{} ", "a".repeat(16)),
        ] {
            assert!(ClaimToken::parse(bad.clone()).is_err(), "{bad}");
        }
    }

    #[test]
    fn generated_token_is_valid() {
        let made = LockToken::or_new(String::new()).expect("a new token");
        assert_eq!(LockToken::parse(made.as_str().to_owned()), Ok(made));
    }
}
