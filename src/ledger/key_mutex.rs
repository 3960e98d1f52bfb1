//! One call at a time for each key: whoever waits for a row holds a connection, and an application's open transaction shall not
//! get hold of one for each caller.

use crate::domain::name::ClaimId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex as StdMutex, MutexGuard};
use std::time::Instant;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Who waits for which key. Holds nothing for a key that nobody asks about.
#[derive(Debug, Default)]
pub(super) struct Turns(StdMutex<HashMap<ClaimId, Key>>);

#[derive(Debug)]
struct Key {
    /// When the one whose turn it was last found the row locked, and gave up.
    turn: Arc<Mutex<Option<Instant>>>,
    /// That have the turn, or wait for it.
    callers: usize,
}

/// A place among those that ask about a key; with the turn, once it has come.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    id: &'a ClaimId,
    turn: Option<OwnedMutexGuard<Option<Instant>>>,
}

/// Where whoever waited for the turn is.
#[derive(Debug)]
pub(super) enum Place<'a> {
    Turn(Turn<'a>),
    /// It came, and there is no use in another try.
    Locked,
    /// It has not come yet.
    Waiting,
}

impl Turns {
    /// Waits for the turn until `limit`; none where it has not come by then.
    pub(super) async fn wait<'a>(&'a self, id: &'a ClaimId, limit: Instant) -> Option<Turn<'a>> {
        let (mut place, turn) = self.enter(id);
        let turn = tokio::time::timeout_at(limit.into(), turn.lock_owned()).await;
        place.turn = Some(turn.ok()?);
        Some(place)
    }

    /// The same, unless it turns out that the row is locked by somebody for whom nobody waits, as others found after `since`.
    pub(super) async fn wait_unless_locked<'a>(
        &'a self,
        id: &'a ClaimId,
        since: Instant,
        limit: Instant,
    ) -> Place<'a> {
        match self.wait(id, limit).await {
            None => Place::Waiting,
            Some(turn) => match turn.turn.as_deref().copied().flatten() {
                Some(found) if found >= since => Place::Locked,
                _ => Place::Turn(turn),
            },
        }
    }

    fn enter<'a>(&'a self, id: &'a ClaimId) -> (Turn<'a>, Arc<Mutex<Option<Instant>>>) {
        let mut keys = self.keys();
        let key = keys.entry(id.clone()).or_insert_with(|| Key {
            turn: Arc::default(),
            callers: 0,
        });
        key.callers += 1;
        let place = Turn {
            turns: self,
            id,
            turn: None,
        };
        (place, key.turn.clone())
    }

    fn keys(&self) -> MutexGuard<'_, HashMap<ClaimId, Key>> {
        self.0
            .lock()
            .expect("nothing panics while it holds the keys")
    }
}

impl Turn<'_> {
    /// Lets those that have waited till now know that the row is locked.
    pub(super) fn found_locked(mut self) {
        if let Some(turn) = &mut self.turn {
            **turn = Some(Instant::now());
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.turn = None;
        let mut keys = self.turns.keys();
        if let Some(key) = keys.get_mut(self.id) {
            key.callers -= 1;
            if key.callers == 0 {
                keys.remove(self.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::name::{IdempotencyKey, Scope, Tenant};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    fn id(key: &str) -> ClaimId {
        ClaimId {
            tenant: Tenant::parse("t".to_owned()).expect("a tenant"),
            scope: Scope::parse(String::new()).expect("a scope"),
            key: IdempotencyKey::parse(key.to_owned()).expect("a key"),
        }
    }

    fn in_a_minute() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[tokio::test]
    async fn one_caller_of_a_key_has_the_turn_and_other_keys_have_theirs() {
        let turns = Arc::new(Turns::default());
        let (inside, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let callers = (0..50).map(|_| {
            let (turns, inside, most) = (turns.clone(), inside.clone(), most.clone());
            tokio::spawn(async move {
                let id = id("k");
                let _turn = turns.wait(&id, in_a_minute()).await.expect("it comes");
                most.fetch_max(inside.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
            })
        });
        for caller in callers.collect::<Vec<_>>() {
            caller.await.expect("it does not panic");
        }
        assert_eq!(most.load(Ordering::SeqCst), 1);

        let (one, other) = (id("k"), id("l"));
        let _one = turns.wait(&one, Instant::now()).await.expect("it is free");
        assert!(turns.wait(&one, Instant::now()).await.is_none());
        assert!(turns.wait(&other, Instant::now()).await.is_some());
    }

    #[tokio::test]
    async fn nothing_is_left_of_a_key_that_nobody_asks_about_whoever_gave_up() {
        let turns = Turns::default();
        let id = id("k");
        let turn = turns.wait(&id, Instant::now()).await.expect("it is free");
        assert!(turns.wait(&id, Instant::now()).await.is_none());
        {
            // One that is cancelled.
            let waiting = turns.wait(&id, in_a_minute());
            assert!(
                tokio::time::timeout(Duration::from_millis(1), waiting)
                    .await
                    .is_err()
            );
        }
        assert_eq!(turns.keys().len(), 1);
        drop(turn);
        assert_eq!(turns.keys().len(), 0);
    }

    #[tokio::test]
    async fn those_that_waited_while_the_row_was_found_locked_do_not_try_as_well() {
        let turns = Turns::default();
        let (id, since) = (id("k"), Instant::now());
        let turn = turns.wait(&id, since).await.expect("it is free");
        let place = turns.wait_unless_locked(&id, since, since).await;
        assert!(matches!(place, Place::Waiting), "{place:?}");
        let mut claim = Box::pin(turns.wait_unless_locked(&id, since, in_a_minute()));
        let mut completion = Box::pin(turns.wait(&id, in_a_minute()));
        let a_moment = Duration::from_millis(1);
        let waited = tokio::time::timeout(a_moment, &mut claim).await;
        assert!(waited.is_err());
        let waited = tokio::time::timeout(a_moment, &mut completion).await;
        assert!(waited.is_err());

        turn.found_locked();
        let place = claim.await;
        assert!(matches!(place, Place::Locked), "{place:?}");
        let turn = completion.await.expect("others have another try");
        drop(turn);
        let now = Instant::now();
        let place = turns.wait_unless_locked(&id, now, now).await;
        assert!(matches!(place, Place::Turn(_)), "it may be free by now");
    }
}
