//! Receipts carry enough of a grant to complete the claim even if its record was lost.
//!
//! A SHA-256 digest binds the tenant, scope, key, token and fields, which detects a receipt used
//! for the wrong claim. It is not a MAC and need not be: a client that may complete a key may also
//! claim it, so forgery gains nothing as long as the same limits apply. Fencing tokens affect those
//! issued to all tenants, so a far-future one is rejected and a receipt never raises the key's next
//! one.

use super::digest::PartHasher;
use super::duration::{Millis, Retention};
use super::failure::InvalidValue;
use super::fingerprint::Fingerprint;
use super::name::ClaimId;
use super::token::ClaimToken;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

pub(super) const VERSION: u8 = 1;
const MAX_BYTES: usize = 256;
/// Positive integers that Lua represents exactly.
const SAFE_INTEGERS: RangeInclusive<i64> = 1..=(1 << 53) - 1;
const DIGEST_BYTES: usize = 32;

/// The grant data in a receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// When the claim's record would expire, in microseconds on the Redis clock.
    pub expires_at: i64,
    /// The grant's fencing token.
    pub fencing_token: i64,
    /// The grant's attempt.
    pub attempt: i64,
    /// The claim's retention.
    pub retention: Retention,
    /// The request fingerprint.
    pub fingerprint: Fingerprint,
}

#[derive(Serialize, Deserialize)]
struct Fields<'a> {
    expires_at: i64,
    fencing_token: i64,
    attempt: i64,
    retention_ms: u64,
    fingerprint: &'a [u8],
}

impl Receipt {
    /// Encodes the opaque bytes sent to the client: version, digest, fields.
    pub fn issue(&self, claim: &ClaimId, token: &ClaimToken) -> Vec<u8> {
        let fields = Fields {
            expires_at: self.expires_at,
            fencing_token: self.fencing_token,
            attempt: self.attempt,
            retention_ms: self.retention.millis().get(),
            fingerprint: self.fingerprint.as_bytes(),
        };
        let mut buffer = [0; MAX_BYTES];
        let fields = postcard::to_slice(&fields, &mut buffer).expect("the fields fit");
        [&[VERSION][..], &digest(claim, token, fields), fields].concat()
    }

    /// Decodes a receipt, checking that it matches the claim and token and that its values are in
    /// range.
    pub fn parse(
        bytes: &[u8],
        claim: &ClaimId,
        token: &ClaimToken,
        largest: Retention,
    ) -> Result<Self, InvalidValue> {
        let Some((&VERSION, rest)) = bytes.split_first() else {
            return Err(invalid_receipt());
        };
        let Some((bound, fields)) = rest.split_at_checked(DIGEST_BYTES) else {
            return Err(invalid_receipt());
        };
        if bytes.len() > MAX_BYTES || bound != digest(claim, token, fields) {
            return Err(invalid_receipt());
        }
        let fields: Fields<'_> = postcard::from_bytes(fields).map_err(|_| invalid_receipt())?;
        let numbers = [fields.fencing_token, fields.attempt, fields.expires_at];
        let fingerprint =
            Fingerprint::stored(fields.fingerprint.to_vec()).ok_or_else(invalid_receipt)?;
        if !numbers.iter().all(|number| SAFE_INTEGERS.contains(number)) {
            return Err(invalid_receipt());
        }
        Ok(Self {
            expires_at: fields.expires_at,
            fencing_token: fields.fencing_token,
            attempt: fields.attempt,
            retention: Retention::stored_within(Millis::new(fields.retention_ms), largest),
            fingerprint,
        })
    }

    /// Rejects a fencing token above `highest`, the most that any instance can have issued.
    pub fn check_against(&self, highest: i64) -> Result<(), InvalidValue> {
        if self.fencing_token <= highest {
            return Ok(());
        }
        Err(invalid_receipt())
    }
}

fn invalid_receipt() -> InvalidValue {
    InvalidValue::invalid("receipt was not issued for this claim and token")
}

pub(super) fn digest(claim: &ClaimId, token: &ClaimToken, fields: &[u8]) -> [u8; DIGEST_BYTES] {
    let mut hash = PartHasher::new();
    for part in [
        b"claimlock-receipt-1",
        claim.tenant.as_str().as_bytes(),
        claim.scope.as_str().as_bytes(),
        claim.key.as_str().as_bytes(),
        token.as_str().as_bytes(),
        fields,
    ] {
        hash.add(part);
    }
    hash.finish()
}

#[cfg(test)]
mod tests {
    use super::super::fingerprint::Content;
    use super::super::name::{IdempotencyKey, Operation, Scope, Tenant};
    use super::*;

    fn claim(scope: &str, key: &str) -> ClaimId {
        ClaimId {
            tenant: Tenant::or_default(String::new()).expect("the default tenant"),
            scope: Scope::parse(scope.to_owned()).expect("a scope"),
            key: IdempotencyKey::parse(key.to_owned()).expect("a key"),
        }
    }

    fn token(text: &str) -> ClaimToken {
        ClaimToken::parse(text.repeat(16)).expect("a token")
    }

    const LARGEST: Retention = Retention::largest(Millis::new(30 * 86_400_000));

    fn receipt() -> Receipt {
        let operation = Operation::parse("op".to_owned()).expect("an operation");
        Receipt {
            expires_at: 1_764_513_600_123_456,
            fencing_token: 1_764_513_600_000_001,
            attempt: 3,
            retention: Retention::largest(Millis::new(86_400_000)),
            fingerprint: Fingerprint::of(&operation, Content::Raw(b"x")).expect("a fingerprint"),
        }
    }

    #[test]
    fn a_receipt_reads_back_for_its_own_claim_only() {
        let bytes = receipt().issue(&claim("s", "k"), &token("a"));
        assert!(bytes.len() <= 256, "{} bytes", bytes.len());
        assert_eq!(
            Receipt::parse(&bytes, &claim("s", "k"), &token("a"), LARGEST),
            Ok(receipt())
        );
        assert!(Receipt::parse(&bytes, &claim("s", "l"), &token("a"), LARGEST).is_err());
        assert!(Receipt::parse(&bytes, &claim("t", "k"), &token("a"), LARGEST).is_err());
        assert!(Receipt::parse(&bytes, &claim("s", "k"), &token("b"), LARGEST).is_err());
    }

    #[test]
    fn altered_receipt_is_rejected() {
        let bytes = receipt().issue(&claim("s", "k"), &token("a"));
        for i in 0..bytes.len() {
            let mut tampered = bytes.clone();
            tampered[i] ^= 1;
            let result = Receipt::parse(&tampered, &claim("s", "k"), &token("a"), LARGEST);
            assert!(result.is_err(), "byte {i}");
        }
        for length in 0..bytes.len() {
            let result = Receipt::parse(&bytes[..length], &claim("s", "k"), &token("a"), LARGEST);
            assert!(result.is_err(), "length {length}");
        }
    }

    #[test]
    fn a_fencing_token_from_the_far_future_is_refused() {
        let forged = receipt();
        assert!(forged.check_against(forged.fencing_token).is_ok());
        assert!(forged.check_against(forged.fencing_token - 1).is_err());
    }

    #[test]
    fn forged_receipt_respects_limits() {
        let forge = |change: fn(&mut Receipt)| {
            let mut forged = receipt();
            change(&mut forged);
            let bytes = forged.issue(&claim("s", "k"), &token("a"));
            Receipt::parse(&bytes, &claim("s", "k"), &token("a"), LARGEST)
        };
        let century = forge(|r| r.retention = Retention::largest(Millis::new(u64::MAX)));
        assert_eq!(century.map(|r| r.retention), Ok(LARGEST));
        assert!(forge(|r| r.attempt = i64::MIN).is_err());
        assert!(forge(|r| r.attempt = 1 << 53).is_err());
        assert!(forge(|r| r.fencing_token = 0).is_err());
        assert!(forge(|r| r.expires_at = i64::MAX).is_err());
    }
}
