//! Tries a group's locks in batches, without waiting for any.

use crate::failure::Failure;
use crate::held_lock::{HeldLock, release, release_request};
use crate::lock::Lock;
use crate::pending_grant::is_stale;
use crate::proto::acquire_lock_response::Outcome;
use crate::proto::{AcquireLockRequest, LockAcquired};
use crate::{Client, time};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// A group of up to this many locks is acquired one at a time.
const MAX_UNBATCHED: usize = 16;
const BATCH_SIZE: usize = 64;

/// Hands out the grants in order. Dropping it releases the other tokens in the background.
pub(super) struct Batches<'a> {
    client: &'a Client,
    locks: &'a [&'a Lock],
    is_enabled: bool,
    sent: Instant,
    /// The requests that were neither handed out nor released, by the index of their locks.
    unsettled: VecDeque<(usize, AcquireLockRequest)>,
    tries: FuturesOrdered<BoxFuture<'static, Option<LockAcquired>>>,
}

impl<'a> Batches<'a> {
    pub(super) fn new(client: &'a Client, locks: &'a [&'a Lock]) -> Self {
        let is_invalid = |lock: &&Lock| lock.hold.is_fixed && lock.hold.end_on_close;
        Self {
            client,
            locks,
            is_enabled: locks.len() > MAX_UNBATCHED && !locks.iter().any(is_invalid),
            sent: Instant::now(),
            unsettled: VecDeque::new(),
            tries: FuturesOrdered::new(),
        }
    }

    /// Returns the next lock, or `None` if the caller must request it singly. No later lock is held
    /// then, so waiting cannot deadlock.
    pub(super) async fn next(
        &mut self,
        index: usize,
        may_wait: bool,
    ) -> Result<Option<HeldLock>, (usize, Failure)> {
        if self.unsettled.is_empty() {
            // Equal groups queue for their first lock instead of competing for the others.
            if !(self.is_enabled && may_wait && index > 0) {
                return Ok(None);
            }
            self.start(index);
        }
        if let Some(Some(granted)) = self.tries.next().await
            && !is_stale(
                self.sent,
                Duration::ZERO,
                time::from_wire(granted.lease_left),
            )
            && let Some((_, request)) = self.unsettled.pop_front()
        {
            let hold = self.locks[index].hold;
            return Ok(Some(HeldLock::new(
                self.client,
                request,
                hold,
                granted,
                self.sent,
            )));
        }
        self.is_enabled = false;
        self.roll_back().await.map(|()| None)
    }

    fn start(&mut self, first: usize) {
        self.sent = Instant::now();
        for (index, lock) in self.locks.iter().enumerate().skip(first).take(BATCH_SIZE) {
            let request = lock.request_from(self.client);
            self.unsettled.push_back((index, request.clone()));
            let client = self.client.without_retries().with_load_shedding(false);
            self.tries.push_back(Box::pin(async move {
                // An error that persists is reported when the lock is requested singly.
                match client.acquire_lock(request).await.ok()?.outcome? {
                    Outcome::Acquired(granted) => Some(granted),
                    Outcome::Held(_) | Outcome::Lost(_) => None,
                }
            }));
        }
    }

    /// Releases every unsettled token: even a refused one may have a request in flight. Fails unless
    /// the server confirms that.
    pub(super) async fn roll_back(&mut self) -> Result<(), (usize, Failure)> {
        while self.tries.next().await.is_some() {}
        let client = self.client;
        let releases = self
            .unsettled
            .iter()
            .map(|(_, request)| client.release_lock(release_request(request)));
        let responses = join_all(releases).await;
        for ((index, _), response) in self.unsettled.drain(..).zip(responses) {
            let outcome = response.map_err(|failure| (index, failure))?.outcome;
            outcome.ok_or_else(|| (index, Failure::unknown_outcome("ReleaseLock")))?;
        }
        Ok(())
    }
}

impl Drop for Batches<'_> {
    fn drop(&mut self) {
        for (_, request) in &self.unsettled {
            let releasing = release(self.client.clone(), release_request(request));
            self.client.in_background(releasing);
        }
    }
}
