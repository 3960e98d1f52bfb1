//! Compatibility with the data of earlier releases, through the states in `tests/compat/states.yaml`.

mod compression;
mod embedded;
mod failover;
mod fixtures;
mod record;
mod snapshot;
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
use std::collections::{BTreeMap, HashMap};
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
    /// Sent with the calls of `write`.
    traceparent: Option<String>,
    write: Vec<Step>,
    read: Vec<Step>,
}

/// A release, by its format version.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
struct Release(u8);

const V1: Release = Release(1);
const V2: Release = Release(2);
const V3: Release = Release(3);
const V4: Release = Release(4);
const V5: Release = Release(5);
const V6: Release = Release(6);
const V7: Release = Release(7);
/// The release that `RELEASE` in `mk/compat.mk` names.
const LATEST: Release = V7;

/// A file that `make` has built from the latest release.
fn released(file: &str) -> String {
    let directory = std::env::var_os("RELEASED").expect("RELEASED is set by make");
    format!("{}/{file}", directory.display())
}

impl Release {
    /// The variant without encryption.
    fn plain(self, backend: Backend) -> Variant {
        Variant {
            release: self,
            backend,
            encrypted: false,
        }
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
const WITHOUT_QUORUM: &[Backend] = &[Backend::Redis, Backend::Ledger];

#[derive(Clone, Copy, Debug)]
struct Variant {
    release: Release,
    backend: Backend,
    encrypted: bool,
}

impl Variant {
    /// The groups of states in the release's fixtures. Those of versions 3 to 6 have only what earlier ones lack.
    fn groups(self) -> Vec<&'static str> {
        match (self.release, self.backend) {
            (V1 | V2, Backend::Quorum) => vec!["locks"],
            (V1 | V2, _) => ALL.to_vec(),
            (V3, Backend::Quorum) => vec!["v3 quorum locks"],
            (V3, _) => vec!["v3 claims"],
            (V4 | V5 | V6, Backend::Quorum) => vec!["v4 quorum locks"],
            (V4 | V5 | V6, _) => vec!["v4 claims"],
            (_, Backend::Quorum) => vec!["locks", "v3 quorum locks", "v4 quorum locks"],
            _ => [ALL, &["v3 claims", "v4 claims", "v7 locks"]].concat(),
        }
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
        let traceparent = state.traceparent.map(|it| ("traceparent".to_owned(), it));
        let client =
            client(server).with_trace_context(move || HashMap::from_iter(traceparent.clone()));
        run(&client, &name, &state.write, variables).await;
    }
    // Lets the short leases and retentions expire.
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    saved
}

async fn read(server: &Program, groups: &[&str], saved: &Saved) {
    for (name, state) in states(groups) {
        run(
            &client(server),
            &name,
            &state.read,
            &mut saved[&name].clone(),
        )
        .await;
    }
}

async fn run(client: &Client, name: &str, steps: &[Step], variables: &mut Variables) {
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
        let response = by_name::call(client, rpc, &request).await;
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
