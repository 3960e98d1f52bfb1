//! Snapshots of Redis and the ledger that the released binary wrote.
//!
//! They are restored into servers whose clocks are set to the time of the snapshot, so they never expire.

use super::{ALL, Saved, VARIANTS, read, released_binary, wait_for_queue, write};
use crate::support::answers::{acquired, held, released};
use crate::support::postgres::{Postgres, PostgresOptions, program, run};
use crate::support::program::{FILE, Program};
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::{acquire, millis, release};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use claimlock::rpc::proto::AcquireLockRequest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

const QUEUED: &str = "queued";

#[derive(Serialize, Deserialize)]
struct Snapshot {
    /// Unix time in seconds.
    taken_at: f64,
    saved: Saved,
    /// The base64 DUMP and the PEXPIRETIME of each key.
    redis: BTreeMap<String, (String, i64)>,
}

fn path(name: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/compat/fixtures/{name}.{extension}"))
}

#[expect(
    clippy::disallowed_methods,
    reason = "server clocks are set as offsets from the wall clock"
)]
fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

fn waiter() -> AcquireLockRequest {
    AcquireLockRequest {
        wait: millis(30_000),
        ..acquire(QUEUED, "waiter")
    }
}

#[tokio::test]
#[ignore = "rewrites the fixtures: make compat-fixtures"]
async fn record() {
    for variant in VARIANTS {
        let redis = RedisServer::start().await;
        let postgres = Postgres::start().await;
        let ledger = variant.ledger.then(|| postgres.url("postgres"));
        let server = variant
            .serve(&released_binary(), &redis.url(), ledger.as_deref())
            .await;
        let saved = write(&server).await;
        if let Some(url) = &ledger {
            let file = File::create(path(variant.name, "pgdump")).unwrap();
            run(program("pg_dump")
                .args(["--format=custom", url])
                .stdout(file));
        }
        let mut client = server.coordination().await;
        acquired(client.acquire_lock(acquire(QUEUED, "holder")).await);
        tokio::spawn(async move { client.acquire_lock(waiter()).await });
        wait_for_queue(&server, QUEUED, 1).await;
        let keys = redis
            .dump()
            .await
            .into_iter()
            .map(|(key, (value, expiry))| {
                (
                    String::from_utf8(key).unwrap(),
                    (BASE64_STANDARD.encode(value), expiry),
                )
            });
        let snapshot = Snapshot {
            taken_at: now(),
            saved,
            redis: keys.collect(),
        };
        let json = serde_json::to_string_pretty(&snapshot).unwrap();
        fs::write(path(variant.name, "json"), json + "\n").unwrap();
    }
}

#[tokio::test]
async fn released_grants_suffice_to_find_and_resolve_released_uncertain_claims() {
    use crate::support::{metrics::Scrape, shell::Shell};
    let (redis, postgres) = (RedisServer::start().await, restore_ledger("ledger").await);
    let snapshot: Snapshot =
        serde_json::from_slice(&fs::read(path("ledger", "json")).unwrap()).unwrap();
    postgres.set_clock_offset(snapshot.taken_at - now());
    crate::ledger::world::create_worker(&postgres.connect("postgres").await, "worker").await;
    let url = postgres.url("postgres");
    let settings = crate::support::postgres::ledger_settings(&url);
    claimlock::ledger::Schema::at(&settings)
        .unwrap()
        .migrate()
        .await
        .unwrap();
    let flags = [
        "--no-migrate",
        "--ledger-timeout=10s",
        "--ledger-url",
        &url.replace("postgres@", "worker@"),
    ];
    let server = Program::serve(&redis.url(), &flags).await;
    let count = crate::support::eventually("a complete check", async || {
        let scrape = Scrape::at(server.http).await;
        let is_complete = scrape.value("claimlock_uncertain_check_ok") == 1.0;
        is_complete.then(|| scrape.value("claimlock_uncertain_claims"))
    })
    .await;
    let shell = Shell::new(server.grpc);
    let list = "claims ls --state uncertain --all-tenants -o json";
    let scanned = shell.run(&format!("{list} --scan"), &[]).await.stdout;
    assert!(
        count > 0.0 && count == scanned.lines().count() as f64,
        "{count}: {scanned}"
    );
    fs::write(shell.path("all"), scanned).unwrap();
    for action in ["--extend 1h", "--forget"] {
        let ran = shell
            .run(
                &format!("claims resolve --from all {action} --yes --reason r"),
                &[],
            )
            .await;
        assert_eq!(ran.code, 0, "{ran:?}");
    }
}

#[tokio::test]
async fn every_released_record_and_row_is_read_correctly() {
    restore_and_read(true).await;
}

#[tokio::test]
async fn released_rows_and_receipts_are_read_correctly_after_redis_lost_its_data() {
    restore_and_read(false).await;
}

async fn restore_and_read(restore_redis: bool) {
    for variant in VARIANTS {
        eprintln!("{variant:?}");
        let snapshot: Snapshot =
            serde_json::from_slice(&fs::read(path(variant.name, "json")).unwrap()).unwrap();
        let postgres = if variant.ledger {
            Some(restore_ledger(variant.name).await)
        } else {
            None
        };
        let redis = RedisServer::with(RedisOptions {
            movable_clock: true,
            ..RedisOptions::default()
        })
        .await;
        let offset = snapshot.taken_at - now();
        redis.set_clock_offset(offset);
        if let Some(postgres) = &postgres {
            postgres.set_clock_offset(offset);
        }
        if restore_redis {
            let mut restore = redis::pipe();
            for (key, (value, expiry)) in &snapshot.redis {
                let value = BASE64_STANDARD.decode(value).unwrap();
                restore.cmd("RESTORE").arg((key, expiry, value, "ABSTTL"));
            }
            restore
                .exec_async(&mut redis.connect().await)
                .await
                .unwrap();
        }
        let ledger = postgres.as_ref().map(|postgres| postgres.url("postgres"));
        let server = variant.serve(FILE, &redis.url(), ledger.as_deref()).await;
        if restore_redis {
            // First, because a queue position lasts 3 s without a heartbeat.
            assert_waiter_is_next(&server).await;
        }
        let groups = match (restore_redis, variant.ledger) {
            (true, _) => ALL,
            (false, true) => &["claims", "receipts"],
            (false, false) => &["receipts"],
        };
        read(&server, groups, &snapshot.saved).await;
    }
}

async fn restore_ledger(name: &str) -> Postgres {
    let postgres = Postgres::with(PostgresOptions {
        movable_clock: true,
        ..PostgresOptions::default()
    })
    .await;
    // Roles are not part of a database dump.
    let sql = postgres.connect("postgres").await;
    sql.batch_execute("CREATE ROLE claimlock_application")
        .await
        .unwrap();
    let dump = File::open(path(name, "pgdump")).unwrap();
    run(program("pg_restore")
        .args(["--dbname", &postgres.url("postgres")])
        .stdin(dump));
    postgres
}

async fn assert_waiter_is_next(server: &Program) {
    let mut client = server.coordination().await;
    released(client.release_lock(release(QUEUED, "holder")).await);
    let refused = held(client.acquire_lock(acquire(QUEUED, "newcomer")).await);
    assert_eq!(refused.queue_length, 1);
    acquired(client.acquire_lock(waiter()).await);
}
