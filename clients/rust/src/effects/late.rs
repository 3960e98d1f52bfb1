//! Late writes: statements that record what only this process knows, and so outlive `call_once`.

use super::DatabaseError;
use super::executor::{AnyPool, log_notices};
use crate::backoff::{Backoff, MAX_BACKOFF};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

const RETRY_FOR: Duration = Duration::from_secs(600);
/// Keeps a dead connection from blocking the pool's other late writes.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const WITHDRAW: &str = "SELECT claimlock_withdraw($1)";

/// A withdrawal or a result. Both are safe to send at any time, and any number of times.
pub(super) struct LateWrite {
    pub(super) reference: String,
    pub(super) invocation: String,
    pub(super) statement: &'static str,
    pub(super) parameters: Vec<String>,
    /// Whether the operator has been told that this may never be written.
    pub(super) is_reported: AtomicBool,
}

impl LateWrite {
    pub(super) fn parameters(&self) -> Vec<&str> {
        self.parameters.iter().map(String::as_str).collect()
    }

    /// Returns whether the write is finished, because it succeeded or never can.
    pub(super) fn conclude(&self, result: Result<Option<String>, DatabaseError>) -> bool {
        let reference = &self.reference;
        match result {
            Ok(reply) => {
                log_notices(&serde_json::from_str(&reply.unwrap_or_default()).unwrap_or_default());
            }
            Err(error) if error.is_transient() => {
                tracing::debug!(reference, %error, "late write failed");
                return false;
            }
            Err(error) => self.report(&error.to_string()),
        }
        self.is_reported.store(true, Relaxed);
        true
    }

    fn report(&self, cause: &str) {
        if self.is_reported.swap(true, Relaxed) {
            return;
        }
        let (reference, invocation) = (&self.reference, &self.invocation);
        if self.statement == WITHDRAW {
            tracing::error!(
                reference,
                cause,
                "a call that was not sent may stay pending; to let a retry send it, run: \
                 SELECT claimlock_resolve_unsent('{reference}', '{invocation}');"
            );
        } else {
            tracing::error!(reference, cause, "a call's result may not be recorded");
        }
    }
}

type Key = (String, String);

/// The unfinished late writes of a client or a resumer.
#[derive(Clone, Default)]
pub(crate) struct LateWrites {
    /// By reference and invocation.
    writes: Arc<Mutex<BTreeMap<Key, Arc<LateWrite>>>>,
    /// The tasks that retry them.
    background: TaskTracker,
}

impl LateWrites {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Arc<LateWrite>>> {
        self.writes.lock().expect("mutex poisoned")
    }

    pub(super) fn of(&self, reference: &str) -> Vec<Arc<LateWrite>> {
        let writes = self.lock();
        let from = writes.range((reference.to_owned(), String::new())..);
        from.map(|(_, write)| write.clone())
            .take_while(|write| write.reference == reference)
            .collect()
    }

    pub(super) fn remove(&self, write: &LateWrite) {
        self.lock().remove(&key(write));
    }

    /// Waits for the retries, and then logs the writes that would be lost if the process exited.
    pub(crate) async fn finish(&self, limit: Duration) {
        self.background.close();
        let _ = timeout(limit, self.background.wait()).await;
        self.background.reopen();
        let writes = Vec::from_iter(self.lock().values().cloned());
        for write in writes {
            write.report("the client is closing");
        }
    }

    /// Keeps `write` for the next use of its reference, and retries it if there is a pool.
    pub(super) fn add(&self, write: LateWrite, pool: Option<Arc<dyn AnyPool>>) {
        let write = Arc::new(write);
        self.lock().insert(key(&write), write.clone());
        let kept = Kept {
            write,
            among: self.clone(),
        };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        if let Some(pool) = pool {
            let retrying = async move { timeout(RETRY_FOR, kept.retry(&*pool)).await };
            self.background.spawn_on(retrying, &runtime);
        } else {
            kept.write
                .report("only a pool can be used in the background");
            // `Client::finish` has no reason to wait for this.
            runtime.spawn(async move {
                sleep(RETRY_FOR).await;
                drop(kept);
            });
        }
    }
}

fn key(write: &LateWrite) -> Key {
    (write.reference.clone(), write.invocation.clone())
}

/// Gives up on a write when it is dropped: at the time limit, or with its runtime.
struct Kept {
    write: Arc<LateWrite>,
    among: LateWrites,
}

impl Kept {
    async fn retry(&self, pool: &dyn AnyPool) {
        let mut backoff = Backoff::default();
        loop {
            // The pause is part of the turn, so that the rate of tries does not grow with the backlog.
            let _turn = pool.late_write_turn().lock().await;
            let is_needed = self.among.lock().contains_key(&key(&self.write));
            if !is_needed || self.write.conclude(self.send(pool).await) {
                return;
            }
            let pause = backoff.next(None, RETRY_FOR, MAX_BACKOFF);
            sleep(pause.unwrap_or(MAX_BACKOFF)).await;
        }
    }

    async fn send(&self, pool: &dyn AnyPool) -> Result<Option<String>, DatabaseError> {
        let mut connection = pool.connect(None).await?;
        let parameters = self.write.parameters();
        let reply = connection.query(self.write.statement, &parameters);
        let reply = timeout(STATEMENT_TIMEOUT, reply).await;
        reply.map_err(DatabaseError::new)?
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.among.remove(&self.write);
        self.write.report("the client stopped retrying");
    }
}
