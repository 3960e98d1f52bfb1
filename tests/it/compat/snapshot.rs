//! The files of the fixtures: snapshots of Redis, the ledger and quorum members.
//!
//! They are restored into servers whose clocks are set to the time of the snapshot, so they never expire.

use super::{Backend, ROOT, Release, Saved, Stores, V1, Variant};
use crate::support::postgres::{Postgres, PostgresOptions, program, run};
use crate::support::redis::RedisServer;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::time::UNIX_EPOCH;

/// The base64 DUMP and the PEXPIRETIME of each key.
pub type Keys = BTreeMap<String, (String, i64)>;

#[derive(Serialize, Deserialize)]
pub struct Snapshot {
    /// Unix time in seconds.
    taken_at: f64,
    pub saved: Saved,
    pub redis: Keys,
    /// By member name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    members: BTreeMap<String, Keys>,
}

impl Variant {
    pub fn name(self) -> String {
        let suffix = if self.encrypted { "-encrypted" } else { "" };
        format!("{:?}{suffix}", self.backend).to_lowercase()
    }
}

fn path(release: Release, name: &str, extension: &str) -> String {
    match release {
        V1 => format!("{ROOT}/tests/compat/fixtures/{name}.{extension}.gz"),
        Release(format) => format!("{ROOT}/tests/compat/v{format}/fixtures/{name}.{extension}.gz"),
    }
}

fn write(path: &str, bytes: &[u8]) {
    let mut encoder = GzEncoder::new(File::create(path).unwrap(), Compression::best());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap();
}

fn open(path: &str) -> File {
    // The earliest fixtures are not compressed.
    if let Ok(file) = File::open(path.trim_end_matches(".gz")) {
        return file;
    }
    let mut plain = tempfile::tempfile().unwrap();
    let file = File::open(path).expect(path);
    io::copy(&mut GzDecoder::new(file), &mut plain).unwrap();
    plain.rewind().unwrap();
    plain
}

pub fn save(release: Release, name: &str, fixture: &impl Serialize) {
    let json = serde_json::to_vec_pretty(fixture).unwrap();
    write(&path(release, name, "json"), &json);
}

pub fn load<T: DeserializeOwned>(release: Release, name: &str) -> T {
    let json = io::read_to_string(open(&path(release, name, "json"))).unwrap();
    serde_json::from_str(&json).unwrap()
}

#[expect(
    clippy::disallowed_methods,
    reason = "server clocks are set as offsets from the wall clock"
)]
pub fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

fn member_name(member: &RedisServer) -> String {
    member.socket_path().display().to_string()
}

pub async fn dump(redis: &RedisServer) -> Keys {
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

impl Stores {
    /// Saves the ledger, if there is one.
    pub fn save_ledger(&self, name: &str) {
        let Some(url) = &self.ledger_url else { return };
        let output = program("pg_dump").args(["--format=custom", url]).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{output:?}");
        write(&path(self.variant.release, name, "pgdump"), &output.stdout);
    }

    /// Saves Redis and the quorum's members.
    pub async fn save_keys(&self, name: &str, saved: Saved) {
        let mut members = BTreeMap::new();
        for member in &self.members {
            members.insert(member_name(member), dump(member).await);
        }
        let snapshot = Snapshot {
            redis: dump(&self.redis).await,
            taken_at: now(),
            saved,
            members,
        };
        save(self.variant.release, name, &snapshot);
    }
}

/// A variant's stores, with only the ledger restored so far.
pub struct Restored {
    pub stores: Stores,
    pub postgres: Option<Postgres>,
    pub snapshot: Snapshot,
}

impl Restored {
    /// From the fixture of `states.yaml`.
    pub async fn start(variant: Variant) -> Self {
        Self::named(variant, &variant.name()).await
    }

    pub async fn named(variant: Variant, name: &str) -> Self {
        let snapshot: Snapshot = load(variant.release, name);
        let postgres = match variant.backend {
            Backend::Ledger => Some(restore_ledger(variant.release, name).await),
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

    pub fn reset_clocks(&self) {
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

    pub async fn restore_keys(&self, is_wanted: impl Fn(&str) -> bool) {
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
    pub async fn adopt_markers(&self) {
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

async fn restore_ledger(release: Release, name: &str) -> Postgres {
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
        .stdin(open(&path(release, name, "pgdump"))));
    postgres
}
