//! The restrictions of managed Redis services, simulated in front of a real Redis.

use crate::support::cases::cases;
use crate::support::claims::strict_claim;
use crate::support::client_ext::ClientExt as _;
use crate::support::eventually;
use crate::support::postgres::Database;
use crate::support::program::Program;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::redis::rewriter::Words;
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::*;
use crate::support::service::http_get;
use crate::support::shell::{Shell, assert_contains};
use claimlock_client::proto::{AbandonEffect, ClaimRequest, LeaseOverPolicy};
use futures_util::future::join_all;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

const CROSSSLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
const PATIENT: &str = "--store-timeout=45s";

async fn doctor(program: &Program, flags: &str) -> String {
    let line = format!("doctor {PATIENT} --redis-url {flags}");
    Shell::new(program.grpc).run(&line, &[]).await.stdout
}

async fn wait_until_refused(program: &Program, cause: &str) {
    let line = program.redis_outage(cause).await;
    assert!(line.len() < 300, "{line}");
    let names_cause = |response: &String| response.contains(" 503 ") && response.contains(cause);
    let readyz = async || http_get(program.http, "/readyz").await.filter(names_cause);
    eventually("/readyz to name the cause", readyz).await;
}

fn slot(tag: &[u8]) -> u16 {
    crc16::State::<crc16::XMODEM>::calculate(tag) % 16384
}

/// Whether a command has no single shard to run on.
fn is_unroutable(words: &Words, shard: fn(&[u8]) -> u16) -> bool {
    let keys = match &words[0][..] {
        b"EVALSHA" => &words[3..][..str::from_utf8(&words[2]).unwrap().parse::<usize>().unwrap()],
        b"EXISTS" | b"UNLINK" => &words[1..],
        _ => return false,
    };
    let shard = |key: &Vec<u8>| shard(key.split(|b| b"{}".contains(b)).nth(1).unwrap_or(key));
    keys.iter().map(shard).collect::<HashSet<_>>().len() != 1
}

cases! { sharding_proxy:
    by_slot(slot, CROSSSLOT, true, "ok  "),
    by_shard(|tag| slot(tag) / 8192, "ERR cannot route the command", true, "ok  "),
    by_other_hash(crc16::State::<crc16::ARC>::calculate, CROSSSLOT, true, "warn"),
    later(slot, CROSSSLOT, false, "ok  "),
    later_by_other_hash(crc16::State::<crc16::ARC>::calculate, CROSSSLOT, false, "warn"),
}

async fn sharding_proxy(shard: fn(&[u8]) -> u16, error: &'static str, at_start: bool, level: &str) {
    let redis = RedisServer::start().await;
    let is_sharded = Arc::new(AtomicBool::new(at_start));
    let is_on = is_sharded.clone();
    let rule = move |words: &mut Words| {
        (is_on.load(Ordering::Relaxed) && is_unroutable(words, shard)).then_some(error)
    };
    let url = redis.behind(rule).await;
    let program = Program::ready(&url, &[PATIENT]).await;
    is_sharded.store(true, Ordering::Relaxed);
    let client = program.coordination().await;
    eventually("concurrent calls to share a batch", async || {
        let callers = (0..32).map(async |_| {
            let name = rand::random::<u64>().to_string();
            client.charge(&name).await;
            client.assert_replay(&name).await;
            client.call(acquire(&name, "a")).await.acquired();
            client.call(release(&name, "a")).await.released();
        });
        join_all(callers).await;
        program.log().find("sharding proxy")
    })
    .await;

    let request = ClaimRequest {
        on_lease_over: LeaseOverPolicy::MarkUncertain.into(),
        ..claim("doubtful", "a")
    };
    client.call(request).await.claimed();
    client
        .call(abandon("doubtful", "a", AbandonEffect::Unknown))
        .await;
    let sh = Shell::new(program.grpc);
    let listed = sh
        .stdout(0, "claims ls --state uncertain --call-timeout 45s")
        .await;
    assert_contains(&listed, &["doubtful"]);
    let sharding = format!("{level}  sharding:");
    assert_contains(
        &doctor(&program, &url).await,
        &[&sharding, "ok    scripts:"],
    );
}

cases! { probe_times_out:
    once(1),
    for_a_while(usize::MAX),
}

async fn probe_times_out(times: usize) {
    const CLAIMS: usize = 20;
    let redis = RedisServer::start().await;
    let failures = Arc::new(AtomicUsize::new(0));
    let left = failures.clone();
    let rule = move |words: &mut Words| {
        if is_unroutable(words, slot) {
            return Some(CROSSSLOT);
        }
        let is_probe = words
            .get(4)
            .is_some_and(|key| key.starts_with(b"cl:probe{"));
        let count = || left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
        (is_probe && count().is_ok()).then_some("ERR Connection timed out")
    };
    let url = redis.behind(rule).await;
    let other = Program::ready(&url, &[PATIENT]).await;
    let progress = eventually("the first scan", async || {
        redis.list("KEYS cl:u*:s").await.pop()
    })
    .await;
    // Holds the shared scan's turn, so that it cannot find the claims.
    let turn = progress.replace(":s", ":n");
    redis.run(&format!("SET {turn} held")).await;
    failures.store(times, Ordering::Relaxed);
    let affected = Program::ready(&url, &[PATIENT]).await;
    let client = affected.coordination().await;
    for key in (0..CLAIMS).map(|n| n.to_string()) {
        client.call(strict_claim(&key, "a")).await.claimed();
        client
            .call(abandon(&key, "a", AbandonEffect::Unknown))
            .await;
    }
    let (sh, list) = (
        Shell::new(other.grpc),
        "claims ls --state uncertain -o json --call-timeout 45s",
    );
    let is_complete = async || sh.exits(0, list).await.stdout.lines().count() == CLAIMS;
    assert_eq!(is_complete().await, times == 1);
    assert!(failures.swap(0, Ordering::Relaxed) < times);
    eventually("all claims to be listed", async || {
        is_complete().await.then_some(())
    })
    .await;
}

#[tokio::test]
async fn scripts_without_time() {
    let options = RedisOptions {
        args: ["--rename-command", "TIME", "CLOCK"]
            .map(String::from)
            .into(),
        ..RedisOptions::default()
    };
    let redis = RedisServer::with(options).await;
    let rule = |words: &mut Words| {
        if words[0] == b"TIME" {
            words[0] = b"CLOCK".into();
        }
        None
    };
    let url = redis.behind(rule).await;
    let program = Program::serve(&url, &[PATIENT]).await;
    wait_until_refused(&program, "scripts call TIME").await;
    let client = program.coordination().await;
    client
        .assert_unavailable(claim("k", "a"), "STORE_UNAVAILABLE")
        .await;
    assert_contains(&doctor(&program, &url).await, &["scripts call TIME"]);
    drop(program);

    let ledger = Database::create().await;
    let flags = ["--ledger-url", &ledger.url(), "--ledger-timeout=30s"];
    let program = Program::ready(&url, &flags).await;
    program.coordination().await.charge("k").await;
}

#[tokio::test]
async fn ready_once_some_requests_work() {
    for redis in [
        RedisServer::start().await,
        RedisServer::cluster(RedisOptions::default()).await,
    ] {
        redis.run("ACL SETUSER claimlock -set -zadd").await;
        redis.run("CONFIG SET maxmemory 1").await;
        let program = Program::serve(&redis.url(), &[]).await;
        wait_until_refused(&program, "scripts call SET, ZADD").await;
        redis.run("ACL SETUSER claimlock +set").await;
        program.wait_until_ready().await;
        program.wait_for_log("scripts call ZADD").await;
    }
}

#[tokio::test]
async fn redis_6() {
    let redis = RedisServer::start().await;
    let rule = |words: &mut Words| {
        let has_header = words[0] == b"SCRIPT" && words[2].starts_with(b"#!");
        has_header.then_some("ERR Error compiling script (new function): unexpected symbol")
    };
    let program = Program::serve(&redis.behind(rule).await, &["--store-timeout=2s"]).await;
    wait_until_refused(&program, "Redis 7.0 or newer").await;
    assert!(!program.log().contains("compiling"));
}

#[tokio::test]
async fn hidden_version_and_policy() {
    const VOUCH: &str = "--redis-assume-noeviction";
    let redis = RedisServer::start().await;
    let rule = |words: &mut Words| {
        if words[0] == b"INFO" {
            *words = vec![b"INFO".into(), b"clients".into()];
        }
        (words[0] == b"HELLO" || is_unroutable(words, |_| 0)).then_some("ERR not supported")
    };
    let url = redis.behind(rule).await;
    let program = Program::serve(&url, &["--strict"]).await;
    wait_until_refused(&program, VOUCH).await;
    assert!(!program.log().contains("run INFO"));

    let program = Program::ready(&url, &["--strict", VOUCH, PATIENT]).await;
    program.coordination().await.charge("k").await;
    let report = doctor(&program, &format!("{url} {VOUCH}")).await;
    assert_contains(&report, &["ok    eviction:"]);

    redis
        .run("CONFIG SET maxmemory 1gb maxmemory-policy volatile-lru")
        .await;
    let program = Program::serve(&redis.url(), &["--strict", VOUCH]).await;
    wait_until_refused(&program, "volatile-lru").await;
}

#[tokio::test]
async fn distant_store_has_several_batches_in_flight() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::start(Upstream::Unix(redis.socket_path()));
    proxy.set(Mode::LateReplies).await;
    let program = Program::ready(&proxy.redis_url(), &[PATIENT, "--redis-connections=1"]).await;
    let client = program.coordination().await;
    proxy.set(Mode::HoldReplies).await;
    let (since, mut calls) = (proxy.passed(), Vec::new());
    for key in ["key-1", "key-2", "key-3"] {
        let client = client.clone();
        calls.push(tokio::spawn(
            async move { client.call(claim(key, "a")).await },
        ));
        let is_sent = async || proxy.has_passed(key.as_bytes(), since).then_some(());
        eventually(key, is_sent).await;
    }
    proxy.set(Mode::Pass).await;
    for call in calls {
        call.await.unwrap().claimed();
    }
}
