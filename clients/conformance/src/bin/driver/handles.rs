//! The held claims and locks, by the names that their commands gave them.

use claimlock_client::{Claim, Effect, HeldLock, Loss, Response};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// `ok` or `error`.
pub(crate) type Reply = Result<Value, Value>;

/// An action for the task that owns a claim or lock.
pub(crate) enum Action {
    Checkpoint(Vec<u8>),
    DownstreamKey(String),
    Complete {
        response: Option<Response>,
        retention: Option<Duration>,
        response_retention: Option<Duration>,
    },
    Abandon {
        effect: Effect,
        reason: String,
        keep_checkpoint: bool,
    },
    Release,
    Renew(Option<Duration>),
    HandOver,
    /// Makes the work return.
    Finish(Option<Response>),
    /// Makes the work fail.
    Fail(Effect),
}

pub(crate) type Actions = mpsc::Receiver<(Action, oneshot::Sender<Reply>)>;

#[derive(Clone)]
pub(crate) struct Handle {
    pub(crate) actions: mpsc::Sender<(Action, oneshot::Sender<Reply>)>,
    pub(crate) loss: watch::Receiver<Option<Loss>>,
}

impl Handle {
    pub(crate) fn new(lost: impl Future<Output = Loss> + Send + 'static) -> (Self, Actions) {
        let (actions, receiver) = mpsc::channel(1);
        let (notify, loss) = watch::channel(None);
        tokio::spawn(async move {
            tokio::select! {
                loss = lost => { notify.send_replace(Some(loss)); }
                () = notify.closed() => {}
            }
        });
        (Self { actions, loss }, receiver)
    }

    pub(crate) fn for_claim(claim: &Claim) -> (Self, Actions) {
        Self::new(claim.lost_owned())
    }

    pub(crate) fn for_lock(lock: &HeldLock) -> (Self, Actions) {
        Self::new(lock.lost_owned())
    }
}

#[derive(Default)]
pub(crate) struct Handles(Mutex<HashMap<String, Handle>>);

impl Handles {
    fn locked(&self) -> MutexGuard<'_, HashMap<String, Handle>> {
        self.0.lock().expect("mutex poisoned")
    }

    pub(crate) fn insert(&self, name: &str, handle: Handle) {
        self.locked().insert(name.to_owned(), handle);
    }

    pub(crate) fn get(&self, name: &str) -> Option<Handle> {
        self.locked().get(name).cloned()
    }

    /// Drops the senders, which ends the owning tasks.
    pub(crate) fn clear(&self) {
        self.locked().clear();
    }
}
