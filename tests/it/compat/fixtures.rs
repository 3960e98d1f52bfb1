//! Today's server reads the snapshots that the released binaries wrote.

use super::snapshot::Restored;
use super::{BACKENDS, Backend, RECORD_LOSS, Release, Variant, WITHOUT_QUORUM};
use super::{V1, V2, V3, V4, V5, V6, V7, client, failover, read};
use crate::support::client_ext::ClientExt as _;
use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::postgres::ledger_settings;
use crate::support::program::{FILE, Program};
use crate::support::requests::{acquire, claim, millis, release, response};
use crate::support::responses::{acquired, claimed, held, released, replay};
use crate::support::shell::Shell;
use claimlock_client::proto::AcquireLockRequest;
use claimlock_client::proto::ListLockWaitersRequest;
use claimlock_client::{Acquisition, Lock};
use std::fs;

/// The lock for which [`waiter`] waits in each snapshot of the states.
pub const QUEUED: &str = "queued";
/// The loss that `RECORD_LOSS` names.
const LOSS_ID: &str = "6174542d7efd";

impl Variant {
    /// Version 5 changed neither encryption nor the quorum, and version 6 changed only the ledger.
    fn has_fixture(&self) -> bool {
        match self.release {
            V5 => !self.encrypted && self.backend != Backend::Quorum,
            V6 => !self.encrypted && self.backend == Backend::Ledger,
            _ => true,
        }
    }
}

pub fn waiter() -> AcquireLockRequest {
    AcquireLockRequest {
        wait: millis(30_000),
        ..acquire(QUEUED, "waiter")
    }
}

#[tokio::test]
async fn v1_is_readable() {
    read_everything(V1).await;
}

#[tokio::test]
async fn v2_is_readable() {
    read_everything(V2).await;
}

#[tokio::test]
async fn v3_is_readable() {
    read_everything(V3).await;
}

#[tokio::test]
async fn v4_is_readable() {
    read_everything(V4).await;
}

#[tokio::test]
async fn v5_is_readable() {
    read_everything(V5).await;
}

#[tokio::test]
async fn v6_is_readable() {
    read_everything(V6).await;
}

#[tokio::test]
async fn v7_is_readable() {
    read_everything(V7).await;
}

async fn read_everything(version: Release) {
    for variant in version.variants(BACKENDS).filter(Variant::has_fixture) {
        let restored = Restored::start(variant).await;
        restored.restore_keys(|key| !key.contains(QUEUED)).await;
        restored.adopt_markers().await;
        let server = restored.stores.serve(FILE).await;
        if [V4, V5, V7].contains(&version) {
            // The upgrade step for the snapshot's open loss.
            let acknowledge = format!("data-loss acknowledge {LOSS_ID} --reason r");
            Shell::new(server.grpc).exits(0, &acknowledge).await;
        }
        read(&server, &variant.groups(), &restored.snapshot.saved).await;

        // A queue position lasts 3 s without a heartbeat, which the server's start could outlast.
        let mut client = server.coordination().await;
        restored.reset_clocks();
        restored.restore_keys(|key| key.contains(QUEUED)).await;
        let refused = held(client.acquire_lock(acquire(QUEUED, "newcomer")).await);
        assert_eq!(refused.queue_length, 1);
        let request = ListLockWaitersRequest {
            resource: QUEUED.into(),
            ..Default::default()
        };
        let listed = super::client(&server).list_lock_waiters(request).await;
        let name = (version >= V3).then(|| waiter().holder);
        assert_eq!(listed.unwrap().waiters[0].holder, name.unwrap_or_default());
        released(client.release_lock(release(QUEUED, "holder")).await);
        // A quorum's queue is not strictly FIFO.
        if variant.backend != Backend::Quorum {
            held(client.acquire_lock(acquire(QUEUED, "newcomer")).await);
        }
        acquired(client.acquire_lock(waiter()).await);
    }
}

#[tokio::test]
async fn v1_survives_redis_data_loss() {
    read_without_redis(V1).await;
}

#[tokio::test]
async fn v2_survives_redis_data_loss() {
    read_without_redis(V2).await;
}

#[tokio::test]
async fn v7_survives_redis_data_loss() {
    read_without_redis(V7).await;
}

async fn read_without_redis(release: Release) {
    for variant in release.variants(WITHOUT_QUORUM) {
        let restored = Restored::start(variant).await;
        let server = restored.stores.serve(FILE).await;
        let groups: &[&str] = match variant.backend {
            Backend::Ledger => &["claims", "receipts"],
            _ => &["receipts"],
        };
        read(&server, groups, &restored.snapshot.saved).await;
    }
}

#[tokio::test]
async fn v3_marker_reveals_data_loss() {
    let restored = Restored::start(V3.plain(Backend::Redis)).await;
    restored.restore_keys(|_| true).await;
    let redis = &restored.stores.redis;
    let marker = redis.list("KEYS cl:m{*").await.remove(0);
    let server = restored.stores.serve(FILE).await;
    let losses = async || {
        Scrape::at(server.http)
            .await
            .value("claimlock_store_data_losses_total")
    };
    assert!(losses().await == 0.0);
    // The server notices only a change that follows its first read.
    eventually("the loss to be reported", async || {
        redis.run(&format!("APPEND {marker} x")).await;
        (losses().await > 0.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn v4_data_loss_stays_on_record() {
    for (backend, store) in [(Backend::Redis, "redis"), (Backend::Ledger, "cache")] {
        let restored = Restored::start(V4.plain(backend)).await;
        // With a ledger, the record must come from its table.
        let is_wanted = |key: &str| backend == Backend::Redis || key != "cl:m:losses";
        restored.restore_keys(is_wanted).await;
        let server = restored.stores.serve(FILE).await;
        let shell = Shell::new(server.grpc);
        let loss = shell.run("data-loss ls -o json", &[]).await.json();
        assert!(loss["id"] == LOSS_ID && loss["store"] == store, "{loss}");
    }
}

/// Version 4 wrote no tombstone, so it is the control.
#[tokio::test]
async fn v5_tombstone_outlasts_its_loss() {
    for version in [V4, V5, V7] {
        let restored = Restored::start(version.plain(Backend::Redis)).await;
        restored.restore_keys(|_| true).await;
        let expire = format!("HDEL cl:m:losses {LOSS_ID}");
        assert!(restored.stores.redis.query::<bool>(&expire).await);
        let server = restored.stores.serve_with(FILE, RECORD_LOSS).await;
        let listed = Shell::new(server.grpc).exits(0, "data-loss ls").await;
        assert_eq!(listed.stdout.contains(LOSS_ID), version == V4, "{listed:?}");
    }
}

#[tokio::test]
async fn v6_possible_loss_is_reported_without_a_refusal() {
    let restored = Restored::start(V6.plain(Backend::Ledger)).await;
    restored.restore_keys(|_| true).await;
    let server = restored.stores.serve_with(FILE, failover::FLAGS).await;
    assert_eq!(failover::losses(&server).await, ["both"]);
    let client = server.coordination().await;
    client.retry(claim("new", "a")).await.claimed();
}

/// The restored ledger keeps its ID, because the database `postgres` has a fixed OID since PostgreSQL 15.
#[tokio::test]
async fn v2_cache_entries_are_used() {
    // Written after the last resolution, which invalidates all earlier entries.
    const KEY: &str = "response expired";
    let restored = Restored::start(V2.plain(Backend::Ledger)).await;
    restored.restore_keys(|_| true).await;
    let postgres = restored.postgres.as_ref().unwrap();
    let sql = postgres.connect("postgres").await;
    let deleted = sql.execute("DELETE FROM claimlock.claims WHERE key = $1", &[&KEY]);
    assert_eq!(deleted.await.unwrap(), 1);
    let server = restored.stores.serve(FILE).await;
    let mut retry = claim(KEY, "b");
    retry.operation.clear();
    replay(server.coordination().await.claim(retry).await);
}

#[tokio::test]
async fn v1_grants_suffice_to_resolve_claims() {
    let mut restored = Restored::start(V1.plain(Backend::Ledger)).await;
    let postgres = restored.postgres.take().unwrap();
    crate::support::postgres::create_worker(&postgres.connect("postgres").await, "worker").await;
    let url = postgres.url("postgres");
    let schema = claimlock::testing::Schema::at(&ledger_settings(&url)).unwrap();
    schema.migrate().await.unwrap();
    let flags = [
        "--no-migrate",
        "--ledger-timeout=10s",
        "--ledger-url",
        &url.replace("postgres@", "worker@"),
    ];
    let server = Program::serve(&restored.stores.redis.url(), &flags).await;
    let count = count_uncertain(&server).await;
    let shell = Shell::new(server.grpc);
    let list = "claims ls --state uncertain --all-tenants -o json --scan";
    let scanned = shell.run(list, &[]).await.stdout;
    assert!(
        count > 0.0 && count == scanned.lines().count() as f64,
        "{count}: {scanned}"
    );
    fs::write(shell.path("all"), scanned).unwrap();
    for action in ["--extend 1h", "--forget"] {
        let resolve = format!("claims resolve --from all {action} --yes --reason r");
        let output = shell.run(&resolve, &[]).await;
        assert_eq!(output.code, 0, "{output:?}");
    }
}

/// Version 1 rounded long numbers before it hashed them.
#[tokio::test]
async fn v1_long_numbers_match() {
    for variant in V1.variants(WITHOUT_QUORUM) {
        let restored = Restored::named(variant, &format!("legacy-{}", variant.name())).await;
        restored.restore_keys(|_| true).await;
        let server = restored.stores.serve(FILE).await;
        read(&server, &["v1 fingerprints"], &restored.snapshot.saved).await;
    }
}

#[tokio::test]
async fn v1_uncertain_claims_are_indexed() {
    for variant in V1.variants(WITHOUT_QUORUM) {
        let restored = Restored::named(variant, &format!("legacy-{}", variant.name())).await;
        let mut keys = restored.snapshot.redis.keys();
        assert!(!keys.any(|key| key.starts_with("cl:u")), "it has an index");
        restored.restore_keys(|_| true).await;
        let server = restored.stores.serve(FILE).await;
        assert!(count_uncertain(&server).await == 1.0);
        read(&server, &["v1 open claims"], &restored.snapshot.saved).await;
    }
}

/// Versions 1 and 2 could not open a compressed response, so they imported it like an encrypted one.
#[tokio::test]
async fn v1_import_of_a_compressed_response_is_replayed() {
    let restored = Restored::named(V1.plain(Backend::Ledger), "imported").await;
    let sql = restored
        .postgres
        .as_ref()
        .unwrap()
        .connect("postgres")
        .await;
    let is_sealed = "SELECT FROM claimlock.claims WHERE response_sealed";
    sql.query_one(is_sealed, &[]).await.unwrap();
    let server = restored.stores.serve(FILE).await;
    let replayed = replay(server.coordination().await.claim(claim("k", "b")).await);
    assert_eq!(
        replayed.response,
        Some(response(&b"compressible ".repeat(5000)))
    );
}

/// The ledger's marker names a key, and gets a random base if Redis lacks that key, as in the control.
#[tokio::test]
async fn cache_marker_is_found() {
    for (version, has_key) in [(V6, true), (V7, true), (V7, false)] {
        let restored = Restored::start(version.plain(Backend::Ledger)).await;
        restored
            .restore_keys(|key| has_key || !key.starts_with("cl:m:"))
            .await;
        let sql = restored
            .postgres
            .as_ref()
            .unwrap()
            .connect("postgres")
            .await;
        let marker = async || {
            let row = sql.query_one("SELECT cache_marker FROM claimlock.timeline", &[]);
            row.await.unwrap().get::<_, i64>(0)
        };
        let stored = marker().await;
        let _server = restored.stores.serve(FILE).await;
        // Its low bits are a digest of the Redis process, or 0 during an outage.
        let renewed = eventually("a marker for this Redis", async || {
            Some(marker().await).filter(|&it| it != stored && it as u32 != 0)
        })
        .await;
        let is_successor = (0..4096).contains(&((renewed >> 32) - (stored >> 32)));
        assert_eq!(
            is_successor, has_key,
            "{version:?}: {stored:x}, then {renewed:x}"
        );
    }
}

/// The control has the same record, but its ledger has settled the failover.
#[tokio::test]
async fn v7_failover_refuses_claims_until_acknowledged() {
    for is_control in [false, true] {
        let mut restored = Restored::named(V7.plain(Backend::Ledger), "failover").await;
        restored.stores.redis.kill();
        if is_control {
            let sql = restored
                .postgres
                .as_ref()
                .unwrap()
                .connect("postgres")
                .await;
            let settle = "UPDATE claimlock.timeline SET failover = NULL";
            sql.batch_execute(settle).await.unwrap();
        }
        let server = restored.stores.serve_with(FILE, failover::FLAGS).await;
        let (client, shell) = (server.coordination().await, Shell::new(server.grpc));
        client.assert_replay("paid").await;
        if !is_control {
            failover::assert_refuses(&server).await;
            let loss = shell.exits(0, "data-loss ls -o json").await.json();
            assert_eq!(loss, restored.snapshot.saved["failover"]["listed"]);
            let id = loss["id"].as_str().unwrap();
            shell
                .exits(0, &format!("data-loss acknowledge {id} --reason r"))
                .await;
        }
        let attempt = async || client.clone().claim(claim("new", "a")).await.ok();
        claimed(Ok(eventually("a grant", attempt).await));
    }
}

/// The conformance suite holds the other clients to the same tickets and hashed names.
#[tokio::test]
async fn v7_tickets_are_adopted() {
    let restored = Restored::named(V7.plain(Backend::Redis), "tickets").await;
    let server = restored.stores.serve(FILE).await;
    let (client, tickets) = (client(&server), &restored.snapshot.saved);
    let adopt = async |name: &str| {
        let ticket = tickets[name]["ticket"].as_str().unwrap();
        client.adopt_lock(ticket).await.unwrap()
    };
    assert!(
        adopt("digest:Zoë").await.is_err(),
        "the control has no lock"
    );
    restored.restore_keys(|key| key.starts_with("cl:l:")).await;
    for (name, saved) in tickets {
        let acquire = async || client.acquire(&Lock::new(name)).await.unwrap();
        assert!(matches!(acquire().await, Acquisition::Held(_)), "{name}");
        let lock = adopt(name).await.unwrap();
        let fencing_token = saved["fencingToken"].as_str().unwrap();
        assert!(lock.fencing_token() > fencing_token.parse().unwrap());
        assert!(adopt(name).await.is_err(), "a second adopter");
        lock.release().await.unwrap().unwrap();
        assert!(
            matches!(acquire().await, Acquisition::Acquired(_)),
            "{name}"
        );
    }
}

/// The gauge's value, once the index is complete.
async fn count_uncertain(server: &Program) -> f64 {
    eventually("a complete check", async || {
        let scrape = Scrape::at(server.http).await;
        let is_complete = scrape.value("claimlock_uncertain_check_ok") == 1.0;
        is_complete.then(|| scrape.value("claimlock_uncertain_claims"))
    })
    .await
}
