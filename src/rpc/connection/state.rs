//! What a peer may take of the service, so that others do not notice one that takes too much, or means harm.
//!
//! HTTP/2's own limits are in [`connection`](super::connection). These are about what all connections take together:
//!
//! - [`door`] and [`places`]: how many there are, and which of them make room for new ones
//! - [`pace`]: how fast those are read from whose calls come to nothing, such as floods of resets
//! - [`memory`]: what requests hold that have not been answered
//! - [`watched`] and [`calls`]: a connection's bytes and calls, each held to that

use super::connection_limit::Place;
use super::rate_limit::{self, Pace};
use crate::metrics::Counted;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

/// Calls that a connection may give up for each that was answered; none beyond so many are remembered.
const MOST_CREDIT: usize = 1000;
/// From here on a connection is read from as fast as its bytes come.
pub(super) const MANY: usize = 100;
/// And up to here it rests with its address. One answer is not enough: of a flood some calls are answered too, before it is known that
/// they were reset.
pub(super) const FEW: usize = 3;
/// Bytes on a connection that neither begin a call that is answered nor are taken by one: the protocol's own, mostly. From here on
/// each [`USELESS_BYTES`] of them count as a call that came to nothing.
const PATIENCE_BYTES: u64 = 256 * 1024;
const USELESS_BYTES: u64 = 1024;

/// What all share.
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) most: usize,
    pub(super) taken: AtomicUsize,
}

impl Memory {
    fn new(most: usize) -> Self {
        Self {
            most,
            taken: AtomicUsize::new(0),
        }
    }
}

/// What all connections of a service share.
#[derive(Clone, Debug)]
pub(super) struct Guard {
    pace: Arc<Pace>,
    pub(super) memory: Arc<Memory>,
}

impl Guard {
    /// With so many bytes for requests, beside what each connection always has.
    pub(super) fn new(request_memory: usize) -> Self {
        Self {
            pace: Arc::default(),
            memory: Arc::new(Memory::new(request_memory)),
        }
    }

    /// Watches a connection that has a place.
    pub(super) fn watch(&self, peer: SocketAddr, place: Place, counted: Counted) -> Arc<Conduct> {
        Arc::new(Conduct {
            peer,
            address: rate_limit::of_whom(peer.ip()),
            _counted: counted,
            place,
            guard: self.clone(),
            credit: AtomicUsize::new(0),
            useless: AtomicU64::new(0),
            held: AtomicUsize::new(0),
        })
    }
}

/// How the peer of one connection behaves.
#[derive(Debug)]
pub(in crate::rpc) struct Conduct {
    peer: SocketAddr,
    /// Whoever answers for it.
    address: IpAddr,
    _counted: Counted,
    place: Place,
    pub(super) guard: Guard,
    /// Calls that were answered, less those that came to nothing since.
    credit: AtomicUsize,
    /// Bytes that came since the last one that was of use.
    useless: AtomicU64,
    /// Bytes that its requests hold.
    pub(super) held: AtomicUsize,
}

impl Conduct {
    /// Where it is.
    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Its place.
    pub(super) fn place(&self) -> &Place {
        &self.place
    }

    /// A call was answered, by somebody who may ask.
    pub(super) fn was_of_use(&self) {
        self.useless.store(0, Ordering::Relaxed);
        self.place.keep();
        let more = |credit| (credit < MOST_CREDIT).then_some(credit + 1);
        let _ = self
            .credit
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }

    /// Calls were given up before they were answered, or refused.
    pub(super) fn came_to_nothing(&self, calls: u32) {
        for call in 0..calls {
            let less = |credit: usize| credit.checked_sub(1);
            let paid = self
                .credit
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
            if paid.is_err() {
                let now = Instant::now();
                return self.guard.pace.charge(self.address, calls - call, now);
            }
        }
    }

    /// Bytes came from it.
    pub(super) fn sent(&self, bytes: u64) {
        let before = self.useless.fetch_add(bytes, Ordering::Relaxed);
        let counted = |bytes: u64| bytes.saturating_sub(PATIENCE_BYTES) / USELESS_BYTES;
        let calls = counted(before + bytes) - counted(before);
        if calls > 0 {
            self.came_to_nothing(u32::try_from(calls).unwrap_or(u32::MAX));
        }
    }

    /// A call took bytes that came.
    pub(super) fn took_bytes(&self) {
        self.useless.store(0, Ordering::Relaxed);
    }

    /// Whether a call over it was answered lately, other than for health.
    pub(super) fn has_been_of_use(&self) -> bool {
        self.credit.load(Ordering::Relaxed) > 0
    }

    /// Many more calls were answered than came to nothing.
    pub(super) fn is_proven(&self) -> bool {
        self.credit.load(Ordering::Relaxed) >= MANY
    }

    /// Until when nothing is read from it, if that is not now.
    pub(super) fn rests_until(&self) -> Option<Instant> {
        let pace = &self.guard.pace;
        if self.credit.load(Ordering::Relaxed) > FEW || !pace.has_debtors() {
            return None;
        }
        pace.rests_until(self.address, Instant::now())
    }
}

#[cfg(test)]
impl Guard {
    /// Watches a peer that nothing is known of.
    pub(super) fn watch_somebody(&self, place: Place) -> Arc<Conduct> {
        use crate::metrics::{Metrics, TenantLimit};
        let counted = Metrics::new("0", TenantLimit::none()).connection();
        self.watch(([192, 0, 2, 1], 1).into(), place, counted)
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::Places;
    use super::*;

    fn somebody() -> Arc<Conduct> {
        let place = Places::new(1).take().expect("there is one");
        Guard::new(0).watch_somebody(place)
    }

    #[test]
    fn as_many_calls_can_be_given_up_as_were_answered() {
        let peer = somebody();
        for _ in 0..2 * MOST_CREDIT {
            peer.was_of_use();
        }
        let charged = || peer.guard.pace.rests_until(peer.address, Instant::now());
        peer.came_to_nothing(1000);
        assert_eq!(charged(), None);
        peer.came_to_nothing(1100);
        assert!(charged().is_some());
        assert!(peer.rests_until().is_some());
        (0..=FEW).for_each(|_| peer.was_of_use());
        assert_eq!(peer.rests_until(), None);
    }

    #[test]
    fn bytes_that_no_call_takes_count_as_calls_that_come_to_nothing() {
        let peer = somebody();
        let pings = || (0..100).for_each(|_| peer.sent(PATIENCE_BYTES / 10));
        for _ in 0..100 {
            peer.sent(PATIENCE_BYTES);
            peer.took_bytes();
        }
        assert_eq!(peer.rests_until(), None);
        pings();
        assert!(peer.rests_until().is_some());
    }
}
