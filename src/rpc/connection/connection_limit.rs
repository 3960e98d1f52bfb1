//! How many connections there are at once.
//!
//! Where there is no place left, the oldest of those makes room that were of no use yet: so whoever opens many and says nothing,
//! or nothing that is answered, takes places from nobody but itself, and a new caller or a health check gets in. Only where all are
//! of use is a new one refused.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

/// The places that there are. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Places(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    most: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    taken: usize,
    next: u64,
    /// Those that were of no use yet, the oldest first.
    unproven: BTreeMap<u64, CancellationToken>,
}

/// The place of one connection, until it is dropped.
#[derive(Debug)]
pub struct Place {
    places: Places,
    number: u64,
    lost: CancellationToken,
    is_kept: AtomicBool,
    was_anothers: bool,
}

impl Places {
    /// So many.
    pub fn new(most: usize) -> Self {
        Self(Arc::new(Inner {
            most,
            state: Mutex::default(),
        }))
    }

    /// A place for a new connection; none where all are taken by connections that are of use.
    pub fn take(&self) -> Option<Place> {
        let mut state = self.state();
        let is_full = state.taken >= self.0.most;
        if is_full {
            let (_, oldest) = state.unproven.pop_first()?;
            oldest.cancel();
            state.taken -= 1;
        }
        state.taken += 1;
        let number = state.next;
        state.next += 1;
        let lost = CancellationToken::new();
        state.unproven.insert(number, lost.clone());
        Some(Place {
            places: self.clone(),
            number,
            lost,
            is_kept: AtomicBool::new(false),
            was_anothers: is_full,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let state = self.0.state.lock();
        state.expect("nothing panics while it counts places")
    }
}

impl Place {
    /// Another connection had to make room for it.
    pub fn was_anothers(&self) -> bool {
        self.was_anothers
    }

    /// The connection is of use: nobody else gets its place any more.
    pub fn keep(&self) {
        if self.is_kept.load(Ordering::Relaxed) {
            return;
        }
        let mut state = self.places.state();
        // Whoever lost it has lost it.
        if state.unproven.remove(&self.number).is_some() {
            self.is_kept.store(true, Ordering::Relaxed);
        }
    }

    /// Waits until another connection has got the place.
    pub async fn lost(&self) {
        self.lost.cancelled().await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.places.state();
        let was_ours = state.unproven.remove(&self.number).is_some();
        if was_ours || *self.is_kept.get_mut() {
            state.taken -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_that_was_of_no_use_makes_room_and_those_of_use_stay() {
        let places = Places::new(3);
        let taken: Vec<Place> = (0..3).filter_map(|_| places.take()).collect();
        assert_eq!(taken.len(), 3);
        taken[0].keep();
        let newest = places.take().expect("the second one makes room");
        let lost = |place: &Place| place.lost.is_cancelled();
        assert_eq!(
            [lost(&taken[0]), lost(&taken[1]), lost(&taken[2])],
            [false, true, false]
        );
        // Too late.
        taken[1].keep();
        taken[2].keep();
        newest.keep();
        assert!(places.take().is_none());

        drop(taken);
        let free: Vec<_> = (0..2).map(|_| places.take()).collect();
        assert!(free.iter().all(Option::is_some));
        assert!(!lost(&newest) && !free.iter().flatten().any(lost));
    }
}
