//! `replica_acks`: no outcome is returned until a replica has the state behind it.

use super::*;
use crate::support::ledger::{self, statement_count};
use crate::support::postgres::Database;
use crate::support::redis::PASSWORD;
use futures_util::stream::{self, StreamExt as _};

const SHORTFALL: &str = "NOT_REPLICATED";

/// One replica per primary, and an instance that does not wait for acknowledgements.
async fn start(layout: Layout) -> (Topology, Service) {
    let mut options = TopologyOptions::default();
    (options.replicas, options.replica_acks) = (1, 1);
    let redis = Topology::with(layout, options).await;
    let url = redis.url().replace("replica_acks=1", "replica_acks=0");
    let without_acks = Service::at(&url, patient()).await;
    without_acks.wait_until_ready().await;
    (redis, without_acks)
}

cases! { every_outcome_waits:
    sentinel(Sentinel),
    cluster(Cluster(1)),
    stress_replicated(Replicated),
}

async fn every_outcome_waits(layout: Layout) {
    let (redis, without_acks) = start(layout).await;
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    let (client, writer) = tokio::join!(service.coordination(), without_acks.coordination());
    hold(&without_acks, &["old"]).await;

    redis.nodes[1].stop_process();
    writer.complete_done("old").await;
    writer.call(release("old", "a")).await.released();
    // These write nothing. On Redis 8 and Valkey, only the barrier makes WAIT block for them.
    tokio::join!(
        client.assert_unavailable(complete("old", "a", b"done"), SHORTFALL),
        client.assert_unavailable(claim("old", "b"), SHORTFALL),
        client.assert_unavailable(renew_lock("old", "a"), SHORTFALL),
    );
    tokio::join!(
        client.assert_unavailable(claim("new", "a"), SHORTFALL),
        client.assert_unavailable(acquire("new", "a"), SHORTFALL),
    );
    wait_until_not_ready(&service).await;
    let metrics = Scrape::of(&service).await;
    assert!(metrics.value("claimlock_store_not_replicated_total") > 0.0);

    redis.nodes[1].resume_process();
    service.wait_until_ready().await;
    client.assert_replay("old").await;
    hold(&service, &["new"]).await;
}

cases! { admin_command_is_not_retried:
    replicated(Replicated),
    cluster(Cluster(1)),
}

async fn admin_command_is_not_retried(layout: Layout) {
    let (redis, without_acks) = start(layout).await;
    let service = redis.serve_with(store_timeout(4 * SECOND)).await;
    let client = without_acks.coordination().await;
    hold(&service, &["n"]).await;

    redis.nodes[1].stop_process();
    let mut successor = acquire("n", "b");
    successor.wait = proto_duration(MINUTE);
    let (forced, grant) = tokio::join!(force(&service, "n"), client.call(successor));
    assert_unavailable(&forced.unwrap_err(), SHORTFALL);
    grant.acquired();
    // A second run would have evicted the successor.
    client.call(renew_lock("n", "b")).await.renewed();
}

/// A forced release scans the holders in steps, and a scan cursor is valid on one server only.
#[tokio::test]
async fn forced_release_survives_migration() {
    const HOLDERS: i32 = 1500;
    let (redis, without_acks) = start(Cluster(2)).await;
    let service = redis.serve_with(patient()).await;
    let name = &name_on(&redis, Cluster(2), 0).await;
    let client = without_acks.coordination().await;
    let add_holder = async |holder| {
        let mut request = share(name, &format!("holder-{holder}"), 0);
        request.lease = proto_duration(HOUR);
        client.call(request).await.acquired();
    };
    stream::iter(0..HOLDERS)
        .for_each_concurrent(100, add_holder)
        .await;

    // Blocks the first step in WAIT. Valkey would not start a migration with a frozen replica.
    let (source, target, replica) = (&redis.nodes[0], &redis.nodes[1], &redis.nodes[2]);
    replica.run("CONFIG SET masterauth wrong").await;
    source.run("CLIENT KILL TYPE replica").await;
    let (released, ()) = tokio::join!(force(&service, name), async {
        eventually("the first step", async || {
            let holders: i32 = source.query(&format!("HLEN {}", lock_key(name))).await;
            (holders < HOLDERS).then_some(())
        })
        .await;
        let migration = move_keys(&lock_key(name), source, target).await;
        replica
            .run(&format!("CONFIG SET masterauth {PASSWORD}"))
            .await;
        migration.finish().await;
    });
    assert_eq!(released.unwrap(), HOLDERS);
    client.call(acquire(name, "next")).await.acquired();
}

#[tokio::test]
async fn ledger_claims_do_not_wait() {
    let (redis, without_ledger) = start(Replicated).await;
    without_ledger.stop().await.unwrap();
    let mut settings = store_timeout(2 * SECOND);
    settings.ledger = ledger::access(&Database::create().await.url());
    let service = redis.serve_with(settings).await;
    let client = service.coordination().await;
    hold(&service, &["before"]).await;

    redis.nodes[1].stop_process();
    client
        .assert_unavailable(acquire("n", "a"), SHORTFALL)
        .await;
    Scrape::wait_for(&service, "claimlock_store_up", 0).await;
    client.charge("n").await;
    let statements = async || Scrape::of(&service).await.value(&statement_count("claim"));
    eventually("a replay from the cache", async || {
        let before = statements().await;
        client.assert_replay("n").await;
        (statements().await == before).then_some(())
    })
    .await;
    assert!(is_ready(&service).await);
}
