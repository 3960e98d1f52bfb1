//! Polls the store for leases that are idle on their stream.
//!
//! A lease that ended or moved to another stream is dropped, and a missed loss is reported. A lease
//! renewed outside its stream stays attached. A stream therefore tracks only the leases that the
//! store assigns to it, plus recently used ones.

use super::{Entry, Stream, Streams};
use crate::store::LeaseStatus;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{LeaseName, LossReason};
use futures_util::{StreamExt as _, stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// Idle time before a lease is polled, and the time between its polls.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(60);
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Retry delay if the store is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum concurrent polls across all streams.
const CONCURRENCY: usize = 64;

impl Streams {
    /// Polls idle leases until the returned handle is dropped.
    pub(crate) fn start_polling(&self) -> AbortOnDropHandle<()> {
        let streams = self.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let pause = match streams.poll_due_leases().await {
                    Ok(()) => SCAN_INTERVAL,
                    Err(StoreUnavailable) => RETRY_DELAY,
                };
                let _ = tokio::time::timeout(pause, streams.0.notify.notified()).await;
            }
        }))
    }

    /// Polls all leases immediately, because loss notifications may have been missed.
    pub(crate) fn poll_now(&self) {
        let now = Instant::now();
        for stream in self.streams().values() {
            for entry in stream.table().leases.values_mut() {
                entry.poll_at = now;
            }
        }
        self.0.notify.notify_one();
    }

    async fn poll_due_leases(&self) -> Result<(), StoreUnavailable> {
        let now = Instant::now();
        let streams: Vec<_> = self.streams().values().cloned().collect();
        let unavailable = AtomicBool::new(false);
        stream::iter(streams)
            .flat_map(|owner| {
                stream::iter(
                    owner
                        .due(now)
                        .into_iter()
                        .map(move |due| (owner.clone(), due)),
                )
            })
            .for_each_concurrent(
                CONCURRENCY,
                async |(owner, due): (Arc<Stream>, DueLease)| {
                    // If the store is still up, a failure may affect only some keys.
                    if unavailable.load(Ordering::Relaxed) && !owner.claims.seems_up() {
                        return;
                    }
                    let limit = Instant::now() + owner.claims.timeout();
                    match owner
                        .claims
                        .lease_status(&owner.locks, owner.number, &due.name, limit)
                        .await
                    {
                        Ok(status) => owner.apply_status(&due, status, Instant::now()),
                        Err(Failure::StoreUnavailable { .. }) => {
                            unavailable.store(true, Ordering::Relaxed)
                        }
                        Err(failure) => {
                            tracing::error!(?failure, "failed to poll lease status");
                            owner.poll_later(&due, Instant::now());
                        }
                    }
                },
            )
            .await;
        if unavailable.into_inner() {
            return Err(StoreUnavailable);
        }
        Ok(())
    }
}

struct StoreUnavailable;

/// A lease that is due for polling.
struct DueLease {
    name: LeaseName,
    /// Stamp of the lease's latest request. A newer request supersedes the poll.
    stamp: i64,
}

impl Stream {
    /// The leases to poll. Skips those with a request in flight, whose reply is as informative and
    /// may be newer.
    fn due(&self, now: Instant) -> Vec<DueLease> {
        let table = self.table();
        let is_due =
            |(_, entry): &(&LeaseName, &Entry)| entry.in_flight == 0 && entry.poll_at <= now;
        let due = table.leases.iter().filter(is_due);
        due.map(|(name, entry)| DueLease {
            name: name.clone(),
            stamp: entry.stamp,
        })
        .collect()
    }

    fn poll_later(&self, due: &DueLease, now: Instant) {
        if let Some(entry) = self.table().leases.get_mut(&due.name) {
            entry.poll_at = entry.poll_at.max(now + IDLE_INTERVAL);
        }
    }

    fn apply_status(&self, due: &DueLease, status: LeaseStatus, now: Instant) {
        let mut table = self.table();
        let entry = table.leases.get_mut(&due.name);
        let Some(entry) = entry.filter(|entry| entry.stamp == due.stamp) else {
            return;
        };
        match status {
            LeaseStatus::Kept { lease_left } => {
                entry.poll_at = now + IDLE_INTERVAL;
                entry.ends_at = Some(now + lease_left);
                // An expired claim lease can still be renewed, so keep the entry.
                if lease_left.is_zero() {
                    entry.counted = None;
                } else if entry.lost.is_none() {
                    let counted = || self.count(&due.name);
                    entry.counted.get_or_insert_with(counted);
                }
            }
            LeaseStatus::Lost(reason) => {
                let is_unreported = entry.lost.is_none();
                table.leases.remove(&due.name);
                if is_unreported && !is_client_initiated(reason) {
                    table.pending_losses.push_back((due.name.clone(), reason));
                    self.notify.notify_one();
                }
            }
            LeaseStatus::Elsewhere => {
                table.leases.remove(&due.name);
            }
        }
    }
}

/// Clients are not notified of losses that they caused.
fn is_client_initiated(reason: LossReason) -> bool {
    matches!(reason, LossReason::Released | LossReason::Completed)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{LEASE, lost, message, open_stream, renewed, stream};
    use super::*;

    const KEPT: LeaseStatus = LeaseStatus::Kept { lease_left: LEASE };

    impl Stream {
        fn attach(&self, key: &str) -> LeaseName {
            let (name, request) = self.record_request(&message(key, true), Instant::now());
            let _ = self.record_result(&name, request.stamp, renewed());
            name
        }

        fn only_due(&self, now: Instant) -> DueLease {
            let due = self.due(now);
            let [due] =
                <[DueLease; 1]>::try_from(due).unwrap_or_else(|due| panic!("{}", due.len()));
            due
        }

        fn reported(&self) -> Vec<LossReason> {
            let reported = self.table().pending_losses.drain(..).collect::<Vec<_>>();
            reported.into_iter().map(|(_, reason)| reason).collect()
        }
    }

    #[tokio::test]
    async fn owned_lease_stays_on_its_stream() {
        let stream = stream();
        let name = stream.attach("k");
        let mut now = Instant::now();
        assert!(stream.due(now).is_empty());
        // Far beyond the expiry known to the stream.
        for _ in 0..100 {
            now += IDLE_INTERVAL;
            stream.apply_status(&stream.only_due(now), KEPT, now);
            assert!(stream.due(now + IDLE_INTERVAL / 2).is_empty());
        }
        let entry_ends = stream.table().leases[&name].ends_at;
        assert_eq!(entry_ends, Some(now + LEASE));
        assert!(stream.table().leases[&name].end_on_close);
        stream.record_loss(&name, LossReason::TakenOver);
        assert_eq!(stream.reported(), [LossReason::TakenOver]);
        // Once the loss is reported, the entry can be dropped.
        let taken_over = LeaseStatus::Lost(LossReason::TakenOver);
        stream.apply_status(&stream.only_due(now + IDLE_INTERVAL), taken_over, now);
        assert_eq!((stream.lease_count(), stream.reported()), (0, vec![]));
    }

    #[tokio::test]
    async fn poll_reports_losses_and_drops_the_rest() {
        let now = Instant::now() + IDLE_INTERVAL * 2;
        let reported = |reason: LossReason| (LeaseStatus::Lost(reason), vec![reason]);
        for (status, expected) in [
            reported(LossReason::TakenOver),
            reported(LossReason::Forced),
            reported(LossReason::LeaseOver),
            reported(LossReason::NotFound),
            (LeaseStatus::Lost(LossReason::Released), vec![]),
            (LeaseStatus::Lost(LossReason::Completed), vec![]),
            (LeaseStatus::Elsewhere, vec![]),
        ] {
            let stream = stream();
            stream.attach("k");
            stream.apply_status(&stream.only_due(now), status, now);
            assert_eq!((stream.lease_count(), stream.reported()), (0, expected));
        }
    }

    #[tokio::test]
    async fn missed_notifications_poll_all_leases() {
        let (streams, stream) = open_stream();
        let name = stream.attach("k");
        let (_, in_flight) = stream.record_request(&message("k", false), Instant::now());
        streams.poll_now();
        // The in-flight renewal may predate the loss, so its reply does not replace the poll.
        assert!(stream.due(Instant::now()).is_empty());
        let _ = stream.record_result(&name, in_flight.stamp, renewed());
        assert_eq!(stream.only_due(Instant::now()).stamp, in_flight.stamp);
        let (_, since) = stream.record_request(&message("k", false), Instant::now());
        let _ = stream.record_result(&name, since.stamp, renewed());
        assert!(stream.due(Instant::now()).is_empty());
    }

    #[tokio::test]
    async fn message_overrides_an_older_poll() {
        let stream = stream();
        stream.attach("k");
        let now = Instant::now() + IDLE_INTERVAL * 2;
        let due = stream.only_due(now);
        let (name, request) = stream.record_request(&message("k", false), Instant::now());
        stream.apply_status(&due, LeaseStatus::Elsewhere, now);
        assert_eq!(stream.lease_count(), 1);
        assert!(stream.due(now).is_empty(), "a request is in flight");
        let _ = stream.record_result(&name, request.stamp, renewed());
        assert_eq!(stream.only_due(now).stamp, request.stamp);
        let (_, request) = stream.record_request(&message("k", false), Instant::now());
        let _ = stream.record_result(&name, request.stamp, lost(LossReason::NotFound));
        assert!(stream.due(now).is_empty());
    }
}
