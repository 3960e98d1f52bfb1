//! `--no-ledger-cache`: claims run on the ledger alone.
//!
//! Redis then has an entry only to carry subscriptions, or because another instance caches. Such
//! entries are refreshed in the background, which also notifies their subscribers. A refresh that
//! is dropped has the effect of a failed cache write.

use super::Tiers;
use crate::store::CacheSubscribers;
use claimlock_domain::claim::ClaimOutcome;
use claimlock_domain::name::ClaimId;
use claimlock_domain::record::Record;
use futures_util::future::join_all;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// These bound memory while Redis is slow. An entry without its response still prevents a rerun.
const MAX_PENDING: usize = 2048;
const MAX_RESPONSE_BYTES: usize = 32 * 1024;
/// The pause between refreshes, so that many changes share one round trip.
const REFRESH_INTERVAL: Duration = Duration::from_millis(5);

/// Changed records that Redis may have an older version of.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pending: Mutex<Vec<(ClaimId, Record)>>,
    added: Notify,
}

impl Tiers {
    /// Until the import has finished, a claim may exist only in Redis.
    pub(super) fn bypasses_cache(&self) -> bool {
        !self.ledger.is_cached() && self.is_imported()
    }

    /// Passes a holder's change on to Redis.
    pub(super) async fn publish(&self, id: &ClaimId, mut record: Record, to: CacheSubscribers) {
        if !self.bypasses_cache() || to.asked.is_some() {
            self.mirror(id, &record, to).await;
        } else if record.version > 0 {
            self.observe_write(id, &record);
            if let Some(response) = &mut record.response {
                response
                    .envelope
                    .take_if(|it| it.len() > MAX_RESPONSE_BYTES);
            }
            let mut pending = self.changes.pending.lock().expect("mutex poisoned");
            if pending.len() < MAX_PENDING && self.store.seems_up() {
                pending.push((id.clone(), record));
                self.changes.added.notify_one();
            }
        }
    }

    /// Passes the result of a Claim on to Redis, if it has a waiter or may outdate an entry.
    pub(super) async fn publish_claim(
        &self,
        id: &ClaimId,
        (outcome, record): (&ClaimOutcome, Record),
        to: CacheSubscribers,
        limit: Instant,
    ) {
        match outcome {
            _ if !self.bypasses_cache() => drop(self.mirror(id, &record, to).await),
            ClaimOutcome::InFlight(_) if to.waits_here => {
                // A change just before this entry was created found nothing to refresh.
                if self.mirror(id, &record, to).await
                    && let Ok(Some(latest)) = Box::pin(self.ledger.get_record(id, limit)).await
                    && latest.version > record.version
                {
                    self.publish(id, latest, to).await;
                }
            }
            ClaimOutcome::Claimed(grant) if grant.attempt > 1 => self.publish(id, record, to).await,
            // Redis may have missed an erasure.
            ClaimOutcome::Replay(it) if it.response.is_none() => self.publish(id, record, to).await,
            _ if record.version > 0 => self.observe_write(id, &record),
            _ => {}
        }
    }

    /// Updates the entries of changed claims, and creates none. Never returns.
    pub(super) async fn refresh_entries(&self) {
        loop {
            self.changes.added.notified().await;
            let changes =
                std::mem::take(&mut *self.changes.pending.lock().expect("mutex poisoned"));
            let ids = Vec::from_iter(changes.iter().map(|(id, _)| id));
            let limit = Instant::now() + self.store.short_timeout();
            let cached = self.store.find_cached(&ids, limit).await;
            let refresh = |index: usize| {
                let (id, record) = &changes[index];
                self.mirror(id, record, CacheSubscribers::default())
            };
            join_all(cached.into_iter().map(refresh)).await;
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }
}
