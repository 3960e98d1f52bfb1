//! Compatibility with the data of earlier releases, through the states in `tests/compat/states.yaml`.

mod compression;
mod failover;
mod fixtures;
mod upgrade;

use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::program::Program;
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::token;
use crate::support::stores::{member_series, skip_quarantine};
use claimlock_client::Client;
use claimlock_conformance::calls::by_name;
use claimlock_conformance::calls::values::{Kind, Variables, fill, match_value};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const ALL: &[&str] = &["claims", "receipts", "locks", "shared locks"];
const RECORD_LOSS: &[&str] = &["--record-data-loss=restore-1"];
const ENCRYPTION_KEY: &str = "test AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// The fencing tokens and receipts that the writer returned, by state.
type Saved = BTreeMap<String, Variables>;
type Step = (String, String, Value, Value);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct State {
    write: Vec<Step>,
    read: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Release {
    format: u8,
    commit: &'static str,
}

const V1: Release = Release {
    format: 1,
    commit: "00f1899",
};
const V2: Release = Release {
    format: 2,
    commit: "8162bfa",
};
const V3: Release = Release {
    format: 3,
    commit: "fe242b28",
};
const V4: Release = Release {
    format: 4,
    commit: "01565665",
};
const V5: Release = Release {
    format: 5,
    commit: "7cf57a88",
};
const V6: Release = Release {
    format: 6,
    commit: "cdc01e61",
};

impl Release {
    /// The releases that `make` has built.
    fn selected() -> Vec<Self> {
        let commits = std::env::var_os("RELEASES").expect("RELEASES is set by make");
        let find = |commit| {
            [V1, V2, V3, V4, V5, V6]
                .into_iter()
                .find(|release| release.commit == commit)
        };
        let commits = commits.to_str().unwrap().split(' ');
        commits.map(|commit| find(commit).expect(commit)).collect()
    }

    fn binary(self) -> String {
        format!("{ROOT}/target/released/{}/claimlock", self.commit)
    }

    fn variants(self, backends: &[Backend]) -> impl Iterator<Item = Variant> {
        let exists = move |backend: &&Backend| self != V1 || **backend != Backend::Quorum;
        let variants = move |&backend| {
            [false, true].map(|encrypted| Variant {
                release: self,
                backend,
                encrypted,
            })
        };
        backends.iter().filter(exists).flat_map(variants)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Backend {
    Redis,
    Ledger,
    Quorum,
}

const BACKENDS: &[Backend] = &[Backend::Redis, Backend::Ledger, Backend::Quorum];

#[derive(Clone, Copy, Debug)]
struct Variant {
    release: Release,
    backend: Backend,
    encrypted: bool,
}

impl Variant {
    /// The groups of states in the fixtures. From version 3, they have only what earlier versions lack.
    fn recorded_groups(self) -> &'static [&'static str] {
        match (self.release, self.backend) {
            (V4 | V5 | V6, Backend::Quorum) => &["v4 quorum locks"],
            (V4 | V5 | V6, _) => &["v4 claims"],
            (V3, Backend::Quorum) => &["v3 quorum locks"],
            (V3, _) => &["v3 claims"],
            (_, Backend::Quorum) => &["locks"],
            _ => ALL,
        }
    }

    /// Every group of states that the release supports.
    fn groups(self) -> Vec<&'static str> {
        let release = match self.release {
            // Versions 5 and 6 added no state of a claim or lock.
            V4 | V5 | V6 => V3,
            V3 => V2,
            _ => return self.recorded_groups().to_vec(),
        };
        [&Self { release, ..self }.groups(), self.recorded_groups()].concat()
    }
}

/// The stores of a variant, which any version of the server can use.
struct Stores {
    variant: Variant,
    redis: RedisServer,
    /// Sorted by name, as in their markers.
    members: Vec<RedisServer>,
    ledger_url: Option<String>,
}

impl Stores {
    async fn start(variant: Variant, ledger_url: Option<String>) -> Self {
        eprintln!("{variant:?}");
        let members = 0..if variant.backend == Backend::Quorum {
            3
        } else {
            0
        };
        let mut members = join_all(members.map(|_| start_redis())).await;
        members.sort_by_key(RedisServer::socket_path);
        Self {
            variant,
            redis: start_redis().await,
            members,
            ledger_url,
        }
    }

    async fn serve(&self, binary: &str) -> Program {
        self.serve_with(binary, &[]).await
    }

    async fn serve_with(&self, binary: &str, extra: &[&str]) -> Program {
        let keys = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&keys, ENCRYPTION_KEY).unwrap();
        let mut flags = vec![
            format!("--redis-url={}", self.redis.url()),
            "--store-timeout=10s".to_owned(),
        ];
        if let Some(url) = &self.ledger_url {
            flags.push(format!("--ledger-url={url}"));
            flags.push("--ledger-timeout=10s".to_owned());
        }
        if self.variant.encrypted {
            flags.push(format!("--sealing-keys-file={}", keys.path().display()));
        }
        let mut is_new_quorum = false;
        if let Some(member) = self.members.first() {
            let urls = Vec::from_iter(self.members.iter().map(RedisServer::url));
            flags.push(format!("--lock-quorum-url={}", urls.join(",")));
            flags.push("--lock-quorum-max-lease=24h".to_owned());
            is_new_quorum = !member.query::<bool>("EXISTS cl:q").await;
        }
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        let server = Program::serve_binary(binary, &[&flags, extra].concat()).await;
        // A server must accept another version's markers without a second quarantine.
        if is_new_quorum {
            join_all(self.members.iter().map(skip_quarantine)).await;
        }
        for member in &self.members {
            let sample = member_series("voting", member) + " 1";
            eventually("the member to vote", async || {
                let metrics = Scrape::at(server.http).await;
                metrics.text.contains(&sample).then_some(())
            })
            .await;
        }
        server
    }
}

async fn start_redis() -> RedisServer {
    RedisServer::with(RedisOptions {
        movable_clock: true,
        ..RedisOptions::default()
    })
    .await
}

fn client(server: &Program) -> Client {
    Client::connect_lazily(format!("http://{}", server.grpc)).unwrap()
}

fn states(groups: &[&str]) -> Vec<(String, State)> {
    let yaml = std::fs::read_to_string(format!("{ROOT}/tests/compat/states.yaml")).unwrap();
    let mut all: BTreeMap<String, BTreeMap<String, State>> = serde_saphyr::from_str(&yaml).unwrap();
    groups
        .iter()
        .flat_map(|group| all.remove(*group).unwrap())
        .collect()
}

async fn write(server: &Program, groups: &[&str]) -> Saved {
    let mut saved = Saved::new();
    for (name, state) in states(groups) {
        let variables = saved.entry(name.clone()).or_default();
        run(server, &name, &state.write, variables).await;
    }
    // Lets the short leases and retentions expire.
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    saved
}

async fn read(server: &Program, groups: &[&str], saved: &Saved) {
    for (name, state) in states(groups) {
        run(server, &name, &state.read, &mut saved[&name].clone()).await;
    }
}

async fn run(server: &Program, name: &str, steps: &[Step], variables: &mut Variables) {
    let client = client(server);
    for (rpc, holder, request, expected) in steps {
        let (name_field, token_field) = if rpc.contains("Lock") {
            ("resource", "lockToken")
        } else {
            ("key", "claimToken")
        };
        let mut request = fill(request, variables).unwrap();
        if !rpc.starts_with("List") {
            request[name_field] = json!(name);
        }
        if !holder.is_empty() {
            request[token_field] = json!(token(holder));
        }
        let response = by_name::call(&client, rpc, &request).await;
        let response = response.unwrap_or_else(|error| panic!("{name}: {rpc}: {error:?}"));
        if let Err(error) = match_value(expected, Some(&response), Kind::Message, variables) {
            panic!("{name}: {rpc} {request} returned {response}: {error}");
        }
    }
}

async fn wait_for_queue(server: &Program, resource: &str, length: usize) {
    let (client, request) = (client(server), json!({ "resource": resource }));
    eventually("the waiter to join the queue", async || {
        let response = by_name::call(&client, "GetLock", &request).await.unwrap();
        (response["lock"]["queueLength"] == length).then_some(())
    })
    .await;
}
