//! `replica_acks`: no outcome is returned until a replica has the state behind it.

use super::*;
use crate::support::ledger;
use crate::support::postgres::Database;
use crate::support::redis::PASSWORD;
use crate::support::service::patient;

/// One primary and one replica, and an instance that does not wait for acknowledgements.
async fn start(layout: Layout) -> (Topology, Service) {
    let options = TopologyOptions {
        replicas: 1,
        replica_acks: 1,
        ..TopologyOptions::default()
    };
    let redis = Topology::with(layout, options).await;
    let url = redis.url().replace("replica_acks=1", "replica_acks=0");
    let without_acks = Service::at(&url, patient()).await;
    without_acks.is_ready().await;
    (redis, without_acks)
}

#[track_caller]
fn assert_not_replicated<T: std::fmt::Debug>(response: Answer<T>) {
    assert_unavailable(&response.unwrap_err(), "NOT_REPLICATED");
}

cases! { every_outcome_waits_for_the_replica:
    replicated(Replicated),
    sentinel(Sentinel),
    cluster(Cluster(1)),
}

async fn every_outcome_waits_for_the_replica(layout: Layout) {
    let (redis, without_acks) = start(layout).await;
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    let client = service.coordination().await;
    let [mut a, mut b, mut c] = std::array::from_fn(|_| client.clone());
    let mut writer = without_acks.coordination().await;
    hold(&without_acks, &["old"]).await;
    redis.nodes[1].stop_process();
    completed(writer.complete(complete("old", "a", b"done")).await);
    released(writer.release_lock(release("old", "a")).await);

    // These write nothing. On Redis 8 and Valkey, only the barrier makes WAIT block for them.
    let (repeated, replayed, lost) = tokio::join!(
        a.complete(complete("old", "a", b"done")),
        b.claim(claim("old", "b")),
        c.renew_lock(renew_lock("old", "a")),
    );
    assert_not_replicated(repeated);
    assert_not_replicated(replayed);
    assert_not_replicated(lost);
    let grants = tokio::join!(
        a.claim(claim("new", "a")),
        b.acquire_lock(acquire("new", "a"))
    );
    assert_not_replicated(grants.0);
    assert_not_replicated(grants.1);
    wait_until_not_ready(&service).await;
    let metrics = Scrape::of(&service).await;
    assert!(metrics.value("claimlock_store_not_replicated_total") > 0.0);

    redis.nodes[1].resume_process();
    service.is_ready().await;
    replay(a.claim(claim("old", "b")).await);
    hold(&service, &["new"]).await;
}

cases! { an_operator_command_is_not_repeated_after_a_shortfall:
    replicated(Replicated),
    cluster(Cluster(1)),
}

async fn an_operator_command_is_not_repeated_after_a_shortfall(layout: Layout) {
    let (redis, without_acks) = start(layout).await;
    let service = redis.serve_with(store_timeout(4 * SECOND)).await;
    let mut admin = service.admin().await;
    let mut client = without_acks.coordination().await;
    hold(&service, &["n"]).await;
    redis.nodes[1].stop_process();
    let mut successor = acquire("n", "b");
    successor.wait = proto_duration(MINUTE);
    let (forced, grant) = tokio::join!(
        admin.force_release_lock(force_release("n")),
        client.acquire_lock(successor),
    );
    assert_not_replicated(forced);
    acquired(grant);
    // A second run would have evicted the successor.
    lock_renewed(client.renew_lock(renew_lock("n", "b")).await);
}

/// A forced release scans the holders in steps, and a scan cursor is valid on one server only.
#[tokio::test]
async fn a_forced_release_ends_every_holder_although_the_slot_moves_between_its_steps() {
    const HOLDERS: usize = 1500;
    let (redis, without_acks) = start(Cluster(2)).await;
    let service = redis.serve_with(store_timeout(MINUTE)).await;
    let name = &name_on(&redis, Cluster(2), 0).await;
    let mut client = without_acks.coordination().await;
    for holder in 0..HOLDERS {
        let mut request = share(name, &format!("holder-{holder}"), 0);
        request.lease = proto_duration(HOUR);
        acquired(client.acquire_lock(request).await);
    }
    let (source, target, replica) = (&redis.nodes[0], &redis.nodes[1], &redis.nodes[2]);
    // Blocks the first step in WAIT. Valkey would not start a migration with a frozen replica.
    replica.run("CONFIG SET masterauth wrong").await;
    source.run("CLIENT KILL TYPE replica").await;
    let migrate = async {
        eventually("the first step", async || {
            let holders: usize = source.query(&format!("HLEN {}", lock_key(name))).await;
            (holders < HOLDERS).then_some(())
        })
        .await;
        let migration = Migration::begin(&lock_key(name), source, target).await;
        for key in migration.remaining().await {
            migration.move_key(&key).await;
        }
        replica
            .run(&format!("CONFIG SET masterauth {PASSWORD}"))
            .await;
        migration.finish().await;
    };
    let mut admin = service.admin().await;
    let (forced, ()) = tokio::join!(admin.force_release_lock(force_release(name)), migrate);
    let released = forced.expect("a response").into_inner().released_holders;
    assert_eq!(released as usize, HOLDERS);
    acquired(client.acquire_lock(acquire(name, "next")).await);
}

#[tokio::test]
async fn ledger_claims_do_not_wait_for_replicas() {
    let (redis, _) = start(Replicated).await;
    let database = Database::create().await;
    let mut settings = store_timeout(2 * SECOND);
    settings.ledger = ledger::access(&database.url());
    let service = redis.serve_with(settings).await;
    let mut client = service.coordination().await;
    hold(&service, &["before"]).await;
    redis.nodes[1].stop_process();
    assert_not_replicated(client.acquire_lock(acquire("n", "a")).await);
    Scrape::wait_for(&service, "claimlock_store_up", 0).await;
    claimed(client.claim(claim("n", "a")).await);
    completed(client.complete(complete("n", "a", b"done")).await);
    let series = r#"claimlock_ledger_duration_seconds_count{statement="claim"}"#;
    eventually("a replay from the cache", async || {
        let before = Scrape::of(&service).await.value(series);
        replay(client.claim(claim("n", "b")).await);
        (Scrape::of(&service).await.value(series) == before).then_some(())
    })
    .await;
    assert!(is_ready(&service).await);
}
