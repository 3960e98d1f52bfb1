//! Reports the holders that a lock script returns for tracing.

use super::reply::Fields;
use super::{Store, keys, scripts};
use claimlock_common::trace;
use claimlock_common::trace::{Holder, Identifiers, Loss};
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::LossReason;
use claimlock_domain::name::LockId;
use std::time::Instant;

impl Store {
    /// Up to `most` holders that block the lock, with their fencing tokens.
    pub(super) async fn traced_holders(
        &self,
        id: &LockId,
        most: u32,
        deadline: Instant,
    ) -> Result<Vec<(i64, Holder)>, Failure> {
        let keys = keys::lock(id);
        let reply = self.run(&scripts::TRACE_LOCK, &keys, deadline, |call| {
            call.number(most);
        });
        let (mut fields, mut holders) = (reply.await?.fields().nested()?, Vec::new());
        while !fields.is_empty() {
            let (holder, fencing_token, _) = next(&mut fields)?;
            holders.push((fencing_token, holder));
        }
        Ok(holders)
    }
}

/// Reads the list that may end a reply. It links the current call to each holder, and records the
/// leases that the script has ended. `expiry` is the reason for those that had expired.
pub(super) fn report(id: &LockId, reply: &mut Fields, expiry: LossReason) -> Result<(), Failure> {
    if reply.is_empty() {
        return Ok(());
    }
    let (mut fields, mut holders) = (reply.nested()?, Vec::new());
    while !fields.is_empty() {
        let (holder, _, role) = next(&mut fields)?;
        let reason = match role.as_str() {
            "BLOCKS" | "UNUSED" => None,
            "FORCED" => Some(LossReason::Forced),
            _ => Some(expiry),
        };
        if let Some(reason) = reason {
            let resource = id.resource.as_str();
            let loss = Loss {
                tenant: id.tenant.as_str(),
                names: Identifiers::Lock { resource },
                reason: reason.name(),
                // Only the holder knows whether it meant its lease to expire.
                is_error: reason == LossReason::Forced,
            };
            trace::lease_ended(&holder.origin, loss);
        }
        holders.push(holder);
    }
    trace::note_holders(&holders);
    Ok(())
}

fn next(fields: &mut Fields) -> Result<(Holder, i64, String), Failure> {
    let holder = Holder::new(fields.bytes()?, fields.text()?);
    Ok((holder, fields.integer()?, fields.text()?))
}
