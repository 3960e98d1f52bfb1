//! Routing, slot migration, clock skew and partial outages on Redis Cluster.

use super::listing::Listing;
use super::*;
use crate::support::redis::RedisOptions;

cases! { routes_without_redirects:
    three_shards(Cluster(3)),
    stress_one_shard(Cluster(1)),
}

async fn routes_without_redirects(layout: Layout) {
    let redis = Topology::start(layout, 0).await;
    let urls = [redis.plain_url(0), redis.url()];
    for (url, names) in urls.iter().zip(names(200).chunks(100)) {
        let service = Service::at(url, patient()).await;
        service.wait_until_ready().await;
        hold(&service, names).await;
    }
    for node in &redis.nodes {
        assert!(node.query::<usize>("DBSIZE").await > 50);
        // Retries must not be hiding wrong routing.
        let errors: String = node.query("INFO errorstats").await;
        let is_misrouted = errors.contains("MOVED") || errors.contains("CROSSSLOT");
        assert!(!is_misrouted, "{errors}");
    }
}

#[tokio::test]
async fn contended_lock_survives_migration() {
    let redis = Topology::start(Cluster(2), 0).await;
    let services = [redis.serve().await, redis.serve().await];
    let name = &name_on(&redis, Cluster(2), 0).await;
    let client = services[0].coordination().await;
    let grant = client.call(share(name, "a", 2)).await.acquired();
    client.call(share(name, "b", 2)).await.acquired();
    client.call(release(name, "b")).await.released();
    let waiters = enqueue(&services, name).await;

    let migration = Migration::begin(&lock_key(name), &redis.nodes[0], &redis.nodes[1]).await;
    let keys = migration.remaining().await;
    // With all keys present, the source still runs scripts.
    assert_eq!(keys.len(), 8, "{keys:?}");
    let impatient = redis.serve_with(store_timeout(SECOND / 4)).await;
    let impatient = impatient.coordination().await;
    for key in &keys {
        match renew_lock(name, "a").send(impatient.clone()).await {
            Err(status) => assert_store_unavailable(&status),
            Ok(outcome) => assert_eq!(outcome.renewed().fencing_token, grant.fencing_token),
        }
        migration.move_key(key).await;
    }
    let (outcome, ()) = tokio::join!(client.call(renew_lock(name, "a")), migration.finish());
    assert_eq!(outcome.renewed().fencing_token, grant.fencing_token);

    // If heartbeats were blocked for 3 s, waiters are counted again from their next one.
    eventually("all waiters to be counted", async || {
        let lock = client.call(acquire(name, "c")).await.held();
        assert_eq!(lock.holders.len(), 1);
        (lock.queue_length == 6).then_some(())
    })
    .await;
    client.call(release(name, "a")).await.released();
    assert_fifo(waiters).await;
}

async fn start_with_movable_clocks(layout: Layout) -> Topology {
    let options = TopologyOptions {
        movable_clock: true,
        ..TopologyOptions::default()
    };
    Topology::with(layout, options).await
}

/// The lease and the waiters' heartbeats all expire while the slot is blocked.
#[tokio::test]
async fn slow_migration_keeps_fifo_order() {
    let redis = start_with_movable_clocks(Cluster(2)).await;
    let services = [redis.serve().await, redis.serve().await];
    let client = services[0].coordination().await;
    let queues = join_all(names(8).into_iter().map(async |name| {
        let mut request = acquire(&name, "a");
        request.lease = proto_duration(30 * SECOND);
        client.call(request).await.acquired();
        (lock_key(&name), enqueue(&services, &name).await)
    }))
    .await;

    let mut migrations = Vec::new();
    for (key, _) in &queues {
        let source = shard(&redis.nodes[0], key, 2).await;
        migrations.push(move_keys(key, &redis.nodes[source], &redis.nodes[1 - source]).await);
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
async fn release_is_atomic_during_migration() {
    let redis = Topology::start(Cluster(2), 0).await;
    let services = [redis.serve().await];
    let name = &name_on(&redis, Cluster(2), 0).await;
    let client = services[0].coordination().await;
    client.call(share(name, "a", 2)).await.acquired();
    let waiters = enqueue(&services, name).await;

    let migration = Migration::begin(&lock_key(name), &redis.nodes[0], &redis.nodes[1]).await;
    assert_eq!(migration.remaining().await.len(), 8);
    let (outcome, ()) = tokio::join!(client.call(release(name, "a")), async {
        eventually("the source to reject a script", async || {
            let errors: String = redis.nodes[0].query("INFO errorstats").await;
            (errors.contains("TRYAGAIN") || errors.contains("ASK")).then_some(())
        })
        .await;
        migration.finish().await;
    });
    outcome.released();
    assert_fifo(waiters).await;
    let spent = client.call(share(name, "a", 2)).await;
    assert_eq!(spent, Outcome::Lost(LossReason::Released));
}

#[tokio::test]
async fn migrating_claim_is_not_granted_again() {
    let redis = Topology::start(Cluster(2), 0).await;
    let service = redis.serve().await;
    let name = &name_on(&redis, Cluster(2), 0).await;
    let client = service.coordination().await;
    // Large enough to have a key of its own.
    let body = vec![b'x'; 100_000];
    client.call(claim(name, "a")).await.claimed();
    client.call(complete(name, "a", &body)).await;

    let migration =
        Migration::begin(&claim_redis_key(name), &redis.nodes[0], &redis.nodes[1]).await;
    let keys = migration.remaining().await;
    assert_eq!(keys.len(), 2, "{keys:?}");
    let impatient = redis.serve_with(store_timeout(SECOND / 2)).await;
    let impatient = impatient.coordination().await;
    for key in &keys {
        migration.move_key(key).await;
        impatient
            .assert_unavailable(claim(name, "b"), UNAVAILABLE)
            .await;
    }
    assert!(is_ready(&service).await);
    let (outcome, ()) = tokio::join!(client.call(claim(name, "b")), migration.finish());
    assert_eq!(outcome.replay().response, Some(response(&body)));
    assert_eq!(primary_changes(&service).await, 0.0);
}

#[tokio::test]
async fn each_shard_uses_its_own_clock() {
    let redis = start_with_movable_clocks(Cluster(3)).await;
    redis.nodes[1].set_clock_offset(7200.0);
    redis.nodes[2].set_clock_offset(-7200.0);
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    let client = service.coordination().await;
    let mut stream = Stream::open(&client).await;
    let names = join_all((0..3).map(|shard| name_on(&redis, Cluster(3), shard))).await;
    hold(&service, &names).await;
    for name in &names {
        for lease in [lock_ref(name, "a"), claim_ref(name, "a")] {
            let renewed = stream.call(keep(&lease)).await.renewed();
            Outcome::Renewed(renewed).expect_renewed(renewed.fencing_token, HOUR);
        }
    }

    // A deadline from another shard's clock would let this command run two hours late.
    redis.nodes[2].stop_process();
    assert_store_unavailable(&force(&service, &names[2]).await.unwrap_err());
    tokio::time::sleep(SECOND).await;
    redis.nodes[2].resume_process();
    client.retry(renew_lock(&names[2], "a")).await.renewed();
}

#[tokio::test]
async fn standalone_at_shard_address_is_refused() {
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
    let client = service.coordination().await;
    client
        .assert_unavailable(claim("n", "b"), UNAVAILABLE)
        .await;
    wait_until_not_ready(&service).await;
    assert_eq!(unrelated.list("KEYS cl:[^i]*").await, [""; 0]);
}

cases! { shard_outage_is_isolated:
    killed(RedisServer::kill),
    frozen(|node| node.stop_process()),
}

async fn shard_outage_is_isolated(fault: fn(&mut RedisServer)) {
    let logs = Logs::capture();
    let mut redis = Topology::start(Cluster(3), 0).await;
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    let names = join_all((0..3).map(|shard| name_on(&redis, Cluster(3), shard))).await;
    let hosts = [0, 1].map(|node| redis.nodes[node].host());
    let up = hosts.map(|host| format!("claimlock_store_shard_up{{primary=\"{host}\"}}"));
    let (client, mut listing) = (service.coordination().await, Listing::default());
    hold(&service, &names[1..]).await;

    let first = &redis.nodes[0];
    eventually("a marker", async || first.list("KEYS cl:m{*").await.pop()).await;
    first.run("SAVE").await;
    fault(&mut redis.nodes[0]);
    let other_shards = eventually("the outage to be reported", async || {
        for name in &names[1..] {
            client.call(renew_lock(name, "a")).await.renewed();
        }
        assert!(is_ready(&service).await);
        events(&logs, "redis shard is unavailable").pop()
    });
    tokio::join!(
        other_shards,
        client.assert_unavailable(claim(&names[0], "b"), UNAVAILABLE),
        listing.assert_unavailable(&service),
        Scrape::wait_for(&service, &up[0], 0),
    );
    hold(&service, &names[1..]).await;
    assert!(is_ready(&service).await);
    assert_eq!(Scrape::of(&service).await.value(&up[1]), 1.0);

    redis.nodes[0].restart().await;
    Scrape::wait_for(&service, &up[0], 1).await;
    client.retry(claim(&names[0], "a")).await.claimed();
    assert!(!events(&logs, "redis shard is available").is_empty());
}

#[tokio::test]
async fn read_only_cluster_is_unavailable() {
    let redis = Topology::start(Cluster(1), 0).await;
    let service = redis.serve_with(store_timeout(2 * SECOND)).await;
    hold(&service, &["n"]).await;
    let config = "CONFIG SET cluster-allow-reads-when-down yes cluster-require-full-coverage yes";
    redis.nodes[0].run(config).await;
    redis.nodes[0].run("CLUSTER DELSLOTS 0").await;
    let client = service.coordination().await;
    tokio::join!(
        client.assert_unavailable(claim("new", "a"), UNAVAILABLE),
        client.assert_unavailable(acquire("new", "a"), UNAVAILABLE),
        client.assert_unavailable(complete("n", "a", b"done"), UNAVAILABLE),
        client.assert_unavailable(release("n", "a"), UNAVAILABLE),
        wait_until_not_ready(&service),
    );
    redis.nodes[0].run("CLUSTER ADDSLOTS 0").await;
    service.wait_until_ready().await;
    assert_held(&service, &["n"]).await;
}
