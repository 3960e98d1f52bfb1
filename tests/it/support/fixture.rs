//! A server instance on a backend, with clients.

use super::calls::{end_claim, force_release, get_claim, get_lock, resolve_claim};
use super::failures::{ErrorDetails, error_details};
use super::ledger::{IMPORTED, wait_for_row};
use super::outcome::Request;
use super::postgres::connect;
use super::service::{Admin, Coordination, Service, patient};
use super::{Backend, Outcome, Stores, eventually, saw};
use claimlock::testing::Config;
use claimlock_client::proto::resolve_claim_request::Resolution;
use claimlock_client::proto::*;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

/// Dereferences to its [`Stores`], which move the clock and start more instances.
#[derive(Debug)]
pub struct Fixture {
    pub service: Service,
    pub stores: Stores,
    client: Coordination,
    admin: Admin,
}

impl Fixture {
    pub async fn start(backend: Backend) -> Self {
        Self::with(backend, patient()).await
    }

    pub async fn with(backend: Backend, settings: Config) -> Self {
        Self::on(Stores::start(backend).await, settings).await
    }

    pub async fn on(stores: Stores, settings: Config) -> Self {
        let service = stores.serve(settings).await;
        // An instance is ready before this, but would not survive an outage of Redis.
        if let Some(url) = &stores.ledger_url {
            wait_for_row(&connect(url).await.unwrap(), IMPORTED).await;
        }
        for shard in stores.redis.shards() {
            let marker = eventually("a marker", async || {
                shard.query::<Vec<String>>("KEYS cl:m{*").await.pop()
            });
            // Otherwise it expires when a test freezes the clock in 2100, which is a data loss.
            let command = format!("EXPIREAT {} 7000000000", marker.await);
            shard.query::<()>(&command).await;
        }
        Self {
            client: service.coordination().await,
            admin: service.admin().await,
            service,
            stores,
        }
    }

    pub fn client(&self) -> Coordination {
        self.client.clone()
    }

    pub fn admin(&self) -> Admin {
        self.admin.clone()
    }

    /// Makes a call that must not fail.
    pub async fn call(&self, request: impl Request) -> Outcome {
        request.send(self.client()).await.unwrap()
    }

    /// Makes a call that must fail.
    pub async fn error(&self, request: impl Request) -> ErrorDetails {
        error_details(&request.send(self.client()).await.unwrap_err())
    }

    pub async fn get_claim(&self, key: &str) -> Option<ClaimInfo> {
        let response = self.admin().get_claim(get_claim(key)).await;
        saw(key, response.unwrap().into_inner().claim)
    }

    pub async fn resolve(
        &self,
        key: &str,
        fencing_token: i64,
        resolution: Resolution,
    ) -> ResolveClaimResponse {
        let request = ResolveClaimRequest {
            resolution: Some(resolution),
            ..resolve_claim(key, fencing_token)
        };
        let response = self.admin().resolve_claim(request).await;
        response.unwrap().into_inner()
    }

    pub async fn end_claim(&self, key: &str, fencing_token: i64) -> EndClaimResponse {
        let response = self.admin().end_claim(end_claim(key, fencing_token)).await;
        response.unwrap().into_inner()
    }

    /// The exclusive holder's fencing token, or 0.
    pub async fn watch_lock(&self, name: &str, known: i64, wait: Duration) -> tonic::Result<i64> {
        let request = super::calls::watch_lock(name, known, wait);
        let holder = self.client().watch_lock(request).await?.into_inner().holder;
        Ok(holder.map_or(0, |holder| holder.fencing_token))
    }

    pub async fn get_lock(&self, resource: &str) -> Option<LockInfo> {
        let response = self.admin().get_lock(get_lock(resource)).await;
        saw(resource, response.unwrap().into_inner().lock)
    }

    /// The sorted names of a lock's holders.
    pub async fn holders(&self, resource: &str) -> Vec<String> {
        let lock = self.get_lock(resource).await.unwrap_or_default();
        let mut names: Vec<_> = lock.holders.into_iter().map(|info| info.holder).collect();
        names.sort_unstable();
        names
    }

    /// Releases the holder with this fencing token, or all holders for 0, and returns their number.
    pub async fn force_release(&self, resource: &str, fencing_token: i64) -> i32 {
        let request = ForceReleaseLockRequest {
            fencing_token,
            ..force_release(resource)
        };
        let response = self.admin().force_release_lock(request).await;
        response.unwrap().into_inner().released_holders
    }

    /// Waits until every quorum member has run this instance's earlier calls. A call returns once a
    /// majority has replied, but GetLock waits for all members.
    pub async fn sync_members(&self) {
        if self.backend == Backend::Quorum {
            self.get_lock("sync").await;
        }
    }

    /// Like [`Stores::advance`], but no quorum member runs a call on the wrong side of the jump.
    pub async fn elapse(&mut self, time: Duration) {
        // A call to a lagging member can wait for the batch before it, and so can its follow-up.
        for _ in 0..4 {
            self.sync_members().await;
        }
        self.advance(time);
        self.sync_members().await;
    }

    /// Asserts that every key expires, except the markers of quorum members.
    pub async fn finish(self) {
        assert_eq!(self.redis.keys_without_expiry().await, [""; 0]);
        for member in &self.members {
            assert_eq!(member.keys_without_expiry().await, ["cl:q"]);
        }
    }
}

impl Deref for Fixture {
    type Target = Stores;

    fn deref(&self) -> &Stores {
        &self.stores
    }
}

impl DerefMut for Fixture {
    fn deref_mut(&mut self) -> &mut Stores {
        &mut self.stores
    }
}
