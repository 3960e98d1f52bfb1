//! The memory that requests hold which have not been answered.
//!
//! Each connection always has some, and what it takes beyond that comes from what all share: so the whole is bounded, and whoever
//! takes all there is to share keeps nobody else from small calls.

use super::state::Conduct;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What each connection has for itself.
pub(super) const OF_EACH: usize = 256 * 1024;

/// There is none left.
#[derive(Debug)]
pub(super) struct Full;

/// What a call may take of that which all share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Share {
    /// Nothing: it has to do with what its connection has for itself.
    Nothing,
    /// What is left.
    WhatIsLeft,
    /// What it needs, though it is not there, where its connection has been of use.
    Whatever,
}

/// What one call holds, until it is dropped.
#[derive(Debug)]
pub(super) struct Held {
    conduct: Arc<Conduct>,
    bytes: usize,
    share: Share,
}

/// What a connection takes of that which all share.
fn shared(held: usize) -> usize {
    held.saturating_sub(OF_EACH)
}

impl Held {
    pub(super) fn nothing(conduct: Arc<Conduct>, share: Share) -> Self {
        Self {
            conduct,
            bytes: 0,
            share,
        }
    }

    pub(super) fn conduct(&self) -> &Conduct {
        &self.conduct
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Holds so many bytes from now on.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), Full> {
        let memory = &self.conduct.guard.memory;
        if bytes <= self.bytes {
            self.give(self.bytes - bytes);
            return Ok(());
        }
        // Each step of a connection's sum is taken from the whole, in whatever order they come, so that both always agree.
        let more = bytes - self.bytes;
        let before = self.conduct.held.fetch_add(more, Ordering::Relaxed);
        self.bytes = bytes;
        let taken = shared(before + more) - shared(before);
        if taken == 0 {
            return Ok(());
        }
        let is_there = memory.taken.fetch_add(taken, Ordering::Relaxed) + taken <= memory.most;
        let may_take_it = match self.share {
            Share::Nothing => false,
            Share::WhatIsLeft => is_there,
            Share::Whatever => is_there || self.conduct.has_been_of_use(),
        };
        if !may_take_it {
            self.give(more);
            return Err(Full);
        }
        Ok(())
    }

    fn give(&mut self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.bytes -= bytes;
        let before = self.conduct.held.fetch_sub(bytes, Ordering::Relaxed);
        let given = shared(before) - shared(before - bytes);
        if given > 0 {
            let memory = &self.conduct.guard.memory;
            memory.taken.fetch_sub(given, Ordering::Relaxed);
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.give(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::super::connection_limit::Places;
    use super::super::state::Guard;
    use super::*;

    #[test]
    fn each_connection_has_its_own_and_all_share_no_more_than_there_is() {
        const SHARED: usize = 100;
        let guard = Guard::new(SHARED);
        let places = Places::new(2);
        let connection = || {
            let place = places.take().expect("there is one");
            guard.watch_somebody(place)
        };
        let (one, other) = (connection(), connection());
        let held = |conduct: &Arc<Conduct>, share| Held::nothing(conduct.clone(), share);
        let mut first = held(&one, Share::WhatIsLeft);
        let mut second = held(&one, Share::WhatIsLeft);
        first.resize(OF_EACH).expect("its own");
        second.resize(SHARED).expect("all that is shared");
        second.resize(SHARED + 1).expect_err("there is no more");
        first.resize(OF_EACH + 1).expect_err("not for another call");
        let mut third = held(&other, Share::WhatIsLeft);
        third.resize(OF_EACH).expect("its own");
        third.resize(OF_EACH + 1).expect_err("there is no more");
        first.resize(OF_EACH - 1).expect("less is always there");
        third.resize(OF_EACH + 1).expect("what the other gave");

        let mut finishes = held(&other, Share::Whatever);
        finishes.resize(2 * SHARED).expect_err("nobody knows it");
        other.was_of_use();
        finishes.resize(2 * SHARED).expect("it is not refused");
        third.resize(0).expect("less is always there");
        let mut looks = held(&other, Share::Nothing);
        looks.resize(OF_EACH / 2).expect("its connection's own");
        looks.resize(OF_EACH).expect_err("not what all share");

        drop((first, second, third, finishes, looks));
        let held = [&one.held, &other.held, &guard.memory.taken];
        assert_eq!(held.map(|held| held.load(Ordering::Relaxed)), [0; 3]);
    }
}
