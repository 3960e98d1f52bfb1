//! Replicated Redis: managed failover, Sentinel, Cluster and replica acknowledgements.

/// Makes one test from each row of arguments for an async function.
macro_rules! cases {
    ($test:ident: $($case:ident($($argument:expr),*)),+ $(,)?) => {
        mod $test {
            use super::*;
            $(#[tokio::test]
            async fn $case() {
                $test($($argument),*).await;
            })+
        }
    };
}

mod acks;
mod api;
mod cluster;
mod discovery;
mod failover;
mod listing;

use crate::support::answers::*;
use crate::support::calls::{force_release, get_claim, get_lock, resolve_claim};
use crate::support::claims::{HOUR, MINUTE, SECOND};
use crate::support::eventually;
use crate::support::logs::Logs;
use crate::support::metrics::Scrape;
use crate::support::redis::{RedisServer, name_of_claim};
use crate::support::requests::*;
use crate::support::service::{Service, http_status, store_timeout};
use crate::support::stream::{Expect, Stream, claim_ref, keep, lock_ref};
use crate::support::topology::Layout::{self, Cluster, Managed, Replicated, Sentinel};
use crate::support::topology::cluster::{Migration, shard};
use crate::support::topology::{Topology, TopologyOptions};
use claimlock::rpc::proto::*;
use futures_util::future::join_all;
use serde_json::Value;
use tokio::task::JoinHandle;
use tonic::Code;

const PRIMARY_CHANGES: &str = "claimlock_store_primary_changes_total";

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
        if is_on(name_of_claim(&name)).await && is_on(lock_key(&name)).await {
            return name;
        }
    }
    panic!("no name maps to shard {wanted}");
}

/// Claims and locks all names concurrently, as holder `a`.
async fn hold(service: &Service, names: &[impl AsRef<str>]) {
    let client = service.coordination().await;
    let lease = proto_duration(HOUR);
    join_all(names.iter().map(async |name| {
        let (mut client, name) = (client.clone(), name.as_ref());
        let (mut claim, mut acquire) = (claim(name, "a"), acquire(name, "a"));
        (claim.lease, acquire.lease) = (lease, lease);
        claimed(client.claim(claim).await);
        acquired(client.acquire_lock(acquire).await);
    }))
    .await;
}

/// Retries UNAVAILABLE, as the client libraries do, and nothing else.
async fn retrying<T>(mut call: impl AsyncFnMut() -> Answer<T>) -> Answer<T> {
    eventually("the store to be available", async || match call().await {
        Err(status) if status.code() == Code::Unavailable => None,
        response => Some(response),
    })
    .await
}

/// Queues six waiters, alternating between instances. Each releases and returns its fencing token.
async fn enqueue(services: &[Service], resource: &str) -> Vec<JoinHandle<i64>> {
    let mut admin = services[0].admin().await;
    let mut waiters = Vec::new();
    for (position, service) in (1..=6).zip(services.iter().cycle()) {
        let mut client = service.coordination().await;
        let name = format!("waiter-{position}");
        let (mut acquire, release) = (acquire(resource, &name), release(resource, &name));
        acquire.wait = proto_duration(MINUTE);
        waiters.push(tokio::spawn(async move {
            let grant = acquired(client.acquire_lock(acquire).await);
            released(client.release_lock(release).await);
            grant.fencing_token
        }));
        eventually("the waiter to be queued", async || {
            let lock = admin.get_lock(get_lock(resource)).await.expect("GetLock");
            (lock.into_inner().lock?.queue_length == position).then_some(())
        })
        .await;
    }
    waiters
}

async fn assert_fifo(waiters: Vec<JoinHandle<i64>>) {
    let fences = futures_util::future::try_join_all(waiters).await;
    let fences = fences.expect("every waiter acquires the lock");
    assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
}

/// Waits until a node next runs a command.
async fn wait_for_call(node: &RedisServer, command: &str) {
    let before = node.calls(command).await;
    eventually(command, async || {
        (node.calls(command).await > before).then_some(())
    })
    .await;
}

async fn is_ready(service: &Service) -> bool {
    http_status(service.http, "/readyz").await == Some(200)
}

fn events(logs: &Logs, message: &str) -> Vec<Value> {
    let mut events = logs.of("claimlock::store::watch");
    events.retain(|event| event["message"] == message);
    events
}

async fn wait_until_not_ready(service: &Service) {
    eventually("readiness to fail", async || {
        (!is_ready(service).await).then_some(())
    })
    .await;
}
