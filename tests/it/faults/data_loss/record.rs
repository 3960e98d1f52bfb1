//! A loss stays on record until it is acknowledged, and can stop new claims.

use super::*;
use crate::support::claims::{HOUR, strict_claim};
use crate::support::client_ext::ClientExt as _;
use crate::support::data_dir::DataDir;
use crate::support::failures::error_details;
use crate::support::ledger::{IMPORTED, wait_for_row};
use crate::support::outcome::Request as _;
use crate::support::pipeline::Pipeline;
use crate::support::postgres::{Database, Postgres, create_worker};
use crate::support::program::Program;
use crate::support::requests::{abandon, acquire, claim, complete, millis, renew_claim};
use crate::support::shell::{Process, Shell, assert_contains, run};
use crate::support::{Backend, Outcome, Stores};
use claimlock_client::proto::AbandonEffect;
use nix::sys::signal::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader};

const REASON: &str = "DATA_LOSS_UNACKNOWLEDGED";

pub(super) async fn serve(redis_url: &str, flags: &[&str]) -> Program {
    Program::ready(redis_url, &[&["--ledger-timeout=20s"], flags].concat()).await
}

/// One field of each unacknowledged loss.
pub(super) async fn listed(server: &Program, field: &str) -> Vec<String> {
    let output = Shell::new(server.grpc)
        .exits(0, "data-loss ls -o json")
        .await;
    let losses = output
        .stdout
        .lines()
        .map(serde_json::from_str::<serde_json::Value>);
    Vec::from_iter(losses.map(|loss| loss.unwrap()[field].as_str().unwrap().to_owned()))
}

pub(super) async fn acknowledge(server: &Program, ids: &[String]) {
    for id in ids {
        let line = format!("data-loss acknowledge {id} --reason INC-212");
        Shell::new(server.grpc).exits(0, &line).await;
    }
}

/// No released client retries this error or fails open on it.
#[track_caller]
pub(super) fn assert_refusal(result: Result<Outcome, tonic::Status>) {
    let error = error_details(&result.unwrap_err());
    let expected = (tonic::Code::ResourceExhausted, REASON, None);
    assert_eq!((error.code, &*error.reason, error.retry_after), expected);
}

pub(super) async fn assert_refuses(server: &Program, key: &str) {
    assert_refusal(claim(key, "b").send(server.coordination().await).await);
}

pub(super) async fn wait_for_grant(server: &Program) {
    let client = server.coordination().await;
    let attempt = async || claim("new", "c").send(client.clone()).await.ok();
    eventually("a grant", attempt).await.claimed();
}

async fn announced_address(process: &mut Process) -> String {
    let mut lines = BufReader::new(process.take_stdout()).lines();
    let line = lines.next_line().await.unwrap().unwrap();
    let address = line.split(' ').find(|word| word.contains("127.0.0.1"));
    address.unwrap().to_owned()
}

async fn curl(sh: &Shell, arguments: &[&str]) -> String {
    let mut curl = sh.program("curl");
    curl.arg("-si").args(arguments);
    run(curl).await.stdout
}

#[tokio::test]
async fn every_tool_shows_it() {
    let dir = DataDir::new();
    let mut server = Program::serve_embedded(&dir.path).await;
    let client = server.coordination().await;
    client.retry(strict_claim("k", "a")).await.claimed();
    client
        .retry(abandon("k", "a", AbandonEffect::Unknown))
        .await;
    server.wait_for_log("uncertain claims block").await;
    let url = format!("unix://{}", dir.socket().display());
    crate::support::data_dir::query::<()>(&url, &["FLUSHALL"]).await;
    server.wait_for_log("gone after a data loss").await;
    assert!(!server.log().contains("no uncertain claims remain"));
    server.terminate().await;

    let server = Program::serve_embedded(&dir.path).await;
    server.wait_until_ready().await;
    assert_refuses(&server, "k").await;
    let (sh, ids) = (Shell::new(server.grpc), listed(&server, "id").await);
    let only_store = format!(
        "--data-dir {} --endpoint http://{}",
        dir.path.display(),
        server.http
    );
    for (code, flags) in [(83, "--data-dir none"), (83, &only_store)] {
        let report = sh
            .stdout(code, &format!("doctor --store-timeout 10s {flags}"))
            .await;
        assert_contains(&report, &[&format!("FAIL  data loss: {}", ids[0])]);
    }
    for (code, line) in [
        (0, "claims ls --state uncertain"),
        (66, "claims get k"),
        (0, "claims reconcile -- true"),
    ] {
        assert_contains(&sh.exits(code, line).await.stderr, &["after a data loss"]);
    }
    let mut console = sh.start("console", &[]);
    let url = announced_address(&mut console).await;
    for page in ["", "claims"] {
        let html = curl(&sh, &[&format!("{url}{page}")]).await;
        assert!(
            html.contains(&ids[0]) && !html.contains("No claim is uncertain"),
            "{html}"
        );
    }

    sh.exits(66, "data-loss acknowledge 000000000000 --reason typo")
        .await;
    acknowledge(&server, &ids).await;
    assert_contains(&server.log(), &["acknowledged a data loss", "INC-212"]);
    assert_contains(&curl(&sh, &[&url]).await, &["No claim is uncertain"]);
}

#[tokio::test]
async fn refuses_at_once_but_holders_finish() {
    let mut redis = RedisServer::start().await;
    let server = serve(&redis.url(), &[]).await;
    let client = server.coordination().await;
    let mut completion = complete("k", "a", b"done");
    completion.receipt = client.call(claim("k", "a")).await.claimed().receipt;
    let mut waiter = claim("k", "waiter");
    waiter.wait = millis(60_000);
    let pipeline = Pipeline::open(&client).await;
    let waiter = pipeline.send(waiter);
    pipeline.call(claim("k", "b")).await.in_flight();

    redis.run("FLUSHALL").await;
    assert_refuses(&server, "new").await;
    assert_refusal(waiter.result().await);
    let url = format!(
        "http://{}/claimlock.v1.CoordinationService/Claim",
        server.grpc
    );
    let json = curl(
        &Shell::new(server.grpc),
        &["--json", r#"{"key":"k"}"#, &url],
    )
    .await;
    assert_contains(&json, &[" 429 ", REASON]);
    let sh = Shell::new(server.grpc);
    let line = format!(
        "gateway --listen 127.0.0.1:0 --upstream http://{} --scope-header host --route",
        server.http
    );
    let mut gateway = sh.start(&line, &["/ fail-open=true"]);
    let url = announced_address(&mut gateway).await;
    let response = curl(&sh, &["-d", "", "-H", "idempotency-key: k", &url]).await;
    assert_contains(&response, &[" 429 "]);
    server.wait_until_ready().await;
    client.call(acquire("lock", "a")).await.acquired();

    // A client's rollback of its refused claim.
    client.call(abandon("k", "b", AbandonEffect::None)).await;
    client.call(completion).await;
    client.assert_replay("k").await;
    redis.kill();
    assert_refuses(&server, "new").await;
}

cases! { acknowledgement_covers_one_loss:
    sentinel(Layout::Sentinel, 0),
    first_shard(Layout::Cluster(2), 0),
    second_shard(Layout::Cluster(2), 1),
}

async fn acknowledgement_covers_one_loss(layout: Layout, node: usize) {
    let redis = Topology::start(layout, 0).await;
    let (url, primary) = (redis.url(), &redis.nodes[node]);
    let (server, late) = tokio::join!(serve(&url, &[]), serve(&url, &[]));
    for server in [&server, &late] {
        assert_eq!(listed(server, "id").await, [""; 0]);
    }
    late.signal(Signal::SIGSTOP);
    primary.run("FLUSHALL").await;
    acknowledge(&server, &listed(&server, "id").await).await;
    late.signal(Signal::SIGCONT);
    late.wait_for_log("redis lost its data").await;
    wait_for_grant(&late).await;
    drop(late);

    primary.run("FLUSHALL").await;
    let earlier = listed(&server, "id").await;
    primary.run("FLUSHALL").await;
    assert_eq!(listed(&server, "store").await, ["redis"; 2]);
    acknowledge(&server, &earlier).await;
    let started_later = serve(&url, &[]).await;
    assert_refuses(&started_later, "k").await;
    acknowledge(&server, &listed(&server, "id").await).await;
    wait_for_grant(&started_later).await;
}

#[tokio::test]
async fn detected_at_shutdown() {
    let redis = RedisServer::start().await;
    let mut server = serve(&redis.url(), &[]).await;
    wait_for_grant(&server).await;
    redis.run("FLUSHALL").await;
    server.terminate().await;
    assert_refuses(&serve(&redis.url(), &[]).await, "new").await;
}

#[tokio::test]
async fn recorded_by_name() {
    let redis = RedisServer::start().await;
    let start = async |name| serve(&redis.url(), &["--record-data-loss", name]).await;
    let server = start("INC-1").await;
    assert_refuses(&server, "k").await;
    acknowledge(&server, &listed(&server, "id").await).await;
    wait_for_grant(&start("INC-1").await).await;
    assert_refuses(&start("INC-2").await, "k").await;
}

cases! { restore_outdates_a_plan_to_forget:
    redis(false),
    ledger(true),
}

/// The stores are as a backup has them: without the resolution, and without the retry that paid.
async fn restore_outdates_a_plan_to_forget(has_ledger: bool) {
    let (redis, database) = (RedisServer::start().await, Database::create().await);
    let ledger_url = database.url();
    let mut flags = match has_ledger {
        true => vec!["--ledger-url", &ledger_url],
        false => Vec::new(),
    };
    let mut server = serve(&redis.url(), &flags).await;
    let client = server.coordination().await;
    for key in ["paid", "unpaid"] {
        client.retry(strict_claim(key, "a")).await.claimed();
        client.call(abandon(key, "a", AbandonEffect::Unknown)).await;
    }
    let (sh, list) = (
        Shell::new(server.grpc),
        "claims ls --state uncertain -o json",
    );
    let paid = sh.stdout(0, "claims get paid -o json").await;
    let both = sh.stdout(0, list).await;
    server.terminate().await;

    if has_ledger {
        redis.run("FLUSHALL").await;
        let sql = database.connect().await;
        sql.batch_execute("SELECT claimlock.restored()")
            .await
            .unwrap();
    } else {
        flags.push("--record-data-loss=INC-1");
    }
    let server = serve(&redis.url(), &flags).await;
    let sh = Shell::new(server.grpc);
    let resolve = async |code, plan: &str, action, result| {
        std::fs::write(sh.path("plan"), plan).unwrap();
        for mode in ["--dry-run", "--yes"] {
            let line = format!("claims resolve --from plan --reason r {action} {mode}");
            assert_contains(&sh.exits(code, &line).await.stdout, &[result]);
        }
    };
    resolve(82, &both, "--forget", "before a data loss").await;
    acknowledge(&server, &listed(&server, "id").await).await;
    resolve(82, &both, "--forget", "before a data loss").await;
    let client = server.coordination().await;
    let retry = client.call(claim("unpaid", "b")).await;
    assert!(matches!(retry, Outcome::Uncertain(_)), "{retry:?}");

    resolve(0, &paid, "--complete --status 201", "complete").await;
    resolve(0, &sh.stdout(0, list).await, "--forget", "forg").await;
    client.call(claim("paid", "b")).await.replay();
    client.call(claim("unpaid", "b")).await.claimed();
}

#[tokio::test]
async fn forgetting_needs_the_records() {
    let redis = RedisServer::start().await;
    redis.run("SET cl:m:losses unreadable").await;
    let flags = ["--refuse-claims-after-data-loss=false"];
    let server = Program::ready(&redis.url(), &flags).await;
    let (sh, client) = (Shell::new(server.grpc), server.coordination().await);
    client.retry(strict_claim("k", "a")).await.claimed();
    client.call(abandon("k", "a", AbandonEffect::Unknown)).await;
    let forget = "claims resolve k --forget --yes --reason r";
    assert_ne!(sh.run(forget, &[]).await.code, 0);
    assert_contains(&sh.exits(0, "claims get k").await.stdout, &["uncertain"]);

    redis.run("DEL cl:m:losses").await;
    sh.exits(0, forget).await;
    client.call(claim("k", "b")).await.claimed();
}

#[tokio::test]
async fn expires_with_max_retention() {
    let mut stores = Stores::start(Backend::Redis).await;
    let server = serve(&stores.redis.url(), &["--max-retention=2h"]).await;
    stores.redis.run("FLUSHALL").await;
    for expected in [1, 1, 0] {
        assert_eq!(listed(&server, "id").await.len(), expected);
        stores.advance(HOUR);
    }
    wait_for_grant(&server).await;
}

cases! { ledger_loss:
    failover("failover", "--no-migrate"),
    restore("restore", "--no-migrate"),
    restore_without_grant("restore without a grant", "--no-migrate"),
    replaced("replace", "--no-migrate"),
    replaced_strict("replace", "--strict"),
}

async fn ledger_loss(event: &str, flag: &str) {
    let (redis, mut pg) = (
        RedisServer::durable().await,
        Postgres::start().await.migrated().await,
    );
    let (sql, empty) = (pg.connect("postgres").await, Database::create().await);
    create_worker(&sql, "worker").await;
    if event.ends_with("grant") {
        sql.batch_execute("REVOKE ALL ON FUNCTION claimlock.merge_data_losses FROM worker")
            .await
            .unwrap();
    }
    let mut url = pg.url("postgres").replace("postgres@", "worker@");
    let start = async |url: &str| serve(&redis.url(), &["--ledger-url", url, flag]).await;
    let mut server = start(&url).await;
    wait_for_row(&sql, IMPORTED).await;
    // A standby without any claim would count as a replacement.
    server.coordination().await.charge("replicated").await;
    let mut standby = pg.standby().await;
    standby.stop();
    redis.run("FLUSHALL").await;
    assert_eq!(listed(&server, "store").await, ["cache"]);
    let client = server.coordination().await;
    client.charge("paid").await;
    client.call(claim("held", "a")).await.claimed();
    server.terminate().await;

    let restored = "SELECT claimlock.restored()";
    match event {
        "failover" => pg.fail_over_to(standby).await,
        "replace" => url = empty.url(),
        _ => sql.batch_execute(restored).await.unwrap(),
    }
    let mut server = start(&url).await;
    if event == "failover" {
        server.wait_for_log("recovery from redis complete").await;
    }
    assert_refuses(&server, "k").await;
    if event == "replace" {
        // Only the confirmation imports the claims in Redis.
        acknowledge(&server, &listed(&server, "id").await).await;
        assert_refuses(&server, "paid").await;
        let sql = empty.connect().await;
        sql.batch_execute(restored).await.unwrap();
        wait_for_row(&sql, IMPORTED).await;
    }
    let ids = listed(&server, "id").await;
    server.terminate().await;

    let server = start(&url).await;
    assert_refuses(&server, "k").await;
    let client = server.coordination().await;
    client.assert_replay("paid").await;
    client.call(renew_claim("held", "a")).await.renewed();
    assert!(client.call(claim("held", "a")).await.claimed().already_held);
    client.complete_done("held").await;
    acknowledge(&server, &ids).await;
    client.charge("k").await;
}
