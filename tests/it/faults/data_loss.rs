//! Every instance reports a Redis that lost its data, and nothing else.

use crate::support::eventually;
use crate::support::logs::Logs;
use crate::support::metrics::Scrape;
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::service::Service;
use crate::support::topology::cluster::Migration;
use crate::support::topology::{Layout, Topology};
use claimlock::config::Settings;

const LOSSES: &str = "claimlock_store_data_losses_total";

async fn marker(primary: &RedisServer) -> String {
    eventually("a marker", async || primary.list("KEYS cl:m*").await.pop()).await
}

/// Asserts the count after several more health checks of `primary`, each of which sends one TIME.
async fn assert_losses(service: &Service, primary: &RedisServer, losses: u32) {
    Scrape::wait_for(service, LOSSES, losses).await;
    let checks = primary.calls("time").await;
    eventually("more health checks", async || {
        (primary.calls("time").await >= checks + 6).then_some(())
    })
    .await;
    assert_eq!(Scrape::of(service).await.value(LOSSES), f64::from(losses));
}

#[tokio::test]
async fn every_instance_reports_each_loss_once() {
    let logs = Logs::capture();
    let mut redis = RedisServer::with(RedisOptions::default()).await;
    // The first marker is written to a full Redis, with the ACL of release 0.1.0.
    redis.run("CONFIG SET maxmemory 1").await;
    redis.run("ACL SETUSER claimlock -info").await;
    let mut services = Vec::new();
    for _ in 0..2 {
        let service = Service::at(&redis.url(), Settings::default()).await;
        service.is_ready().await;
        services.push(service);
    }
    for (losses, event) in (0..).zip(["PING", "FLUSHALL", "FLUSHDB", "SWAPDB 0 1", "restart"]) {
        match event {
            "restart" => redis.restart().await,
            command => redis.run(command).await,
        }
        for service in &services {
            assert_losses(service, &redis, losses).await;
        }
        assert_eq!(redis.list("KEYS cl:m*").await.len(), 1, "{event}");
    }
    let mut errors = logs.of("claimlock::store::watch");
    errors.retain(|line| line["level"] == "ERROR");
    assert_eq!(errors.len(), 2 * 4, "{errors:?}");
    let ttl: i64 = redis.query(&format!("TTL {}", marker(&redis).await)).await;
    assert!(ttl > 0);
}

#[tokio::test]
async fn a_restart_with_data_is_no_loss() {
    let mut redis = RedisServer::durable().await;
    let service = Service::start(&redis).await;
    for shard in redis.shards() {
        marker(shard).await;
    }
    redis.restart().await;
    assert_losses(&service, &redis, 0).await;
}

#[tokio::test]
async fn a_failover_is_a_loss_only_if_the_replica_is_empty() {
    for (layout, is_empty) in [
        (Layout::Sentinel, false),
        (Layout::Sentinel, true),
        (Layout::Cluster(1), false),
    ] {
        let redis = Topology::start(layout, 1).await;
        let service = redis.serve().await;
        redis.sync().await;
        if is_empty {
            redis.nodes[1].run("CONFIG SET replica-read-only no").await;
            redis.nodes[1].run("FLUSHALL").await;
        }
        let primary = redis.fail_over().await;
        Scrape::wait_for(&service, "claimlock_store_primary_changes_total", 1).await;
        assert_losses(&service, primary, is_empty.into()).await;
    }
}

#[tokio::test]
async fn a_lost_shard_is_reported_and_resharding_is_not() {
    let mut redis = Topology::start(Layout::Cluster(2), 0).await;
    let service = redis.serve().await;
    let (source, target) = (&redis.nodes[0], &redis.nodes[1]);
    let (moved, _) = (marker(source).await, marker(target).await);
    let migration = Migration::begin(&moved, source, target).await;
    migration.move_key(&moved).await;
    assert_losses(&service, source, 0).await;
    migration.finish().await;
    marker(source).await;
    assert_losses(&service, target, 0).await;

    target.run("FLUSHALL").await;
    assert_losses(&service, target, 1).await;
    redis.nodes[0].restart().await;
    assert_losses(&service, &redis.nodes[0], 2).await;
}
