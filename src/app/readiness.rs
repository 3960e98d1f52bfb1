//! Derives readiness from the health of Redis, the lock quorum and PostgreSQL, and from the first
//! JWKS fetch.

use crate::ledger::Gate;
use crate::rpc::Health;
use std::future::pending;
use tokio::sync::watch;

/// Whether the server can handle requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// Redis is unavailable. The ledger can serve claims, but lock requests fail.
    ClaimsOnly,
    /// The lock quorum has no majority, so lock requests fail.
    NoQuorum,
    /// Redis is unavailable, so claims fail. The lock quorum serves locks.
    LocksOnly,
    /// Redis is unavailable, and there is no ledger or its backfill is incomplete.
    RedisUnavailable,
    LedgerUnavailable,
    /// The server is checking the ledger, or waits for instances without one to stop.
    LedgerUnchecked,
    /// The ledger has replaced another, and no operator has confirmed that.
    LedgerUnconfirmed,
    /// A JWT issuer's keys have not been fetched since startup.
    JwksUnavailable,
    ShuttingDown,
}

/// The latest health check results.
#[derive(Debug)]
pub(super) struct BackendHealth {
    pub(super) redis: watch::Receiver<bool>,
    /// `None` if no ledger is configured.
    pub(super) ledger: Option<watch::Receiver<bool>>,
    pub(super) ledger_gate: Option<watch::Receiver<Gate>>,
    pub(super) refuses_after_loss: bool,
    /// `None` if no lock quorum is configured.
    pub(super) quorum: Option<watch::Receiver<bool>>,
    /// Whether claims can be served while Redis is unavailable.
    pub(super) without_redis: watch::Receiver<bool>,
    /// Whether the keys of all JWT issuers have been loaded.
    pub(super) jwks: watch::Receiver<bool>,
}

impl BackendHealth {
    /// Updates gRPC health and HTTP readiness on every change. Never returns.
    pub(super) async fn publish(mut self, health: &Health, readiness: &watch::Sender<Readiness>) {
        loop {
            let redis = *self.redis.borrow_and_update();
            let ledger = self.ledger.as_mut().map(|up| *up.borrow_and_update());
            let gate = self.ledger_gate.as_mut().map(|g| *g.borrow_and_update());
            let quorum = self.quorum.as_mut().map(|up| *up.borrow_and_update());
            let without_redis = *self.without_redis.borrow_and_update();
            let jwks = *self.jwks.borrow_and_update();
            health.set_tier("redis", redis).await;
            if let Some(ledger) = ledger {
                health.set_tier("ledger", ledger).await;
            }
            if let Some(quorum) = quorum {
                health.set_tier("lock-quorum", quorum).await;
            }
            let (claims, locks) = (redis || without_redis, quorum.unwrap_or(redis));
            let state = match (claims, locks) {
                // Clients must receive the refusal. Without a ready instance, they would fail open.
                _ if gate == Some(Gate::Refused) && self.refuses_after_loss => Readiness::Ready,
                _ if gate == Some(Gate::Refused) => Readiness::LedgerUnconfirmed,
                _ if ledger == Some(false) => Readiness::LedgerUnavailable,
                (false, false) => Readiness::RedisUnavailable,
                _ if gate == Some(Gate::Checking) => Readiness::LedgerUnchecked,
                _ if !jwks => Readiness::JwksUnavailable,
                (false, true) => Readiness::LocksOnly,
                (true, false) if quorum.is_some() => Readiness::NoQuorum,
                (true, false) => Readiness::ClaimsOnly,
                (true, true) => Readiness::Ready,
            };
            set(health, readiness, state).await;
            tokio::select! {
                () = change(Some(&mut self.redis)) => {}
                () = change(self.ledger.as_mut()) => {}
                () = change(self.ledger_gate.as_mut()) => {}
                () = change(self.quorum.as_mut()) => {}
                () = change(Some(&mut self.without_redis)) => {}
                () = change(Some(&mut self.jwks)) => {}
            }
        }
    }
}

/// Updates both the gRPC health service and `/readyz`.
pub(super) async fn set(health: &Health, readiness: &watch::Sender<Readiness>, state: Readiness) {
    use Readiness::{ClaimsOnly, LocksOnly, NoQuorum, Ready};
    let is_ready = matches!(state, Ready | ClaimsOnly | NoQuorum | LocksOnly);
    health.set_ready(is_ready).await;
    readiness.send_replace(state);
}

/// Waits for a change. Stays pending if the channel is absent or closed.
async fn change<T>(watched: Option<&mut watch::Receiver<T>>) {
    if let Some(watched) = watched
        && watched.changed().await.is_ok()
    {
        return;
    }
    pending().await
}
