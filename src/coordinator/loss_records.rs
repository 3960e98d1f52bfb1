//! Merges this instance's records of data loss with those in the stores.

use crate::ledger::Ledger;
use crate::store::Store;
use claimlock_domain::data_loss::{BOTH, DataLoss, FAILOVER, LEDGER};
use claimlock_domain::failure::Failure;
use std::time::Instant;

/// Exchanges the records with the stores, and returns the unacknowledged ones, oldest first.
/// `acknowledge` is the ID of a loss, and takes effect only once it is stored.
pub(crate) async fn sync_data_losses(
    store: &Store,
    ledger: Option<&Ledger>,
    acknowledge: Option<&str>,
    limit: Instant,
) -> Result<Vec<DataLoss>, Failure> {
    let mut sent = store.losses.borrow().all();
    for loss in &mut sent {
        loss.is_acknowledged |= acknowledge == Some(&loss.id);
    }
    let in_ledger = match ledger {
        Some(ledger) => ledger.merge_data_losses(&sent, limit).await?,
        None => None,
    };
    let stored = match in_ledger {
        None => store.merge_data_losses(&sent, limit).await?,
        Some(stored) if !store.seems_up() => stored,
        // Redis may have records that predate the ledger. It gets none of the ledger's own losses,
        // which must not stop another deployment that shares it.
        Some(stored) => {
            let mut of_redis = sent.clone();
            of_redis.retain(|loss| ![LEDGER, FAILOVER, BOTH].contains(&loss.kind()));
            let limit = limit.min(Instant::now() + store.short_timeout());
            let in_redis = store.merge_data_losses(&of_redis, limit).await;
            [in_redis.unwrap_or_default(), stored].concat()
        }
    };
    store.learn_data_losses(&sent, stored);
    let mut open = Vec::from_iter(store.losses.borrow().open().cloned());
    open.sort_by_key(|loss| loss.detected_ms);
    Ok(open)
}
