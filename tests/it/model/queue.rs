//! Random lock calls on two instances while others wait. No lease expires.

use super::locks::resource::Resource;
use super::{History, Reply, duration, kind, seeded, to_reply};
use crate::support::outcome::Request;
use crate::support::requests::{acquire, release, renew_lock, token};
use crate::support::service::{Coordination, patient};
use crate::support::{BOUND, Fixture, Outcome, behaviour, eventually};
use claimlock_client::proto::*;
use futures_util::future::join_all;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::fmt::Debug;
use tokio::task::{JoinHandle, LocalSet};

const ENDINGS: [&str; 4] = ["cancelled", "granted", "released", "replaced"];

#[behaviour(locks, fifo, shared, multi_thread)]
async fn random_calls(f: &mut Fixture) {
    let other = f.serve(patient()).await;
    let clients = [f.client(), other.coordination().await];
    let mut random = seeded();
    let walks = (0..4).map(|number| {
        let mut walk = Walk {
            fixture: f,
            clients: &clients,
            name: format!("lock-{number}"),
            random: SmallRng::from_rng(&mut random),
            model: Resource::default(),
            queue: Vec::new(),
            newest_token: 0,
            highest_fence: 0,
            history: History::default(),
            covered: BTreeSet::new(),
        };
        async move {
            // The first walk continues until chance has produced every ending.
            let mut steps = 0;
            while steps < 80 || (number == 0 && steps < 4000 && walk.covered != ENDINGS.into()) {
                walk.step().await;
                steps += 1;
            }
            while let Some(last) = walk.queue.len().checked_sub(1) {
                walk.cancel(last).await;
            }
            walk.settle().await;
            walk.covered
        }
    });
    let covered = LocalSet::new().run_until(join_all(walks)).await;
    assert_eq!(covered[0], ENDINGS.into());
}

struct Waiter {
    request: AcquireLockRequest,
    call: JoinHandle<Reply>,
}

struct Walk<'a> {
    fixture: &'a Fixture,
    clients: &'a [Coordination],
    name: String,
    random: SmallRng,
    model: Resource,
    queue: Vec<Waiter>,
    newest_token: u32,
    highest_fence: i64,
    history: History,
    /// The ways in which waits have ended.
    covered: BTreeSet<&'static str>,
}

fn is_new_grant(reply: &Reply) -> bool {
    matches!(reply, Ok(Outcome::Acquired(acquired)) if !acquired.already_held)
}

fn is_held(reply: &Reply) -> bool {
    matches!(reply, Ok(Outcome::Held(_)))
}

impl Walk<'_> {
    async fn step(&mut self) {
        let recent = self.newest_token.saturating_sub(8)..=self.newest_token;
        let caller = self.random.random_range(recent).to_string();
        let (holders, waiters) = (self.model.holders(), self.queue.len());
        match self.random.random_range(0..100) {
            0..52 => self.acquire(caller).await,
            52..72 if !holders.is_empty() => {
                let holder = &holders.choose(&mut self.random).unwrap().holder;
                self.release(holder.trim_start_matches("holder ")).await;
            }
            72..80 => self.release(&caller).await,
            80..90 if waiters > 0 => {
                let position = self.random.random_range(0..waiters);
                self.cancel(position).await;
            }
            90..96 => {
                let expected = Ok(self.model.renew(&token(&caller), None));
                let call = self.send(renew_lock(&self.name, &caller));
                self.expect(call, expected).await;
            }
            96..98 => {
                self.history.record(0, &"ForceReleaseLock");
                let released = self.fixture.force_release(&self.name, 0).await;
                self.history.check(&released, &self.model.force_release(0));
            }
            _ => return,
        }
        self.settle().await;
    }

    fn send(&mut self, request: impl Request + Debug + 'static) -> JoinHandle<Reply> {
        self.history.record(0, &request);
        let client = self.clients.choose(&mut self.random).unwrap().clone();
        tokio::task::spawn_local(async move { to_reply(request.send(client).await) })
    }

    async fn expect(&mut self, call: JoinHandle<Reply>, expected: Reply) {
        let actual = tokio::time::timeout(BOUND, call).await;
        let actual = actual.map_or(Err("no response".to_owned()), Result::unwrap);
        let summary = |reply: &Reply| {
            (
                reply.as_ref().map(kind).map_err(String::clone),
                is_new_grant(reply),
            )
        };
        self.history.check(&summary(&actual), &summary(&expected));
        if let Ok(Outcome::Acquired(acquired)) = actual {
            let is_higher = acquired.fencing_token > self.highest_fence;
            self.history.check(&is_higher, &!acquired.already_held);
            self.highest_fence = self.highest_fence.max(acquired.fencing_token);
        }
    }

    fn position(&self, token: &str) -> Option<usize> {
        let mut waiters = self.queue.iter();
        waiters.position(|waiter| waiter.request.lock_token == token)
    }

    async fn acquire(&mut self, mut caller: String) {
        // Most recent tokens are spent.
        if self.random.random_ratio(2, 3) {
            self.newest_token += 1;
            caller = self.newest_token.to_string();
        }
        let waits = self.random.random_ratio(6, 7);
        let mut request = AcquireLockRequest {
            lease: duration(10),
            wait: duration(10).filter(|_| waits),
            ..acquire(&self.name, &caller)
        };
        if self.random.random() {
            request.set_mode(LockMode::Shared);
            request.max_holders = [0, 0, 2, 3][self.random.random_range(0..4)];
        }
        let position = self.position(&request.lock_token);
        // The queue does not affect a holder or a spent token.
        let alone = self.model.clone().acquire(&request, 0);
        let competes = is_held(&alone) || is_new_grant(&alone);
        let expected = match position {
            Some(at) if competes && self.queue[at].request.mode != request.mode => {
                Err("mode".to_owned())
            }
            _ if competes && position != Some(0) && !self.queue.is_empty() => Ok(self.model.held()),
            _ => self.model.acquire(&request, 0),
        };
        let call = self.send(request.clone());
        let replaced = if waits && is_held(&expected) {
            self.queue.push(Waiter { request, call });
            position.map(|at| self.queue.swap_remove(at))
        } else {
            let used_position = position.filter(|_| is_new_grant(&expected));
            self.expect(call, expected).await;
            used_position.map(|at| self.queue.remove(at))
        };
        if let Some(earlier) = replaced {
            self.covered.insert("replaced");
            self.expect(earlier.call, Ok(self.model.held())).await;
        }
    }

    async fn release(&mut self, caller: &str) {
        let expected = Ok(self.model.release(&token(caller)));
        let call = self.send(release(&self.name, caller));
        self.expect(call, expected).await;
        if let Some(position) = self.position(&token(caller)) {
            self.covered.insert("released");
            let call = self.queue.remove(position).call;
            let lost = Outcome::Lost(LossReason::Released);
            self.expect(call, Ok(lost)).await;
        }
    }

    async fn cancel(&mut self, position: usize) {
        self.covered.insert("cancelled");
        let waiter = self.queue.remove(position);
        self.history.record(0, &("cancel", waiter.request.holder));
        waiter.call.abort();
        self.history.check(&waiter.call.await.ok(), &None);
    }

    /// Expects a grant for each waiter at the head that can have one, and that the others keep waiting.
    async fn settle(&mut self) {
        while let Some(first) = self.queue.first() {
            let expected = self.model.acquire(&first.request, 0);
            if is_held(&expected) {
                break;
            }
            self.covered.insert("granted");
            let call = self.queue.remove(0).call;
            self.expect(call, expected).await;
        }
        let what = format!("{} waiters for {}", self.queue.len(), self.name);
        let lock = eventually(&what, async || {
            let lock = self.fixture.get_lock(&self.name).await.unwrap_or_default();
            (lock.queue_length as usize == self.queue.len()).then_some(lock)
        });
        let names = |holders: Vec<LockHolder>| -> BTreeSet<_> {
            holders.into_iter().map(|holder| holder.holder).collect()
        };
        let holders = names(lock.await.holders);
        self.history.check(&holders, &names(self.model.holders()));
        let finished = self.queue.iter().position(|w| w.call.is_finished());
        self.history.check(&finished, &None);
    }
}
