//! Quarantine, unsuitable members, health and `doctor`.

use super::{
    MAX_LEASE, Quorum, series, settings, skip_quarantine, start_members, wait_for_readiness,
    wait_for_vote,
};
use crate::support::eventually;
use crate::support::locks::Answer;
use crate::support::metrics::Scrape;
use crate::support::redis::{RedisOptions, RedisServer, ServerMode};
use crate::support::requests::{acquire, claim, millis, release, renew_lock};
use crate::support::service::{Service, health};
use crate::support::shell::Shell;
use claimlock::rpc::proto::AcquireLockRequest;
use std::time::{Duration, Instant};
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;

const NO_MAJORITY: &str = "ready for claims, not for locks: the lock quorum has no majority\n";

#[track_caller]
fn assert_unavailable(answer: &Answer) {
    let is_unavailable = matches!(answer, Answer::Failed(f) if f.code == Code::Unavailable);
    assert!(is_unavailable, "{answer:?}");
}

/// The lines of `doctor` about the quorum.
async fn doctor(quorum: &Quorum, urls: &[String], max_lease: &str) -> String {
    let flags = format!(
        "doctor --store-timeout 10s --redis-url {} --lock-quorum-url {} --lock-quorum-max-lease {max_lease}",
        quorum.locks.redis.url(),
        urls.join(" --lock-quorum-url ")
    );
    let ran = Shell::new(quorum.locks.service.grpc).run(&flags, &[]).await;
    assert!(!ran.stdout.contains("of-a-test"), "{ran:?}");
    let lines = ran.stdout.lines().filter(|line| line.contains("quorum"));
    Vec::from_iter(lines).join("\n")
}

fn urls(members: &[RedisServer]) -> Vec<String> {
    members.iter().map(RedisServer::url).collect()
}

#[tokio::test]
async fn new_members_vote_after_the_maximum_lease() {
    let (started, max_lease) = (Instant::now(), Duration::from_secs(3));
    let quorum = Quorum::quarantined(max_lease).await;
    wait_for_readiness(&quorum.locks.service, "ready\n").await;
    assert!(started.elapsed() > max_lease);
}

#[tokio::test]
async fn without_a_majority_only_claims_are_served() {
    let quorum = Quorum::quarantined(MAX_LEASE).await;
    let (locks, service) = (&quorum.locks, &quorum.locks.service);
    skip_quarantine(&quorum.members[0]).await;
    eventually("the time left", async || {
        wait_for_vote(service, &quorum.members[1], false).await;
        let scrape = Scrape::of(service).await;
        let left = scrape.value(&series("quarantine_seconds", &quorum.members[1]));
        (500.0..=606.0).contains(&left).then_some(())
    })
    .await;
    wait_for_readiness(service, NO_MAJORITY).await;
    let status = health(&service.channel().await, "lock-quorum").await;
    assert_eq!(status, ServingStatus::NotServing);
    assert_unavailable(&locks.acquire(acquire("r", "a")).await);
    assert_unavailable(&locks.renew(renew_lock("r", "a")).await);
    let mut client = service.coordination().await;
    client.claim(claim("k", "a")).await.unwrap();

    let report = doctor(&quorum, &urls(&quorum.members), "10m").await;
    for line in [
        "is waiting for the high-water mark",
        "is in quarantine for another",
        "FAIL  lock quorum: 0 of 3 members are voting",
    ] {
        assert!(report.contains(line), "{report}");
    }
}

#[tokio::test]
async fn without_the_main_redis_only_locks_are_served() {
    let mut quorum = Quorum::start().await;
    quorum.locks.redis.kill();
    let text = "ready for locks, not for claims: redis is unavailable\n";
    wait_for_readiness(&quorum.locks.service, text).await;
    quorum.locks.acquire(acquire("r", "a")).await.acquired();
}

#[tokio::test]
async fn a_lock_outlives_an_empty_restart_of_every_member_and_fences_still_increase() {
    let mut quorum = Quorum::start().await;
    // A fencing token from a clock that was far ahead.
    let ahead = 1_i64 << 52;
    for member in &quorum.members[..2] {
        member.run(&format!("HSET cl:q mark {ahead}")).await;
    }
    let request = AcquireLockRequest {
        lease: millis(300_000),
        ..acquire("r", "a")
    };
    let fence = quorum.locks.acquire(request).await.acquired().fencing_token;
    assert!(fence > ahead);
    for index in 0..3 {
        quorum.kill(index).await;
        quorum.members[index].restart().await;
        let (locks, member) = (&quorum.locks, &quorum.members[index]);
        eventually("a renewal to copy the lock", async || {
            locks.acquire(acquire("r", "b")).await.held();
            let renewed = locks.renew(renew_lock("r", "a")).await.renewed();
            assert_eq!(renewed.fencing_token, fence);
            member.list("KEYS cl:l:*:g").await.pop()
        })
        .await;
        member.run("HSET cl:q mark 0").await;
        skip_quarantine(member).await;
        quorum.wait_for_votes().await;
        assert_eq!(member.query::<i64>("HGET cl:q mark").await, fence);
    }
    quorum.locks.release(release("r", "a")).await.released();
}

#[tokio::test]
async fn a_member_that_may_have_lost_data_is_quarantined() {
    let quorum = Quorum::start().await;
    let member = &quorum.members[0];
    for command in [
        "FLUSHALL",
        "HSET cl:q run_id of-a-snapshot",
        "CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru",
    ] {
        quorum.wait_for_votes().await;
        member.run(command).await;
        wait_for_vote(&quorum.locks.service, member, false).await;
        skip_quarantine(member).await;
    }
    let report = doctor(&quorum, &urls(&quorum.members), "10m").await;
    for line in [
        "cannot vote: maxmemory-policy is allkeys-lru",
        "ok    lock quorum: 2 of 3 members are voting",
    ] {
        assert!(report.contains(line), "{report}");
    }
}

#[tokio::test]
async fn other_settings_are_refused_until_the_old_instances_have_stopped() {
    let quorum = Quorum::start().await;
    let report = doctor(&quorum, &urls(&quorum.members), "1s").await;
    assert!(report.contains("in use with other settings"), "{report}");
    let Quorum { members, locks } = quorum;
    let new = Service::with(&locks.redis, settings(&members, Duration::from_secs(1))).await;
    wait_for_vote(&new, &members[0], false).await;
    locks.acquire(acquire("r", "a")).await.acquired();
    locks.service.stop().await.unwrap();
    eventually("a quarantine that outlasts the old leases", async || {
        let left = Scrape::of(&new).await;
        (left.value(&series("quarantine_seconds", &members[0])) > 500.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn doctor_names_unsuitable_members() {
    let quorum = Quorum::start().await;
    let fresh = start_members().await;
    let report = doctor(&quorum, &urls(&fresh), "10m").await;
    assert!(report.contains("all 3 members are ready"), "{report}");
    assert_eq!(fresh[0].list("KEYS cl:q").await, [""; 0]);

    let start = |mode| {
        RedisServer::with(RedisOptions {
            tcp: true,
            mode,
            ..RedisOptions::default()
        })
    };
    let (twice, cluster) = (
        start(ServerMode::default()).await,
        start(ServerMode::Cluster).await,
    );
    fresh[0]
        .run(&format!("REPLICAOF 127.0.0.1 {}", twice.port()))
        .await;
    let members = [twice.url(), twice.tcp_url(), cluster.tcp_url()];
    let members = [&members[..], &urls(&fresh[..2])].concat();
    let report = doctor(&quorum, &members, "10m").await;
    for line in [
        "is the same server as",
        "a cluster node cannot be a member",
        "the server is a replica",
        "FAIL  lock quorum",
    ] {
        assert!(report.contains(line), "{report}");
    }
}
