//! Quarantine, unsuitable members, health and `doctor`.

use super::{MAX_LEASE, kill, settings, start, start_impatient};
use crate::support::builders::*;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::redis::{PASSWORD, RedisOptions, RedisServer, ServerMode};
use crate::support::requests::{acquire, claim, release, renew_lock};
use crate::support::service::{Service, health, http_get};
use crate::support::shell::{ClosedPort, Shell};
use crate::support::stores::{member_series, skip_quarantine, wait_for_vote};
use crate::support::topology::{Layout, Topology, replicate};
use crate::support::{Backend, Fixture, Stores, eventually};
use claimlock::testing::RedisUrl;
use std::time::Instant;
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;

async fn wait_for_readiness(service: &Service, text: &str) {
    eventually(text, async || {
        let response = http_get(service.http, "/readyz").await?;
        (response.starts_with("HTTP/1.1 200") && response.ends_with(text)).then_some(())
    })
    .await;
}

async fn wait_for_long_quarantine(service: &Service, member: &RedisServer) {
    wait_for_vote(service, member, false).await;
    let series = member_series("quarantine_seconds", member);
    eventually("a quarantine of the maximum lease", async || {
        let left = Scrape::of(service).await.value(&series);
        (500.0..=606.0).contains(&left).then_some(())
    })
    .await;
}

fn urls(members: &[RedisServer]) -> Vec<String> {
    members.iter().map(RedisServer::url).collect()
}

async fn assert_doctor(stores: &Stores, urls: &[String], max_lease: &str, expected: &[&str]) {
    let flags = format!(
        "doctor --store-timeout 5s --redis-url {} --lock-quorum-url {} --lock-quorum-max-lease {max_lease}",
        stores.redis.url(),
        urls.join(" --lock-quorum-url ")
    );
    // `doctor` does not call a server instance.
    let port = ClosedPort::reserve();
    let report = Shell::new(port.address).run(&flags, &[]).await.stdout;
    assert!(!report.contains(PASSWORD), "{report}");
    for text in expected {
        let has_text = |line: &str| line.contains("quorum") && line.contains(text);
        assert!(report.lines().any(has_text), "no {text:?} in:\n{report}");
    }
}

#[tokio::test]
async fn first_quarantine_lasts_max_lease() {
    let stores = Stores::start(Backend::Quorum).await;
    let (started, max_lease) = (Instant::now(), secs(2));
    let service = Service::with(&stores.redis, settings(&stores, max_lease)).await;
    wait_for_readiness(&service, "ready\n").await;
    assert!(started.elapsed() > max_lease);
}

#[tokio::test]
async fn no_majority_serves_only_claims() {
    let stores = Stores::start(Backend::Quorum).await;
    let service = Service::with(&stores.redis, settings(&stores, MAX_LEASE)).await;
    skip_quarantine(&stores.members[0]).await;
    wait_for_long_quarantine(&service, &stores.members[1]).await;
    let text = "ready for claims, not for locks: the lock quorum has no majority\n";
    wait_for_readiness(&service, text).await;
    let status = health(&service.channel().await, "lock-quorum").await;
    assert_eq!(status, ServingStatus::NotServing);

    let client = service.coordination().await;
    let acquired = acquire("r", "a").send(client.clone()).await;
    let renewed = renew_lock("r", "a").send(client.clone()).await;
    for result in [acquired, renewed] {
        assert_eq!(result.unwrap_err().code(), Code::Unavailable);
    }
    claim("k", "a").send(client).await.unwrap().claimed();

    let expected = [
        "is waiting for the high-water mark",
        "is in quarantine for another",
        "FAIL  lock quorum: 0 of 3 members are voting",
    ];
    assert_doctor(&stores, &urls(&stores.members), "10m", &expected).await;
}

#[tokio::test]
async fn no_main_redis_serves_only_locks() {
    let mut f = start_impatient().await;
    f.redis.kill();
    // If a request finds the dead connection first, the health check waits a store timeout for a new one.
    let refused = f.error(claim("k", "a")).await;
    assert_eq!(refused.reason, "STORE_UNAVAILABLE");
    let text = "ready for locks, not for claims: redis is unavailable\n";
    wait_for_readiness(&f.service, text).await;
    f.call(acquire("r", "a")).await.acquired();
}

#[tokio::test]
async fn rolling_restart_keeps_lock_and_mark() {
    let mut f = start().await;
    // A fencing token from a clock that was far ahead.
    let ahead = 1_i64 << 52;
    for member in &f.members[..2] {
        member.run(&format!("HSET cl:q mark {ahead}")).await;
    }
    let grant = f.call(acquire("r", "a").lease(secs(300))).await.acquired();
    let fence = grant.fencing_token;
    assert!(fence > ahead);
    for index in 0..3 {
        kill(&mut f, index).await;
        f.members[index].restart().await;
        let member = &f.members[index];
        eventually("a renewal to copy the lock", async || {
            f.call(acquire("r", "b")).await.held();
            let renewed = f.call(renew_lock("r", "a")).await.renewed();
            assert_eq!(renewed.fencing_token, fence);
            member.list("KEYS cl:l:*:g").await.pop()
        })
        .await;
        member.run("HSET cl:q mark 0").await;
        skip_quarantine(member).await;
        wait_for_vote(&f.service, member, true).await;
        assert_eq!(member.query::<i64>("HGET cl:q mark").await, fence);
    }
    f.call(release("r", "a")).await.released();
}

#[tokio::test]
async fn possible_data_loss_quarantines() {
    let f = start().await;
    let member = &f.members[0];
    for command in [
        "FLUSHALL",
        "HSET cl:q run_id of-a-snapshot",
        "CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru",
    ] {
        wait_for_vote(&f.service, member, true).await;
        member.run(command).await;
        wait_for_vote(&f.service, member, false).await;
        skip_quarantine(member).await;
    }
    let expected = [
        "cannot vote: maxmemory-policy is allkeys-lru",
        "ok    lock quorum: 2 of 3 members are voting",
    ];
    assert_doctor(&f, &urls(&f.members), "10m", &expected).await;
}

#[tokio::test]
async fn resynchronized_member_is_quarantined() {
    let (mut stores, mut pair) = tokio::join!(
        Stores::start(Backend::Quorum),
        Topology::start(Layout::Replicated, 1)
    );
    stores.members[0] = pair.nodes.remove(0);
    let settings = settings(&stores, MAX_LEASE);
    let f = Fixture::on(stores, settings).await;
    let (member, replica) = (&f.members[0], &pair.nodes[0]);
    eventually("the marker to be replicated", async || {
        replica
            .try_query::<Option<u8>>("HGET cl:q voting")
            .await
            .ok()
            .filter(|voting| *voting == Some(1))
    })
    .await;
    replica.run("REPLICAOF NO ONE").await;
    f.call(acquire("r", "a").lease(secs(300))).await.acquired();
    f.sync_members().await;
    f.members[1].run("DEL cl:l:{default/r}:g").await;

    replicate(member, replica).await;
    eventually("the member to lose the lock", async || {
        let exists = member.try_query("EXISTS cl:l:{default/r}:g").await;
        (exists == Ok(false)).then_some(())
    })
    .await;
    member.run("REPLICAOF NO ONE").await;
    f.call(acquire("r", "b")).await.held();
    wait_for_long_quarantine(&f.service, member).await;
    skip_quarantine(member).await;
    wait_for_vote(&f.service, member, true).await;
}

#[tokio::test]
async fn databases_exclude_each_other() {
    let Fixture {
        mut stores,
        mut service,
        ..
    } = start().await;
    for database in [1, 2, 0] {
        let mut settings = settings(&stores, MAX_LEASE);
        let url = |member: &RedisServer| format!("{}&db={database}", member.admin_url());
        let urls = Vec::from_iter(stores.members.iter().map(url));
        let members = urls.iter().map(|url| RedisUrl::parse(url).unwrap());
        settings.lock_quorum.as_mut().unwrap().members = members.collect();
        let next = Service::with(&stores.redis, settings).await;
        assert_doctor(&stores, &urls, "10m", &["in use with other settings"]).await;
        let client = next.coordination().await;
        let refused = acquire("r", "a").send(client.clone()).await;
        assert_eq!(refused.unwrap_err().code(), Code::Unavailable);

        std::mem::replace(&mut service, next).stop().await.unwrap();
        stores.advance(secs(5));
        for member in &stores.members {
            wait_for_long_quarantine(&service, member).await;
        }
        stores.advance(secs(606));
        wait_for_readiness(&service, "ready\n").await;
        acquire("r", "a").send(client).await.unwrap().acquired();
    }
}

#[tokio::test]
async fn new_settings_wait_for_old_instances() {
    let f = start().await;
    assert_doctor(&f, &urls(&f.members), "1s", &["in use with other settings"]).await;
    let new = Service::with(&f.redis, settings(&f, secs(1))).await;
    wait_for_vote(&new, &f.members[0], false).await;
    f.call(acquire("r", "a")).await.acquired();
    let mut stores = f.stores;
    f.service.stop().await.unwrap();
    stores.advance(secs(5));
    wait_for_long_quarantine(&new, &stores.members[0]).await;
}

#[tokio::test]
async fn doctor_names_unsuitable_members() {
    let stores = Stores::start(Backend::Quorum).await;
    let unused = urls(&stores.members);
    assert_doctor(&stores, &unused, "10m", &["all 3 members are ready"]).await;
    assert_eq!(stores.members[0].list("KEYS cl:q").await, [""; 0]);

    let start = |mode| {
        RedisServer::with(RedisOptions {
            tcp: true,
            mode,
            ..RedisOptions::default()
        })
    };
    let (twice, cluster) = tokio::join!(start(ServerMode::Standalone), start(ServerMode::Cluster));
    let replicate = format!("REPLICAOF 127.0.0.1 {}", twice.port());
    stores.members[0].run(&replicate).await;
    let urls = [
        &[twice.url(), twice.tcp_url(), cluster.tcp_url()],
        &unused[..2],
    ]
    .concat();
    let expected = [
        "is the same server as",
        "a cluster node cannot be a member",
        "the server is a replica",
        "FAIL  lock quorum",
    ];
    assert_doctor(&stores, &urls, "10m", &expected).await;
}
