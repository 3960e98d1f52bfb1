//! Records the latest release's fixtures with its binary and clients.

use super::fixtures::{QUEUED, waiter};
use super::snapshot::{dump, now, save};
use super::{BACKENDS, Backend, LATEST, RECORD_LOSS, ROOT, Saved, Stores};
use super::{compression, embedded, failover, released, start_redis, wait_for_queue, write};
use crate::support::BOUND;
use crate::support::client_ext::ClientExt as _;
use crate::support::ledger::wait_for_row;
use crate::support::postgres::{Postgres, run};
use crate::support::program::Program;
use crate::support::requests::acquire;
use crate::support::responses::acquired;
use crate::support::shell::Shell;
use claimlock_conformance::calls::driver::Driver;
use serde_json::json;
use std::collections::BTreeMap;
use std::process::Command;

#[tokio::test]
#[ignore = "make compat-fixtures"]
async fn states() {
    for variant in LATEST.variants(BACKENDS) {
        let postgres = Postgres::start().await;
        let ledger_url = (variant.backend == Backend::Ledger).then(|| postgres.url("postgres"));
        let stores = Stores::start(variant, ledger_url).await;
        let flags = [compression::FLAGS, RECORD_LOSS].concat();
        let server = stores.serve_with(&released("claimlock"), &flags).await;
        let saved = write(&server, &variant.groups()).await;
        stores.save_ledger(&variant.name());
        let mut client = server.coordination().await;
        acquired(client.acquire_lock(acquire(QUEUED, "holder")).await);
        tokio::spawn(async move { client.acquire_lock(waiter()).await });
        wait_for_queue(&server, QUEUED, 1).await;
        stores.save_keys(&variant.name(), saved).await;
    }
}

#[tokio::test]
#[ignore = "make compat-fixtures"]
async fn embedded_directory() {
    embedded::record(LATEST, &released("claimlock")).await;
}

/// A ledger that has failed over while Redis is unavailable.
#[tokio::test]
#[ignore = "make compat-fixtures"]
async fn unsettled_failover() {
    let (binary, mut postgres) = (released("claimlock"), Postgres::start().await);
    let variant = LATEST.plain(Backend::Ledger);
    let mut stores = Stores::start(variant, Some(postgres.url("postgres"))).await;
    let server = stores.serve_with(&binary, failover::FLAGS).await;
    server.coordination().await.charge("paid").await;
    failover::wait_for_timeline(&postgres, 1).await;
    drop(server);
    stores.redis.kill();
    postgres.fail_over_to(postgres.standby().await).await;

    let server = stores.serve_with(&binary, failover::FLAGS).await;
    failover::assert_refuses(&server).await;
    let sql = postgres.connect("postgres").await;
    wait_for_row(&sql, "SELECT FROM claimlock.data_losses").await;
    let shell = Shell::new(server.grpc);
    let listed = shell.exits(0, "data-loss ls -o json").await.json();
    assert_eq!(listed["store"], "failover");
    drop(server);
    stores.save_ledger("failover");
    stores.redis.restart().await;
    let saved = serde_json::from_value(json!({"failover": {"listed": listed}}));
    stores.save_keys("failover", saved.unwrap()).await;
}

/// Locks with fixed leases that the Python client has handed over, by name.
#[tokio::test]
#[ignore = "make compat-fixtures"]
async fn tickets() {
    let stores = Stores::start(LATEST.plain(Backend::Redis), None).await;
    let server = stores.serve(&released("claimlock")).await;
    let python = released("source/clients/python");
    let command = [
        format!("{ROOT}/clients/python/.venv/bin/python"),
        format!("{python}/conformance/driver.py"),
        "--mode=sync".to_owned(),
    ];
    let variables = BTreeMap::from([
        ("PYTHONPATH".to_owned(), format!("{python}/src")),
        (
            "CLAIMLOCK_ENDPOINT".to_owned(),
            format!("http://{}", server.grpc),
        ),
    ]);
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut driver = Driver::start(&command, &variables, log.path()).unwrap();
    let mut call = async |name, arguments| {
        let id = driver.send(name, arguments).await.unwrap();
        driver.response(id, BOUND).await.unwrap().result.unwrap()
    };
    let (long, mut saved) = ("a".repeat(256), Saved::new());
    for (name, mode) in [
        ("digest:Zoë", "EXCLUSIVE"),
        ("a: b", "SHARED"),
        (&long, "SHARED"),
    ] {
        let lock = json!({"as": name, "resource": name, "mode": mode, "leaseMs": 3_600_000, "renew": false});
        let granted = call("tryLock", lock).await;
        let handed = call("handOver", json!({"of": name})).await;
        let values = json!({"ticket": handed["ticket"], "fencingToken": granted["fencingToken"]});
        saved.insert(name.to_owned(), serde_json::from_value(values).unwrap());
    }
    stores.save_keys("tickets", saved).await;
}

/// The keys that the programs in `tests/compat/programs` store.
#[tokio::test]
#[ignore = "make compat-fixtures"]
async fn client_keys() {
    // The client tests restore them without moving the clock, so they must not have expired.
    const YEAR_2100: f64 = 4_102_444_800.0;
    let redis = start_redis().await;
    redis.set_clock_offset(YEAR_2100 - now());
    let flags = ["--redis-url", &redis.url(), "--store-timeout=10s"];
    let server = Program::serve_binary(&released("claimlock"), &flags).await;
    for name in ["go", "java", "python", "typescript", "gateway"] {
        run(Command::new(format!("{ROOT}/tests/compat/run.sh"))
            .args([name, "keys", &released("source/clients")])
            .env("RECORD", "1")
            .env("CLAIMLOCK_BIN", released("claimlock"))
            .env("CLAIMLOCK_ENDPOINT", format!("http://{}", server.grpc)));
    }
    let mut keys = dump(&redis).await;
    keys.retain(|key, _| key.starts_with("cl:c:"));
    save(LATEST, "clients", &keys);
}
