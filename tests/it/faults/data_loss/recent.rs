//! With default settings, a Redis that loses recent writes grants nothing twice, and one that loses
//! none needs no operator.

use super::record::{acknowledge, assert_refusal, listed, wait_for_grant};
use super::*;
use crate::support::client_ext::{ClientExt as _, is_retryable};
use crate::support::failures::error_details;
use crate::support::outcome::{Outcome, Request};
use crate::support::program::Program;
use crate::support::redis::claim_redis_key;
use crate::support::requests::{acquire, claim, millis, release, renew_lock, share};
use crate::support::requests::{to_millis, transfer};
use crate::support::service::Coordination;
use crate::support::shell::{Shell, assert_contains};
use crate::support::topology::cluster;
use claimlock_client::proto::{AcquireLockRequest, LossReason};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

const MINUTE_MS: u64 = 60_000;

async fn two_instances(url: &str) -> (Program, Program) {
    tokio::join!(Program::ready(url, &[]), Program::ready(url, &[]))
}

fn leased(mut request: AcquireLockRequest, lease_ms: u64) -> AcquireLockRequest {
    request.lease = millis(lease_ms);
    request
}

/// The first result that a client would not retry.
async fn settle(client: &Coordination, request: impl Request + Clone) -> tonic::Result<Outcome> {
    eventually("a final result", async || {
        let result = request.clone().send(client.clone()).await;
        (!result.as_ref().is_err_and(is_retryable)).then_some(result)
    })
    .await
}

/// Keeps the next writes from surviving [`lose`].
async fn stop_saving(redis: &Topology) {
    redis.sync().await;
    match redis.nodes.get(1) {
        None => redis.nodes[0].run("SAVE").await,
        Some(replica) => {
            replica.run("CONFIG SET masterauth wrong").await;
            redis.nodes[0].run("CLIENT KILL TYPE replica").await;
        }
    }
}

async fn lose(redis: &mut Topology) {
    if redis.nodes.len() == 1 {
        return redis.nodes[0].restart().await;
    }
    redis.nodes[0].kill();
    redis.fail_over().await;
}

cases! { is_noticed_by_the_instance_that_reported_it:
    snapshot(Layout::Replicated, 0, true),
    cluster_snapshot(Layout::Cluster(1), 0, true),
    lagging_endpoint(Layout::Managed, 1, true),
    lagging_sentinel(Layout::Sentinel, 1, true),
    lagging_cluster(Layout::Cluster(1), 1, true),
    control_without_that_instance(Layout::Replicated, 0, false),
}

async fn is_noticed_by_the_instance_that_reported_it(layout: Layout, replicas: usize, lives: bool) {
    let mut redis = Topology::start(layout, replicas).await;
    // Detection needs only the ACL of release 0.7.0.
    redis.change_acl("-wait").await;
    let (writer, other) = two_instances(&redis.url()).await;
    let (client, rival) = tokio::join!(writer.coordination(), other.coordination());
    client.charge("saved").await;
    let ticket = leased(acquire("handed", "web"), MINUTE_MS);
    client.call(ticket).await.acquired();
    stop_saving(&redis).await;
    client.call(transfer("handed", "web", "a")).await.acquired();
    client.charge("paid").await;
    let lock = leased(acquire("lock", "a"), MINUTE_MS);
    client.call(lock).await.acquired();

    if !lives {
        writer.signal(Signal::SIGKILL);
    }
    lose(&mut redis).await;
    let (key, lock, adoption) = tokio::join!(
        settle(&rival, claim("paid", "b")),
        rival.retry(acquire("lock", "b")),
        rival.retry(transfer("handed", "web", "b"))
    );
    if !lives {
        key.unwrap().claimed();
        lock.acquired();
        adoption.acquired();
        return;
    }
    lock.held();
    assert_eq!(adoption, Outcome::Lost(LossReason::Adopted));
    let ids = listed(&other, "id").await;
    assert_eq!(listed(&other, "store").await, ["redis"]);
    let command = format!("claimlock data-loss acknowledge {}", ids[0]);
    assert_contains(
        key.as_ref().unwrap_err().message(),
        &["Redis lost", &command],
    );
    assert_refusal(key);
    rival.assert_replay("saved").await;
    acknowledge(&other, &ids).await;
    wait_for_grant(&writer).await;
}

#[tokio::test]
async fn follows_a_claim_to_another_shard() {
    let mut redis = Topology::start(Layout::Cluster(2), 0).await;
    let server = Program::ready(&redis.url(), &[]).await;
    let client = server.coordination().await;
    client.charge("paid").await;
    let key = claim_redis_key("paid");
    let source = cluster::shard(&redis.nodes[0], &key, 2).await;
    let target = &redis.nodes[1 - source];
    let sequence = eventually("a sequence", async || {
        target.list("KEYS cl:s{*").await.pop()
    })
    .await;
    eventually("a check", async || {
        (target.calls("zscore").await > 1).then_some(())
    })
    .await;
    target.run("SAVE").await;
    let score = async || {
        target
            .list(&format!("ZRANGE {sequence} 0 0 WITHSCORES"))
            .await
    };
    let before = score().await;
    let migration = Migration::begin(&key, &redis.nodes[source], target).await;
    migration.finish().await;
    eventually("a health check", async || {
        (score().await != before).then_some(())
    })
    .await;
    assert_eq!(listed(&server, "id").await, [""; 0]);

    redis.nodes[1 - source].restart().await;
    assert_refusal(settle(&client, claim("paid", "b")).await);
}

cases! { lost_locks_are_blocked_until_they_end:
    empty_restart("restart"),
    flush("FLUSHALL"),
    snapshot("snapshot"),
}

async fn lost_locks_are_blocked_until_they_end(event: &str) {
    const HOLD_MS: u64 = 12_000;
    let mut redis = RedisServer::start().await;
    let (granter, server) = two_instances(&redis.url()).await;
    let (first, client) = tokio::join!(granter.coordination(), server.coordination());
    for name in ["renewed", "survivor"] {
        first
            .call(leased(acquire(name, "a"), 3000))
            .await
            .acquired();
    }
    let mut survivor = renew_lock("survivor", "a");
    survivor.lease = millis(MINUTE_MS);
    client.call(survivor.clone()).await.renewed();
    let reader = leased(share("read", "reader", 0), MINUTE_MS);
    client.call(reader).await.acquired();
    if event == "snapshot" {
        redis.run("SAVE").await;
    }

    let began = Instant::now();
    let mut renewal = renew_lock("renewed", "a");
    renewal.lease = millis(HOLD_MS);
    client.call(renewal).await.renewed();
    client.call(release("read", "reader")).await.released();
    let (mut delayed, mut minimum) = (leased(acquire("delayed", "a"), 1000), acquire("min", "a"));
    (delayed.lock_delay, minimum.hold_at_least) = (millis(HOLD_MS - 1000), millis(HOLD_MS));
    let long = ["read", "released", "forced"].map(|name| leased(acquire(name, "a"), MINUTE_MS));
    let leases = [acquire("leased", "a"), share("shared", "a", 1)].map(|it| leased(it, HOLD_MS));
    for request in [delayed, minimum].into_iter().chain(leases).chain(long) {
        client.call(request).await.acquired();
    }
    client.call(release("min", "a")).await.released();
    granter.signal(Signal::SIGKILL);
    match event {
        "FLUSHALL" => redis.run(event).await,
        _ => redis.restart().await,
    }

    client.retry(share("read", "b", 0)).await.held();
    client.call(acquire("unrelated", "b")).await.acquired();
    if event == "snapshot" {
        let left = client.call(survivor).await.renewed().lease_left;
        assert!(to_millis(left) > HOLD_MS);
        assert_eq!(listed(&server, "store").await, ["locks"]);
        client.charge("claims go on").await;
    }
    client.call(acquire("released", "b")).await.held();
    client.call(release("released", "a")).await.released();
    client.call(acquire("forced", "b")).await.held();
    let force = "locks release forced --yes --reason INC-1";
    Shell::new(server.grpc).exits(0, force).await;
    for name in ["released", "forced"] {
        client.call(acquire(name, "b")).await.acquired();
    }
    let waits = ["renewed", "delayed", "min", "leased", "shared"].map(async |name| {
        let mut request = share(name, "b", 0);
        request.wait = millis(MINUTE_MS / 2);
        client.call(request).await.acquired();
        assert!(began.elapsed() >= Duration::from_millis(HOLD_MS), "{name}");
    });
    futures_util::future::join_all(waits).await;
}

#[tokio::test]
async fn only_new_grants_wait_for_the_other_instances() {
    let mut redis = RedisServer::durable().await;
    let flags = ["--store-timeout=2s"];
    let server = Program::ready(&redis.url(), &flags).await;
    let (frozen, client) = (
        Program::ready(&redis.url(), &[]).await,
        server.coordination().await,
    );
    client.charge("paid").await;
    client.call(claim("running", "a")).await.claimed();
    client.call(acquire("lock", "a")).await.acquired();
    frozen.signal(Signal::SIGSTOP);
    redis.run("CLIENT KILL TYPE normal").await;
    client.charge("after a reconnection").await;

    redis.restart().await;
    client.retry(renew_lock("lock", "a")).await.renewed();
    client.complete_done("running").await;
    client.assert_replay("paid").await;
    let refusals = tokio::join!(
        claim("new", "a").send(client.clone()),
        acquire("new", "a").send(client.clone())
    );
    // The reason on which clients retry, and do not fail open.
    for refusal in <[_; 2]>::from(refusals) {
        assert_eq!(error_details(&refusal.unwrap_err()).reason, "OVERLOADED");
    }
    client.retry(claim("new", "a")).await.claimed();
    assert_eq!(listed(&server, "id").await, [""; 0]);
    assert_eq!(redis.query::<u8>("HLEN cl:i{0}").await, 3, "one instance");
}

#[tokio::test]
async fn a_new_instance_waits_for_those_that_know_of_a_loss() {
    let mut redis = RedisServer::start().await;
    let (server, url) = (Program::ready(&redis.url(), &[]).await, redis.url());
    server.coordination().await.charge("paid").await;
    server.signal(Signal::SIGSTOP);
    redis.restart().await;
    let new = Program::serve(&url, &[]).await;
    let client = new.coordination().await;
    let (result, ()) = tokio::join!(settle(&client, claim("paid", "b")), async {
        eventually("the new list", async || {
            redis.list("KEYS cl:i{*").await.pop()
        })
        .await;
        server.signal(Signal::SIGCONT);
    });
    assert_refusal(result);
}

cases! { a_stopped_replica_delays_only_until_the_primary_is_confirmed:
    endpoint(Layout::Replicated),
    sentinel(Layout::Sentinel),
    cluster(Layout::Cluster(2)),
}

async fn a_stopped_replica_delays_only_until_the_primary_is_confirmed(layout: Layout) {
    let redis = Topology::start(layout, 1).await;
    let server = Program::ready(&redis.url(), &["--store-timeout=4s"]).await;
    let (client, shards) = (server.coordination().await, layout.shards());
    let mut shard = 0;
    if shards > 1 {
        shard = cluster::shard(&redis.nodes[0], &claim_redis_key("first"), shards).await;
    }
    let (primary, replica) = (&redis.nodes[shard], &redis.nodes[shard + shards]);
    let waits = async |key: &str| {
        let before = primary.calls("wait").await;
        client.charge(key).await;
        primary.calls("wait").await > before
    };
    let wait_for_acks = async |round: &str| {
        let mut keys = (0..).map(|n| format!("{round} {n}"));
        eventually("WAIT", async || waits(&keys.next()?).await.then_some(())).await;
    };
    wait_for_acks("before").await;

    replica.stop_process();
    // Without these, no majority can confirm the primary.
    let mut voters = Vec::from_iter(redis.sentinels.iter().skip(1));
    voters.extend((shards > 1).then(|| &redis.nodes[1 - shard]));
    if let Some(voter) = voters.first() {
        voters.iter().for_each(|it| it.stop_process());
        let unconfirmed = client.assert_unavailable(claim("first", "a"), "STORE_UNAVAILABLE");
        unconfirmed.await;
        voter.resume_process();
    }
    client.retry(claim("first", "a")).await.claimed();
    for number in 0..10 {
        assert!(!waits(&format!("meanwhile {number}")).await);
    }
    replica.resume_process();
    wait_for_acks("after").await;
    assert_eq!(listed(&server, "id").await, [""; 0]);
}

cases! { planned_failover_under_load:
    loses_nothing(&[], true),
    control_without_acknowledgements(&["--redis-replica-acks=0"], false),
}

/// Sentinel promotes the replica while the old primary still takes writes.
async fn planned_failover_under_load(flags: &[&str], is_safe: bool) {
    let redis = Topology::start(Layout::Sentinel, 1).await;
    let server = Program::ready(&redis.url(), flags).await;
    let (client, mut keys) = (server.coordination().await, Vec::new());
    let load = async {
        loop {
            let key = format!("key {}", keys.len());
            match settle(&client, claim(&key, "a")).await {
                Ok(outcome) => drop(outcome.claimed()),
                Err(_) => break,
            }
            keys.push(key);
            if keys.len() % 50 == 0 && server.log().contains("redis primary changed") {
                break;
            }
        }
    };
    tokio::join!(load, redis.fail_over());
    assert_eq!(listed(&server, "id").await.is_empty(), is_safe);
    for key in keys.iter().filter(|_| is_safe) {
        client.call(claim(key, "b")).await.in_flight();
    }
}
