//! Replicated Redis: managed failover, Sentinel, Cluster and replica acknowledgements.

mod acks;
mod api;
mod cluster;
mod discovery;
mod failover;
mod listing;
mod replacement;

use crate::support::calls::{force_release, get_lock};
use crate::support::cases::cases;
use crate::support::claims::{HOUR, MINUTE, SECOND};
use crate::support::client_ext::ClientExt as _;
use crate::support::logs::Logs;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request as _;
use crate::support::redis::{RedisServer, claim_redis_key};
use crate::support::requests::*;
use crate::support::responses::{assert_store_unavailable, assert_unavailable};
use crate::support::service::{Service, http_status, patient, store_timeout};
use crate::support::stream::{Expect, Stream, claim_ref, keep, lock_ref};
use crate::support::topology::Layout::{self, Cluster, Managed, Replicated, Sentinel};
use crate::support::topology::cluster::{Migration, shard};
use crate::support::topology::{Topology, TopologyOptions};
use crate::support::{Outcome, eventually};
use claimlock_client::proto::*;
use futures_util::future::{join_all, try_join_all};
use serde_json::Value;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

const PRIMARY_CHANGES: &str = "claimlock_store_primary_changes_total";
const UNAVAILABLE: &str = "STORE_UNAVAILABLE";

/// The lengths vary because they determine how a name's claim slot differs from its lock slot.
fn names(count: usize) -> Vec<String> {
    let name = |number| format!("n{number}{}", "-".repeat(number % 16));
    (0..count).map(name).collect()
}

fn lock_key(resource: &str) -> String {
    format!("cl:l:{{default/{resource}}}:h")
}

/// A name whose claim and lock are both on shard `wanted`.
async fn name_on(redis: &Topology, layout: Layout, wanted: usize) -> String {
    let Cluster(shards) = layout else {
        return "n0".to_owned();
    };
    let is_on = async |key: String| shard(&redis.nodes[0], &key, shards).await == wanted;
    for name in names(1000) {
        if is_on(claim_redis_key(&name)).await && is_on(lock_key(&name)).await {
            return name;
        }
    }
    panic!("no name maps to shard {wanted}");
}

/// Claims and locks all names concurrently, as holder `a`.
async fn hold(service: &Service, names: &[impl AsRef<str>]) {
    let (client, lease) = (service.coordination().await, proto_duration(HOUR));
    join_all(names.iter().map(async |name| {
        let (mut claim, mut acquire) = (claim(name.as_ref(), "a"), acquire(name.as_ref(), "a"));
        (claim.lease, acquire.lease) = (lease, lease);
        client.call(claim).await.claimed();
        client.call(acquire).await.acquired();
    }))
    .await;
}

/// Pass several names to use every pooled connection.
async fn assert_held(service: &Service, names: &[impl AsRef<str>]) {
    let client = service.coordination().await;
    for name in names {
        client.call(acquire(name.as_ref(), "b")).await.held();
        client.call(claim(name.as_ref(), "b")).await.in_flight();
    }
}

/// Returns the number of released holders.
async fn force(service: &Service, resource: &str) -> Result<i32, Status> {
    let mut admin = service.admin().await;
    let response = admin.force_release_lock(force_release(resource)).await?;
    Ok(response.into_inner().released_holders)
}

/// Queues six waiters, alternating between instances. Each releases and returns its fencing token.
async fn enqueue(services: &[Service], resource: &str) -> Vec<JoinHandle<i64>> {
    let mut admin = services[0].admin().await;
    let mut waiters = Vec::new();
    for (position, service) in (1..=6).zip(services.iter().cycle()) {
        let client = service.coordination().await;
        let name = format!("waiter-{position}");
        let (mut acquire, release) = (acquire(resource, &name), release(resource, &name));
        acquire.wait = proto_duration(MINUTE);
        waiters.push(tokio::spawn(async move {
            let grant = client.call(acquire).await.acquired();
            client.call(release).await.released();
            grant.fencing_token
        }));
        eventually("the waiter to be queued", async || {
            let lock = admin.get_lock(get_lock(resource)).await.unwrap();
            (lock.into_inner().lock?.queue_length == position).then_some(())
        })
        .await;
    }
    waiters
}

async fn assert_fifo(waiters: Vec<JoinHandle<i64>>) {
    let fences = try_join_all(waiters).await.unwrap();
    assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
}

/// Starts to migrate the slot of `key`, and moves its keys without reassigning it.
async fn move_keys<'a>(key: &str, from: &'a RedisServer, to: &'a RedisServer) -> Migration<'a> {
    let migration = Migration::begin(key, from, to).await;
    for key in migration.remaining().await {
        migration.move_key(&key).await;
    }
    migration
}

/// Waits until a node next runs a command.
async fn wait_for_call(node: &RedisServer, command: &str) {
    let before = node.calls(command).await;
    let has_run = async || (node.calls(command).await > before).then_some(());
    eventually(command, has_run).await;
}

async fn primary_changes(service: &Service) -> f64 {
    Scrape::of(service).await.value(PRIMARY_CHANGES)
}

async fn is_ready(service: &Service) -> bool {
    http_status(service.http, "/readyz").await == Some(200)
}

async fn wait_until_not_ready(service: &Service) {
    let has_failed = async || (!is_ready(service).await).then_some(());
    eventually("readiness to fail", has_failed).await;
}

fn events(logs: &Logs, message: &str) -> Vec<Value> {
    let mut events = logs.of("claimlock::store::watch");
    events.retain(|event| event["message"] == message);
    events
}
