//! A change of primary, with the old one killed, frozen, demoted or still accepting writes.

use super::*;
use crate::support::topology::endpoint::Endpoint;
use crate::support::topology::{cluster, replicate};
use OldPrimary::{Frozen, Killed, Running};

enum OldPrimary {
    Killed,
    Frozen,
    Running,
}

cases! { keeps_waiters_and_leases:
    managed_frozen(Managed, Frozen),
    sentinel_killed(Sentinel, Killed),
    sentinel_running(Sentinel, Running),
    cluster_killed(Cluster(2), Killed),
    stress_managed_killed(Managed, Killed),
    stress_sentinel_frozen(Sentinel, Frozen),
    stress_cluster_frozen(Cluster(2), Frozen),
    stress_cluster_running(Cluster(2), Running),
}

async fn keeps_waiters_and_leases(layout: Layout, old: OldPrimary) {
    let logs = Logs::capture();
    let mut redis = Topology::start(layout, 1).await;
    let services = [redis.serve().await, redis.serve().await];
    let name = name_on(&redis, layout, 0).await;
    hold(&services[0], &[&name]).await;
    let mut stream = Stream::open(&services[0].coordination().await).await;
    let leases = [lock_ref(&name, "a"), claim_ref(&name, "a")];
    let mut renew = async || {
        let lock = stream.call(keep(&leases[0])).await.renewed();
        let claim = stream.call(keep(&leases[1])).await.renewed();
        (lock.fencing_token, claim.fencing_token)
    };
    let fences = renew().await;
    let waiters = enqueue(&services, &name).await;

    redis.sync().await;
    match old {
        Killed => redis.nodes[0].kill(),
        Frozen => redis.nodes[0].stop_process(),
        Running => {}
    }
    redis.fail_over().await;
    for service in &services {
        Scrape::wait_for(service, PRIMARY_CHANGES, 1).await;
    }

    assert_eq!(renew().await, fences);
    assert_eq!(force(&services[1], &name).await.unwrap(), 1);
    // The notification shows that the subscription has moved too.
    let lost = stream.next_lost().await;
    assert_eq!(lost, (leases[0].clone(), LossReason::Forced));
    assert_fifo(waiters).await;
    assert_changes_reported(&services, &logs, 1).await;
}

async fn assert_changes_reported(services: &[Service], logs: &Logs, changes: usize) {
    // Gives two more health checks the chance to report a change again.
    tokio::time::sleep(SECOND).await;
    for service in services {
        assert_eq!(primary_changes(service).await, changes as f64);
    }
    let events = events(logs, "redis primary changed");
    assert_eq!(events.len(), changes * services.len(), "{events:?}");
    assert!(events.iter().all(|event| event["level"] == "WARN"));
}

cases! { follows_a_moved_address:
    with_info("+info"),
    without_info("-info"),
}

async fn follows_a_moved_address(acl: &str) {
    let logs = Logs::capture();
    let redis = Topology::start(Managed, 1).await;
    redis.change_acl(acl).await;
    let old = redis.serve().await;
    redis.fail_over().await;
    assert_address_is_followed(&old, 1).await;
    let new = redis.serve().await;
    hold(&new, &names(20)).await;
    new.stop().await.unwrap();
    assert_held(&old, &names(20)).await;

    // A stale DNS record leads back to the old primary.
    let deposed = &redis.nodes[0];
    deposed.run("ACL LOG RESET").await;
    let endpoint = redis.endpoint.as_ref().unwrap();
    endpoint.point_to(deposed.port());
    wait_for_call(deposed, "time").await;
    assert_changes_reported(std::slice::from_ref(&old), &logs, 1).await;
    assert_held(&old, &names(20)).await;
    let denials: Vec<redis::Value> = deposed.query("ACL LOG").await;
    assert_eq!(denials, [], "a denied INFO is not sent again");
}

#[tokio::test]
async fn new_instance_ignores_stale_address() {
    let logs = Logs::capture();
    let redis = Topology::start(Managed, 1).await;
    let (deposed, primary) = (&redis.nodes[0], redis.fail_over().await);
    let services = [redis.serve_with(store_timeout(2 * SECOND)).await];
    wait_for_subscriber(primary).await;
    hold(&services[0], &["n"]).await;

    let endpoint = redis.endpoint.as_ref().unwrap();
    endpoint.point_to(deposed.port());
    wait_for_call(deposed, "time").await;
    assert_changes_reported(&services, &logs, 0).await;
    assert_held(&services[0], &["n"]).await;

    primary.run("CLIENT KILL TYPE pubsub").await;
    wait_for_subscriber(deposed).await;
    endpoint.point_to(primary.port());
    wait_for_subscriber(primary).await;
}

async fn wait_for_subscriber(node: &RedisServer) {
    eventually("a subscription", async || {
        node.list("PUBSUB CHANNELS").await.pop()
    })
    .await;
}

#[tokio::test]
async fn follows_a_failback() {
    let redis = Topology::start(Managed, 1).await;
    let service = redis.serve().await;
    let (original, interim) = (&redis.nodes[0], redis.fail_over().await);
    assert_address_is_followed(&service, 1).await;
    hold(&service, &["n"]).await;
    replicate(original, interim).await;
    eventually("the lock to be replicated", async || {
        original.list("KEYS cl:l:*").await.pop()
    })
    .await;
    original.run("REPLICAOF NO ONE").await;
    let endpoint = redis.endpoint.as_ref().unwrap();
    endpoint.point_to(original.port());
    assert_address_is_followed(&service, 2).await;
}

async fn assert_address_is_followed(service: &Service, changes: u32) {
    let changed = Scrape::wait_for(service, PRIMARY_CHANGES, changes);
    let followed = tokio::time::timeout(10 * SECOND, changed);
    followed.await.unwrap();
}

#[tokio::test]
async fn follows_a_moved_cluster_seed() {
    let logs = Logs::capture();
    let redis = Topology::start(Cluster(1), 1).await;
    let stale = &redis.nodes[0];
    let seed = Endpoint::start(stale.port()).await;
    let url = redis.url_as(Managed, &seed.address.to_string());
    let services = [Service::at(&url, patient()).await];
    services[0].wait_until_ready().await;
    // The primary ignores a forgotten node for a minute, so it misses the takeover.
    let forget = format!("CLUSTER FORGET {}", cluster::id(&redis.nodes[1]).await);
    stale.run(&forget).await;
    seed.point_to(redis.fail_over().await.port());
    assert_address_is_followed(&services[0], 1).await;
    hold(&services[0], &names(20)).await;

    seed.point_to(stale.port());
    wait_for_call(stale, "cluster|slots").await;
    assert_changes_reported(&services, &logs, 1).await;
    assert_held(&services[0], &names(20)).await;
    assert!(stale.query::<String>("INFO").await.contains("role:master"));
}

#[tokio::test]
async fn demoted_primary_never_returns_lost() {
    let redis = Topology::start(Replicated, 1).await;
    let stale = redis.serve_with(store_timeout(SECOND)).await;
    let primary = redis.fail_over().await;
    let current = Service::at(&redis.plain_url(1), store_timeout(MINUTE)).await;
    hold(&current, &["n"]).await;
    let client = stale.coordination().await;
    let mut stream = Stream::open(&client).await;

    // Frozen, so that the demoted node cannot replicate the leases.
    primary.stop_process();
    replicate(&redis.nodes[0], primary).await;
    let (kept, ..) = tokio::join!(
        stream.call(keep(&lock_ref("n", "a"))),
        client.assert_unavailable(renew_lock("n", "a"), UNAVAILABLE),
        client.assert_unavailable(renew_claim("n", "a"), UNAVAILABLE),
        client.assert_unavailable(release("n", "a"), UNAVAILABLE),
        client.assert_unavailable(complete("n", "a", b"done"), UNAVAILABLE),
    );
    let is_unavailable = matches!(kept, keep_alive_response::Outcome::Unavailable(_));
    assert!(is_unavailable, "{kept:?}");
    wait_until_not_ready(&stale).await;
}

cases! { restart_counts_but_reconnect_does_not:
    standalone(Replicated),
    cluster(Cluster(1)),
}

async fn restart_counts_but_reconnect_does_not(layout: Layout) {
    let logs = Logs::capture();
    let mut redis = Topology::start(layout, 0).await;
    let services = [redis.serve().await];
    redis.nodes[0].run("CLIENT KILL TYPE normal").await;
    hold(&services[0], &["before"]).await;
    assert_changes_reported(&services, &logs, 0).await;
    redis.nodes[0].run("SAVE").await;
    redis.nodes[0].restart().await;
    Scrape::wait_for(&services[0], PRIMARY_CHANGES, 1).await;
    hold(&services[0], &["after"]).await;
    assert_changes_reported(&services, &logs, 1).await;
}
