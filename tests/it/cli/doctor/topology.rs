//! The checks of Sentinel, Cluster and replication.

use super::*;
use crate::support::postgres::Database;
use crate::support::redis::PASSWORD;
use crate::support::topology::{Layout, Topology, TopologyOptions, cluster, sentinel};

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

/// Asserts that the `topology` check fails, and no other.
async fn assert_undiscoverable(sh: &Shell, url: &str, finding: &str, advice: &str) {
    let report = diagnose(sh, url).await;
    report.has("fail topology", finding, advice);
    assert!(report.faults().iter().all(|f| f == "fail topology"));
}

#[tokio::test]
async fn healthy_and_every_primary_is_tested() {
    let (_f, sh) = setup().await;
    let layouts = [Layout::Sentinel, Layout::Cluster(3)];
    for (layout, name) in layouts.into_iter().zip(["Sentinel", "Cluster"]) {
        let topology = start(layout, 1, 1, true).await;
        let (url, ca_file) = (topology.url(), topology.ca_file().unwrap());
        let report = diagnose(&sh, &format!("{url} --redis-ca-file {}", ca_file.display())).await;
        report.assert_faults(&[]);
        report.has("ok topology", name, "");
        report.has("ok replicas", "1", "");
        for primary in &topology.nodes[..layout.shards()] {
            report.has("ok store", &primary.host(), "");
            assert!(primary.calls("evalsha").await >= 10, "{name}");
            assert_eq!(primary.dump().await.len(), 0, "{name}");
        }
        for secret in [PASSWORD, sentinel::PASSWORD] {
            assert!(!report.output.stdout.contains(secret), "{report:?}");
        }
        assert_undiscoverable(&sh, &url, "TLS", "--redis-ca-file").await;
    }
}

#[tokio::test]
async fn wrong_url() {
    let ((_f, sh), topology, cluster) = tokio::join!(
        setup(),
        Topology::start(Layout::Sentinel, 0),
        Topology::start(Layout::Cluster(1), 0),
    );
    let (url, node) = (topology.url(), topology.nodes[0].host());
    let (monitor, shard) = (topology.sentinels[0].host(), cluster.nodes[0].host());
    let login = format!("admin:{PASSWORD}");
    let path = format!("main?sentinel_user=admin&sentinel_password={PASSWORD}");
    #[rustfmt::skip]
    let cases = [
        (format!("redis://{login}@{monitor}"), "redis+sentinel://", "--redis-url"),
        (format!("redis+cluster://{login}@{monitor}"), "redis+sentinel://", "--redis-url"),
        (format!("redis+cluster://{login}@{node}"), "redis://", "--redis-url"),
        (format!("redis+sentinel://{node}/{path}"), "redis://", "--redis-url"),
        (format!("redis+sentinel://{shard}/{path}"), "redis+cluster://", "--redis-url"),
        (format!("redis+sentinel://{monitor}/main"), "NOAUTH", "--redis-sentinel-password-file"),
        (url.replace("/main", "/typo"), "typo", "SENTINEL MASTERS"),
        (url.replace(sentinel::PASSWORD, "wrong"), "WRONGPASS", "ACL SETUSER discovery"),
    ];
    for (url, finding, advice) in cases {
        assert_undiscoverable(&sh, &url, finding, advice).await;
    }
}

#[tokio::test]
async fn sentinel_acl_documented_and_sufficient() {
    let ((_f, sh), topology) = tokio::join!(setup(), start(Layout::Sentinel, 0, 0, false));
    let monitor = &topology.sentinels[0];
    let url = topology.url_as(Layout::Sentinel, &monitor.host());
    let line = format!("doctor --acl --redis-url {url}");
    let json = sh.run(&line, &["-o", "json"]).await.json();
    let acl = json["sentinel_acl"].as_str().unwrap();
    let table = sh.exits(0, &line).await;
    assert_eq!(json["acl"], table.stdout.trim_end());
    assert_contains(&table.stderr, &[acl]);
    let page = include_str!("../../../../docs/operations/high-availability.md");
    assert!(page.contains(&acl.replace(sentinel::USER, "claimlock")));

    monitor.run("ACL SETUSER discovery -@all").await;
    assert_undiscoverable(&sh, &url, "NOPERM", acl).await;
    let acl = acl.replace("PASSWORD", sentinel::PASSWORD);
    monitor.run(&acl).await;
    diagnose(&sh, &url).await.assert_faults(&["warn replicas"]);
}

#[tokio::test]
async fn faulty_sentinels() {
    let ((_f, sh), mut topology) = tokio::join!(setup(), start(Layout::Sentinel, 1, 0, false));
    let (url, primary) = (topology.url(), topology.nodes[0].host());
    let (sentinels, replica) = (&mut topology.sentinels, &topology.nodes[1]);
    let monitor = format!("SENTINEL MONITOR main 127.0.0.1 {} 3", replica.port());
    sentinels[0].run("SENTINEL REMOVE main").await;
    sentinels[0].run(&monitor).await;
    sentinels[1].stop_process();
    let report = diagnose(&sh, &format!("{url} --store-timeout 2s")).await;
    report.has("warn topology", &replica.host(), "CKQUORUM");
    report.has("warn topology", &sentinels[1].host(), "");
    assert_eq!((report.faults().len(), report.output.code), (2, 0));

    sentinels[1].kill();
    topology.nodes[0].kill();
    let report = diagnose(&sh, &url).await;
    report.has("fail store", &primary, "replica-announce-ip");

    sentinels[0].kill();
    sentinels[2].kill();
    assert_undiscoverable(&sh, &url, "Sentinel", "--redis-url").await;
}

#[tokio::test]
async fn shard_fault_names_its_primary() {
    let ((_f, sh), mut topology) = tokio::join!(setup(), start(Layout::Cluster(2), 0, 0, false));
    let (url, host) = (topology.plain_url(0), topology.nodes[1].host());
    diagnose(&sh, &url).await.assert_faults(&["warn replicas"]);
    // The faults accumulate.
    #[rustfmt::skip]
    let cases = [
        ("CONFIG SET cluster-require-full-coverage yes", "warn", "coverage", "coverage no"),
        ("CONFIG SET min-replicas-to-write 1", "fail", "writes", "min-replicas-to-write"),
        ("ACL SETUSER claimlock -cluster|nodes", "fail", "rights", "+cluster|nodes"),
    ];
    for (command, level, check, advice) in cases {
        topology.nodes[1].run(command).await;
        let report = diagnose(&sh, &url).await;
        report.has(&format!("{level} {check}"), &host, advice);
        report.has(&format!("ok {check}"), &topology.nodes[0].host(), "");
    }
    topology.nodes[1].kill();
    let report = diagnose(&sh, &url).await;
    report.has("fail store", &host, "cluster-announce-ip");
    report.assert_faults(&["fail store", "warn replicas"]);
}

#[tokio::test]
async fn primary_contradicts_the_seed() {
    let ((_f, sh), topology) = tokio::join!(setup(), start(Layout::Cluster(2), 0, 0, false));
    let migrate = format!(
        "CLUSTER SETSLOT 9000 MIGRATING {}",
        cluster::id(&topology.nodes[0]).await
    );
    #[rustfmt::skip]
    let cases = [
        (&*migrate, "[9000]", "--cluster fix"),
        ("CLUSTER DELSLOTS 9001", "8192-16383", "--cluster fix"),
        ("CONFIG SET cluster-require-full-coverage yes", "cluster_state:fail", "CLUSTER NODES"),
    ];
    for (command, finding, advice) in cases {
        topology.nodes[1].run(command).await;
        // Makes the node evaluate the cluster state.
        topology.nodes[1].run(&migrate).await;
        let report = diagnose(&sh, &topology.plain_url(0)).await;
        report.has("fail topology", finding, advice);
    }
}

#[tokio::test]
async fn unusable_cluster() {
    let cluster = || start(Layout::Cluster(1), 0, 0, false);
    let ((_f, sh), topology, other) = tokio::join!(setup(), cluster(), cluster());
    let hosts = [&topology, &other].map(|t| t.nodes[0].host()).join(",");
    let url = topology.url_as(Layout::Cluster(1), &hosts);
    assert_undiscoverable(&sh, &url, "different clusters", "--redis-url").await;
    #[rustfmt::skip]
    let cases = [
        ("CLUSTER DELSLOTSRANGE 100 222", "123", "--cluster fix"),
        ("CLUSTER DELSLOTSRANGE 0 99 223 16383", "16384 of", "--cluster create"),
        ("ACL SETUSER claimlock -cluster", "NOPERM", "+cluster|slots"),
    ];
    for (command, finding, advice) in cases {
        topology.nodes[0].run(command).await;
        let report = diagnose(&sh, &topology.plain_url(0)).await;
        report.has("fail topology", finding, advice);
    }
}

#[tokio::test]
async fn unsatisfiable_replica_acks() {
    let ((_f, sh), topology) = tokio::join!(setup(), start(Layout::Replicated, 1, 2, false));
    let no_wait = RedisServer::with(options(&["--rename-command", "WAIT", ""])).await;
    #[rustfmt::skip]
    let cases = [
        (no_wait.admin_url(), "on", "fail replicas", "WAIT", "--redis-replica-acks 0"),
        (topology.url(), "on", "fail replicas", "1 online", "--redis-replica-acks"),
        (topology.url(), "-info", "fail replicas", "redis-replica-acks", "INFO replication"),
        (topology.url(), "-wait", "fail rights", "+wait", "ACL SETUSER"),
    ];
    for (url, acl, check, finding, advice) in cases {
        topology.change_acl(acl).await;
        let flags = format!("{url} --redis-replica-acks 2 --store-timeout 3s");
        let report = diagnose(&sh, &flags).await;
        report.has(check, finding, advice);
        report.assert_faults(&[check, "warn scripts"]);
    }
}

#[tokio::test]
async fn default_acknowledgements() {
    let ((_f, sh), topology) = tokio::join!(setup(), start(Layout::Replicated, 1, 0, false));
    let flags = format!("--strict --redis-url {}", topology.url());
    let report = doctor(&sh, &flags).await;
    report.has("ok failover", "survive", "");
    assert_eq!(report.output.code, 0, "{report:#?}");
    for command in ["wait", "info"] {
        topology.change_acl(&format!("-{command}")).await;
        let report = doctor(&sh, &flags).await;
        report.has("warn replicas", "wait for none", &format!("+{command}"));
    }
}

#[tokio::test]
async fn ledger_protects_claims_in_a_failover() {
    let ((_f, sh), topology) = tokio::join!(setup(), start(Layout::Sentinel, 1, 0, false));
    let db = Database::create().await;
    let flags = format!("--redis-url {} --ledger-url {}", topology.url(), db.url());
    doctor(&sh, &flags).await.has("ok failover", "ledger", "");
}
