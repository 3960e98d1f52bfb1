//! The stored form of an operation. Its query can hold a secret, such as an API key, so it is
//! replaced by a hash: `POST /orders?sha256:…`, or `POST /orders?hmac:…` with encryption.
//!
//! The stored form is only for display and search. The fingerprint covers the whole operation.

use super::Encryptor;
use super::keys::Key;
use crate::claim::Claim;
use crate::name::Operation;
use ring::hmac;
use std::borrow::Cow;

impl Encryptor {
    /// The claim's operation as it is written to a store.
    pub fn stored_operation<'a>(&self, claim: &'a Claim) -> Cow<'a, str> {
        stored_with(self.keys.first().filter(|_| self.enabled), claim)
    }

    /// Whether `stored` is the claim's operation with a hashed query, under any key or none.
    pub fn is_operation_of(&self, claim: &Claim, stored: &str) -> bool {
        let mut keys = self.keys.iter().map(Some).chain([None]);
        keys.any(|key| stored_with(key, claim) == stored)
    }
}

fn stored_with<'a>(key: Option<&Key>, claim: &'a Claim) -> Cow<'a, str> {
    let operation = claim.operation.as_str();
    let Some(key) = key else {
        return Operation::with_hashed_query(operation);
    };
    // Equal within a tenant, so that an operator can select claims by the displayed operation.
    Operation::replace_query(operation, "hmac", || {
        let text = ["operation", claim.id.tenant.as_str(), operation].join("\0");
        hmac::sign(&key.hashing, text.as_bytes())
    })
}
