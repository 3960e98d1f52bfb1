//! Snapshots of Redis, the ledger and quorum members that the released binaries wrote.
//!
//! They are restored into servers whose clocks are set to the time of the snapshot, so they never expire.

use super::{BACKENDS, Backend, RECORD_LOSS, ROOT, Release, Saved, Stores, Variant};
use super::{V1, V2, V3, V4, V5, V6, compression, failover};
use super::{read, start_redis, wait_for_queue, write};
use crate::support::client_ext::ClientExt as _;
use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::postgres::{Postgres, PostgresOptions, ledger_settings, program, run};
use crate::support::program::{FILE, Program};
use crate::support::redis::RedisServer;
use crate::support::requests::{acquire, claim, millis, release};
use crate::support::responses::{acquired, held, released, replay};
use crate::support::shell::Shell;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use claimlock_client::internal::proto::AcquireLockRequest;
use claimlock_client::proto::ListLockWaitersRequest;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek as _, Write as _};
use std::process::Command;
use std::time::UNIX_EPOCH;

const QUEUED: &str = "queued";
/// The loss that `RECORD_LOSS` names.
const LOSS_ID: &str = "6174542d7efd";

/// The base64 DUMP and the PEXPIRETIME of each key.
type Keys = BTreeMap<String, (String, i64)>;

#[derive(Serialize, Deserialize)]
struct Snapshot {
    /// Unix time in seconds.
    taken_at: f64,
    saved: Saved,
    redis: Keys,
    /// By member name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    members: BTreeMap<String, Keys>,
}

impl Variant {
    /// Version 5 changed neither encryption nor the quorum, and version 6 changed only the ledger.
    fn has_fixture(&self) -> bool {
        match self.release {
            V5 => !self.encrypted && self.backend != Backend::Quorum,
            V6 => !self.encrypted && self.backend == Backend::Ledger,
            _ => true,
        }
    }

    fn path(self, extension: &str) -> String {
        let suffix = if self.encrypted { "-encrypted" } else { "" };
        let name = format!("{:?}{suffix}.{extension}", self.backend).to_lowercase();
        match self.release.format {
            1 => format!("{ROOT}/tests/compat/fixtures/{name}"),
            format => format!("{ROOT}/tests/compat/v{format}/fixtures/{name}.gz"),
        }
    }
}

fn save(path: &str, bytes: &[u8]) {
    let mut file = File::create(path).unwrap();
    if path.ends_with(".gz") {
        let mut encoder = GzEncoder::new(file, Compression::best());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap();
    } else {
        file.write_all(bytes).unwrap();
    }
}

fn open(path: &str) -> File {
    let file = File::open(path).unwrap();
    if !path.ends_with(".gz") {
        return file;
    }
    let mut plain = tempfile::tempfile().unwrap();
    io::copy(&mut GzDecoder::new(file), &mut plain).unwrap();
    plain.rewind().unwrap();
    plain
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

fn member_name(member: &RedisServer) -> String {
    member.socket_path().display().to_string()
}

async fn dump(redis: &RedisServer) -> Keys {
    let mut connection = redis.connect().await;
    let mut dump = Keys::new();
    for key in redis.list("KEYS *").await {
        let mut read = redis::pipe();
        read.cmd("DUMP").arg(&key).cmd("PEXPIRETIME").arg(&key);
        let (value, expiry): (Option<Vec<u8>>, i64) =
            read.query_async(&mut connection).await.unwrap();
        dump.extend(value.map(|value| (key, (BASE64_STANDARD.encode(value), expiry))));
    }
    dump
}

#[tokio::test]
#[ignore = "rewrites the fixtures: make compat-fixtures"]
async fn record() {
    for release in Release::selected() {
        for variant in release.variants(BACKENDS).filter(Variant::has_fixture) {
            record_states(variant).await;
        }
        if matches!(release, V2 | V3 | V4) {
            record_clients(release).await;
        }
    }
}

async fn record_states(variant: Variant) {
    let mut postgres = Postgres::start().await;
    let ledger_url = (variant.backend == Backend::Ledger).then(|| postgres.url("postgres"));
    let mut stores = Stores::start(variant, ledger_url).await;
    let flags = match variant.release {
        V3 => compression::FLAGS,
        V4 | V5 => RECORD_LOSS,
        _ => &[],
    };
    let binary = variant.release.binary();
    let server = match variant.release {
        V6 => failover::promote_standby(&mut stores, &mut postgres, [&binary; 2], true).await,
        _ => stores.serve_with(&binary, flags).await,
    };
    let saved = write(&server, variant.recorded_groups()).await;
    if let Some(url) = &stores.ledger_url {
        let output = program("pg_dump").args(["--format=custom", url]).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{output:?}");
        save(&variant.path("pgdump"), &output.stdout);
    }
    let mut client = server.coordination().await;
    acquired(client.acquire_lock(acquire(QUEUED, "holder")).await);
    tokio::spawn(async move { client.acquire_lock(waiter()).await });
    wait_for_queue(&server, QUEUED, 1).await;
    let mut members = BTreeMap::new();
    for member in &stores.members {
        members.insert(member_name(member), dump(member).await);
    }
    let snapshot = Snapshot {
        redis: dump(&stores.redis).await,
        taken_at: now(),
        saved,
        members,
    };
    let json = serde_json::to_string_pretty(&snapshot).unwrap() + "\n";
    save(&variant.path("json"), json.as_bytes());
}

/// Records the keys that a release's programs store with its clients.
async fn record_clients(release: Release) {
    // The client tests restore them without moving the clock, so they must not have expired.
    const YEAR_2100: f64 = 4_102_444_800.0;
    let redis = start_redis().await;
    redis.set_clock_offset(YEAR_2100 - now());
    let flags = ["--redis-url", &redis.url(), "--store-timeout=10s"];
    let server = Program::serve_binary(&release.binary(), &flags).await;
    let Release { format, commit } = release;
    let clients = format!("{ROOT}/target/released/{commit}/source/clients");
    let names: &[&str] = match release {
        // tests/system/effects/test_released_rows.py records the clients' rows.
        V4 => &["gateway"],
        _ => &["go", "java", "python", "typescript", "gateway"],
    };
    for &name in names {
        run(Command::new(format!("{ROOT}/tests/compat/run.sh"))
            .arg(format.to_string())
            .args([name, &clients])
            .env("RECORD", "1")
            .env("CLAIMLOCK_BIN", release.binary())
            .env("CLAIMLOCK_ENDPOINT", format!("http://{}", server.grpc)));
    }
    let mut keys = dump(&redis).await;
    keys.retain(|key, _| key.starts_with("cl:c:") && key.contains("stored-"));
    let path = format!("{ROOT}/tests/compat/v{format}/fixtures/clients.json.gz");
    save(&path, &serde_json::to_vec_pretty(&keys).unwrap());
}

/// A variant's stores, with only the ledger restored so far.
struct Restored {
    stores: Stores,
    postgres: Option<Postgres>,
    snapshot: Snapshot,
}

impl Restored {
    async fn start(variant: Variant) -> Self {
        let json = io::read_to_string(open(&variant.path("json"))).unwrap();
        let snapshot: Snapshot = serde_json::from_str(&json).unwrap();
        let postgres = match variant.backend {
            Backend::Ledger => Some(restore_ledger(variant).await),
            _ => None,
        };
        let ledger_url = postgres.as_ref().map(|postgres| postgres.url("postgres"));
        let this = Self {
            stores: Stores::start(variant, ledger_url).await,
            postgres,
            snapshot,
        };
        this.reset_clocks();
        this
    }

    async fn plain_ledger(release: Release) -> Self {
        Self::start(release.variants(&[Backend::Ledger]).next().unwrap()).await
    }

    fn reset_clocks(&self) {
        let offset = self.snapshot.taken_at - now();
        for (redis, _) in self.servers() {
            redis.set_clock_offset(offset);
        }
        if let Some(postgres) = &self.postgres {
            postgres.set_clock_offset(offset);
        }
    }

    fn servers(&self) -> impl Iterator<Item = (&RedisServer, &Keys)> {
        let members = self.stores.members.iter();
        let members = members.zip(self.snapshot.members.values());
        members.chain([(&self.stores.redis, &self.snapshot.redis)])
    }

    async fn restore_keys(&self, is_wanted: impl Fn(&str) -> bool) {
        for (redis, keys) in self.servers() {
            let mut restore = redis::pipe();
            restore.cmd("PING");
            for (key, (value, expiry)) in keys.iter().filter(|(key, _)| is_wanted(key)) {
                let value = BASE64_STANDARD.decode(value).unwrap();
                let expiry = expiry.max(&0);
                restore.cmd("RESTORE").arg((key, expiry, value, "ABSTTL"));
            }
            let mut connection = redis.connect().await;
            restore.exec_async(&mut connection).await.unwrap();
        }
    }

    /// Gives the markers the new members' names and run IDs, as if the members had never restarted.
    async fn adopt_markers(&self) {
        let members = &self.stores.members;
        for member in members {
            let mut settings: String = member.query("HGET cl:q settings").await;
            for (old, new) in self.snapshot.members.keys().zip(members) {
                settings = settings.replace(old, &member_name(new));
            }
            let info: redis::InfoDict = member.query("INFO server").await;
            let run_id: String = info.get("run_id").unwrap();
            redis::cmd("HSET")
                .arg(("cl:q", "settings", settings, "run_id", run_id))
                .exec_async(&mut member.connect().await)
                .await
                .unwrap();
        }
    }
}

async fn restore_ledger(variant: Variant) -> Postgres {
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
    run(program("pg_restore")
        .args(["--dbname", &postgres.url("postgres")])
        .stdin(open(&variant.path("pgdump"))));
    postgres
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

async fn read_everything(version: Release) {
    for variant in version.variants(BACKENDS).filter(Variant::has_fixture) {
        let restored = Restored::start(variant).await;
        restored.restore_keys(|key| !key.contains(QUEUED)).await;
        restored.adopt_markers().await;
        let server = restored.stores.serve(FILE).await;
        read(&server, variant.recorded_groups(), &restored.snapshot.saved).await;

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
        let name = (version.format >= 3).then(|| waiter().holder);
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

async fn read_without_redis(release: Release) {
    for variant in release.variants(&[Backend::Redis, Backend::Ledger]) {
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
    let restored = Restored::start(V3.variants(&[Backend::Redis]).next().unwrap()).await;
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
        let restored = Restored::start(V4.variants(&[backend]).next().unwrap()).await;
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
    for version in [V4, V5] {
        let restored = Restored::start(version.variants(&[Backend::Redis]).next().unwrap()).await;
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
    let restored = Restored::plain_ledger(V6).await;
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
    let restored = Restored::plain_ledger(V2).await;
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
    let mut restored = Restored::plain_ledger(V1).await;
    let postgres = restored.postgres.take().unwrap();
    crate::support::postgres::create_worker(&postgres.connect("postgres").await, "worker").await;
    let url = postgres.url("postgres");
    let schema = claimlock::ledger::Schema::at(&ledger_settings(&url)).unwrap();
    schema.migrate().await.unwrap();
    let flags = [
        "--no-migrate",
        "--ledger-timeout=10s",
        "--ledger-url",
        &url.replace("postgres@", "worker@"),
    ];
    let server = Program::serve(&restored.stores.redis.url(), &flags).await;
    let count = eventually("a complete check", async || {
        let scrape = Scrape::at(server.http).await;
        let is_complete = scrape.value("claimlock_uncertain_check_ok") == 1.0;
        is_complete.then(|| scrape.value("claimlock_uncertain_claims"))
    })
    .await;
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
