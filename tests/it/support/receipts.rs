//! Forged receipts. Receipts are not signed, so any client can construct one.

use claimlock_client::proto::CompleteRequest;
use claimlock_domain::duration::{Millis, Retention};
use claimlock_domain::fingerprint::{Content, Fingerprint};
use claimlock_domain::name::{ClaimId, IdempotencyKey, Operation, Scope, Tenant};
use claimlock_domain::receipt::Receipt;
use claimlock_domain::token::ClaimToken;

/// Adds a receipt for a grant that was never made.
pub fn with_forged_receipt(completion: CompleteRequest, fencing_token: i64) -> CompleteRequest {
    let operation = Operation::parse("op".to_owned()).unwrap();
    let claim = ClaimId {
        tenant: Tenant::or_default(completion.tenant.clone()).unwrap(),
        scope: Scope::parse(completion.scope.clone()).unwrap(),
        key: IdempotencyKey::parse(completion.key.clone()).unwrap(),
    };
    let token = ClaimToken::parse(completion.claim_token.clone()).unwrap();
    let receipt = Receipt {
        expires_at: (1 << 53) - 1,
        fencing_token,
        attempt: 1,
        retention: Retention::largest(Millis::new(3_600_000)),
        fingerprint: Fingerprint::of(&operation, Content::None).unwrap(),
    };
    CompleteRequest {
        receipt: receipt.issue(&claim, &token).into(),
        ..completion
    }
}
