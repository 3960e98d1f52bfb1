//! A ledger that was restored from a backup as docs/ledger.md describes.

use super::common::*;
use crate::support::claims::claim_with_body;
use crate::support::failures::error_details;
use crate::support::pages::{blocks, page};
use crate::support::postgres::{chown_to_postgres, program, run};

async fn restore<'a>(database: &Database<'a>) -> Database<'a> {
    let page = page("ledger.md");
    let mut blocks = blocks(page.split_once("## Restore from a backup").unwrap().1).into_iter();
    let statements = blocks.find(|block| block.language == "sql").unwrap().text;
    let restored = database.backup().await;
    execute(&restored.connect().await, &statements).await;
    restored
}

/// Drains the instance, and starts one on another database.
async fn switch_to(f: Fixture, database: &Database<'_>) -> Fixture {
    f.service.stop().await.unwrap();
    Fixture::on(f.stores, on_ledger(&database.url())).await
}

#[tokio::test]
async fn later_work_is_not_repeated() {
    const DONE: [&str; 4] = ["begun", "replayed", "abandoned", "mismatched"];
    let lost = Database::create().await;
    let f = start_on(on_ledger(&lost.url())).await;
    f.call(claim("begun", "a")).await.expect_grant(FIRST);
    f.service.stop().await.unwrap();
    let backup = lost.backup().await;

    let f = Fixture::on(f.stores, on_ledger(&lost.url())).await;
    for key in DONE {
        f.call(claim(key, "a")).await.claimed();
        f.complete_done(key).await;
    }
    f.call(long_claim("in flight")).await.claimed();
    f.charge("forgotten").await;
    resolve(&f, "forgotten", FORGET).await;

    // The first request for a key must not hide what only Redis knows about it.
    let restored = restore(&backup).await;
    let f = switch_to(f, &restored).await;
    for (key, reason) in [
        ("abandoned", LossReason::Completed),
        ("in flight", LossReason::TakenOver),
    ] {
        let outcome = f.call(abandon(key, "b", AbandonEffect::None)).await;
        assert_eq!(outcome, Outcome::Lost(reason), "{key}");
    }
    let mismatch = f.call(claim_with_body("mismatched", "b", b"other")).await;
    mismatch.expect_mismatch("POST /v1/charges");

    let sql = restored.connect().await;
    for _ in ["with Redis's data", "without it"] {
        for key in DONE {
            f.assert_replay(key).await;
        }
        f.call(claim("in flight", "c")).await.in_flight();
        wait_for_row(&sql, IMPORTED).await;
        flush(&f.redis).await;
    }
    f.complete_done("in flight").await;
    acknowledge_losses(&f).await;
    f.call(claim("forgotten", "b")).await.expect_grant(FIRST);

    // New cache entries are trusted again.
    truncate(&sql).await;
    f.assert_replay("in flight").await;
}

cases! { unconfirmed_copy_is_refused:
    at_startup(false),
    once_redis_responds(true),
}

async fn unconfirmed_copy_is_refused(is_redis_down: bool) {
    let lost = Database::create().await;
    let f = start_on(on_ledger(&lost.url())).await;
    f.charge("earlier").await;
    f.service.stop().await.unwrap();
    let backup = lost.backup().await;
    let f = Fixture::on(f.stores, on_ledger(&lost.url())).await;
    f.charge("later").await;
    f.service.stop().await.unwrap();

    if is_redis_down {
        f.stores.redis.stop_process();
    }
    let server = Program::ready(&f.stores.redis.url(), &["--ledger-url", &backup.url()]).await;
    let client = server.coordination().await;
    if is_redis_down {
        client.retry(claim("earlier", "b")).await.replay();
        f.stores.redis.resume_process();
    }
    server.wait_for_log("is new or a copy").await;
    let refusal = claim("later", "b").send(client.clone()).await.unwrap_err();
    assert_eq!(error_details(&refusal).reason, "DATA_LOSS_UNACKNOWLEDGED");

    execute(&backup.connect().await, "SELECT claimlock.restored()").await;
    eventually("the replay", async || {
        claim("later", "b").send(client.clone()).await.ok()
    })
    .await;
    client.assert_replay("later").await;
}

#[tokio::test]
async fn same_backup_restored_twice() {
    let backup = Database::create().await;
    let f = start_on(on_ledger(&restore(&backup).await.url())).await;
    acknowledge_losses(&f).await;
    f.charge("k").await;

    let second = restore(&backup).await;
    let f = switch_to(f, &second).await;
    wait_for_row(&second.connect().await, IMPORTED).await;
    flush(&f.redis).await;
    f.assert_replay("k").await;
}

#[tokio::test]
async fn cache_ttl_keeps_retention() {
    let mut stores = Stores::start(Backend::Redis).await;
    let (lost, backup) = (Database::create().await, Database::create().await);
    let (url, done) = (stores.redis.url(), response(b"done"));
    let flags = ["--ledger-cache-ttl=1h", "--store-timeout=20s"];
    let serve = async |database: &Database<'_>| {
        let ledger = ["--ledger-url", &database.url(), "--ledger-timeout=20s"];
        let server = Program::ready(&url, &[&flags[..], &ledger].concat()).await;
        wait_for_row(&database.connect().await, IMPORTED).await;
        server
    };
    // Without a ledger, nothing is capped.
    let mut server = Program::ready(&url, &flags).await;
    server.coordination().await.charge("imported").await;
    server.terminate().await;
    stores.advance(2 * HOUR);
    server = serve(&lost).await;
    server.coordination().await.charge("cached").await;
    server.terminate().await;

    server = serve(&restore(&backup).await).await;
    stores.advance(2 * HOUR);
    assert_eq!(stores.redis.list("KEYS cl:c:*").await, [""; 0]);
    let client = server.coordination().await;
    for (key, left) in [("imported", RETENTION - 2 * HOUR), ("cached", RETENTION)].repeat(2) {
        let outcome = client.call(claim(key, "b")).await;
        outcome.expect_replay(Some(&done), 1, left);
    }
}

cases! { dump_restores_as_schema_then_data:
    copy(&[], &[]),
    parallel(&[], &["--jobs=4"]),
    inserts(&["--inserts", "--quote-all-identifiers"], &[]),
    without_triggers(&[], &["--disable-triggers"]),
}

async fn dump_restores_as_schema_then_data(dump_flags: &[&str], data_flags: &[&str]) {
    let (source, target) = (Database::create().await, Database::empty().await);
    let f = start_on(on_ledger(&source.url())).await;
    f.charge("paid").await;
    f.call(strict_claim("open", "a")).await.claimed();
    f.call(abandon("open", "a", AbandonEffect::Unknown)).await;

    let directory = tempfile::tempdir().unwrap();
    chown_to_postgres(directory.path());
    let dump = directory.path().join("dump");
    let flags = ["--dbname", &source.url(), "--format=custom", "--file"];
    run(program("pg_dump").args(dump_flags).args(flags).arg(&dump));
    for (part, extra) in [("--schema-only", &[][..]), ("--data-only", data_flags)] {
        let flags = ["--dbname", &target.url(), "--exit-on-error", part];
        run(program("pg_restore").args(flags).args(extra).arg(&dump));
    }
    let (sql, index) = (target.connect().await, "SELECT FROM claimlock.open_claims");
    assert_eq!(count_rows(&sql, index).await, 1);

    flush(&f.redis).await;
    let f = switch_to(f, &target).await;
    f.assert_replay("paid").await;
    f.call(claim("open", "b")).await.uncertain();
    f.call(strict_claim("new", "a")).await.claimed();
    assert_eq!(count_rows(&sql, index).await, 2);
}
