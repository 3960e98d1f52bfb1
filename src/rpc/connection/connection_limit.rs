//! Limits the number of concurrent connections.
//!
//! At the limit, a new connection evicts the oldest one that has not had a request served. A client
//! that opens many idle connections therefore cannot lock out new clients or health checks. A new
//! connection is rejected only if none can be evicted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

/// A fixed number of connection slots. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionLimiter(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    max: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    taken: usize,
    next: u64,
    /// Connections that have not had a request served, oldest first.
    evictable: BTreeMap<u64, CancellationToken>,
}

/// One connection's slot, freed on drop.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    limiter: ConnectionLimiter,
    number: u64,
    lost: CancellationToken,
    is_protected: AtomicBool,
    caused_eviction: bool,
}

impl ConnectionLimiter {
    /// Creates a limiter with `max` slots.
    pub(crate) fn new(max: usize) -> Self {
        Self(Arc::new(Inner {
            max,
            state: Mutex::default(),
        }))
    }

    /// Takes a slot, evicting another connection if necessary. Returns `None` if all slots are
    /// protected from eviction.
    pub(crate) fn take(&self) -> Option<ConnectionSlot> {
        let mut state = self.state();
        let is_full = state.taken >= self.0.max;
        if is_full {
            let (_, oldest) = state.evictable.pop_first()?;
            oldest.cancel();
            state.taken -= 1;
        }
        state.taken += 1;
        let number = state.next;
        state.next += 1;
        let lost = CancellationToken::new();
        state.evictable.insert(number, lost.clone());
        Some(ConnectionSlot {
            limiter: self.clone(),
            number,
            lost,
            is_protected: AtomicBool::new(false),
            caused_eviction: is_full,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let state = self.0.state.lock();
        state.expect("connection limiter mutex poisoned")
    }
}

impl ConnectionSlot {
    /// Whether another connection was evicted to free this slot.
    pub(crate) fn caused_eviction(&self) -> bool {
        self.caused_eviction
    }

    /// Protects the connection from eviction.
    pub(crate) fn keep(&self) {
        if self.is_protected.load(Ordering::Relaxed) {
            return;
        }
        let mut state = self.limiter.state();
        // An eviction cannot be undone.
        if state.evictable.remove(&self.number).is_some() {
            self.is_protected.store(true, Ordering::Relaxed);
        }
    }

    /// Waits until the connection is evicted.
    pub(crate) async fn lost(&self) {
        self.lost.cancelled().await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut state = self.limiter.state();
        let was_evictable = state.evictable.remove(&self.number).is_some();
        if was_evictable || *self.is_protected.get_mut() {
            state.taken -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_unused_connection_is_evicted() {
        let limiter = ConnectionLimiter::new(3);
        let taken: Vec<ConnectionSlot> = (0..3).filter_map(|_| limiter.take()).collect();
        assert_eq!(taken.len(), 3);
        taken[0].keep();
        let newest = limiter.take().expect("the second one makes room");
        let lost = |slot: &ConnectionSlot| slot.lost.is_cancelled();
        assert_eq!(
            [lost(&taken[0]), lost(&taken[1]), lost(&taken[2])],
            [false, true, false]
        );
        // Already evicted, so this has no effect.
        taken[1].keep();
        taken[2].keep();
        newest.keep();
        assert!(limiter.take().is_none());

        drop(taken);
        let free: Vec<_> = (0..2).map(|_| limiter.take()).collect();
        assert!(free.iter().all(Option::is_some));
        assert!(!lost(&newest) && !free.iter().flatten().any(lost));
    }
}
