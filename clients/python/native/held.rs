//! The lifetime of a claim, a lock or a group of locks: its delivery to Python, and its loss.

use crate::engine::Interrupts;
use crate::locked;
use crate::op::Sink;
use claimlock_client::{Claim, HeldLock, LeaseHandle, Loss};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

pub enum Guard {
    Claim(Box<Claim>),
    Locks(Vec<HeldLock>),
}

pub struct Held {
    pub guard: Guard,
    leases: Vec<LeaseHandle>,
    /// A token that the caller supplied may belong to work in progress, and is never rolled back.
    has_own_token: bool,
    /// Cancelled when the renewals stop.
    stopped: CancellationToken,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    delivery: Delivery,
    /// A loss from which there is no recovery.
    loss: Option<Loss>,
    listeners: BTreeMap<u64, Sink>,
}

#[derive(Default, PartialEq)]
enum Delivery {
    #[default]
    Pending,
    Delivered,
    RolledBack,
}

impl Held {
    /// Call it on the engine's thread.
    pub fn watched(guard: Guard, has_own_token: bool, interrupts: Interrupts) -> Arc<Self> {
        let held = Arc::new(Self {
            leases: match &guard {
                Guard::Claim(claim) => vec![claim.lease_handle()],
                Guard::Locks(locks) => locks.iter().map(HeldLock::lease_handle).collect(),
            },
            guard,
            has_own_token,
            stopped: CancellationToken::new(),
            state: Mutex::default(),
        });
        tokio::spawn(held.clone().watch(interrupts));
        held
    }

    async fn watch(self: Arc<Self>, mut interrupts: Interrupts) {
        let next_loss = |mut lease: LeaseHandle| async move { (lease.next_loss().await, lease) };
        let mut losses = FuturesUnordered::from_iter(self.leases.iter().cloned().map(next_loss));
        loop {
            tokio::select! {
                biased;
                () = self.stopped.cancelled() => return,
                _ = interrupts.changed() => {
                    self.roll_back_if_undelivered();
                    self.lose(interrupts.borrow().clone());
                }
                Some((loss, lease)) = losses.next() => match self.guard {
                    Guard::Claim(_) => {
                        notify(&mut locked(&self.state), &loss);
                        losses.push(next_loss(lease));
                    }
                    // The other locks of a group are left to expire, so that their lock delay applies.
                    Guard::Locks(_) => {
                        self.lose(loss);
                        self.leave();
                    }
                },
            }
        }
    }

    /// Returns `false` if the grant has been rolled back.
    pub fn deliver(&self) -> bool {
        self.decide(Delivery::Delivered);
        locked(&self.state).delivery == Delivery::Delivered
    }

    /// Returns whether the delivery was still pending.
    fn decide(&self, delivery: Delivery) -> bool {
        let mut state = locked(&self.state);
        let is_pending = state.delivery == Delivery::Pending;
        if is_pending {
            state.delivery = delivery;
        }
        is_pending
    }

    /// Returns whether the grant has never reached the application.
    pub fn roll_back_if_undelivered(&self) -> bool {
        if self.decide(Delivery::RolledBack) {
            self.leave();
            match &self.guard {
                _ if !self.has_own_token => {}
                Guard::Claim(claim) => claim.roll_back(),
                Guard::Locks(locks) => locks.iter().for_each(HeldLock::roll_back),
            }
        }
        locked(&self.state).delivery == Delivery::RolledBack
    }

    pub fn leave(&self) {
        if !self.stopped.is_cancelled()
            && let Some(loss) = self.loss()
        {
            self.lose(loss);
        }
        self.leases.iter().for_each(LeaseHandle::leave);
        self.stopped.cancel();
    }

    /// Stops the renewals, and reports `loss` unless there is an earlier one.
    pub fn lose(&self, loss: Loss) {
        self.leases.iter().for_each(LeaseHandle::stop_renewing);
        let mut state = locked(&self.state);
        self.stopped.cancel();
        let loss = self.loss_in(&state).unwrap_or(loss);
        notify(&mut state, &loss);
        state.loss = Some(loss);
    }

    /// Also checks the clock, so it is right at once after a pause of the whole process.
    pub fn loss(&self) -> Option<Loss> {
        self.loss_in(&locked(&self.state))
    }

    fn loss_in(&self, state: &State) -> Option<Loss> {
        let of_lease = || self.leases.iter().find_map(LeaseHandle::loss);
        state.loss.clone().or_else(of_lease)
    }

    pub fn is_completed(&self) -> bool {
        self.leases.first().is_some_and(LeaseHandle::is_completed)
    }

    /// Sends the current loss to `sink`, or else the next one.
    pub fn listen(&self, id: u64, sink: Sink) {
        let mut state = locked(&self.state);
        // The expiry of a lease that its holder has ended must wake nobody.
        let has_ended = self.stopped.is_cancelled() && state.loss.is_none();
        match self.loss_in(&state).filter(|_| !has_ended) {
            Some(loss) => sink.send(loss.into()),
            None => drop(state.listeners.insert(id, sink)),
        }
    }

    pub fn unlisten(&self, id: u64) {
        if let Some(sink) = locked(&self.state).listeners.remove(&id) {
            sink.discard();
        }
    }
}

fn notify(state: &mut State, loss: &Loss) {
    for sink in std::mem::take(&mut state.listeners).into_values() {
        sink.send(loss.clone().into());
    }
}
