//! Encryption at rest, key rotation and missing keys.

use crate::support::claims::{HOUR, RETENTION, claim_with_body, save};
use crate::support::client_ext::ClientExt as _;
use crate::support::outcome::{FIRST, Grant};
use crate::support::postgres::{Postgres, connect};
use crate::support::redis::{RedisOptions, claim_redis_key};
use crate::support::requests::{claim, complete, millis, proto_duration, response};
use crate::support::service::patient;
use crate::support::{Backend, Fixture, Outcome, Stores, behaviour};
use claimlock::testing::Config;
use claimlock_client::proto::*;
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::fingerprint::{Content, Fingerprint};
use claimlock_domain::name::Operation;
use std::path::Path;
use std::process::Command;
use tonic::Code;

const OLD: &str = "old q83vASNFZ4mrze8BI0VniavN7wEjRWeJq83vASNFZ4k=";
const NEW: &str = "new AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const RESUMED: Grant<'_> = Grant {
    attempt: 2,
    taken_over: true,
    checkpoint: b"step 3",
    ..FIRST
};

/// Encrypts with the first key, if any.
fn with_keys(keys: &[&str]) -> Config {
    let encryptor = match keys {
        [] => Encryptor::off(),
        keys => Encryptor::with_keys(&keys.join("\n")).unwrap(),
    };
    Config {
        encryptor,
        ..patient()
    }
}

async fn start(backend: Backend, keys: &[&str]) -> Fixture {
    let stores = Stores::with(backend, RedisOptions::default()).await;
    Fixture::on(stores, with_keys(keys)).await
}

async fn restart(f: Fixture, keys: &[&str]) -> Fixture {
    f.service.stop().await.unwrap();
    Fixture::on(f.stores, with_keys(keys)).await
}

/// Claims a key with a lease that expires immediately. Its holder can still save a checkpoint.
async fn claim_briefly(f: &Fixture, key: &str) {
    let mut request = claim(key, "a");
    request.lease = millis(1);
    f.call(request).await.claimed();
}

/// Saves the checkpoint of [`RESUMED`].
async fn save_and_expire(f: &Fixture, key: &str) {
    f.call(save(key, "a", RESUMED.checkpoint, 0))
        .await
        .renewed();
}

/// Redis stores a response with its own retention under a separate key.
async fn charge_with_brief_response(f: &Fixture, key: &str, body: &[u8]) {
    f.call(claim(key, "a")).await.expect_grant(FIRST);
    let mut completion = complete(key, "a", body);
    completion.response_retention = proto_duration(HOUR);
    f.call(completion).await.expect_completed(RETENTION);
}

const REQUEST: &[u8] = b"a request that can be guessed";
const CANARIES: [&[u8]; 4] = [b"checkpointmark", b"bodymark", b"headermark", b"briefmark"];

async fn store_canaries(f: &Fixture) {
    let [checkpoint, body, header, brief] = CANARIES;
    let mut held = claim_with_body("held", "a", REQUEST);
    held.lease = proto_duration(HOUR);
    f.call(held).await.claimed();
    f.call(save("held", "a", checkpoint, 0)).await.renewed();

    f.call(claim("done", "a")).await.claimed();
    let mut completion = complete("done", "a", body);
    let (name, value) = ("x-mark".to_owned(), header.into());
    completion.response.as_mut().unwrap().headers = vec![Header { name, value }];
    f.call(completion).await.expect_completed(RETENTION);
    charge_with_brief_response(f, "brief", brief).await;
}

fn assert_canaries(directory: &Path, expected: bool) {
    let operation = Operation::parse("POST /v1/charges".to_owned()).unwrap();
    let fingerprint = Fingerprint::of(&operation, Content::Raw(REQUEST)).unwrap();
    for canary in CANARIES.into_iter().chain([&fingerprint.as_bytes()[1..9]]) {
        let pattern: String = canary.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        let mut grep = Command::new("grep");
        grep.args(["-rlaP", "--devices=skip", "--", &pattern]);
        // The exit code is no use, because files may disappear during the search.
        let files = grep
            .arg(directory)
            .env("LC_ALL", "C")
            .output()
            .unwrap()
            .stdout;
        assert_eq!(!files.is_empty(), expected, "{pattern} in {directory:?}");
    }
}

#[behaviour(claims)]
async fn query_is_compared_but_not_stored(backend: Backend) {
    const SENT: &str = "POST /orders?api_key=querymark";
    let request = |key, operation: &str, body| ClaimRequest {
        operation: operation.to_owned(),
        ..claim_with_body(key, "a", body)
    };
    let mut f = start(backend, &[]).await;
    let mut forms = Vec::new();
    for (key, keys, start) in [
        ("plain", &[][..], "POST /orders?sha256:"),
        ("old", &[OLD], "POST /orders?hmac:"),
        ("new", &[NEW, OLD], "POST /orders?hmac:"),
    ] {
        f = restart(f, keys).await;
        f.retry(request(key, SENT, b"1")).await.claimed();
        let stored = f.get_claim(key).await.unwrap().operation;
        assert!(stored.starts_with(start), "{stored}");
        assert!(!stored.contains("querymark"), "{stored}");
        assert!(forms.iter().all(|(_, other)| *other != stored));
        forms.push((key, stored));
    }
    let sh = crate::support::shell::Shell::new(f.service.grpc);
    for (typed, key) in [(SENT, "plain"), (&forms[2].1, "new")] {
        let listed = sh.run("claims ls -o json --operation", &[typed]).await;
        assert_eq!(listed.json()["key"], key, "{listed:?}");
        assert_eq!(listed.stderr.contains("?hmac:HASH"), typed == SENT);
    }
    for (key, stored) in forms {
        f.call(request(key, SENT, b"1")).await.claimed();
        for (operation, body, shown) in [(SENT, b"2", SENT), ("POST /orders?a", b"1", &stored)] {
            let operation_shown = Outcome::Mismatch {
                operation: shown.to_owned(),
            };
            assert_eq!(f.call(request(key, operation, body)).await, operation_shown);
        }
    }
}

#[behaviour(claims, single_node)]
async fn no_plaintext_on_disk(backend: Backend) {
    let postgres = match backend {
        Backend::Ledger => Some(Postgres::start().await),
        _ => None,
    };
    // The second round shows that the search would find plaintext.
    for keys in [&[NEW][..], &[]] {
        let options = RedisOptions {
            appendonly: true,
            args: vec!["--rdbcompression".to_owned(), "no".to_owned()],
            ..RedisOptions::default()
        };
        let mut stores = Stores::with(Backend::Redis, options).await;
        if let Some(postgres) = &postgres {
            stores.ledger_url = Some(postgres.new_url().await);
        }
        let f = Fixture::on(stores, with_keys(keys)).await;
        store_canaries(&f).await;

        let directory = f.redis.socket_path().with_file_name("");
        f.redis.run("SAVE").await;
        assert_canaries(&directory, keys.is_empty());
        f.redis.rewrite_append_only_file().await;
        assert_canaries(&directory, keys.is_empty());
        if let Some(postgres) = &postgres {
            let sql = postgres.connect("postgres").await;
            sql.batch_execute("CHECKPOINT").await.unwrap();
            assert_canaries(postgres.directory(), keys.is_empty());
        }
    }
}

#[behaviour(claims, single_node)]
async fn rotation_changes_no_outcome(backend: Backend) {
    // Encryption is enabled, rotated and disabled.
    let steps: [&[&str]; 3] = [&[OLD], &[NEW, OLD], &["plain", NEW, OLD]];
    let mut f = start(backend, &[]).await;
    for (step, keys) in steps.into_iter().enumerate() {
        let [done, held, begun] = &["done", "held", "begun"].map(|key| format!("{key}-{step}"));
        f.charge(done).await;
        f.call(claim(held, "a")).await.claimed();
        claim_briefly(&f, begun).await;
        save_and_expire(&f, begun).await;

        f = restart(f, keys).await;
        for _ in ["cached", "uncached"] {
            f.assert_replay(done).await;
            let mismatch = f.call(claim_with_body(done, "b", b"other")).await;
            mismatch.expect_mismatch("POST /v1/charges");
            f.complete_done(done).await;
            let conflict = f.call(complete(done, "a", b"other")).await;
            assert_eq!(conflict, Outcome::Lost(LossReason::Completed));
            if backend == Backend::Ledger {
                f.redis.run("FLUSHALL").await;
            }
        }
        f.call(claim(begun, "b")).await.expect_grant(RESUMED);
        assert!(f.call(claim(held, "a")).await.claimed().already_held);
        f.complete_done(held).await;
    }
}

#[behaviour(claims, single_node)]
async fn missing_key_grants_nothing(backend: Backend) {
    // Of this claim, only the checkpoint will be encrypted.
    let mut f = start(backend, &[]).await;
    claim_briefly(&f, "mixed").await;
    f = restart(f, &[OLD]).await;
    f.charge("done").await;
    claim_briefly(&f, "begun").await;
    for key in ["begun", "mixed"] {
        save_and_expire(&f, key).await;
    }

    for keys in [&[NEW][..], &[]] {
        f = restart(f, keys).await;
        let mut errors = vec![
            f.error(claim_with_body("done", "b", b"other")).await,
            f.error(complete("done", "a", b"done")).await,
        ];
        for key in ["done", "begun", "mixed"].repeat(2) {
            errors.push(f.error(claim(key, "b")).await);
        }
        for error in errors {
            let expected = (Code::Unavailable, "SEALING_KEY_GONE", None);
            assert_eq!((error.code, &*error.reason, error.retry_after), expected);
        }
    }

    f = restart(f, &[OLD]).await;
    f.assert_replay("done").await;
    for key in ["begun", "mixed"] {
        f.call(claim(key, "c")).await.expect_grant(RESUMED);
    }
}

#[behaviour(claims, single_node)]
async fn ciphertext_is_bound_to_its_key(backend: Backend) {
    // The round without encryption shows that the response is really moved.
    for keys in [&[][..], &[NEW]] {
        let f = start(backend, keys).await;
        for key in ["mine", "theirs"] {
            charge_with_brief_response(&f, key, key.as_bytes()).await;
        }
        if let Some(url) = &f.ledger_url {
            let copy = "UPDATE claimlock.claims SET response_body = theirs.response_body
                FROM claimlock.claims theirs WHERE claims.key = 'mine' AND theirs.key = 'theirs'";
            connect(url)
                .await
                .unwrap()
                .batch_execute(copy)
                .await
                .unwrap();
            f.redis.run("FLUSHALL").await;
        } else {
            let [from, to] = ["theirs", "mine"].map(claim_redis_key);
            f.redis.run(&format!("COPY {from}:r {to}:r REPLACE")).await;
        }
        if keys.is_empty() {
            let replay = f.call(claim("mine", "b")).await.replay();
            assert_eq!(replay.response, Some(response(b"theirs")));
        } else {
            assert_eq!(f.error(claim("mine", "b")).await.code, Code::Internal);
        }
    }
}
