//! Finding the primary despite bad seeds, and explaining a URL that cannot work.

use super::*;
use crate::support::program::Program;
use crate::support::redis::{PASSWORD, RedisOptions, ServerMode};
use crate::support::service::tolerant;
use crate::support::topology::endpoint::Endpoint;
use crate::support::topology::sentinel;

cases! { first_host_down:
    stress_sentinel_killed(Sentinel, |redis| redis.sentinels[0].kill()),
    sentinel_frozen(Sentinel, |redis| redis.sentinels[0].stop_process()),
    stress_cluster_killed(Cluster(2), |redis| redis.nodes[0].kill()),
    cluster_frozen(Cluster(2), |redis| redis.nodes[0].stop_process()),
}

async fn first_host_down(layout: Layout, fault: fn(&mut Topology)) {
    let mut redis = Topology::start(layout, 1).await;
    let name = name_on(&redis, layout, layout.shards() - 1).await;
    fault(&mut redis);
    // By default, claims would wait for the records of data loss, which are on the first shard.
    let settings = tolerant(store_timeout(10 * SECOND));
    let service = redis.serve_with(settings).await;
    hold(&service, &[name]).await;
    let primary = redis.fail_over().await;
    assert_writes_reach(&service, primary).await;
}

pub async fn assert_writes_reach(service: &Service, primary: &RedisServer) {
    let client = service.coordination().await;
    let mut names = names(10_000).into_iter().map(|name| format!("new-{name}"));
    eventually("a lock to reach the new primary", async || {
        let name = names.next()?;
        client.retry(acquire(&name, "a")).await.acquired();
        let exists = format!("EXISTS {}", lock_key(&name));
        (primary.try_query(&exists).await == Ok(true)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn stale_sentinel_is_ignored() {
    let mut redis = Topology::start(Sentinel, 1).await;
    // Isolates the first Sentinel from the data nodes and its peers, so it misses the failover.
    let stale = &redis.sentinels[0];
    let wrong_password = format!("SENTINEL SET {} auth-pass wrong", sentinel::NAME);
    stale.run(&wrong_password).await;
    stale.run("ACL SETUSER admin -publish").await;
    let before = redis.serve().await;
    redis.fail_over().await;
    Scrape::wait_for(&before, PRIMARY_CHANGES, 1).await;
    let after = redis.serve().await;
    hold(&after, &["n"]).await;

    for current in &mut redis.sentinels[1..] {
        current.kill();
    }
    // Five polls in which only the stale Sentinel responds.
    tokio::time::sleep(SECOND).await;
    let address = format!("SENTINEL GET-MASTER-ADDR-BY-NAME {}", sentinel::NAME);
    let (_, port): (String, u16) = redis.sentinels[0].query(&address).await;
    assert_eq!(port, redis.nodes[0].port(), "the Sentinel is not stale");
    for (service, changes) in [(before, 1.0), (after, 0.0)] {
        assert_held(&service, &["n"]).await;
        assert_eq!(primary_changes(&service).await, changes);
    }
}

#[tokio::test]
async fn other_cluster_needs_all_seeds() {
    let logs = Logs::capture();
    let (redis, other) = tokio::join!(
        Topology::start(Cluster(1), 0),
        Topology::start(Cluster(1), 0)
    );
    let port = redis.nodes[0].port();
    let seeds = [Endpoint::start(port).await, Endpoint::start(port).await];
    let hosts = format!("{},{}", seeds[0].address, seeds[1].address);
    let url = redis.url_as(Cluster(1), &hosts);
    let service = Service::at(&url, store_timeout(10 * SECOND)).await;
    hold(&service, &["n"]).await;

    seeds[0].point_to(other.nodes[0].port());
    let event = eventually("a warning", async || {
        assert_eq!(primary_changes(&service).await, 0.0);
        events(&logs, "redis discovery failed").pop()
    });
    assert!(event.await.to_string().contains("different clusters"));
    assert_held(&service, &["n"]).await;
    assert_never_ready(&url, "different clusters").await;

    seeds[1].point_to(other.nodes[0].port());
    assert_writes_reach(&service, &other.nodes[0]).await;
}

#[tokio::test]
async fn sentinel_flags_override_the_url() {
    let redis = Topology::start(Sentinel, 0).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, sentinel::PASSWORD).unwrap();
    let url = redis.url().replace(sentinel::USER, "wrong");
    let url = url.replace(sentinel::PASSWORD, "wrong");
    let user = format!("--redis-sentinel-user={}", sentinel::USER);
    let password = format!("--redis-sentinel-password-file={}", file.path().display());
    let program = Program::serve(&url, &[&user, &password]).await;
    program.wait_until_ready().await;
}

#[tokio::test]
async fn unusable_topology_logs_its_cause() {
    let mut acks = TopologyOptions::default();
    (acks.replicas, acks.replica_acks) = (1, 1);
    let (redis, cluster, no_wait) = tokio::join!(
        Topology::start(Sentinel, 1),
        Topology::start(Cluster(1), 0),
        Topology::with(Replicated, acks),
    );
    no_wait.change_acl("-wait").await;
    let no_slots = RedisServer::with(RedisOptions {
        tcp: true,
        mode: ServerMode::Cluster,
        acl_url: Some(cluster.url()),
        ..RedisOptions::default()
    })
    .await;
    let (primary, monitor, shard) = (&redis.nodes[0], &redis.sentinels[0], &cluster.nodes[0]);
    // Lets either user log in anywhere, so that only the scheme is wrong.
    monitor
        .run(&format!("ACL SETUSER claimlock on >{PASSWORD}"))
        .await;
    for node in [primary, shard] {
        let user = format!("ACL SETUSER {} on >{}", sentinel::USER, sentinel::PASSWORD);
        node.run(&user).await;
    }
    let url = |layout, node: &RedisServer| redis.url_as(layout, &node.host());
    let cases = [
        (url(Cluster(1), primary), "redis://"),
        (url(Sentinel, primary), "redis://"),
        (url(Replicated, monitor), "redis+sentinel://"),
        (url(Cluster(1), monitor), "redis+sentinel://"),
        (url(Sentinel, shard), "redis+cluster://"),
        (redis.url().replace(sentinel::NAME, "misspelt"), "misspelt"),
        (redis.url().replace(sentinel::USER, "nobody"), "password"),
        (redis.plain_url(1), "replica"),
        (url(Cluster(1), &no_slots), "slot"),
        (url(Replicated, &no_slots), "slot"),
        (no_wait.url(), "wait"),
    ];
    join_all(cases.map(async |(url, cause)| assert_never_ready(&url, cause).await)).await;
}

pub async fn assert_never_ready(url: &str, cause: &str) {
    let program = Program::serve(url, &["--store-timeout=2s", "--log-format=json"]).await;
    let call = tokio::spawn(claim("n", "a").send(program.coordination().await));
    let names_cause = |line: &str| {
        let event: Value = serde_json::from_str(line).unwrap_or_default();
        let logged = event["cause"].as_str().unwrap_or_default().to_lowercase();
        line.contains("\"redis is unavailable\"") && logged.contains(cause)
    };
    eventually(&format!("{cause:?} in the log for {url}"), async || {
        let readiness = http_status(program.http, "/readyz").await;
        assert_eq!(readiness, Some(503), "{url}");
        (program.log().lines().any(names_cause) && call.is_finished()).then_some(())
    })
    .await;
    let status = call.await.unwrap().expect_err(url);
    assert_eq!(status.code(), Code::Unavailable, "{url}: {status:?}");
    for secret in [PASSWORD, sentinel::PASSWORD] {
        assert!(!program.log().contains(secret), "{}", program.log());
    }
}
