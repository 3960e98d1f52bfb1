//! Upgrades from the real released binary.

use super::{ALL, VARIANTS, client, read, released_binary, wait_for_queue, write};
use crate::support::BOUND;
use crate::support::postgres::Database;
use crate::support::program::{FILE, Program};
use crate::support::redis::RedisServer;
use claimlock_client::{Idempotency, Lock, Request, Response, WorkError};
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use std::cell::Cell;

/// Runs `check` in each variant, on the released and the current server sharing one Redis and one ledger.
async fn side_by_side(check: impl AsyncFn([&Program; 2])) {
    for variant in VARIANTS {
        eprintln!("{variant:?}");
        let redis = RedisServer::start().await;
        let database = Database::empty().await;
        let ledger = variant.ledger.then(|| database.url());
        let old = variant
            .serve(&released_binary(), &redis.url(), ledger.as_deref())
            .await;
        let new = variant.serve(FILE, &redis.url(), ledger.as_deref()).await;
        check([&old, &new]).await;
    }
}

#[tokio::test]
#[ignore = "needs the released binary: make test-upgrade"]
async fn each_version_reads_what_the_other_writes() {
    side_by_side(async |[old, new]| read(new, ALL, &write(old).await).await).await;
    side_by_side(async |[old, new]| read(old, ALL, &write(new).await).await).await;
}

#[cfg(feature = "faults")]
#[tokio::test]
#[ignore = "needs the released binary: make test-upgrade"]
async fn the_released_binary_starts_after_a_compatible_migration() {
    let (redis, database) = (RedisServer::start().await, Database::create().await);
    let settings = crate::support::postgres::ledger_settings(&database.url());
    let schema = claimlock::ledger::Schema::at(&settings).unwrap();
    let addition = "-- compatible\nALTER TABLE claimlock.claims ADD COLUMN later int;";
    let later = schema.with_migration("added", addition);
    later.migrate().await.unwrap();
    let flags = ["--redis-url", &redis.url(), "--ledger-url", &database.url()];
    let old = Program::serve_binary(&released_binary(), &flags).await;
    old.is_ready().await;
    read(&old, ALL, &write(&old).await).await;
}

#[tokio::test]
#[ignore = "needs the released binary: make test-upgrade"]
async fn released_fingerprints_of_long_numbers_still_match() {
    use crate::support::answers::{claimed, completed, in_flight, mismatch, replay};
    use crate::support::requests::{claim, complete};
    use claimlock::rpc::proto::{ClaimRequest, claim_request::Request::JsonBody};
    let with = |key, name, number| ClaimRequest {
        request: Some(JsonBody(format!(r#"{{"n":{number}}}"#).into())),
        ..claim(key, name)
    };
    side_by_side(async |[old, new]| {
        let (mut old, mut new) = (old.coordination().await, new.coordination().await);
        for n in ["1.000000000000000001", "1234567890123456789", "1.5"] {
            claimed(old.claim(with(n, "a", n)).await);
            in_flight(new.claim(with(n, "b", n)).await);
            assert!(claimed(new.claim(with(n, "a", n)).await).already_held);
            completed(new.complete(complete(n, "a", b"done")).await);
            replay(new.claim(with(n, "b", n)).await);
            replay(old.claim(with(n, "b", n)).await);
            mismatch(new.claim(with(n, "b", "2.000000000000000001")).await);
        }
        // The released server keeps the mark on a new record.
        claimed(new.claim(with("short", "a", "1")).await);
        completed(old.complete(complete("short", "a", b"done")).await);
        replay(old.claim(with("short", "b", "1")).await);
        mismatch(new.claim(with("short", "b", "1.000000000000000001")).await);
        // It cannot compare an exact fingerprint, and refuses instead of running the work again.
        claimed(new.claim(with("long", "a", "1234567890123456789")).await);
        mismatch(old.claim(with("long", "b", "1234567890123456789")).await);
    })
    .await;
}

#[tokio::test]
#[ignore = "needs the released binary: make test-upgrade"]
async fn concurrent_claims_on_both_versions_run_the_work_once() {
    side_by_side(async |servers| {
        let clients = servers.map(client);
        for key in 0..50 {
            let (request, runs) = (Request::new(key.to_string()).wait(BOUND), Cell::new(0));
            let expected = Response::new(201, key.to_string());
            let calls = clients.iter().cycle().skip(key).take(8).map(|client| {
                client.idempotent(&request, async |_| {
                    runs.set(runs.get() + 1);
                    Ok::<_, WorkError<()>>(expected.clone())
                })
            });
            for result in join_all(calls).await {
                let Ok(Idempotency::Done { response, .. }) = result else {
                    panic!("{result:?}")
                };
                assert_eq!(response.as_ref(), Some(&expected));
            }
            assert_eq!(runs.get(), 1);
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs the released binary: make test-upgrade"]
async fn waiters_on_both_versions_share_one_fifo_queue() {
    side_by_side(async |servers| {
        let lock = || Lock::new("queued").wait(BOUND);
        let mut waiters = Vec::new();
        let enqueue = async |_: &_| {
            for position in 1..=10 {
                let client = client(servers[position % 2]);
                waiters.push(tokio::spawn(async move {
                    client
                        .with_lock(&lock(), async |held| held.fencing_token())
                        .await
                        .unwrap()
                }));
                wait_for_queue(servers[0], "queued", position).await;
            }
        };
        client(servers[0])
            .with_lock(&lock(), enqueue)
            .await
            .unwrap();
        let tokens: Vec<_> = join_all(waiters)
            .await
            .into_iter()
            .map(Result::unwrap)
            .collect();
        assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    })
    .await;
}

#[tokio::test]
#[ignore = "needs the released binary: make test-upgrade"]
async fn an_embedded_data_directory_is_carried_over_after_a_shutdown_or_a_crash() {
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let directory = crate::support::data_folder::DataFolder::new();
        let flags = ["--data-dir", directory.path.to_str().unwrap()];
        let mut old = Program::serve_binary(&released_binary(), &flags).await;
        let saved = write(&old).await;
        old.signal(signal);
        old.ends().await;
        let mut new = Program::serve_binary(FILE, &flags).await;
        read(&new, ALL, &saved).await;
        new.signal(Signal::SIGTERM);
        assert!(new.ends().await.success());
    }
}

/// A released script, with the deliberate changes since then.
#[expect(deprecated, reason = "it batches a self-contained script")]
fn released_script(family: &str, name: &str) -> String {
    let read = |file: &str| {
        let mut git = std::process::Command::new("git");
        git.current_dir(env!("CARGO_MANIFEST_DIR"));
        let output = git.args(["show", &format!("00f1899:lua/{file}.lua")]);
        let output = output.output().expect("git runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("a script is UTF-8")
    };
    let mut script = read("shared/base") + &read(&format!("shared/{family}"));
    if family == "lock" {
        script += &read("shared/queue");
    }
    script += &read(name).replace("#!lua", "--");
    for (released, addition) in [
        // A mismatch also returns the origin.
        ("'mismatch', r[OPERATION], r[FINGERPRINT]", ", r[ORIGIN]"),
        // A live holder's token is never spent, even after the clock jumps backward.
        ("function spent(token, h)", " if is_live(h) then return end"),
    ] {
        script = script.replace(released, &[released, addition].concat());
    }
    claimlock::store::in_bunches(&script)
}

/// A current script, without the index of open claims and the record's mark for a late call.
fn without_additions(family: &str, name: &str) -> String {
    let script = crate::support::scripts::assemble(family, name);
    let script = script.replace("redis.pcall('ZADD',", "select(1,");
    script.replace("r[LEDGER], r[LATE_CALL] =", "local _ =")
}

#[tokio::test]
#[ignore = "needs the released binary: make test-upgrade"]
async fn uncertain_claims_of_the_released_server_are_found_and_resolved_safely() {
    use crate::support::answers::{claimed, completed, replay};
    use crate::support::metrics::Scrape;
    use crate::support::requests::{claim, complete, millis};
    use crate::support::{claims::strict_claim, eventually, shell::Shell};
    side_by_side(async |[old, new]| {
        let mut client = old.coordination().await;
        let mut tokens = Vec::new();
        for key in ["late", "open"] {
            let mut request = strict_claim(key, "a");
            request.lease = millis(1);
            tokens.push(claimed(client.claim(request).await).fencing_token);
        }
        completed(client.complete(complete("late", "a", b"done")).await);
        eventually("the gauge", async || {
            let count = Scrape::at(new.http)
                .await
                .value("claimlock_uncertain_claims");
            (count == 1.0).then_some(())
        })
        .await;
        let forget = |key, token| {
            format!("claims resolve {key} --forget --reason r --fencing-token {token}")
        };
        for server in [old, new] {
            let shell = Shell::new(server.grpc);
            assert_eq!(shell.run(&forget("late", tokens[0]), &[]).await.code, 82);
            let listed = shell.run("claims ls --state uncertain -o json", &[]).await;
            assert_eq!(listed.json()["key"], "open");
        }
        replay(client.claim(claim("late", "b")).await);
        assert_eq!(
            Shell::new(old.grpc)
                .run(&forget("open", tokens[1]), &[])
                .await
                .code,
            0
        );
    })
    .await;
}

#[tokio::test]
#[ignore = "needs the git history: make test-upgrade"]
async fn the_scripts_write_and_return_what_the_released_ones_do() {
    for family in ["claim", "lock"] {
        crate::lua::equivalence::compare(family, without_additions, released_script, 12).await;
    }
}
