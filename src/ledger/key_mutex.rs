//! One call at a time for each key: whoever waits for a row holds a connection, and an application's open transaction shall not
//! get hold of one for each caller.

use crate::domain::name::ClaimId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex as StdMutex, MutexGuard};
use std::time::Instant;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Who waits for which key. Holds nothing for a key that nobody asks about.
#[derive(Debug, Default)]
pub(super) struct KeyMutex(StdMutex<HashMap<ClaimId, Key>>);

#[derive(Debug)]
struct Key {
    /// When the one whose turn it was last found the row locked, and gave up.
    mutex: Arc<Mutex<Option<Instant>>>,
    /// That have the turn, or wait for it.
    callers: usize,
}

/// A place among those that ask about a key; with the turn, once it has come.
#[derive(Debug)]
pub(super) struct KeyGuard<'a> {
    key_mutex: &'a KeyMutex,
    id: &'a ClaimId,
    guard: Option<OwnedMutexGuard<Option<Instant>>>,
}

/// Where whoever waited for the turn is.
#[derive(Debug)]
pub(super) enum WaitOutcome<'a> {
    Acquired(KeyGuard<'a>),
    /// It came, and there is no use in another try.
    RowLocked,
    /// It has not come yet.
    TimedOut,
}

impl KeyMutex {
    /// Waits for the turn until `limit`; none where it has not come by then.
    pub(super) async fn wait<'a>(
        &'a self,
        id: &'a ClaimId,
        deadline: Instant,
    ) -> Option<KeyGuard<'a>> {
        let (mut entry, mutex) = self.enter(id);
        let guard = tokio::time::timeout_at(deadline.into(), mutex.lock_owned()).await;
        entry.guard = Some(guard.ok()?);
        Some(entry)
    }

    /// The same, unless it turns out that the row is locked by somebody for whom nobody waits, as others found after `since`.
    pub(super) async fn wait_unless_locked<'a>(
        &'a self,
        id: &'a ClaimId,
        since: Instant,
        deadline: Instant,
    ) -> WaitOutcome<'a> {
        match self.wait(id, deadline).await {
            None => WaitOutcome::TimedOut,
            Some(guard) => match guard.guard.as_deref().copied().flatten() {
                Some(found) if found >= since => WaitOutcome::RowLocked,
                _ => WaitOutcome::Acquired(guard),
            },
        }
    }

    fn enter<'a>(&'a self, id: &'a ClaimId) -> (KeyGuard<'a>, Arc<Mutex<Option<Instant>>>) {
        let mut keys = self.keys();
        let key = keys.entry(id.clone()).or_insert_with(|| Key {
            mutex: Arc::default(),
            callers: 0,
        });
        key.callers += 1;
        let entry = KeyGuard {
            key_mutex: self,
            id,
            guard: None,
        };
        (entry, key.mutex.clone())
    }

    fn keys(&self) -> MutexGuard<'_, HashMap<ClaimId, Key>> {
        self.0
            .lock()
            .expect("nothing panics while it holds the keys")
    }
}

impl KeyGuard<'_> {
    /// Lets those that have waited till now know that the row is locked.
    pub(super) fn mark_row_locked(mut self) {
        if let Some(guard) = &mut self.guard {
            **guard = Some(Instant::now());
        }
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.guard = None;
        let mut keys = self.key_mutex.keys();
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
        let key_mutex = Arc::new(KeyMutex::default());
        let (inside, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let callers = (0..50).map(|_| {
            let (key_mutex, inside, most) = (key_mutex.clone(), inside.clone(), most.clone());
            tokio::spawn(async move {
                let id = id("k");
                let _turn = key_mutex.wait(&id, in_a_minute()).await.expect("it comes");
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
        let _one = key_mutex
            .wait(&one, Instant::now())
            .await
            .expect("it is free");
        assert!(key_mutex.wait(&one, Instant::now()).await.is_none());
        assert!(key_mutex.wait(&other, Instant::now()).await.is_some());
    }

    #[tokio::test]
    async fn nothing_is_left_of_a_key_that_nobody_asks_about_whoever_gave_up() {
        let key_mutex = KeyMutex::default();
        let id = id("k");
        let guard = key_mutex
            .wait(&id, Instant::now())
            .await
            .expect("it is free");
        assert!(key_mutex.wait(&id, Instant::now()).await.is_none());
        {
            // One that is cancelled.
            let waiting = key_mutex.wait(&id, in_a_minute());
            assert!(
                tokio::time::timeout(Duration::from_millis(1), waiting)
                    .await
                    .is_err()
            );
        }
        assert_eq!(key_mutex.keys().len(), 1);
        drop(guard);
        assert_eq!(key_mutex.keys().len(), 0);
    }

    #[tokio::test]
    async fn those_that_waited_while_the_row_was_found_locked_do_not_try_as_well() {
        let key_mutex = KeyMutex::default();
        let (id, since) = (id("k"), Instant::now());
        let guard = key_mutex.wait(&id, since).await.expect("it is free");
        let outcome = key_mutex.wait_unless_locked(&id, since, since).await;
        assert!(matches!(outcome, WaitOutcome::TimedOut), "{outcome:?}");
        let mut claim = Box::pin(key_mutex.wait_unless_locked(&id, since, in_a_minute()));
        let mut completion = Box::pin(key_mutex.wait(&id, in_a_minute()));
        let a_moment = Duration::from_millis(1);
        let waited = tokio::time::timeout(a_moment, &mut claim).await;
        assert!(waited.is_err());
        let waited = tokio::time::timeout(a_moment, &mut completion).await;
        assert!(waited.is_err());

        guard.mark_row_locked();
        let outcome = claim.await;
        assert!(matches!(outcome, WaitOutcome::RowLocked), "{outcome:?}");
        let guard = completion.await.expect("others have another try");
        drop(guard);
        let now = Instant::now();
        let outcome = key_mutex.wait_unless_locked(&id, now, now).await;
        assert!(
            matches!(outcome, WaitOutcome::Acquired(_)),
            "it may be free by now"
        );
    }
}
