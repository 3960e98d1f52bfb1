//! The whole API on each topology, with TLS and least-privilege ACLs.

use super::listing::Listing;
use super::*;
use crate::support::ledger;
use crate::support::pipeline::Pipeline;
use crate::support::postgres::Database;
use crate::support::service::patient;

cases! { every_feature_works_with_tls_and_acls:
    managed(Managed, 0),
    sentinel(Sentinel, 0),
    cluster(Cluster(3), 0),
    sentinel_with_acks(Sentinel, 1),
    cluster_with_acks(Cluster(3), 1),
}

async fn every_feature_works_with_tls_and_acls(layout: Layout, replica_acks: usize) {
    let options = TopologyOptions {
        replicas: 1,
        replica_acks,
        tls: true,
        ..TopologyOptions::default()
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
        assert_eq!(Scrape::of(&service).await.value(PRIMARY_CHANGES), 0.0);
        service.stop().await.expect("a graceful shutdown");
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
        in_flight(stream.ask(claim(name, "b")).await);
        held(stream.ask(acquire(name, "b")).await);
        completed(stream.ask(complete(name, "a", name.as_bytes())).await);
    }))
    .await;
    stream.finish().await.expect("the stream ends cleanly");
}

async fn claims(services: &[Service], key: &str) {
    let mut client = services[0].coordination().await;
    let mut admin = services[1].admin().await;
    replay(client.claim(claim(key, "b")).await);
    let found = admin.get_claim(get_claim(key)).await.expect("GetClaim");
    let fence = found.into_inner().claim.expect("a claim").fencing_token;
    let mut forget = resolve_claim(key, fence);
    forget.resolution = Some(resolve_claim_request::Resolution::Forget(Forget {}));
    let resolved = admin.resolve_claim(forget).await.expect("ResolveClaim");
    assert!(resolved.into_inner().resolved);

    claimed(client.claim(claim(key, "c")).await);
    claim_renewed(client.renew_claim(renew_claim(key, "c")).await);
    let mut stream = Stream::open(&client).await;
    stream.ask(keep(&claim_ref(key, "c"))).await.renewed();
    abandoned(client.abandon(abandon(key, "c", AbandonEffect::None)).await);
    claimed(client.claim(claim(key, "d")).await);
    completed(client.complete(complete(key, "d", key.as_bytes())).await);
}

async fn locks(services: &[Service], resource: &str) {
    let mut client = services[0].coordination().await;
    lock_renewed(client.renew_lock(renew_lock(resource, "a")).await);
    let (mut stream, lease) = (Stream::open(&client).await, lock_ref(resource, "a"));
    stream.ask(keep(&lease)).await.renewed();
    let waiters = enqueue(services, resource).await;
    let mut admin = services[1].admin().await;
    let forced = admin.force_release_lock(force_release(resource)).await;
    assert_eq!(forced.expect("a response").get_ref().released_holders, 1);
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
    let sql = database.connect().await;
    eventually("the import to finish", async || {
        let finished = "SELECT 1 FROM claimlock.service WHERE imported_at IS NOT NULL";
        sql.query_opt(finished, &[]).await.expect("a valid query")
    })
    .await;
    let mut client = service.coordination().await;
    claimed(client.claim(claim("new", "a")).await);
    completed(client.complete(complete("new", "a", b"new")).await);
    for primary in &redis.nodes[..layout.shards()] {
        primary.run("FLUSHALL").await;
    }
    for key in imported.iter().map(String::as_str).chain(["new"]) {
        let replay = replay(client.claim(claim(key, "e")).await);
        assert_eq!(replay.response, Some(response(key.as_bytes())));
    }
}
