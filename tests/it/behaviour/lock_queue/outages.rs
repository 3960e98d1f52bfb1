//! Waiters are served despite lost wake-ups, and despite Redis restarting, pausing or losing data.

use super::{Turn, TwoInstances, Waiter, numbers, outcome, take_turn, turns, wait, wait_for_queue};
use crate::support::builders::*;
use crate::support::client_ext::ClientExt as _;
use crate::support::outcome::Request;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::{acquire, release, token};
use crate::support::{Backend, Stores, behaviour, eventually};
use claimlock::testing::Config;
use std::time::Instant;
use tokio::time::sleep;

/// Like [`turns`]. No handover may take longer than one reconnect and one heartbeat.
async fn prompt_turns(waiters: Vec<Waiter>) -> Vec<Turn> {
    let mut previous = Instant::now();
    let turns = turns(waiters).await;
    for turn in &turns {
        let handover = turn.acquired_at.saturating_duration_since(previous);
        assert!(handover < secs(3), "{}: {handover:?}", turn.number);
        previous = previous.max(turn.acquired_at);
    }
    turns
}

#[track_caller]
fn assert_order_per_instance(turns: &[Turn]) {
    let order = numbers(turns);
    for instance in [0, 1] {
        let own = order.iter().filter(|number| *number % 2 == instance);
        assert!(own.is_sorted(), "{order:?}");
    }
}

/// Redis shows a waiter before its instance has read the reply. Only a heartbeat proves that the
/// instance knows its position; otherwise it would retry the waiter as a new request.
async fn wait_for_heartbeat(redis: &RedisServer, waiter: usize) {
    let key = "cl:l:{default/r}:d";
    let owner = redis.owner(key).await;
    let command = format!("ZSCORE {key} {}", token(&waiter.to_string()));
    let first: String = owner.query(&command).await;
    eventually("a heartbeat", async || {
        (owner.query::<String>(&command).await != first).then_some(())
    })
    .await;
}

async fn release_after_outage(f: &TwoInstances) {
    let release = async || release("r", "holder").send(f.client(0)).await.ok();
    eventually("the release", release).await.released();
}

#[behaviour(locks)]
async fn killed_subscriptions(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let waiters = f.enqueue("r", 0..20).await;
    f.release("holder").await;
    let kill = async {
        loop {
            for server in f.lock_servers() {
                server.run("CLIENT KILL TYPE pubsub").await;
            }
            sleep(ms(30)).await;
        }
    };
    tokio::select! {
        () = kill => unreachable!(),
        turns = prompt_turns(waiters) => f.assert_order(&turns, 0..20),
    }
    f.finish().await;
}

#[behaviour(locks)]
async fn no_wake_ups(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let waiters = f.enqueue("r", 0..5).await;
    f.block_wake_ups().await;
    f.release("holder").await;
    let started = Instant::now();
    f.assert_order(&prompt_turns(waiters).await, 0..5);
    assert!(started.elapsed() < secs(5), "over a second per handover");
    f.finish().await;
}

#[behaviour(locks, redis_locks)]
async fn restart_keeps_order(backend: Backend) {
    let options = RedisOptions {
        appendonly: true,
        args: vec!["--appendfsync".to_owned(), "always".to_owned()],
        ..RedisOptions::default()
    };
    let mut f = TwoInstances::on(Stores::with(backend, options).await, Config::default()).await;
    let waiters = f.enqueue("r", 0..16).await;
    wait_for_heartbeat(&f.redis, 15).await;
    f.redis.restart().await;
    release_after_outage(&f).await;
    f.assert_order(&prompt_turns(waiters).await, 0..16);
    f.finish().await;
}

#[behaviour(locks, redis_locks)]
async fn empty_restart(backend: Backend) {
    let mut f = TwoInstances::on(Stores::start(backend).await, Config::default()).await;
    let waiters = f.enqueue("r", 0..16).await;
    wait_for_heartbeat(&f.redis, 15).await;
    f.redis.restart().await;
    f.client(0).retry(acquire("after the pause", "a")).await;
    release_after_outage(&f).await;
    assert_order_per_instance(&prompt_turns(waiters).await);
    f.finish().await;
}

#[behaviour(locks)]
async fn lock_deleted(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let waiters = f.enqueue("r", 0..10).await;
    for server in f.lock_servers() {
        let keys = server.list("KEYS cl:l:*").await;
        let owner = server.owner(&keys[0]).await;
        owner.query::<()>(&format!("DEL {}", keys.join(" "))).await;
    }
    let turns = prompt_turns(waiters).await;
    if backend != Backend::Quorum {
        assert_order_per_instance(&turns);
    }
    f.finish().await;
}

#[behaviour(locks, redis_locks)]
async fn queue_key_deleted(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let waiters = f.enqueue("r", 0..10).await;
    for (suffix, count) in [("q", "ZCARD"), ("w", "HLEN"), ("d", "ZCARD")] {
        let key = format!("cl:l:{{default/r}}:{suffix}");
        assert!(f.evict(&key).await);
        let owner = f.redis.owner(&key).await;
        eventually("heartbeats to restore the key", async || {
            (owner.query::<usize>(&format!("{count} {key}")).await >= 10).then_some(())
        })
        .await;
    }
    f.release("holder").await;
    f.assert_order(&turns(waiters).await, 0..10);
    f.finish().await;
}

#[behaviour(locks, redis_locks)]
async fn long_pause_keeps_order(backend: Backend) {
    let mut f = TwoInstances::on(Stores::start(backend).await, Config::default()).await;
    let mut waiters = f.enqueue("r", 0..10).await;
    // These leases expire during the pause. Each instance has the first waiter of some.
    let mut queues = Vec::new();
    for (first, r) in ["a", "b", "c", "d"].into_iter().enumerate() {
        f.call(acquire(r, "holder").lease(secs(30)))
            .await
            .acquired();
        queues.push((first, f.enqueue(r, first..first + 4).await));
    }
    f.redis.stop_process();
    sleep(secs(4)).await;
    f.advance(secs(30));
    f.redis.resume_process();

    waiters.remove(3).abort();
    release_after_outage(&f).await;
    f.assert_order(&prompt_turns(waiters).await, (0..10).filter(|n| *n != 3));
    for (first, waiters) in queues {
        f.assert_order(&prompt_turns(waiters).await, first..first + 4);
    }
    f.finish().await;
}

#[behaviour(locks, redis_locks, single_node)]
async fn late_reconnect_keeps_order(backend: Backend) {
    let mut f = TwoInstances::start(backend).await;
    let to_redis = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let late = f.serve_at(&to_redis.redis_url(), Config::default()).await;
    let clients = [late.coordination().await, f.client(0)];
    f.call(acquire("s", "holder").lease(secs(30)))
        .await
        .acquired();
    let mut waiters = Vec::new();
    for n in 0..6 {
        waiters.push(tokio::spawn(take_turn(clients[n % 2].clone(), "s", n)));
        wait_for_queue(&f, "s", n + 1).await;
    }
    f.redis.stop_process();
    sleep(secs(2)).await;
    let newcomer = f.spawn(0, acquire("s", "x"));
    sleep(secs(2)).await;
    f.advance(secs(30));
    to_redis.set(Mode::Cut).await;
    f.redis.resume_process();
    sleep(ms(500)).await;
    to_redis.set(Mode::Pass).await;
    outcome(newcomer).await.held();
    f.assert_order(&prompt_turns(waiters).await, 0..6);
    f.finish().await;
}

#[behaviour(locks)]
async fn out_of_memory_keeps_order(backend: Backend) {
    let f = TwoInstances::start(backend).await;
    let mut earlier = Vec::new();
    for number in 0..6 {
        earlier.push(f.join(number, wait("r", &number.to_string())).await);
    }
    for server in f.lock_servers() {
        server.run("CONFIG SET maxmemory 1").await;
    }
    // Each waiter resumes on the other instance, as after a rotation, and the last one first.
    let mut waiters = Vec::new();
    for (number, superseded) in earlier.into_iter().enumerate().rev() {
        let resumed = tokio::spawn(take_turn(f.client(number + 1), "r", number));
        waiters.push(resumed);
        outcome(superseded).await.held();
    }
    // Longer than a position lasts without a heartbeat.
    sleep(ms(3500)).await;
    wait_for_queue(&f, "r", 6).await;
    assert!(f.call(wait("r", "holder")).await.acquired().already_held);
    wait("r", "newcomer").send(f.client(0)).await.unwrap_err();
    f.release("holder").await;
    f.assert_order(&prompt_turns(waiters).await, 0..6);
    f.finish().await;
}
