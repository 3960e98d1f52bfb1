//! Every instance reports a Redis that lost its data, and nothing else.

mod combined;
pub(crate) mod maintenance;
mod recent;
mod record;

use crate::support::cases::cases;
use crate::support::eventually;
use crate::support::logs::Logs;
use crate::support::metrics::Scrape;
use crate::support::redis::RedisServer;
use crate::support::service::Service;
use crate::support::topology::cluster::Migration;
use crate::support::topology::{Layout, Topology};
use claimlock::testing::Config;

const LOSSES: &str = "claimlock_store_data_losses_total";
const UNACKNOWLEDGED: &str = "claimlock_unacknowledged_data_losses";

async fn marker(primary: &RedisServer) -> String {
    eventually("a marker", async || primary.list("KEYS cl:m{*").await.pop()).await
}

/// Asserts the count after three more health checks of `primary`, each of which sends one HELLO.
async fn assert_losses(services: &[Service], primary: &RedisServer, losses: u32) {
    for service in services {
        Scrape::wait_for(service, LOSSES, losses).await;
        Scrape::wait_for(service, UNACKNOWLEDGED, losses).await;
    }
    let target = primary.calls("hello").await + 3 * services.len() as u64;
    let has_checked = async || (primary.calls("hello").await >= target).then_some(());
    eventually("more health checks", has_checked).await;
    for service in services {
        assert_eq!(Scrape::of(service).await.value(LOSSES), f64::from(losses));
    }
}

#[tokio::test]
async fn each_instance_reports_each_loss_once() {
    let (logs, mut redis) = (Logs::capture(), RedisServer::start().await);
    // The first marker is written to a full Redis, with the ACL of release 0.1.0.
    redis.run("CONFIG SET maxmemory 1").await;
    redis.run("ACL SETUSER claimlock -info").await;
    let serve = async || Service::with(&redis, Config::default()).await;
    let services = [serve().await, serve().await];

    for (losses, event) in (0..).zip(["PING", "FLUSHALL", "FLUSHDB", "SWAPDB 0 1", "restart"]) {
        match event {
            "restart" => redis.restart().await,
            command => redis.run(command).await,
        }
        assert_losses(&services, &redis, losses).await;
        assert_eq!(redis.list("KEYS cl:m{*").await.len(), 1, "{event}");
    }
    assert_eq!(redis.query::<u8>("HLEN cl:m:losses").await, 4);
    let mut errors = logs.of("claimlock::store::watch");
    errors.retain(|line| line["level"] == "ERROR");
    assert_eq!(errors.len(), 2 * 4, "{errors:?}");
    let ttl: i64 = redis.query(&format!("TTL {}", marker(&redis).await)).await;
    assert!(ttl > 0);
}

#[tokio::test]
async fn restart_with_data_is_no_loss() {
    let mut redis = RedisServer::durable().await;
    let services = [Service::start(&redis).await];
    marker(&redis).await;
    redis.restart().await;
    assert_losses(&services, &redis, 0).await;
}

cases! { failover:
    sentinel(Layout::Sentinel, false),
    cluster(Layout::Cluster(1), false),
    to_empty_replica(Layout::Sentinel, true),
}

async fn failover(layout: Layout, is_empty: bool) {
    let redis = Topology::start(layout, 1).await;
    let services = [redis.serve().await];
    redis.sync().await;
    if is_empty {
        redis.nodes[1].run("CONFIG SET replica-read-only no").await;
        redis.nodes[1].run("FLUSHALL").await;
    }
    let primary = redis.fail_over().await;
    Scrape::wait_for(&services[0], "claimlock_store_primary_changes_total", 1).await;
    assert_losses(&services, primary, is_empty.into()).await;
}

#[tokio::test]
async fn lost_shard_counts_but_resharding_does_not() {
    let mut redis = Topology::start(Layout::Cluster(2), 0).await;
    let services = [redis.serve().await];
    let (source, target) = (&redis.nodes[0], &redis.nodes[1]);
    let (moved, _) = (marker(source).await, marker(target).await);
    let migration = Migration::begin(&moved, source, target).await;
    migration.move_key(&moved).await;
    assert_losses(&services, source, 0).await;
    migration.finish().await;
    marker(source).await;
    assert_losses(&services, target, 0).await;

    target.run("FLUSHALL").await;
    assert_losses(&services, target, 1).await;
    redis.nodes[0].restart().await;
    assert_losses(&services, &redis.nodes[0], 2).await;
}
