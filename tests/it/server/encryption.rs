//! Sealing: what nobody reads who has no key, keys that change, and keys that are gone. Each on Redis alone, and with a ledger.

use crate::support::claims::{
    Answer, ClaimCall, FIRST, Grant, RETENTION, claim_with_body, lasting, save,
};
use crate::support::failures::{Told, told};
use crate::support::ledger::access;
use crate::support::postgres::{Postgres, connect};
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::{claim, complete, millis, response, token};
use crate::support::service::{Coordination, Service};
use crate::support::{BOUND, eventually};
use claimlock::config::Settings;
use claimlock::domain::encryption::Encryptor;
use claimlock::domain::fingerprint::{Content, Fingerprint};
use claimlock::domain::name::Operation;
use claimlock::rpc::proto::{
    ClaimRequest, CompleteRequest, Header, LossReason, RenewClaimRequest, StoredResponse,
};
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tonic::Code;

const OLD: &str = "old q83vASNFZ4mrze8BI0VniavN7wEjRWeJq83vASNFZ4k=";
const NEW: &str = "new AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const HOUR: Duration = Duration::from_secs(3600);

/// Seals with the first of these keys; with none, nothing.
fn sealer(keys: &[&str]) -> Encryptor {
    match keys {
        [] => Encryptor::off(),
        keys => Encryptor::with_keys(&keys.join("\n")).expect("a file of keys"),
    }
}

/// Where claims are.
struct Place {
    redis: RedisServer,
    ledger: Option<String>,
}

impl Place {
    async fn start(with_ledger: bool) -> Self {
        Self {
            redis: RedisServer::start().await,
            ledger: match with_ledger {
                true => Some(Postgres::shared().await.new_url().await),
                false => None,
            },
        }
    }

    /// A new service, with these keys.
    async fn serve(&self, keys: &[&str]) -> Served {
        let defaults = Settings::default();
        let settings = Settings {
            sealer: sealer(keys),
            store_timeout: BOUND,
            ledger: self
                .ledger
                .as_deref()
                .map_or(defaults.ledger.clone(), access),
            ..defaults
        };
        let service = Service::with(&self.redis, settings).await;
        Served {
            client: service.coordination().await,
            _service: service,
        }
    }

    async fn empty_redis(&self) {
        let mut connection = self.redis.connect().await;
        let emptied = redis::cmd("FLUSHALL").exec_async(&mut connection).await;
        emptied.expect("FLUSHALL is answered");
    }
}

struct Served {
    client: Coordination,
    _service: Service,
}

impl Served {
    async fn ask(&self, call: impl ClaimCall) -> Answer {
        let answer = call.send(self.client.clone()).await;
        answer.expect("the call is answered")
    }

    async fn failure(&self, call: impl ClaimCall) -> Told {
        let answer = call.send(self.client.clone()).await;
        told(&answer.expect_err("the call fails"))
    }

    /// Claims a key and completes it.
    async fn does(&self, key: &str, name: &str, body: &[u8]) {
        self.ask(claim(key, name)).await.expect_grant(FIRST);
        let completed = self.ask(complete(key, name, body)).await;
        completed.expect_completed(RETENTION);
    }

    /// Claims a key, saves a checkpoint, and falls silent.
    async fn begins(&self, key: &str, checkpoint: &'static [u8]) {
        let request = ClaimRequest {
            lease: millis(1),
            ..claim(key, "a")
        };
        let claimed = self.ask(request).await;
        assert!(matches!(claimed, Answer::Claimed(_)), "{claimed:?}");
        self.saves(key, checkpoint).await;
    }

    async fn saves(&self, key: &str, checkpoint: &'static [u8]) {
        let renewal = RenewClaimRequest {
            lease: millis(1),
            ..save(key, "a", checkpoint, 0)
        };
        let renewed = self.ask(renewal).await;
        assert!(matches!(renewed, Answer::Renewed(_)), "{renewed:?}");
    }
}

fn key_gone() -> Told {
    Told {
        code: Code::Unavailable,
        reason: "SEALING_KEY_GONE".to_owned(),
        fields: vec![],
        retry_after: None,
    }
}

/// Who takes over what was begun.
const SECOND: Grant<'_> = Grant {
    attempt: 2,
    taken_over: true,
    checkpoint: b"step 3",
    ..FIRST
};

/// Whether bytes are in any file under a folder.
fn is_in_files(folder: &Path, bytes: &[u8]) -> bool {
    let mut pattern = String::new();
    for byte in bytes {
        let _ = write!(pattern, "\\x{byte:02x}");
    }
    let found = Command::new("grep")
        .args(["-rlaP", "--devices=skip", "--", &pattern])
        .arg(folder)
        .env("LC_ALL", "C")
        .output();
    // Files may go while they are looked at, which is a complaint and no answer.
    !found.expect("grep can be run").stdout.is_empty()
}

const CHECKPOINT: &[u8] = b"checkpointmark";
const REQUEST: &[u8] = b"a request that can be guessed";
const RESPONSES: [&[u8]; 3] = [b"bodymark", b"headermark", b"briefmark"];

/// Stores a checkpoint, a response, one that is kept for less time than its key, and a fingerprint.
async fn store_marks(served: &Served) {
    let held = ClaimRequest {
        lease: lasting(HOUR),
        ..claim_with_body("held", "a", REQUEST)
    };
    let claimed = served.ask(held).await;
    assert!(matches!(claimed, Answer::Claimed(_)), "{claimed:?}");
    let saved = served.ask(save("held", "a", CHECKPOINT, 0)).await;
    assert!(matches!(saved, Answer::Renewed(_)), "{saved:?}");

    served.ask(claim("done", "a")).await.expect_grant(FIRST);
    let with_header = StoredResponse {
        headers: vec![Header {
            name: "x-mark".to_owned(),
            value: RESPONSES[1].into(),
        }],
        ..response(RESPONSES[0])
    };
    let completion = CompleteRequest {
        response: Some(with_header),
        ..complete("done", "a", b"")
    };
    served.ask(completion).await.expect_completed(RETENTION);

    served.ask(claim("brief", "a")).await.expect_grant(FIRST);
    let completion = CompleteRequest {
        response_retention: lasting(HOUR),
        ..complete("brief", "a", RESPONSES[2])
    };
    served.ask(completion).await.expect_completed(RETENTION);
}

#[tokio::test]
async fn what_is_sealed_is_in_no_file_of_redis_or_postgresql_and_what_is_not_is() {
    let operation = Operation::parse("POST /v1/charges".to_owned()).expect("an operation");
    let guess = Fingerprint::of(&operation, Content::Raw(REQUEST)).expect("a fingerprint");
    let mut marks = vec![CHECKPOINT, &guess.as_bytes()[1..9]];
    marks.extend(RESPONSES);
    for (with_ledger, keys) in [
        (false, &[][..]),
        (false, &[NEW]),
        (true, &[]),
        (true, &[NEW]),
    ] {
        let options = RedisOptions {
            appendonly: true,
            // What is packed would hide the marks.
            args: ["--rdbcompression", "no"].map(str::to_owned).to_vec(),
            ..RedisOptions::default()
        };
        let postgres = match with_ledger {
            true => Some(Postgres::start().await),
            false => None,
        };
        let place = Place {
            redis: RedisServer::with(options).await,
            ledger: match &postgres {
                Some(server) => Some(server.new_url().await),
                None => None,
            },
        };
        store_marks(&place.serve(keys).await).await;

        let is_found = keys.is_empty();
        let socket = place.redis.socket_path();
        let folder = socket.parent().expect("it is in the server's folder");
        let look = |folder: &Path| {
            for mark in &marks {
                let text = String::from_utf8_lossy(mark);
                let found = is_in_files(folder, mark);
                assert_eq!(found, is_found, "{text} in {folder:?}, {keys:?}");
            }
        };
        let mut connection = place.redis.connect().await;
        let saved = redis::cmd("SAVE").exec_async(&mut connection).await;
        saved.expect("SAVE is answered");
        look(folder);
        place.redis.rewrite_append_only_file().await;
        look(folder);
        if let Some(server) = &postgres {
            let client = server.connect("postgres").await;
            client.batch_execute("CHECKPOINT").await.expect("it writes");
            look(server.folder());
        }
    }
}

#[tokio::test]
async fn over_a_change_of_keys_everything_is_judged_as_before() {
    // Turned on, changed, and turned off.
    for (before, after) in [
        (&[][..], &[NEW][..]),
        (&[OLD], &[NEW, OLD]),
        (&[OLD], &["plain", OLD]),
    ] {
        for with_ledger in [false, true] {
            let place = Place::start(with_ledger).await;
            let first = place.serve(before).await;
            first.does("done", "a", b"receipt").await;
            first.ask(claim("held", "a")).await.expect_grant(FIRST);
            first.begins("begun", b"step 3").await;

            let second = place.serve(after).await;
            let expected = response(b"receipt");
            for _ in 0..2 {
                let replay = second.ask(claim("done", "b")).await;
                replay.expect_replay(Some(&expected), 1, RETENTION);
                let other = second.ask(claim_with_body("done", "b", b"another")).await;
                other.expect_mismatch("POST /v1/charges");
                let again = second.ask(complete("done", "a", b"receipt")).await;
                again.expect_completed(RETENTION);
                let other = second.ask(complete("done", "a", b"another")).await;
                assert_eq!(other, Answer::Lost(LossReason::Completed));
                // With a ledger what Redis had is asked for anew.
                if !with_ledger {
                    break;
                }
                place.empty_redis().await;
            }

            let again = second.ask(claim("begun", "b")).await;
            again.expect_grant(SECOND);
            let again = second.ask(claim("held", "a")).await;
            again.expect_grant(Grant {
                already_held: true,
                ..FIRST
            });
            let completed = second.ask(complete("held", "a", b"x")).await;
            completed.expect_completed(RETENTION);
        }
    }
}

#[tokio::test]
async fn without_its_key_a_claim_is_unavailable_and_nothing_is_granted() {
    for with_ledger in [false, true] {
        let place = Place::start(with_ledger).await;
        let sealed = place.serve(&[OLD]).await;
        sealed.does("done", "a", b"receipt").await;
        sealed.begins("begun", b"step 3").await;
        // Only its checkpoint is sealed.
        place.serve(&[]).await.begins("mixed", b"").await;
        sealed.saves("mixed", b"step 3").await;

        for keys in [&[NEW][..], &[]] {
            let lacking = place.serve(keys).await;
            for key in ["done", "begun", "mixed"] {
                for _ in 0..2 {
                    let failure = lacking.failure(claim(key, "b")).await;
                    assert_eq!(failure, key_gone(), "{key}, {keys:?}");
                }
            }
            let other = lacking.failure(claim_with_body("done", "b", b"another"));
            assert_eq!(other.await, key_gone());
            let repeated = lacking.failure(complete("done", "a", b"receipt"));
            assert_eq!(repeated.await, key_gone());
        }

        // Whoever has the key finds all as it was.
        let replay = sealed.ask(claim("done", "b")).await;
        replay.expect_replay(Some(&response(b"receipt")), 1, RETENTION);
        for key in ["begun", "mixed"] {
            sealed.ask(claim(key, "c")).await.expect_grant(SECOND);
        }
    }
}

#[tokio::test]
async fn a_response_that_is_moved_to_another_key_does_not_open() {
    for keys in [&[][..], &[NEW]] {
        for with_ledger in [false, true] {
            let place = Place::start(with_ledger).await;
            let served = place.serve(keys).await;
            for key in ["mine", "theirs"] {
                served.ask(claim(key, "a")).await.expect_grant(FIRST);
                let completion = CompleteRequest {
                    // So that Redis has it beside the record.
                    response_retention: lasting(HOUR),
                    ..complete(key, "a", key.as_bytes())
                };
                served.ask(completion).await.expect_completed(RETENTION);
            }

            if let Some(url) = &place.ledger {
                let client = connect(url).await.expect("the server answers");
                let moved = "UPDATE claimlock.claims SET response_body = theirs.response_body \
                    FROM claimlock.claims theirs WHERE claims.key = 'mine' AND theirs.key = 'theirs'";
                client.batch_execute(moved).await.expect("there are both");
                place.empty_redis().await;
            } else {
                let mut connection = place.redis.connect().await;
                let copied: bool = redis::cmd("COPY")
                    .arg("cl:c:{default//theirs}:r")
                    .arg("cl:c:{default//mine}:r")
                    .arg("REPLACE")
                    .query_async(&mut connection)
                    .await
                    .expect("COPY is answered");
                assert!(copied);
            }

            if keys.is_empty() {
                let replay = served.ask(claim("mine", "b")).await;
                replay.expect_replay(Some(&response(b"theirs")), 1, RETENTION);
            } else {
                let failure = served.failure(claim("mine", "b")).await;
                assert_eq!(failure.code, Code::Internal);
            }
        }
    }
}

#[tokio::test]
async fn an_applications_own_transaction_completes_with_a_status_but_stores_nothing_unsealed() {
    let place = Place::start(true).await;
    let served = place.serve(&[NEW]).await;
    let url = place.ledger.as_deref().expect("it was asked for");
    let client = connect(url).await.expect("the server answers");
    eventually("the ledger to know that responses are sealed", async || {
        let looked = client.query_one("SELECT sealing FROM claimlock.service", &[]);
        looked.await.ok()?.get::<_, bool>(0).then_some(())
    })
    .await;

    served.ask(claim("k", "a")).await.expect_grant(FIRST);
    let complete_with = async |rest: &str| {
        let call = format!(
            "SELECT claimlock.complete('default', '', 'k', '{}', 201{rest})",
            token("a")
        );
        client.batch_execute(&call).await
    };
    let refused = complete_with(", '{}', 'receipt'").await;
    let refused = refused.expect_err("it has a body");
    assert_eq!(refused.code().map(|code| code.code()), Some("CL002"));
    complete_with("").await.expect("it has none");

    let again = served.ask(complete("k", "a", b"")).await;
    again.expect_completed(RETENTION);
    let replay = served.ask(claim("k", "b")).await;
    replay.expect_replay(Some(&response(b"")), 1, RETENTION);
}
