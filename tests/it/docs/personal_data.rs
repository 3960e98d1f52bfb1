//! Checks docs/operations/personal-data.md: each field gets its own marker, which is searched for in the stores, their files and the logs.

use crate::support::calls::get_claim;
use crate::support::eventually;
use crate::support::postgres::{Postgres, connect};
use crate::support::program::Program;
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::service::Admin;
use crate::support::shell::{Shell, run};

// Lists of fields. The marker of `key` is `keymark`.
const CLAIM: &str = "scope key operation claimholder claimtoken";
const LOCK: &str = "resource lockholder locktoken";
const PAYLOADS: &str = "body header checkpoint";

const KEY: &str = "keymark --scope scopemark --tenant tenantmark";
const TOKEN: &str = "--token claimtokenmark-0";
const RESPONSE: &str = "--body body --header x:headermark";

#[track_caller]
fn assert_marks(text: &str, present: &[&str], absent: &[&str]) {
    for (lists, expected) in [(present, true), (absent, false)] {
        for field in lists.iter().flat_map(|list| list.split(' ')) {
            assert_eq!(text.contains(&format!("{field}mark")), expected, "{field}");
        }
    }
}

/// Starts a server that logs everything, with a claim, its checkpoint and a lock.
async fn setup(flags: &[&str]) -> (RedisServer, Program, Shell) {
    let redis = RedisServer::with(RedisOptions {
        appendonly: true,
        // Compression would hide the markers.
        args: ["--rdbcompression", "no"].map(str::to_owned).to_vec(),
        ..RedisOptions::default()
    })
    .await;
    let server = Program::ready(&redis.url(), &[&["--log-level", "trace"], flags].concat()).await;
    let sh = Shell::new(server.grpc);
    for name in ["request", "checkpoint", "body"] {
        sh.write(name, format!("{name}mark"));
    }
    let flags = "--operation operationmark --holder claimholdermark --body request";
    for line in [
        &format!("claim {KEY} {TOKEN} {flags}"),
        &format!("renew claim {KEY} {TOKEN} --checkpoint checkpoint"),
        "acquire resourcemark --holder lockholdermark --token locktokenmark-00",
    ] {
        sh.exits(0, line).await;
    }
    (redis, server, sh)
}

async fn memory(redis: &RedisServer) -> String {
    let dump = redis.dump().await.into_iter();
    let bytes = dump.flat_map(|(key, (value, _))| [key, value]).flatten();
    String::from_utf8_lossy(&Vec::from_iter(bytes)).into_owned()
}

#[tokio::test]
async fn redis_and_log() {
    let (redis, server, sh) = setup(&[]).await;
    let stored = [CLAIM, LOCK, "tenant checkpoint"];
    assert_marks(&memory(&redis).await, &stored, &["request"]);

    let line = format!("complete {KEY} {TOKEN} {RESPONSE} --response-retention 1ms");
    sh.exits(0, &line).await;
    let text = eventually("the response to expire", async || {
        Some(memory(&redis).await).filter(|text| !text.contains("bodymark"))
    });
    assert_marks(&text.await, &[CLAIM], &[PAYLOADS, "request"]);
    let aof = || String::from_utf8_lossy(&redis.append_only_file()).into_owned();
    assert_marks(&aof(), &[PAYLOADS], &["request"]);
    redis.rewrite_append_only_file().await;
    assert_marks(&aof(), &["key"], &[PAYLOADS]);

    let line = "complete keymark --token claimtokenmark-1";
    sh.exits(76, line).await;
    assert_ne!(sh.run("claim keymark --lease 9h", &[]).await.code, 0);
    assert_marks(&server.log(), &[], &[CLAIM, LOCK, PAYLOADS, "request"]);
}

#[tokio::test]
async fn operator_actions() {
    let (redis, server, sh) = setup(&[]).await;
    let line = format!("abandon {KEY} {TOKEN} --effect unknown --reason abandonmark");
    sh.exits(0, &line).await;
    assert_marks(&memory(&redis).await, &[CLAIM, "abandon checkpoint"], &[]);
    let mut request = get_claim("keymark");
    (request.tenant, request.scope) = ("tenantmark".into(), "scopemark".into());
    let info = Admin::new(server.channel().await).get_claim(request).await;
    assert_marks(&format!("{info:?}"), &["abandon"], &["checkpoint token"]);

    let resolve = format!("claims resolve {KEY} --forget");
    for action in [&resolve, "locks release resourcemark"] {
        let line = format!("{action} --yes --reason operatormark");
        sh.exits(0, &line).await;
    }
    let kept = "key claimtoken resource locktoken";
    let erased = "operation claimholder lockholder checkpoint abandon operator";
    assert_marks(&memory(&redis).await, &[kept], &[erased]);

    let log = server.log();
    let is_audit = |line: &&str| line.contains("claimlock::audit");
    let (audit, other): (String, String) = log.lines().partition(is_audit);
    let audited = "scope key operation claimholder resource lockholder operator";
    let never = "token checkpoint abandon request";
    assert_marks(&audit, &[audited], &[never]);
    assert_marks(&other, &[], &[audited, never]);
}

#[tokio::test]
async fn ledger() {
    let postgres = Postgres::start().await;
    let url = postgres.new_url().await;
    let (_redis, _server, sh) = setup(&["--ledger-url", &url]).await;
    let sql = connect(&url).await.unwrap();
    sql.batch_execute("SET bytea_output = escape")
        .await
        .unwrap();
    let table = async || -> String {
        let query = "SELECT string_agg(c::text, '') FROM claimlock.claims c";
        sql.query_one(query, &[]).await.unwrap().get(0)
    };
    assert_marks(&table().await, &[CLAIM, "tenant checkpoint"], &[]);
    let line = format!("complete {KEY} {TOKEN} {RESPONSE}");
    sh.exits(0, &line).await;
    assert_marks(&table().await, &["body header"], &[]);
    let line = format!("claims resolve {KEY} --erase-response --reason operatormark --yes");
    sh.exits(0, &line).await;
    assert_marks(&table().await, &["key"], &[PAYLOADS, "request operator"]);

    sql.batch_execute("CHECKPOINT").await.unwrap();
    let mut grep = sh.program("grep");
    grep.args(["-rhosaF", "-D", "skip"])
        .arg(postgres.directory());
    grep.args(
        "key body header checkpoint request"
            .split(' ')
            .map(|f| format!("-e{f}mark")),
    );
    assert_marks(&run(grep).await.stdout, &["key", PAYLOADS], &["request"]);
    assert_marks(&postgres.log(), &[], &[CLAIM, PAYLOADS]);
}
