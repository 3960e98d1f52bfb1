//! Serializes this instance's requests per key. Waiting for a row lock occupies a connection, so
//! one open application transaction could otherwise tie up a connection for every caller.

use claimlock_domain::name::ClaimId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex as StdMutex, MutexGuard};
use std::time::Instant;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// An async mutex per key. Entries exist only while in use.
#[derive(Debug, Default)]
pub(super) struct KeyMutex(StdMutex<HashMap<ClaimId, Key>>);

#[derive(Debug)]
struct Key {
    /// Guards the time at which a holder last gave up on a locked row.
    mutex: Arc<Mutex<Option<Instant>>>,
    /// The number of holders and waiters.
    callers: usize,
}

/// Keeps a key's entry alive, and holds its mutex once acquired.
#[derive(Debug)]
pub(super) struct KeyGuard<'a> {
    key_mutex: &'a KeyMutex,
    id: &'a ClaimId,
    guard: Option<OwnedMutexGuard<Option<Instant>>>,
}

#[derive(Debug)]
pub(super) enum WaitOutcome<'a> {
    Acquired(KeyGuard<'a>),
    /// An earlier holder found the row locked, so another attempt is pointless.
    RowLocked,
    /// The mutex was not acquired in time.
    TimedOut,
}

impl KeyMutex {
    /// Acquires the key's mutex, or returns `None` at the deadline.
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

    /// Like `wait`, but returns `RowLocked` if another request gave up on the row after `since`.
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
        self.0.lock().expect("mutex poisoned")
    }
}

impl KeyGuard<'_> {
    /// Releases the mutex and signals to the current waiters that the row is locked.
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
    use claimlock_domain::name::{IdempotencyKey, Scope, Tenant};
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
    async fn keys_are_locked_independently() {
        let key_mutex = Arc::new(KeyMutex::default());
        let (inside, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let callers = (0..50).map(|_| {
            let (key_mutex, inside, most) = (key_mutex.clone(), inside.clone(), most.clone());
            tokio::spawn(async move {
                let id = id("k");
                let _turn = key_mutex
                    .wait(&id, in_a_minute())
                    .await
                    .expect("mutex acquired");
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
    async fn unused_keys_are_removed() {
        let key_mutex = KeyMutex::default();
        let id = id("k");
        let guard = key_mutex
            .wait(&id, Instant::now())
            .await
            .expect("it is free");
        assert!(key_mutex.wait(&id, Instant::now()).await.is_none());
        {
            // A cancelled waiter.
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
    async fn waiters_skip_a_locked_row() {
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
