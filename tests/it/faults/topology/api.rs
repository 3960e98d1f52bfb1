//! The whole API on each topology, with TLS and least-privilege ACLs.

use super::listing::Listing;
use super::*;
use crate::support::calls::{get_claim, resolve_claim};
use crate::support::ledger::{self, IMPORTED, wait_for_row};
use crate::support::pipeline::Pipeline;
use crate::support::postgres::Database;

cases! { works_with_tls_and_acls:
    sentinel(Sentinel, 0, 0),
    cluster(Cluster(3), 0, 0),
    stress_managed(Managed, 1, 0),
    stress_sentinel_with_acks(Sentinel, 1, 1),
    stress_cluster_with_acks(Cluster(3), 1, 1),
}

async fn works_with_tls_and_acls(layout: Layout, replicas: usize, replica_acks: usize) {
    let options = TopologyOptions {
        replicas,
        replica_acks,
        tls: true,
        movable_clock: false,
    };
    let redis = Topology::with(layout, options).await;
    let services = [redis.serve().await, redis.serve().await];
    let names = names(60);

    hold(&services[0], &names).await;
    for listing in Listing::both() {
        listing.assert_complete(&services[1], &names).await;
    }
    for node in &redis.nodes {
        node.run("SCRIPT FLUSH").await;
    }
    pipeline(&services[0], &names).await;
    for shard in 0..layout.shards() {
        let name = name_on(&redis, layout, shard).await;
        claims(&services, &name).await;
        locks(&services, &name).await;
    }

    for service in services {
        assert_eq!(primary_changes(&service).await, 0.0);
        service.stop().await.unwrap();
    }
    for node in &redis.nodes[..layout.shards()] {
        assert_eq!(node.keys_without_expiry().await, [""; 0]);
    }
    ledger_import(&redis, layout, &names).await;
}

/// Completes every claim, with its name as the response.
async fn pipeline(service: &Service, names: &[String]) {
    let stream = Pipeline::open(&service.coordination().await).await;
    join_all(names.iter().map(async |name| {
        stream.call(claim(name, "b")).await.in_flight();
        stream.call(acquire(name, "b")).await.held();
        // The replays in `ledger_import` check the outcome.
        stream.call(complete(name, "a", name.as_bytes())).await;
    }))
    .await;
    stream.finish().await.unwrap();
}

async fn claims(services: &[Service], key: &str) {
    let (client, mut admin) = tokio::join!(services[0].coordination(), services[1].admin());
    client.call(claim(key, "b")).await.replay();
    let found = admin.get_claim(get_claim(key)).await.unwrap().into_inner();
    let mut forget = resolve_claim(key, found.claim.unwrap().fencing_token);
    forget.resolution = Some(resolve_claim_request::Resolution::Forget(Forget {}));
    assert!(
        admin
            .resolve_claim(forget)
            .await
            .unwrap()
            .get_ref()
            .resolved
    );

    client.call(claim(key, "c")).await.claimed();
    client.call(renew_claim(key, "c")).await.renewed();
    let mut stream = Stream::open(&client).await;
    stream.call(keep(&claim_ref(key, "c"))).await.renewed();
    client.call(abandon(key, "c", AbandonEffect::None)).await;
    client.call(claim(key, "d")).await.claimed();
    client.call(complete(key, "d", key.as_bytes())).await;
}

async fn locks(services: &[Service], resource: &str) {
    let client = services[0].coordination().await;
    client.call(renew_lock(resource, "a")).await.renewed();
    let (mut stream, lease) = (Stream::open(&client).await, lock_ref(resource, "a"));
    stream.call(keep(&lease)).await.renewed();
    let waiters = enqueue(services, resource).await;

    assert_eq!(force(&services[1], resource).await.unwrap(), 1);
    // Only Pub/Sub can deliver this in time: an idle lease is polled after a minute.
    assert_eq!(stream.next_lost().await, (lease, LossReason::Forced));
    assert_fifo(waiters).await;
}

/// A new ledger imports the claims of every shard, which then survive the loss of Redis's data.
async fn ledger_import(redis: &Topology, layout: Layout, imported: &[String]) {
    let database = Database::create().await;
    let mut settings = patient();
    settings.ledger = ledger::access(&database.url());
    let service = redis.serve_with(settings).await;
    wait_for_row(&database.connect().await, IMPORTED).await;
    let client = service.coordination().await;
    client.charge("new").await;

    for primary in &redis.nodes[..layout.shards()] {
        primary.run("FLUSHALL").await;
    }
    client.assert_replay("new").await;
    for key in imported {
        let replay = client.call(claim(key, "e")).await.replay();
        assert_eq!(replay.response, Some(response(key.as_bytes())));
    }
}
