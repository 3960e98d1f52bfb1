//! Routing, slot migration, clock skew and partial outages on Redis Cluster.

use super::listing::Listing;
use super::*;
use crate::support::locks::{self, assert_left};
use crate::support::redis::RedisOptions;
use crate::support::service::patient;

cases! { concurrent_claims_all_succeed:
    one_shard(Cluster(1)),
    three_shards(Cluster(3)),
}

async fn concurrent_claims_all_succeed(layout: Layout) {
    let redis = Topology::start(layout, 0).await;
    for (url, names) in [redis.plain_url(0), redis.url()]
        .iter()
        .zip(names(600).chunks(300))
    {
        let service = Service::at(url, patient()).await;
        service.is_ready().await;
        hold(&service, names).await;
    }
    for node in &redis.nodes {
        assert!(node.query::<usize>("DBSIZE").await > 100);
        // Retries must not be hiding wrong routing.
        let errors: String = node.query("INFO errorstats").await;
        assert!(
            !errors.contains("MOVED") && !errors.contains("CROSSSLOT"),
            "{errors}"
        );
    }
}

#[tokio::test]
async fn a_contended_lock_stays_intact_while_its_slot_migrates() {
    let redis = Topology::start(Cluster(2), 0).await;
    let services = [redis.serve().await, redis.serve().await];
    let name = &name_on(&redis, Cluster(2), 0).await;
    let mut client = services[0].coordination().await;
    let fence = acquired(client.acquire_lock(share(name, "a", 2)).await).fencing_token;
    acquired(client.acquire_lock(share(name, "b", 2)).await);
    released(client.release_lock(release(name, "b")).await);
    let waiters = enqueue(&services, name).await;

    let migration = Migration::begin(&lock_key(name), &redis.nodes[0], &redis.nodes[1]).await;
    let keys = migration.remaining().await;
    // With all keys present, the source still runs scripts.
    assert_eq!(keys.len(), 8, "{keys:?}");
    let impatient = redis.serve_with(store_timeout(SECOND / 4)).await;
    let mut impatient = impatient.coordination().await;
    for key in &keys {
        match impatient.renew_lock(renew_lock(name, "a")).await {
            Err(status) => assert_store_unavailable(&status),
            renewed => assert_eq!(lock_renewed(renewed).fencing_token, fence),
        }
        migration.move_key(key).await;
    }
    let (renewed, ()) = tokio::join!(client.renew_lock(renew_lock(name, "a")), migration.finish());
    assert_eq!(lock_renewed(renewed).fencing_token, fence);
    // After a migration that blocks heartbeats for 3 s, waiters are counted again from their next one.
    eventually("all waiters to be counted", async || {
        let lock = held(client.acquire_lock(acquire(name, "c")).await);
        assert_eq!(lock.holders.len(), 1);
        (lock.queue_length == 6).then_some(())
    })
    .await;
    released(client.release_lock(release(name, "a")).await);
    assert_fifo(waiters).await;
}

/// The lease and the waiters' heartbeats all expire while the slot is blocked.
#[tokio::test]
async fn waiters_keep_their_order_through_a_slow_migration() {
    let options = TopologyOptions {
        movable_clock: true,
        ..TopologyOptions::default()
    };
    let redis = Topology::with(Cluster(2), options).await;
    let services = [redis.serve().await, redis.serve().await];
    let mut queues = Vec::new();
    for name in names(8) {
        let mut request = acquire(&name, "a");
        request.lease = proto_duration(30 * SECOND);
        acquired(services[0].coordination().await.acquire_lock(request).await);
        queues.push((lock_key(&name), enqueue(&services, &name).await));
    }
    let mut migrations = Vec::new();
    for (key, _) in &queues {
        let source = shard(&redis.nodes[0], key, 2).await;
        let (source, target) = (&redis.nodes[source], &redis.nodes[1 - source]);
        let migration = Migration::begin(key, source, target).await;
        for key in migration.remaining().await {
            migration.move_key(&key).await;
        }
        migrations.push(migration);
    }
    for node in &redis.nodes {
        node.set_clock_offset(30.0);
    }
    // Both instances attempt a heartbeat meanwhile.
    tokio::time::sleep(2 * SECOND).await;
    for migration in migrations {
        migration.finish().await;
    }
    for (_, waiters) in queues {
        assert_fifo(waiters).await;
    }
}

/// The release deletes some declared keys, after which Redis may reject the script's next command.
#[tokio::test]
async fn a_release_in_a_migrating_slot_is_not_applied_halfway() {
    let redis = Topology::start(Cluster(2), 0).await;
    let services = [redis.serve().await];
    let name = &name_on(&redis, Cluster(2), 0).await;
    let mut client = services[0].coordination().await;
    acquired(client.acquire_lock(share(name, "a", 2)).await);
    let waiters = enqueue(&services, name).await;

    let migration = Migration::begin(&lock_key(name), &redis.nodes[0], &redis.nodes[1]).await;
    assert_eq!(migration.remaining().await.len(), 8);
    let finish_once_blocked = async {
        eventually("the source to reject a script", async || {
            let errors: String = redis.nodes[0].query("INFO errorstats").await;
            (errors.contains("TRYAGAIN") || errors.contains("ASK")).then_some(())
        })
        .await;
        migration.finish().await;
    };
    released(tokio::join!(client.release_lock(release(name, "a")), finish_once_blocked).0);
    assert_fifo(waiters).await;
    let spent = client.acquire_lock(share(name, "a", 2)).await;
    let spent = locks::Answer::from(spent.expect("a response").into_inner());
    assert_eq!(spent, locks::Answer::Lost(LossReason::Released));
}

#[tokio::test]
async fn a_completed_claim_is_never_granted_again_while_its_slot_migrates() {
    let redis = Topology::start(Cluster(2), 0).await;
    let service = redis.serve().await;
    let name = &name_on(&redis, Cluster(2), 0).await;
    let mut client = service.coordination().await;
    // Large enough to have a key of its own.
    let body = vec![b'x'; 100_000];
    claimed(client.claim(claim(name, "a")).await);
    completed(client.complete(complete(name, "a", &body)).await);

    let migration = Migration::begin(&name_of_claim(name), &redis.nodes[0], &redis.nodes[1]).await;
    let keys = migration.remaining().await;
    assert_eq!(keys.len(), 2, "{keys:?}");
    let impatient = redis.serve_with(store_timeout(SECOND / 2)).await;
    let mut impatient = impatient.coordination().await;
    for key in &keys {
        migration.move_key(key).await;
        assert_store_unavailable(&impatient.claim(claim(name, "b")).await.unwrap_err());
    }
    assert!(is_ready(&service).await);
    let (replayed, ()) = tokio::join!(client.claim(claim(name, "b")), migration.finish());
    assert_eq!(replay(replayed).response, Some(response(&body)));
    assert_eq!(Scrape::of(&service).await.value(PRIMARY_CHANGES), 0.0);
}

#[tokio::test]
async fn leases_and_deadlines_use_the_clock_of_their_shard() {
    let options = TopologyOptions {
        movable_clock: true,
        ..TopologyOptions::default()
    };
    let redis = Topology::with(Cluster(3), options).await;
    redis.nodes[1].set_clock_offset(7200.0);
    redis.nodes[2].set_clock_offset(-7200.0);
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    let mut stream = Stream::open(&service.coordination().await).await;
    let mut name = String::new();
    for shard in 0..3 {
        name = name_on(&redis, Cluster(3), shard).await;
        hold(&service, &[&name]).await;
        for lease in [lock_ref(&name, "a"), claim_ref(&name, "a")] {
            let renewed = stream.ask(keep(&lease)).await.renewed();
            assert_left(renewed.lease_left, 3_600_000);
        }
    }

    // A deadline from another shard's clock would let this command run two hours late.
    let mut admin = service.admin().await;
    redis.nodes[2].stop_process();
    let late = admin.force_release_lock(force_release(&name)).await;
    assert_store_unavailable(&late.unwrap_err());
    tokio::time::sleep(SECOND).await;
    redis.nodes[2].resume_process();
    let mut client = service.coordination().await;
    lock_renewed(retrying(async || client.renew_lock(renew_lock(&name, "a")).await).await);
}

#[tokio::test]
async fn a_standalone_redis_at_the_address_of_a_dead_shard_is_refused() {
    let mut redis = Topology::start(Cluster(1), 0).await;
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    hold(&service, &["n"]).await;
    redis.nodes[0].kill();
    let unrelated = RedisServer::with(RedisOptions {
        args: vec!["--port".to_owned(), redis.nodes[0].port().to_string()],
        ..RedisOptions::default()
    })
    .await;
    wait_for_call(&unrelated, "time").await;
    let response = service.coordination().await.claim(claim("n", "b")).await;
    assert_store_unavailable(&response.unwrap_err());
    wait_until_not_ready(&service).await;
    assert_eq!(unrelated.list("KEYS *").await, [""; 0]);
}

cases! { one_shard_down_leaves_the_others_and_readiness_alone:
    killed(RedisServer::kill),
    frozen(|node| node.stop_process()),
}

async fn one_shard_down_leaves_the_others_and_readiness_alone(fault: fn(&mut RedisServer)) {
    let logs = Logs::capture();
    let mut redis = Topology::start(Cluster(3), 0).await;
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    let names = join_all((0..3).map(|shard| name_on(&redis, Cluster(3), shard))).await;
    let up =
        |node: &RedisServer| format!("claimlock_store_shard_up{{primary=\"{}\"}}", node.host());
    let mut client = service.coordination().await;
    hold(&service, &names[1..]).await;

    fault(&mut redis.nodes[0]);
    let outage = async {
        let mut client = service.coordination().await;
        assert_store_unavailable(&client.claim(claim(&names[0], "b")).await.unwrap_err());
        Listing::default().assert_unavailable(&service).await;
        Scrape::wait_for(&service, &up(&redis.nodes[0]), 0).await;
    };
    let traffic = eventually("the outage to be reported", async || {
        for name in &names[1..] {
            lock_renewed(client.renew_lock(renew_lock(name, "a")).await);
        }
        assert!(is_ready(&service).await);
        events(&logs, "redis shard is unavailable").pop()
    });
    tokio::join!(outage, traffic);
    hold(&service, &names[1..]).await;
    assert!(is_ready(&service).await);
    assert_eq!(Scrape::of(&service).await.value(&up(&redis.nodes[1])), 1.0);

    redis.nodes[0].restart().await;
    Scrape::wait_for(&service, &up(&redis.nodes[0]), 1).await;
    claimed(retrying(async || client.claim(claim(&names[0], "a")).await).await);
    assert!(!events(&logs, "redis shard is available").is_empty());
}
