//! Per-connection and shared state behind the connection, rate and memory limits.
//!
//! A connection earns one credit per served request and spends one per wasted request (one that is
//! cancelled before its response, or rejected). Without credit, wasted requests are charged to the
//! [`rate_limit`] of the client's address.

use super::backpressure::Budget;
use super::connection_limit::ConnectionSlot;
use super::rate_limit::{self, RateLimiter};
use crate::metrics::GaugeGuard;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tokio::sync::OwnedSemaphorePermit;

const MAX_CREDIT: usize = 1000;
/// With at least this much credit, the size of a connection's reads is not limited.
pub(super) const TRUSTED_CREDIT: usize = 100;
/// With at most this much credit, a connection is throttled along with its address. One response is
/// not enough, because some requests in a reset flood are served before their reset is seen.
pub(super) const LOW_CREDIT: usize = 3;
/// Allowance for bytes that neither start a served request nor belong to a request body (mostly
/// control frames). Beyond it, every [`OVERHEAD_PER_REQUEST`] bytes count as one wasted request.
const OVERHEAD_ALLOWANCE: u64 = 256 * 1024;
const OVERHEAD_PER_REQUEST: u64 = 1024;

/// The request memory shared by all connections, in bytes.
#[derive(Debug)]
pub(super) struct MemoryPool {
    pub(super) max: usize,
    pub(super) taken: AtomicUsize,
    /// For large Completes and Pipeline messages, from their upload until they have been handled.
    completes: Budget,
    /// For large Claims, which have their own queue so that new work cannot delay finished work.
    claims: Budget,
    /// For what HTTP/2 clients can send while they wait for the above.
    pub(super) windows: Budget,
    /// For the copies made on the way to a store. Unlike the above, they are not part of `taken`.
    copies: Budget,
}

impl MemoryPool {
    fn new(max: usize) -> Self {
        Self {
            max,
            taken: AtomicUsize::new(0),
            completes: Budget::new(max / 4),
            claims: Budget::new(max / 8),
            windows: Budget::new(max / 8 * 5),
            copies: Budget::new(max / 4),
        }
    }
}

/// The limits shared by all connections of a server.
#[derive(Clone, Debug)]
pub(super) struct SharedLimits {
    rate_limiter: Arc<RateLimiter>,
    pub(super) memory: Arc<MemoryPool>,
}

impl SharedLimits {
    /// `request_memory` is the size of the shared pool, in addition to the per-connection
    /// allowance.
    pub(super) fn new(request_memory: usize) -> Self {
        Self {
            rate_limiter: Arc::default(),
            memory: Arc::new(MemoryPool::new(request_memory)),
        }
    }

    /// Creates the state of an admitted connection.
    pub(super) fn register(
        &self,
        peer: SocketAddr,
        slot: ConnectionSlot,
        gauge: GaugeGuard,
    ) -> Arc<ConnectionState> {
        Arc::new(ConnectionState {
            peer,
            address: rate_limit::bucket_key(peer.ip()),
            _gauge: gauge,
            slot,
            limits: self.clone(),
            completes: self.memory.completes.for_connection(),
            claims: self.memory.claims.for_connection(),
            copies: self.memory.copies.for_connection(),
            credit: AtomicUsize::new(0),
            overhead: AtomicU64::new(0),
            waiting: Arc::default(),
            contended_bytes: AtomicU64::new(0),
            reserved: Mutex::new(0),
            arrivals: AtomicU32::new(0),
        })
    }
}

/// Resource usage and credit of one connection.
#[derive(Debug)]
pub(in crate::rpc) struct ConnectionState {
    peer: SocketAddr,
    /// The rate limit key.
    address: IpAddr,
    _gauge: GaugeGuard,
    slot: ConnectionSlot,
    pub(super) limits: SharedLimits,
    /// This connection's access to the budgets of the [`MemoryPool`].
    pub(super) completes: Budget,
    pub(super) claims: Budget,
    pub(super) copies: Budget,
    /// Served requests minus wasted requests, between 0 and [`MAX_CREDIT`].
    credit: AtomicUsize,
    /// Bytes received since the last served request or request body data.
    overhead: AtomicU64,
    /// Each request that waits for memory holds a clone. Its unread data is not overhead.
    pub(super) waiting: Arc<()>,
    /// Bytes received while a request of this connection was waiting.
    pub(super) contended_bytes: AtomicU64,
    /// Bytes reserved by the connection's requests.
    reserved: Mutex<usize>,
    /// Requests started since reads were last paced.
    pub(super) arrivals: AtomicU32,
}

/// A request that waits for memory.
pub(super) struct Waiting {
    pub(super) bytes: usize,
    _guards: (Option<OwnedSemaphorePermit>, Arc<()>),
}

impl ConnectionState {
    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Lets a request wait while its client sends `bytes` more. One request of a connection always
    /// may, so that another connection's burst cannot keep it out of the queue.
    pub(super) fn start_waiting(&self, bytes: usize) -> Option<Waiting> {
        let permit = self.limits.memory.windows.try_acquire(bytes);
        (permit.is_some() || Arc::strong_count(&self.waiting) == 1).then(|| Waiting {
            bytes: permit
                .as_ref()
                .map_or(bytes, OwnedSemaphorePermit::num_permits),
            _guards: (permit, self.waiting.clone()),
        })
    }

    /// Hold the guard until [`MemoryPool::taken`] has been updated too. Otherwise another request
    /// of this connection could return bytes to the pool before they were taken from it.
    pub(super) fn reserved(&self) -> MutexGuard<'_, usize> {
        self.reserved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn slot(&self) -> &ConnectionSlot {
        &self.slot
    }

    /// Records a response to an authorized client.
    pub(super) fn record_served(&self) {
        self.overhead.store(0, Ordering::Relaxed);
        self.slot.keep();
        let more = |credit| (credit < MAX_CREDIT).then_some(credit + 1);
        let before = self
            .credit
            .try_update(Ordering::Relaxed, Ordering::Relaxed, more);
        // Rejections are charged only without credit, so this is often enough.
        if before == Ok(0) {
            let rate_limiter = &self.limits.rate_limiter;
            rate_limiter.record_served(self.address, Instant::now());
        }
    }

    /// Records a request that failed authentication or authorization.
    pub(super) fn record_rejected(&self) {
        let rate_limiter = &self.limits.rate_limiter;
        match rate_limiter.was_recently_served(self.address, Instant::now()) {
            true => self.reset_overhead(),
            false => self.record_wasted(1),
        }
    }

    /// Records requests that were cancelled before their response, or served no purpose.
    pub(super) fn record_wasted(&self, calls: u32) {
        for call in 0..calls {
            let less = |credit: usize| credit.checked_sub(1);
            let paid = self
                .credit
                .try_update(Ordering::Relaxed, Ordering::Relaxed, less);
            if paid.is_err() {
                let now = Instant::now();
                return self
                    .limits
                    .rate_limiter
                    .charge(self.address, calls - call, now);
            }
        }
    }

    pub(super) fn record_received(&self, bytes: u64) {
        let before = self.overhead.fetch_add(bytes, Ordering::Relaxed);
        let waiting = Arc::strong_count(&self.waiting) as u64 - 1;
        if waiting > 0 {
            self.contended_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        let allowance = OVERHEAD_ALLOWANCE * (1 + waiting);
        let cost = |bytes: u64| bytes.saturating_sub(allowance) / OVERHEAD_PER_REQUEST;
        let calls = cost(before + bytes) - cost(before);
        if calls > 0 {
            self.record_wasted(u32::try_from(calls).unwrap_or(u32::MAX));
        }
    }

    /// Records that a request body consumed received bytes.
    pub(super) fn reset_overhead(&self) {
        self.overhead.store(0, Ordering::Relaxed);
    }

    /// Whether the connection has credit left. Health checks earn none.
    pub(super) fn has_credit(&self) -> bool {
        self.credit.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_trusted(&self) -> bool {
        self.credit.load(Ordering::Relaxed) >= TRUSTED_CREDIT
    }

    /// Counts the connection as paused until the result is dropped.
    pub(super) fn count_as_paused(&self) -> Arc<()> {
        self.limits.rate_limiter.paused.clone()
    }

    /// When reading may resume, or `None` if the connection is not throttled.
    pub(super) fn throttled_until(&self) -> Option<Instant> {
        let rate_limiter = &self.limits.rate_limiter;
        if self.credit.load(Ordering::Relaxed) > LOW_CREDIT || !rate_limiter.has_buckets() {
            return None;
        }
        rate_limiter.throttled_until(self.address, Instant::now())
    }
}

#[cfg(test)]
impl SharedLimits {
    pub(super) fn register_test_peer(&self, slot: ConnectionSlot) -> Arc<ConnectionState> {
        use crate::metrics::{Metrics, TenantLimit};
        let gauge = Metrics::new("0", TenantLimit::none()).connection();
        self.register(([192, 0, 2, 1], 1).into(), slot, gauge)
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::ConnectionLimiter;
    use super::*;

    fn test_connection() -> Arc<ConnectionState> {
        let slot = ConnectionLimiter::new(1).take().expect("there is one");
        SharedLimits::new(0).register_test_peer(slot)
    }

    #[test]
    fn each_response_allows_one_cancellation() {
        let peer = test_connection();
        for _ in 0..2 * MAX_CREDIT {
            peer.record_served();
        }
        let charged = || {
            peer.limits
                .rate_limiter
                .throttled_until(peer.address, Instant::now())
        };
        peer.record_wasted(1000);
        assert_eq!(charged(), None);
        peer.record_wasted(1100);
        assert!(charged().is_some());
        assert!(peer.throttled_until().is_some());
        (0..=LOW_CREDIT).for_each(|_| peer.record_served());
        assert_eq!(peer.throttled_until(), None);
    }

    #[test]
    fn authorized_address_is_not_throttled() {
        for is_shared in [false, true] {
            let (limits, slots) = (SharedLimits::new(0), ConnectionLimiter::new(2));
            let [good, bad] = [(); 2].map(|()| limits.register_test_peer(slots.take().unwrap()));
            if is_shared {
                good.record_served();
            }
            for _ in 0..10_000 {
                bad.record_received(OVERHEAD_PER_REQUEST);
                bad.record_rejected();
            }
            assert_eq!(good.throttled_until().is_none(), is_shared);
        }
    }

    #[test]
    fn unused_bytes_count_as_wasted_calls() {
        let peer = test_connection();
        let pings = || (0..100).for_each(|_| peer.record_received(OVERHEAD_ALLOWANCE / 10));
        for _ in 0..100 {
            peer.record_received(OVERHEAD_ALLOWANCE);
            peer.reset_overhead();
        }
        assert_eq!(peer.throttled_until(), None);
        pings();
        assert!(peer.throttled_until().is_some());
    }
}
