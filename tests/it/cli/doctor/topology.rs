//! Diagnoses of Sentinel, Cluster and replication.

use super::{Diagnosis, Healthy, diagnose, diagnose_with, redis_with};
use crate::support::postgres::Database;
use crate::support::redis::PASSWORD;
use crate::support::topology::{Layout, Topology, TopologyOptions, sentinel};

const SKIPPED: (&str, &str) = ("scripts", "warn");
const NO_REPLICA: (&str, &str) = ("replicas", "warn");

/// Starts a topology whose nodes pass the configuration checks.
async fn start(layout: Layout, replicas: usize, replica_acks: usize, tls: bool) -> Topology {
    let options = TopologyOptions {
        replicas,
        replica_acks,
        tls,
        ..TopologyOptions::default()
    };
    let topology = Topology::with(layout, options).await;
    topology.change_acl("+config|get").await;
    for node in &topology.nodes {
        node.run("CONFIG SET appendonly yes").await;
    }
    topology
}

impl Diagnosis {
    /// Asserts that all faults are failures of the `topology` check.
    #[track_caller]
    fn cannot_discover(&self, finding: &str, advice: &str) {
        self.says("topology", "fail", finding, advice);
        let mut faults = self.faults();
        faults.dedup();
        assert_eq!(faults, [("topology", "fail")]);
    }
}

#[tokio::test]
async fn healthy_topologies_pass_and_every_primary_is_tested() {
    let pair = Healthy::start().await;
    for (layout, name) in [
        (Layout::Sentinel, "Sentinel"),
        (Layout::Cluster(3), "Cluster"),
    ] {
        let topology = start(layout, 1, 1, true).await;
        let ca_file = topology.ca_file().expect("TLS").display().to_string();
        let flags = ["--redis-url", &topology.url(), "--redis-ca-file", &ca_file];
        let found = diagnose_with(&pair.shell, &flags).await;
        assert_eq!(found.faults(), [], "{found:#?}");
        found.says("topology", "ok", name, "");
        found.says("replicas", "ok", "1", "");
        for primary in &topology.nodes[..layout.shards()] {
            found.says("store", "ok", &primary.host(), "");
            assert!(primary.calls("evalsha").await >= 10, "{name}");
            assert_eq!(primary.dump().await.len(), 0, "{name}");
        }
        for secret in [PASSWORD, sentinel::PASSWORD] {
            assert!(!found.ran.stdout.contains(secret), "{found:?}");
        }
        let untrusted = diagnose(&pair.shell, &topology.url()).await;
        untrusted.cannot_discover("TLS", "--redis-ca-file");
    }
}

#[tokio::test]
async fn a_wrong_url_is_diagnosed_with_its_fix() {
    let (pair, topology, cluster) = tokio::join!(
        Healthy::start(),
        Topology::start(Layout::Sentinel, 0),
        Topology::start(Layout::Cluster(1), 0),
    );
    let (url, node) = (topology.url(), topology.nodes[0].host());
    let (monitor, shard) = (topology.sentinels[0].host(), cluster.nodes[0].host());
    let login = format!("admin:{PASSWORD}");
    let path = format!("main?sentinel_user=admin&sentinel_password={PASSWORD}");
    for (url, finding, advice) in [
        (
            format!("redis://{login}@{monitor}"),
            "redis+sentinel://",
            "--redis-url",
        ),
        (
            format!("redis+cluster://{login}@{monitor}"),
            "redis+sentinel://",
            "--redis-url",
        ),
        (
            format!("redis+cluster://{login}@{node}"),
            "redis://",
            "--redis-url",
        ),
        (
            format!("redis+sentinel://{node}/{path}"),
            "redis://",
            "--redis-url",
        ),
        (
            format!("redis+sentinel://{shard}/{path}"),
            "redis+cluster://",
            "--redis-url",
        ),
        (url.replace("/main", "/typo"), "typo", "SENTINEL MASTERS"),
        (
            format!("redis+sentinel://{monitor}/main"),
            "NOAUTH",
            "--redis-sentinel-password-file",
        ),
        (
            url.replace(sentinel::PASSWORD, "wrong"),
            "WRONGPASS",
            "ACL SETUSER discovery",
        ),
    ] {
        diagnose(&pair.shell, &url)
            .await
            .cannot_discover(finding, advice);
    }
}

#[tokio::test]
async fn the_printed_sentinel_acl_is_sufficient_and_documented() {
    let (pair, topology) = tokio::join!(Healthy::start(), start(Layout::Sentinel, 0, 0, false));
    let monitor = &topology.sentinels[0];
    let url = topology.url_as(Layout::Sentinel, &monitor.host());
    let json = pair
        .shell
        .run("doctor --acl -o json --redis-url", &[&url])
        .await
        .json();
    let acl = json["sentinel_acl"].as_str().expect("a command");
    let table = pair.shell.run("doctor --acl --redis-url", &[&url]).await;
    assert_eq!(json["acl"], table.stdout.trim_end());
    assert!(table.stderr.contains(acl), "{table:?}");
    let page = include_str!("../../../../docs/high-availability.md");
    assert!(page.contains(&acl.replace(sentinel::USER, "claimlock")));

    monitor.run("ACL SETUSER discovery -@all").await;
    diagnose(&pair.shell, &url)
        .await
        .cannot_discover("NOPERM", acl);
    monitor
        .run(&acl.replace("PASSWORD", sentinel::PASSWORD))
        .await;
    assert_eq!(diagnose(&pair.shell, &url).await.faults(), [NO_REPLICA]);
}

#[tokio::test]
async fn faulty_sentinels_are_warnings_until_none_is_left() {
    let (pair, mut topology) = tokio::join!(Healthy::start(), start(Layout::Sentinel, 1, 0, false));
    let url = topology.url();
    let monitor = format!(
        "SENTINEL MONITOR main 127.0.0.1 {} 3",
        topology.nodes[1].port()
    );
    topology.sentinels[0].run("SENTINEL REMOVE main").await;
    topology.sentinels[0].run(&monitor).await;
    topology.sentinels[1].stop_process();
    let found = diagnose_with(&pair.shell, &["--redis-url", &url, "--store-timeout", "2s"]).await;
    found.says("topology", "warn", &topology.nodes[1].host(), "CKQUORUM");
    found.says("topology", "warn", &topology.sentinels[1].host(), "");
    found.says("failover", "warn", "", "--ledger-url");
    assert_eq!((found.faults().len(), found.ran.code), (3, 0), "{found:#?}");

    topology.sentinels[1].kill();
    topology.nodes[0].kill();
    let found = diagnose(&pair.shell, &url).await;
    found.says(
        "store",
        "fail",
        &topology.nodes[0].host(),
        "replica-announce-ip",
    );

    topology.sentinels[0].kill();
    topology.sentinels[2].kill();
    diagnose(&pair.shell, &url)
        .await
        .cannot_discover("Sentinel", "--redis-url");
}

#[tokio::test]
async fn a_fault_on_one_shard_names_its_primary() {
    let (pair, mut topology) =
        tokio::join!(Healthy::start(), start(Layout::Cluster(2), 0, 0, false));
    let (url, host) = (topology.plain_url(0), topology.nodes[1].host());
    assert_eq!(diagnose(&pair.shell, &url).await.faults(), [NO_REPLICA]);
    // The faults accumulate.
    for (command, check, level, advice) in [
        (
            "CONFIG SET cluster-require-full-coverage yes",
            "coverage",
            "warn",
            "coverage no",
        ),
        (
            "CONFIG SET min-replicas-to-write 1",
            "writes",
            "fail",
            "min-replicas-to-write",
        ),
        (
            "ACL SETUSER claimlock -cluster|nodes",
            "rights",
            "fail",
            "+cluster|nodes",
        ),
    ] {
        topology.nodes[1].run(command).await;
        let found = diagnose(&pair.shell, &url).await;
        found.says(check, level, &host, advice);
        found.says(check, "ok", &topology.nodes[0].host(), "");
    }
    topology.nodes[1].kill();
    let found = diagnose(&pair.shell, &url).await;
    found.says("store", "fail", &host, "cluster-announce-ip");
    assert_eq!(found.faults(), [("store", "fail"), NO_REPLICA]);
}

#[tokio::test]
async fn an_unusable_cluster_fails() {
    let cluster = || start(Layout::Cluster(1), 0, 0, false);
    let (pair, topology, other) = tokio::join!(Healthy::start(), cluster(), cluster());
    let hosts = [&topology, &other].map(|t| t.nodes[0].host()).join(",");
    diagnose(&pair.shell, &topology.url_as(Layout::Cluster(1), &hosts))
        .await
        .cannot_discover("different clusters", "--redis-url");
    for (command, finding, advice) in [
        ("CLUSTER DELSLOTSRANGE 100 222", "123", "--cluster fix"),
        (
            "CLUSTER DELSLOTSRANGE 0 99 223 16383",
            "16384 of",
            "--cluster create",
        ),
        ("ACL SETUSER claimlock -cluster", "NOPERM", "+cluster|slots"),
    ] {
        topology.nodes[0].run(command).await;
        let found = diagnose(&pair.shell, &topology.plain_url(0)).await;
        found.says("topology", "fail", finding, advice);
    }
}

#[tokio::test]
async fn acknowledgements_that_cannot_be_met_fail() {
    let (pair, topology) = tokio::join!(Healthy::start(), start(Layout::Replicated, 1, 2, false));
    let no_wait = redis_with(&["--rename-command", "WAIT", ""]).await;
    for (url, acl, check, finding, advice) in [
        (
            no_wait.admin_url(),
            "on",
            "replicas",
            "WAIT",
            "--redis-replica-acks 0",
        ),
        (
            topology.url(),
            "on",
            "replicas",
            "1 online",
            "--redis-replica-acks",
        ),
        (
            topology.url(),
            "-info",
            "replicas",
            "redis-replica-acks",
            "INFO replication",
        ),
        (topology.url(), "-wait", "rights", "+wait", "ACL SETUSER"),
    ] {
        topology.change_acl(acl).await;
        let flags = [
            "--redis-url",
            &url,
            "--redis-replica-acks=2",
            "--store-timeout",
            "3s",
        ];
        let found = diagnose_with(&pair.shell, &flags).await;
        found.says(check, "fail", finding, advice);
        assert_eq!(found.faults(), [(check, "fail"), SKIPPED]);
    }
}

#[tokio::test]
async fn a_plain_url_passes_strict_checks_with_a_replica_and_without_info() {
    let (pair, topology) = tokio::join!(Healthy::start(), start(Layout::Replicated, 1, 0, false));
    let flags = ["--strict", "--redis-url", &topology.url()];
    let found = diagnose_with(&pair.shell, &flags).await;
    found.says("failover", "ok", "--ledger-url", "");
    assert_eq!(found.ran.code, 0, "{found:#?}");
    topology.change_acl("-info").await;
    let found = diagnose_with(&pair.shell, &flags).await;
    assert_eq!(found.ran.code, 0, "{found:#?}");
}

#[tokio::test]
async fn a_ledger_clears_the_failover_warning() {
    let (pair, topology) = tokio::join!(Healthy::start(), start(Layout::Sentinel, 1, 0, false));
    let database = Database::create().await;
    let flags = [
        "--redis-url",
        &topology.url(),
        "--ledger-url",
        &database.url(),
    ];
    diagnose_with(&pair.shell, &flags)
        .await
        .says("failover", "ok", "ledger", "");
}
