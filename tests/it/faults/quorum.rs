//! Locks on a quorum of three members. `tests/robustness` checks histories under random faults.

mod members;
mod operations;

use crate::support::eventually;
use crate::support::locks::Locks;
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::service::{STORE_TIMEOUT, Service, http_get, store_timeout};
use crate::support::stores::{member_series as series, skip_quarantine, wait_for_vote};
use claimlock::config::{LockQuorum, RedisUrl, Settings};
use futures_util::future::join_all;
use std::time::Duration;

const MAX_LEASE: Duration = Duration::from_secs(600);

struct Quorum {
    members: Vec<RedisServer>,
    locks: Locks,
}

async fn start_members() -> Vec<RedisServer> {
    join_all((0..3).map(|_| RedisServer::with(RedisOptions::default()))).await
}

fn settings(members: &[RedisServer], max_lease: Duration) -> Settings {
    let url = |member: &RedisServer| RedisUrl::parse(&member.url()).unwrap();
    let members = members.iter().map(url).collect();
    Settings {
        lock_quorum: Some(LockQuorum { members, max_lease }),
        ..store_timeout(STORE_TIMEOUT)
    }
}

async fn wait_for_readiness(service: &Service, text: &str) {
    eventually(text, async || {
        let response = http_get(service.http, "/readyz").await?;
        (response.starts_with("HTTP/1.1 200") && response.ends_with(text)).then_some(())
    })
    .await;
}

impl Quorum {
    /// All members are in quarantine.
    async fn quarantined(max_lease: Duration) -> Self {
        let members = start_members().await;
        let locks = Locks::with(RedisOptions::default(), settings(&members, max_lease)).await;
        Self { members, locks }
    }

    async fn start() -> Self {
        let quorum = Self::quarantined(MAX_LEASE).await;
        join_all(quorum.members.iter().map(skip_quarantine)).await;
        quorum.wait_for_votes().await;
        quorum
    }

    async fn wait_for_votes(&self) {
        for member in &self.members {
            wait_for_vote(&self.locks.service, member, true).await;
        }
    }

    async fn kill(&mut self, member: usize) {
        self.members[member].kill();
        wait_for_vote(&self.locks.service, &self.members[member], false).await;
    }
}
