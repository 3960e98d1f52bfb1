//! Validated names for tenants, scopes, keys, operations, holders and resources.

use super::digest::PartHasher;
use super::failure::InvalidValue;
use sha2::{Digest as _, Sha256};
use std::borrow::Cow;

/// The hash of an operation's query is truncated to this length.
const QUERY_HASH_BYTES: usize = 16;

fn printable_ascii(text: &str, min: usize, field: &str) -> Result<(), InvalidValue> {
    let fits = (min..=255).contains(&text.len());
    if fits && text.bytes().all(|b| (0x20..=0x7e).contains(&b)) {
        return Ok(());
    }
    Err(InvalidValue::invalid(format!(
        "{field} must be {min} to 255 printable ASCII characters"
    )))
}

fn short_utf8(text: &str, max: usize, field: &str) -> Result<(), InvalidValue> {
    if text.len() <= max {
        return Ok(());
    }
    Err(InvalidValue::invalid(format!(
        "{field} must be at most {max} bytes of UTF-8"
    )))
}

macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub struct $type(String);

        impl $type {
            /// Validates the text.
            pub fn parse(text: String) -> Result<Self, InvalidValue> {
                let check: fn(&str) -> Result<(), InvalidValue> = $check;
                check(&text)?;
                Ok(Self(text))
            }

            /// The value as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
    };
}

name!(
    /// A tenant name: 1 to 64 characters from `[A-Za-z0-9._-]`.
    Tenant,
    |text| {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
        if (1..=64).contains(&text.len()) && text.bytes().all(allowed) {
            return Ok(());
        }
        Err(InvalidValue::invalid(
            "tenant must be 1 to 64 characters from [A-Za-z0-9._-]",
        ))
    }
);

impl Tenant {
    /// Validates the name, or returns the `default` tenant if it is empty.
    pub fn or_default(text: String) -> Result<Self, InvalidValue> {
        if text.is_empty() {
            return Ok(Self("default".to_owned()));
        }
        Self::parse(text)
    }
}

name!(
    /// A namespace for keys, such as a user ID: 0 to 255 printable ASCII characters.
    Scope,
    |text| printable_ascii(text, 0, "scope")
);

name!(
    /// An idempotency key as the end client sent it: 1 to 255 printable ASCII characters.
    IdempotencyKey,
    |text| printable_ascii(text, 1, "key")
);

name!(
    /// The name of a locked resource: 1 to 255 printable ASCII characters.
    Resource,
    |text| {
        let rule = "resource must be 1 to 255 printable ASCII characters";
        printable_ascii(text, 1, "resource").map_err(|_| {
            InvalidValue::invalid(match text {
                "" => format!("{rule}, but is empty"),
                _ if text.contains(char::is_control) => format!("{rule}, but has a control character"),
                _ => format!("{rule}; send other text as \"utf8-sha256:\" and the lowercase hex SHA-256 of its UTF-8"),
            })
        })
    }
);

name!(
    /// A key or resource prefix for filtering a listing; may be empty.
    Prefix,
    |text| printable_ascii(text, 0, "prefix")
);

name!(
    /// An operation name, such as `POST /v1/charges`: at most 255 bytes of UTF-8.
    Operation,
    |text| short_utf8(text, 255, "operation")
);

impl Operation {
    /// The empty operation, used if a request omits it.
    pub fn unnamed() -> Self {
        Self(String::new())
    }

    /// An operation as a server without encryption stores it.
    pub fn with_hashed_query(operation: &str) -> Cow<'_, str> {
        Self::replace_query(operation, "sha256", || Sha256::digest(operation))
    }

    /// Replaces the text after the first `?`, if there is any.
    pub(crate) fn replace_query<'a, H: AsRef<[u8]>>(
        operation: &'a str,
        algorithm: &str,
        hash: impl FnOnce() -> H,
    ) -> Cow<'a, str> {
        match operation.split_once('?') {
            None | Some((_, "")) => operation.into(),
            Some((path, _)) => {
                let hash = hex::encode(&hash().as_ref()[..QUERY_HASH_BYTES]);
                format!("{path}?{algorithm}:{hash}").into()
            }
        }
    }
}

name!(
    /// A human-readable holder name: at most 255 bytes of UTF-8.
    Holder,
    |text| short_utf8(text, 255, "holder")
);

name!(
    /// Why a claim is abandoned: at most 1 KiB of UTF-8; may be empty.
    AbandonReason,
    |text| short_utf8(text, 1024, "reason")
);

name!(
    /// The reason for an admin action, for the audit log: 1 byte to 1 KiB of UTF-8.
    OperatorReason,
    |text| {
        if text.trim().is_empty() {
            return Err(InvalidValue::invalid(
                "reason is required for the audit log",
            ));
        }
        short_utf8(text, 1024, "reason")
    }
);

/// The full name of a claim.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClaimId {
    /// The unit of access control and quotas.
    pub tenant: Tenant,
    /// The key's namespace within the tenant.
    pub scope: Scope,
    /// The idempotency key.
    pub key: IdempotencyKey,
}

impl ClaimId {
    pub fn identity(&self) -> [u8; 32] {
        claim_identity(self.tenant.as_str(), self.scope.as_str(), self.key.as_str())
    }
}

/// Applications store this value and derive references from it, so it must never change.
pub fn claim_identity(tenant: &str, scope: &str, key: &str) -> [u8; 32] {
    let mut hash = PartHasher::new();
    for part in [tenant, scope, key] {
        hash.add(part.as_bytes());
    }
    hash.finish()
}

/// The full name of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LockId {
    /// The unit of access control and quotas.
    pub tenant: Tenant,
    /// The locked resource.
    pub resource: Resource,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_alphabet() {
        for good in ["a", "A.b_c-9", &"x".repeat(64)] {
            assert!(Tenant::parse(good.to_owned()).is_ok(), "{good}");
        }
        for bad in ["", "a b", "a/b", "ü", "{a}", &"x".repeat(65)] {
            assert!(Tenant::parse(bad.to_owned()).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_key_is_printable_ascii_and_not_empty() {
        for good in ["k", " ", "~", "{a}/%\"'", &"x".repeat(255)] {
            assert!(IdempotencyKey::parse(good.to_owned()).is_ok(), "{good}");
        }
        for bad in ["", "\u{7f}", "a\nb", "é", "a\0", &"x".repeat(256)] {
            assert!(IdempotencyKey::parse(bad.to_owned()).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn an_operation_counts_bytes_not_characters() {
        assert!(Operation::parse("é".repeat(127)).is_ok());
        assert!(Operation::parse("é".repeat(128)).is_err());
    }
}
