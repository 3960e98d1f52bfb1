//! Compatibility with the data of release 0.1.0, through the states in `tests/compat/states.yaml`.

mod fixtures;
mod upgrade;

use crate::support::eventually;
use crate::support::program::Program;
use crate::support::requests::token;
use claimlock_client::Client;
use claimlock_conformance::calls::by_name;
use claimlock_conformance::calls::values::{Kind, Variables, fill, match_value};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const STATES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/states.yaml");
const ALL: &[&str] = &["claims", "receipts", "locks"];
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

#[derive(Clone, Copy, Debug)]
struct Variant {
    name: &'static str,
    ledger: bool,
    encrypted: bool,
}

const VARIANTS: [Variant; 4] = [
    Variant {
        name: "redis",
        ledger: false,
        encrypted: false,
    },
    Variant {
        name: "redis-encrypted",
        ledger: false,
        encrypted: true,
    },
    Variant {
        name: "ledger",
        ledger: true,
        encrypted: false,
    },
    Variant {
        name: "ledger-encrypted",
        ledger: true,
        encrypted: true,
    },
];

impl Variant {
    async fn serve(self, binary: &str, redis_url: &str, ledger_url: Option<&str>) -> Program {
        let keys = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&keys, ENCRYPTION_KEY).unwrap();
        let mut flags = vec!["--redis-url", redis_url];
        if let Some(url) = ledger_url {
            flags.extend(["--ledger-url", url]);
        }
        if self.encrypted {
            flags.extend(["--sealing-keys-file", keys.path().to_str().unwrap()]);
        }
        Program::serve_binary(binary, &flags).await
    }
}

fn released_binary() -> String {
    let path = std::env::var_os("RELEASED_BIN").expect("RELEASED_BIN is set by make test-upgrade");
    path.into_string().unwrap()
}

fn client(server: &Program) -> Client {
    Client::connect_lazily(format!("http://{}", server.grpc)).unwrap()
}

fn states(groups: &[&str]) -> Vec<(String, State)> {
    let mut all: BTreeMap<String, BTreeMap<String, State>> =
        serde_saphyr::from_str(&std::fs::read_to_string(STATES).unwrap()).unwrap();
    groups
        .iter()
        .flat_map(|group| all.remove(*group).unwrap())
        .collect()
}

async fn write(server: &Program) -> Saved {
    let mut saved = Saved::new();
    for (name, state) in states(ALL) {
        run(
            server,
            &name,
            &state.write,
            saved.entry(name.clone()).or_default(),
        )
        .await;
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
