//! Tells a holder's own completion of a claim, in SQL, from the loss of the claim.

use super::Tiers;
use crate::ledger::Ledger;
use claimlock_domain::failure::Failure;
use claimlock_domain::name::ClaimId;
use claimlock_domain::record::RecordState;
use claimlock_domain::token::ClaimToken;
use std::time::Instant;

/// The holder of a claim in the ledger.
pub(crate) struct LedgerHolder {
    pub(in crate::coordinator) tiers: Tiers,
    pub(in crate::coordinator) id: ClaimId,
    pub(in crate::coordinator) token: ClaimToken,
}

impl LedgerHolder {
    /// Whether the claim is completed, and by this holder. An operator's completion has no token.
    pub(crate) async fn has_completed(&self, limit: Instant) -> Result<bool, Failure> {
        let read = |ledger: Ledger| async move { ledger.get_record(&self.id, limit).await };
        // Boxed to keep the callers' futures small.
        let record = Box::pin(self.tiers.on_ledger(&self.id, limit, read)).await?;
        Ok(record.is_some_and(|record| {
            record.state == RecordState::Completed && record.token == self.token.as_str()
        }))
    }
}
