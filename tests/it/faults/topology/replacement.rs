//! Nodes that are replaced, and addresses that change or pass to another deployment.

use super::discovery::{assert_never_ready, assert_writes_reach};
use super::*;
use crate::support::certificates::certificates_for;
use crate::support::shell::Shell;
use crate::support::topology::cluster::{id, wait_until_up};
use crate::support::topology::endpoint::Endpoint;

const FAILING: &str = "claimlock_store_discovery_failing";

async fn serve(url: &str) -> Service {
    let service = Service::at(url, store_timeout(4 * SECOND)).await;
    service.wait_until_ready().await;
    service
}

/// A URL with a movable address for each server.
async fn movable(
    redis: &Topology,
    layout: Layout,
    servers: &[RedisServer],
) -> (String, Vec<Endpoint>) {
    let seeds = join_all(servers.iter().map(|s| Endpoint::start(s.port()))).await;
    let hosts = Vec::from_iter(seeds.iter().map(|seed| seed.address.to_string()));
    (redis.url_as(layout, &hosts.join(",")), seeds)
}

async fn assert_doctor(service: &Service, url: &str, text: &str) {
    let command = format!("doctor --store-timeout 5s --redis-url {url}");
    let report = Shell::new(service.grpc).run(&command, &[]).await.stdout;
    let has_text = |line: &str| line.contains("topology") && line.contains(text);
    assert!(report.lines().any(has_text), "no {text:?} in:\n{report}");
}

async fn change_sentinel_acl(redis: &Topology, rule: &str) {
    for sentinel in &redis.sentinels {
        sentinel.run(&format!("ACL SETUSER discovery {rule}")).await;
    }
}

#[tokio::test]
async fn majority_breaks_an_epoch_tie() {
    let redis = Topology::start(Sentinel, 1).await;
    let running = redis.serve().await;
    redis.sentinels[2]
        .run("SENTINEL SET main auth-pass wrong")
        .await;
    redis.nodes[1].run("REPLICAOF NO ONE").await;
    for sentinel in &redis.sentinels[..2] {
        sentinel.run("SENTINEL REMOVE main").await;
        let monitor = format!(
            "SENTINEL MONITOR main 127.0.0.1 {} 2",
            redis.nodes[1].port()
        );
        sentinel.run(&monitor).await;
    }
    assert_writes_reach(&running, &redis.nodes[1]).await;
    hold(&running, &["n"]).await;
    let url = |order: &[usize]| {
        let hosts = Vec::from_iter(order.iter().map(|n| redis.sentinels[*n].host()));
        redis.url_as(Sentinel, &hosts.join(","))
    };
    for order in [[0, 1, 2], [2, 1, 0]] {
        assert_held(&serve(&url(&order)).await, &["n"]).await;
    }
    assert_never_ready(&url(&[1, 2]), "no majority").await;
    assert_doctor(&running, &url(&[1, 2]), "no majority").await;
}

cases! { foreign_sentinel_is_ignored:
    released_acl("on"),
    with_peers("+sentinel|sentinels"),
}

async fn foreign_sentinel_is_ignored(acl: &str) {
    let start = || Topology::start(Sentinel, 1);
    let (mut redis, other) = tokio::join!(start(), start());
    tokio::join!(
        change_sentinel_acl(&redis, acl),
        change_sentinel_acl(&other, acl)
    );
    let (url, seeds) = movable(&redis, Sentinel, &redis.sentinels).await;
    let (running, foreign) = tokio::join!(serve(&url), other.fail_over());
    hold(&running, &["n"]).await;

    seeds[0].point_to(other.sentinels[2].port());
    redis.sentinels[0].kill();
    let services = [running, serve(&url).await];
    for service in &services {
        Scrape::wait_for(service, FAILING, 1).await;
        assert_held(service, &["n"]).await;
    }
    assert_doctor(&services[0], &url, "another deployment").await;
    let primary = redis.fail_over().await;
    join_all(services.iter().map(|s| assert_writes_reach(s, primary))).await;
    assert_eq!(foreign.list("KEYS cl:[^i]*").await, [""; 0]);
}

cases! { replaced_sentinel_is_followed:
    learned_from_its_peer(true),
    recognized_by_its_data(false),
}

async fn replaced_sentinel_is_followed(may_learn: bool) {
    let mut redis = Topology::start(Sentinel, 1).await;
    redis.change_acl("-info").await;
    change_sentinel_acl(
        &redis,
        if may_learn {
            "+sentinel|sentinels"
        } else {
            "on"
        },
    )
    .await;
    let (url, seeds) = movable(&redis, Sentinel, &redis.sentinels[..1]).await;
    let service = serve(&url).await;
    redis.sync().await;
    redis.sentinels[..2].iter_mut().for_each(RedisServer::kill);
    Scrape::wait_for(&service, FAILING, 1).await;
    let primary = redis.fail_over().await;
    if !may_learn {
        seeds[0].point_to(redis.sentinels[2].port());
    }
    assert_writes_reach(&service, primary).await;
}

cases! { only_a_dead_deployment_is_left:
    sentinel(Sentinel),
    cluster(Cluster(1)),
}

async fn only_a_dead_deployment_is_left(layout: Layout) {
    fn seed(redis: &Topology) -> &RedisServer {
        redis.sentinels.first().unwrap_or(&redis.nodes[0])
    }
    let (mut redis, other) = tokio::join!(Topology::start(layout, 0), Topology::start(layout, 0));
    let (url, seeds) = movable(&redis, layout, std::slice::from_ref(seed(&redis))).await;
    let service = serve(&url).await;
    hold(&service, &["n"]).await;
    seeds[0].point_to(seed(&other).port());
    redis.sentinels.clear();
    Scrape::wait_for(&service, FAILING, 1).await;
    assert_held(&service, &["n"]).await;

    drop(redis);
    Scrape::wait_for(&service, "claimlock_store_data_losses_total", 1).await;
    assert_writes_reach(&service, &other.nodes[0]).await;
    Scrape::wait_for(&service, FAILING, 0).await;
}

#[tokio::test]
async fn foreign_seed_during_an_outage() {
    let logs = Logs::capture();
    let start = |shards| Topology::start(Cluster(shards), 0);
    let (redis, other) = tokio::join!(start(2), start(1));
    let (url, seeds) = movable(&redis, Cluster(2), &redis.nodes).await;
    let service = serve(&url).await;
    hold(&service, &["n"]).await;
    seeds[0].point_to(other.nodes[0].port());
    redis.nodes.iter().for_each(RedisServer::stop_process);
    eventually("a warning", async || {
        let mut warnings = events(&logs, "redis discovery failed").into_iter();
        warnings.find(|event| event.to_string().contains("different clusters"))
    })
    .await;
    redis.nodes.iter().for_each(RedisServer::resume_process);
    service
        .coordination()
        .await
        .retry(acquire("n", "b"))
        .await
        .held();
    assert_eq!(other.nodes[0].list("KEYS cl:[^i]*").await, [""; 0]);
}

#[tokio::test]
async fn foreign_node_at_shard_address() {
    let start = |shards| Topology::start(Cluster(shards), 0);
    let (mut redis, other) = tokio::join!(start(2), start(1));
    let (name, url) = (name_on(&redis, Cluster(2), 1).await, redis.plain_url(0));
    let service = serve(&url).await;
    hold(&service, &[&name]).await;
    redis.nodes[1].kill();
    let foreign = &other.nodes[0];
    foreign
        .run(&format!("CONFIG SET port {}", redis.nodes[1].port()))
        .await;
    wait_for_call(foreign, "time").await;
    let client = service.coordination().await;
    client
        .assert_unavailable(acquire(&name, "b"), UNAVAILABLE)
        .await;
    assert_doctor(&service, &url, "another cluster").await;
    assert_eq!(foreign.calls("set").await, 0);
}

#[tokio::test]
async fn dead_shard_is_replaced() {
    // The spare node starts as a shard without slots, with the lowest epoch.
    let mut redis = Topology::start(Cluster(2), 0).await;
    redis.nodes[0].run("CLUSTER DELSLOTSRANGE 0 8191").await;
    let dead = id(&redis.nodes[1]).await;
    for change in ["DEL", "ADD"] {
        redis.nodes[1]
            .run(&format!("CLUSTER {change}SLOTSRANGE 0 8191"))
            .await;
    }
    wait_until_up(&redis.nodes[0]).await;
    let service = serve(&redis.url()).await;
    redis.nodes[1].kill();
    let mut replace = redis::pipe();
    replace.cmd("CLUSTER").arg(("FORGET", dead));
    replace.cmd("CLUSTER").arg(("ADDSLOTSRANGE", 0, 16383));
    replace
        .exec_async(&mut redis.nodes[0].connect().await)
        .await
        .unwrap();
    let client = service.coordination().await;
    client.retry(acquire("n", "a")).await.acquired();

    // The dead node returns and claims its slots.
    redis.nodes[1].restart().await;
    wait_until_up(&redis.nodes[1]).await;
    wait_for_call(&redis.nodes[1], "cluster|slots").await;
    wait_for_call(&redis.nodes[0], "cluster|slots").await;
    assert_eq!(primary_changes(&service).await, 1.0);
}

#[tokio::test]
async fn new_instance_ignores_forgotten_shard() {
    let redis = Topology::start(Cluster(2), 0).await;
    let forget = format!("CLUSTER FORGET {}", id(&redis.nodes[1]).await);
    redis.nodes[0].run(&forget).await;
    redis.nodes[0].run("CLUSTER ADDSLOTSRANGE 8192 16383").await;
    hold(&serve(&redis.plain_url(1)).await, &names(20)).await;
    assert_eq!(redis.nodes[1].list("KEYS cl:[^i]*").await, [""; 0]);
}

#[tokio::test]
async fn node_reports_its_old_ip() {
    let mut redis = Topology::start(Cluster(2), 0).await;
    let (url, node) = (redis.plain_url(0), &mut redis.nodes[0]);
    node.kill();
    let file = node.socket_path().with_file_name("nodes.conf");
    let old = format!("127.0.0.2:{}", node.port());
    let config = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, config.replace(&node.host(), &old)).unwrap();
    node.restart().await;
    wait_until_up(node).await;
    node.list_no_instances().await;
    assert!(node.query::<String>("CLUSTER NODES").await.contains(&old));

    let service = serve(&url).await;
    for names in names(40).chunks(10) {
        wait_for_call(node, "cluster|slots").await;
        hold(&service, names).await;
    }
    assert_eq!(primary_changes(&service).await, 0.0);
    assert_doctor(&service, &url, &node.host()).await;
}

#[tokio::test]
async fn certificate_has_only_the_url_name() {
    let options = TopologyOptions {
        tls: true,
        ..TopologyOptions::default()
    };
    let redis = Topology::with(Cluster(1), options).await;
    let files = certificates_for("localhost");
    let server = files.path().join("server").display().to_string();
    let certificate = format!("tls-cert-file {server}.pem tls-key-file {server}.key");
    let command = format!("CONFIG SET cluster-announce-ip 127.0.0.1 {certificate}");
    redis.nodes[0].run(&command).await;
    let mut settings = store_timeout(2 * SECOND);
    settings.redis_access.ca_file = Some(files.path().join("ca.pem"));
    for url in [redis.url(), redis.plain_url(0)] {
        let service = Service::at(&url.replace("127.0.0.1", "localhost"), settings.clone()).await;
        service
            .coordination()
            .await
            .retry(claim("n", "a"))
            .await
            .claimed();
    }
    let by_ip = Service::at(&redis.url(), settings).await;
    by_ip
        .coordination()
        .await
        .assert_unavailable(claim("n", "a"), UNAVAILABLE)
        .await;
}
