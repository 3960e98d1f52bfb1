//! Tracks the leases attached to each keep-alive stream, to report their loss and to apply
//! `end_on_close`. The store is the source of truth for which stream owns a lease; every renewal
//! reasserts ownership.
//!
//! The store orders requests by their stamps, which are arrival times on the Redis clock. Instances
//! know that clock only within an interval. So a request takes the latest time of its interval, and
//! its response is held until that time has passed, as in Spanner's commit wait. A request sent
//! after that response then has a later stamp, on any instance.

mod polling;

use super::Coordinator;
use super::claim_store::ClaimStore;
use super::cleanup::Cleanups;
use super::quotas::{self, Quotas};
use super::report::{Report, Subject, trace_loss};
use super::stuck::StuckHolders;
use crate::metrics::{GaugeGuard, Metrics};
use crate::store::{LockStore, StreamRequest};
use claimlock_common::trace::Call;
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{KeepAlive, LeaseName, LossReason, RenewOutcome, Renewal};
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Minimum time to keep trying to end a closed stream's lease. Renewals outside the stream may have
/// extended it past the known expiry.
const MIN_END_RETRY_WINDOW: Duration = Duration::from_secs(60);

/// Above this many leases, a stream drops those whose attachment is unconfirmed. They cannot be
/// polled and pruned while the store is unavailable.
const UNCONFIRMED_LEASE_LIMIT: usize = 50_000;

/// The most clock uncertainty that a stamp makes up for, in microseconds. It bounds the delay of a
/// response.
const MAX_STAMP_LEAD: i64 = 100_000;
/// While a stamp is in the future, Redis assumes that its clock jumped backward and lets any request
/// take the lease. A request whose stamp was further ahead than this is repeated afterwards.
const REPEAT_THRESHOLD: Duration = Duration::from_millis(5);

/// The registry of open streams. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Streams(Arc<Registry>);

#[derive(Debug, Default)]
struct Registry {
    opened: AtomicU64,
    streams: Mutex<HashMap<u64, Arc<Stream>>>,
    /// Triggers an immediate poll.
    notify: Notify,
}

impl Streams {
    fn open(
        &self,
        claims: ClaimStore,
        locks: LockStore,
        metrics: Metrics,
        quotas: Quotas,
    ) -> Arc<Stream> {
        let stream = Arc::new(Stream {
            number: self.0.opened.fetch_add(1, Ordering::Relaxed),
            claims,
            locks,
            metrics,
            quotas,
            table: Mutex::new(Table {
                leases: HashMap::new(),
                last_stamp: 0,
                stamps_passed_at: Instant::now(),
                pending_losses: VecDeque::new(),
            }),
            notify: Notify::new(),
        });
        self.streams().insert(stream.number, stream.clone());
        stream
    }

    /// Routes a lease-lost notification from the store to its stream.
    pub(super) fn lost(&self, number: u64, lease: &LeaseName, reason: LossReason) {
        let stream = self.streams().get(&number).cloned();
        if let Some(stream) = stream {
            stream.record_loss(lease, reason);
        }
    }

    fn streams(&self) -> MutexGuard<'_, HashMap<u64, Arc<Stream>>> {
        self.0.streams.lock().expect("mutex poisoned")
    }
}

#[derive(Debug)]
struct Stream {
    number: u64,
    claims: ClaimStore,
    locks: LockStore,
    metrics: Metrics,
    quotas: Quotas,
    table: Mutex<Table>,
    /// Signals a pending loss notification.
    notify: Notify,
}

#[derive(Debug)]
struct Table {
    leases: HashMap<LeaseName, Entry>,
    last_stamp: i64,
    /// When the Redis clock is certain to have reached all stamps so far.
    stamps_passed_at: Instant,
    /// Losses not yet sent to the client. Bounded by the number of leases on the stream.
    pending_losses: VecDeque<(LeaseName, LossReason)>,
}

/// A lease on a stream.
#[derive(Debug)]
struct Entry {
    /// Stamps of the first and latest requests for this lease.
    first_stamp: i64,
    stamp: i64,
    /// Number of requests in flight.
    in_flight: usize,
    /// When to poll the store, unless a request arrives first.
    poll_at: Instant,
    end_on_close: bool,
    /// Last known expiry; `None` until a renewal succeeds.
    ends_at: Option<Instant>,
    /// A loss that overrides the results of requests up to this stamp.
    lost: Option<(LossReason, i64)>,
    counted: Option<LeaseGuards>,
}

/// Counts a lease in the metrics and against its tenant's quota.
type LeaseGuards = (GaugeGuard, Option<quotas::QuotaGuard>);

impl Table {
    /// Stamps a request received at `received`, when Redis time was within the given interval.
    fn stamp(&mut self, received: Instant, (earliest, latest): (i64, i64)) -> i64 {
        let lead = (latest - earliest).min(MAX_STAMP_LEAD);
        let passed_at = received + Duration::from_micros(lead.unsigned_abs());
        self.stamps_passed_at = self.stamps_passed_at.max(passed_at);
        self.last_stamp = (earliest + lead).max(self.last_stamp + 1);
        self.last_stamp
    }
}

impl Entry {
    fn new(stamp: i64, now: Instant) -> Self {
        Self {
            first_stamp: stamp,
            stamp,
            in_flight: 0,
            poll_at: now + polling::IDLE_INTERVAL,
            end_on_close: false,
            ends_at: None,
            lost: None,
            counted: None,
        }
    }
}

impl Stream {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("mutex poisoned")
    }

    fn count(&self, name: &LeaseName) -> LeaseGuards {
        (self.metrics.lease(name), self.quotas.lease(name.tenant()))
    }

    /// Records a request received no earlier than `received`. Must precede the store call, because
    /// a loss notification can arrive before the reply.
    fn record_request(&self, message: &KeepAlive, received: Instant) -> (LeaseName, StreamRequest) {
        let now = Instant::now();
        let mut table = self.table();
        let stamp = table.stamp(received, self.claims.redis().time_interval(received));
        let name = match message {
            KeepAlive::Renew {
                renewal,
                end_on_close,
            } => {
                let name = renewal.name();
                let entry = match table.leases.get_mut(&name) {
                    Some(entry) => entry,
                    None => {
                        let entry = table.leases.entry(name.clone());
                        entry.or_insert(Entry::new(stamp, now))
                    }
                };
                entry.stamp = stamp;
                entry.in_flight += 1;
                entry.poll_at = now + polling::IDLE_INTERVAL;
                entry.end_on_close |= end_on_close;
                name
            }
            KeepAlive::Detach(name) => {
                table.leases.remove(name);
                name.clone()
            }
        };
        let request = StreamRequest {
            stream: self.number,
            stamp,
        };
        (name, request)
    }

    async fn send(
        &self,
        message: &KeepAlive,
        request: StreamRequest,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let Self { claims, locks, .. } = self;
        match message {
            KeepAlive::Renew {
                renewal: Renewal::Lock(renewal),
                ..
            } => locks.renew_lock(renewal, Some(request), limit).await,
            // Boxed to keep the future small for lock renewals.
            KeepAlive::Renew {
                renewal: Renewal::Claim(renewal),
                ..
            } => Box::pin(claims.renew_claim(renewal, Some(request), limit)).await,
            KeepAlive::Detach(name) => Box::pin(claims.detach(locks, request, name, limit)).await,
        }
    }

    /// Records a request's result and returns the result for the client.
    fn record_result(
        &self,
        name: &LeaseName,
        stamp: i64,
        result: Result<RenewOutcome, Failure>,
    ) -> Result<RenewOutcome, Failure> {
        let mut table = self.table();
        let Some(entry) = table.leases.get_mut(name) else {
            return result;
        };
        // Older requests belong to an entry that has been removed.
        if entry.first_stamp <= stamp {
            entry.in_flight = entry.in_flight.saturating_sub(1);
        }
        let is_latest = entry.stamp <= stamp;
        match result {
            Ok(RenewOutcome::Renewed { lease_left, .. }) => {
                if let Some((reason, up_to)) = entry.lost
                    && stamp <= up_to
                {
                    return Ok(RenewOutcome::Lost(reason));
                }
                entry.lost = None;
                entry.ends_at = entry.ends_at.max(Some(Instant::now() + lease_left));
                let counted = || self.count(name);
                entry.counted.get_or_insert_with(counted);
            }
            Ok(RenewOutcome::Lost(reason)) if is_latest => {
                // A loss that the store has announced is traced with its notification.
                if entry.lost.is_none() {
                    trace_loss(name, reason);
                }
                table.leases.remove(name);
            }
            // The attachment is unconfirmed and the client should retry. Keep `end_on_close`
            // entries in case it disconnects instead.
            Err(_) if is_latest && entry.ends_at.is_none() => {
                if !entry.end_on_close || table.leases.len() > UNCONFIRMED_LEASE_LIMIT {
                    table.leases.remove(name);
                }
            }
            Ok(RenewOutcome::Lost(_)) | Err(_) => {}
        }
        result
    }

    fn record_loss(&self, name: &LeaseName, reason: LossReason) {
        let mut table = self.table();
        let up_to = table.last_stamp;
        let Some(entry) = table.leases.get_mut(name) else {
            return;
        };
        if entry.lost.is_some() {
            return;
        }
        entry.lost = Some((reason, up_to));
        entry.ends_at = Some(Instant::now());
        entry.counted = None;
        table.pending_losses.push_back((name.clone(), reason));
        self.notify.notify_one();
    }
}

impl Coordinator {
    /// Opens a keep-alive stream.
    pub(crate) fn open_stream(&self) -> LeaseStream {
        LeaseStream {
            stream: self.streams.open(
                self.claims.clone(),
                self.locks.clone(),
                self.metrics.clone(),
                self.quotas.clone(),
            ),
            streams: self.streams.clone(),
            stuck: self.stuck.clone(),
            cleanups: self.cleanups.clone(),
            _shutdown_guard: self.cleanups.shutdown_guard(),
        }
    }
}

/// A keep-alive stream. Dropping it does not end its leases.
#[derive(Debug)]
pub(crate) struct LeaseStream {
    stream: Arc<Stream>,
    streams: Streams,
    stuck: StuckHolders,
    cleanups: Cleanups,
    /// Delays shutdown until the stream has scheduled its cleanup.
    _shutdown_guard: TaskTrackerToken,
}

impl LeaseStream {
    /// Waits, at most until `limit`, for an estimate of the store's clock, which orders requests.
    pub(crate) async fn ready(&self, limit: Instant) {
        self.stream.claims.wait_for_clock(limit).await;
    }

    /// Handles a request received no earlier than `received`. If a client renews a lease on two
    /// streams, the one it used last owns the lease, regardless of processing delays.
    ///
    /// The returned future must complete before the stream ends, even if the client has
    /// disconnected.
    pub(crate) fn take(
        &self,
        message: KeepAlive,
        received: Instant,
        limit: Instant,
    ) -> impl Future<Output = Result<RenewOutcome, Failure>> + Send + use<> {
        let (stream, stuck) = (self.stream.clone(), self.stuck.clone());
        let (name, request) = stream.record_request(&message, received);
        let stamp_passed_at = stream.table().stamps_passed_at;
        async move {
            let report = Report::begin(
                &stream.metrics,
                stream.claims.encryptor(),
                CALL,
                Subject::of(&name),
            );
            let result = stream.send(&message, request, limit).await;
            // Usually zero, because the uncertainty is that of the fastest recent round trip.
            let ahead = stamp_passed_at.saturating_duration_since(Instant::now());
            if result.is_ok() && !ahead.is_zero() {
                Box::pin(async {
                    tokio::time::sleep(ahead).await;
                    if ahead > REPEAT_THRESHOLD {
                        // Best effort: the lease is renewed, and the next renewal reasserts ownership.
                        let _ = stream.send(&message, request, limit).await;
                    }
                })
                .await;
            }
            let result = stream.record_result(&name, request.stamp, result);
            // Clients usually release a lease before detaching it, so do not report that as a loss.
            if matches!(message, KeepAlive::Renew { .. }) {
                report.end(result.as_ref());
                if let LeaseName::Claim(id, _) = &name {
                    stuck.renewed(id, &result);
                }
            }
            result
        }
    }

    /// Waits for the next lease loss to report to the client.
    pub(crate) async fn lost(&self) -> (LeaseName, LossReason) {
        loop {
            let notified = self.stream.notify.notified();
            let next = self.stream.table().pending_losses.pop_front();
            if let Some((name, reason)) = next {
                let report = || {
                    let (metrics, encryptor) =
                        (&self.stream.metrics, self.stream.claims.encryptor());
                    let report = Report::begin(metrics, encryptor, CALL, Subject::of(&name));
                    report.end(Ok(&RenewOutcome::Lost(reason)));
                };
                // The outcome and the names are those of one lease, not of the stream's span.
                match Call::current() {
                    Some(stream) => stream.part().during(report),
                    None => report(),
                }
                trace_loss(&name, reason);
                return (name, reason);
            }
            notified.await;
        }
    }

    /// Closes the stream and ends its `end_on_close` leases. Not for streams closed by a server or
    /// connection drain.
    pub(crate) fn end(self) {
        let at_least = Instant::now() + MIN_END_RETRY_WINDOW;
        let leases = std::mem::take(&mut self.stream.table().leases);
        let ending = leases.into_iter().filter_map(|(name, entry)| {
            let ends = entry.end_on_close && entry.lost.is_none();
            ends.then(|| (name, entry.ends_at.unwrap_or(at_least).max(at_least)))
        });
        let ending: Vec<_> = ending.collect();
        if !ending.is_empty() {
            self.cleanups.end_leases(self.stream.number, ending);
        }
    }
}

impl Drop for LeaseStream {
    fn drop(&mut self) {
        self.streams.streams().remove(&self.stream.number);
    }
}

/// The `call` log field for keep-alive requests.
const CALL: &str = "keep_alive";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::TenantLimit;
    use crate::store::{Store, StoreSettings};
    use claimlock_domain::claim::RenewClaim;
    use claimlock_domain::duration::{Millis, Retention};
    use claimlock_domain::encryption::Encryptor;
    use claimlock_domain::failure::{Cause, Tier};
    use claimlock_domain::name::{ClaimId, IdempotencyKey, Scope, Tenant};
    use claimlock_domain::token::ClaimToken;

    pub(super) const LEASE: Duration = Duration::from_secs(30);

    /// A stream whose store is never queried.
    pub(super) fn stream() -> Arc<Stream> {
        open_stream().1
    }

    pub(super) fn open_stream() -> (Streams, Arc<Stream>) {
        let metrics = Metrics::new("1.2.3", TenantLimit::none());
        let settings = StoreSettings {
            connections: 1,
            batch_size: 1,
            timeout: Duration::from_secs(1),
            memory: Millis::new(600_000),
            max_retention: Retention::largest(Millis::new(600_000)).into(),
        };
        let store = Store::open(
            "unix:///nowhere",
            settings,
            Encryptor::off(),
            metrics.clone(),
        )
        .expect("a URL");
        let streams = Streams::default();
        let quotas = Quotas::new(Arc::default(), metrics.clone());
        let stream = streams.open(
            ClaimStore::Redis(store.clone()),
            LockStore::Main(store),
            metrics,
            quotas,
        );
        (streams, stream)
    }

    pub(super) fn message(key: &str, end_on_close: bool) -> KeepAlive {
        let renewal = Renewal::Claim(RenewClaim {
            id: ClaimId {
                tenant: Tenant::parse("default".to_owned()).expect("a tenant"),
                scope: Scope::parse(String::new()).expect("a scope"),
                key: IdempotencyKey::parse(key.to_owned()).expect("a key"),
            },
            token: ClaimToken::parse("0123456789abcdef".to_owned()).expect("a token"),
            lease: None,
            checkpoint: None,
        });
        KeepAlive::Renew {
            renewal,
            end_on_close,
        }
    }

    pub(super) fn renewed() -> Result<RenewOutcome, Failure> {
        Ok(RenewOutcome::Renewed {
            lease_left: LEASE,
            fencing_token: 7,
        })
    }

    fn unavailable() -> Result<RenewOutcome, Failure> {
        Err(Failure::StoreUnavailable {
            tier: Tier::Redis,
            retry_after: LEASE,
            cause: Cause::new("unavailable"),
        })
    }

    pub(super) fn lost(reason: LossReason) -> Result<RenewOutcome, Failure> {
        Ok(RenewOutcome::Lost(reason))
    }

    impl Stream {
        pub(super) fn lease_count(&self) -> usize {
            self.table().leases.len()
        }
    }

    #[tokio::test]
    async fn stamps_increase() {
        let stream = stream();
        let stamps = [(); 100].map(|()| {
            stream
                .record_request(&message("k", false), Instant::now())
                .1
                .stamp
        });
        assert!(stamps.is_sorted_by(|a, b| a < b), "{stamps:?}");
    }

    #[tokio::test]
    async fn a_request_after_a_response_has_a_later_stamp() {
        // How much too early and too late an instance's clock interval ends, in microseconds.
        const ERRORS: [(i64, i64); 4] = [(0, 0), (40_000, 0), (0, 40_000), (300, 700)];
        for (first, second) in ERRORS
            .iter()
            .flat_map(|a| ERRORS.iter().map(move |b| (a, b)))
        {
            let (old, new, origin) = (stream(), stream(), Instant::now());
            let stamp = |stream: &Stream, at: Instant, (early, late): &(i64, i64)| {
                let time = 5_000_000 + i64::try_from((at - origin).as_micros()).expect("small");
                stream.table().stamp(at, (time - early, time + late))
            };
            let before = stamp(&old, origin, first);
            let next_request = old.table().stamps_passed_at + Duration::from_micros(1);
            let after = stamp(&new, next_request, second);
            assert!(before < after, "{first:?} then {second:?}");
        }
    }

    #[tokio::test]
    async fn stalled_clock_sample_is_not_awaited() {
        let (stream, now) = (stream(), Instant::now());
        assert_eq!(stream.table().stamp(now, (0, 9_000_000)), MAX_STAMP_LEAD);
        let delay = stream.table().stamps_passed_at - now;
        assert_eq!(delay, Duration::from_millis(100));
    }

    #[tokio::test]
    async fn late_renewal_reports_the_loss() {
        let stream = stream();
        let (name, before) = stream.record_request(&message("k", true), Instant::now());
        stream.record_loss(&name, LossReason::Forced);
        // Duplicate notifications are reported once.
        stream.record_loss(&name, LossReason::TakenOver);
        assert_eq!(stream.table().pending_losses.len(), 1);
        let reported = stream.record_result(&name, before.stamp, renewed());
        assert_eq!(
            reported.expect("an outcome"),
            RenewOutcome::Lost(LossReason::Forced)
        );
        // For later requests the store's result wins: the takeover may have been rolled back.
        let (_, after) = stream.record_request(&message("k", false), Instant::now());
        let reported = stream.record_result(&name, after.stamp, renewed());
        assert!(
            matches!(reported, Ok(RenewOutcome::Renewed { .. })),
            "{reported:?}"
        );
        assert!(stream.table().leases[&name].lost.is_none());
    }

    #[tokio::test]
    async fn lost_or_unknown_lease_is_removed() {
        let stream = stream();
        let (name, first) = stream.record_request(&message("k", false), Instant::now());
        let (_, second) = stream.record_request(&message("k", false), Instant::now());
        // The first result does not affect the later request.
        let _ = stream.record_result(&name, first.stamp, lost(LossReason::NotFound));
        assert_eq!(stream.lease_count(), 1);
        let _ = stream.record_result(&name, second.stamp, lost(LossReason::NotFound));
        assert_eq!(stream.lease_count(), 0);

        let (name, failed) = stream.record_request(&message("k", false), Instant::now());
        let _ = stream.record_result(&name, failed.stamp, unavailable());
        assert_eq!(stream.lease_count(), 0, "an unconfirmed lease is dropped");
        let (name, failed) = stream.record_request(&message("to end", true), Instant::now());
        let _ = stream.record_result(&name, failed.stamp, unavailable());
        assert_eq!(stream.lease_count(), 1, "an end_on_close lease is kept");
        stream.record_request(&KeepAlive::Detach(name), Instant::now());
        let (name, confirmed) = stream.record_request(&message("k", false), Instant::now());
        let _ = stream.record_result(&name, confirmed.stamp, renewed());
        let (_, failed) = stream.record_request(&message("k", false), Instant::now());
        let _ = stream.record_result(&name, failed.stamp, unavailable());
        assert_eq!(stream.lease_count(), 1, "a confirmed lease is kept");
    }

    #[tokio::test]
    async fn stale_response_does_not_reattach() {
        let stream = stream();
        let (name, renewal) = stream.record_request(&message("k", true), Instant::now());
        stream.record_request(&KeepAlive::Detach(name.clone()), Instant::now());
        let _ = stream.record_result(&name, renewal.stamp, renewed());
        assert_eq!(stream.lease_count(), 0);
        // Detaching also clears `end_on_close`.
        let (_, again) = stream.record_request(&message("k", false), Instant::now());
        let _ = stream.record_result(&name, again.stamp, renewed());
        assert!(!stream.table().leases[&name].end_on_close);
    }
}
