//! Upgrades from the latest release, rollbacks to it, and its server beside today's on the same stores.

use super::{ALL, BACKENDS, Backend, LATEST, RECORD_LOSS, Stores, Variant, WITHOUT_QUORUM};
use super::{client, failover, read, released, wait_for_queue, write};
use crate::support::client_ext::ClientExt as _;
use crate::support::outcome::{Outcome, Request as _};
use crate::support::postgres::{Database, Postgres, PostgresOptions};
use crate::support::program::{FILE, Program};
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::requests::{acquire, claim, complete, release, renew_lock, transfer};
use crate::support::service::http_status;
use crate::support::shell::{Shell, run};
use crate::support::{BOUND, eventually};
use claimlock_client::proto::LossReason;
use claimlock_client::{Acquisition, Idempotency, Lock, Policy, Request, Response, WorkError};
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use std::cell::Cell;
use std::time::Duration;

/// Runs `check` in each variant, on a released server and the current one.
async fn side_by_side(backends: &[Backend], check: impl AsyncFn([&Program; 2], Variant)) {
    for variant in LATEST.variants(backends) {
        let database = Database::empty().await;
        let ledger_url = (variant.backend == Backend::Ledger).then(|| database.url());
        let stores = Stores::start(variant, ledger_url).await;
        let old = stores.serve(&released("claimlock")).await;
        check([&old, &stores.serve(FILE).await], variant).await;
    }
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn new_reads_old() {
    side_by_side(BACKENDS, async |[old, new], variant| {
        read(new, &variant.groups(), &write(old, &variant.groups()).await).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn old_reads_new() {
    side_by_side(BACKENDS, async |[old, new], variant| {
        read(old, &variant.groups(), &write(new, &variant.groups()).await).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn old_server_keeps_a_traced_holder() {
    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
    side_by_side(&[Backend::Redis], async |[old, new], _| {
        let (old, new) = (Shell::new(old.grpc), Shell::new(new.grpc));
        let (lock, parent) = (
            "r --token token-of-a-test-a",
            format!("00-{TRACE}-b7ad6b7169203331-01"),
        );
        let acquire = format!("acquire {lock}");
        assert_eq!(
            new.run_with_env(&acquire, "TRACEPARENT", &parent)
                .await
                .code,
            0
        );
        old.exits(0, &format!("renew lock {lock}")).await;
        assert!(new.stdout(0, "locks get r").await.contains(TRACE));
        old.exits(0, &format!("release {lock}")).await;
        new.exits(66, "locks get r").await;
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn old_server_neither_renews_nor_frees_an_ended_claim() {
    side_by_side(WITHOUT_QUORUM, async |[old, new], _| {
        let (old, new) = (Shell::new(old.grpc), Shell::new(new.grpc));
        let holder = "k --token token-of-a-test-a";
        old.exits(0, &format!("claim {holder} --lease 1h")).await;
        new.exits(0, "claims end k --reason test --yes").await;
        for call in ["renew claim", "claim", "abandon --effect none"] {
            old.exits(76, &format!("{call} {holder}")).await;
        }
        old.exits(75, "claim k").await;
        let forget = "claims resolve k --forget --reason test --yes";
        old.exits(82, forget).await;
        new.exits(0, &format!("complete {holder}")).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn old_server_honours_a_transfer() {
    side_by_side(BACKENDS, async |[old, new], _| {
        let (old, new) = tokio::join!(old.coordination(), new.coordination());
        old.retry(acquire("r", "web")).await.acquired();
        let refused = transfer("r", "web", "a").send(old.clone()).await;
        assert_eq!(refused.unwrap_err().code(), tonic::Code::Unimplemented);
        let grant = new.retry(transfer("r", "web", "a")).await.acquired();
        let taken_over = Outcome::Lost(LossReason::TakenOver);
        assert_eq!(old.call(renew_lock("r", "web")).await, taken_over);
        assert_eq!(old.call(release("r", "web")).await, taken_over);
        old.call(acquire("r", "b")).await.held();
        let renewed = old.call(renew_lock("r", "a")).await.renewed();
        assert_eq!(renewed.fencing_token, grant.fencing_token);
        old.call(release("r", "a")).await.released();
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn new_ledger_waits_for_an_old_server_without_one() {
    let (redis, database) = tokio::join!(RedisServer::start(), Database::empty());
    let mut old =
        Program::serve_binary(&released("claimlock"), &["--redis-url", &redis.url()]).await;
    eventually("the heartbeat and the subscription", async || {
        redis.list("HKEYS cl:u:a").await.pop()?;
        redis.list("PUBSUB CHANNELS").await.pop()
    })
    .await;
    let new = Program::serve(&redis.url(), &["--ledger-url", &database.url()]).await;
    new.wait_for_log("waiting for instances without a ledger")
        .await;
    assert_eq!(http_status(new.http, "/readyz").await, Some(503));
    let client = old.coordination().await;
    client.call(claim("k", "a")).await.claimed();
    client.call(complete("k", "a", b"paid")).await;
    drop(client);

    old.terminate().await;
    new.wait_until_ready().await;
    let client = new.coordination().await;
    client.retry(claim("k", "b")).await.replay();
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn old_reads_compressed() {
    for variant in LATEST.variants(WITHOUT_QUORUM) {
        super::compression::check(variant, &released("claimlock")).await;
    }
}

/// Under other keys, the versions would not share the evidence of a data loss or of a ledger's first use.
#[tokio::test]
#[ignore = "make test-upgrade"]
async fn markers_keep_their_keys() {
    let database = Database::empty().await;
    let stores = Stores::start(LATEST.plain(Backend::Ledger), Some(database.url())).await;
    let mut old = stores.serve(&released("claimlock")).await;
    // The ledger also names a random marker, which gets another name if it is lost.
    // Redis has it with and without the digest in its low bits.
    let sql = database.connect().await;
    let marker = eventually("the random marker", async || {
        let query = "SELECT cache_marker FROM claimlock.timeline";
        let row = sql.query_one(query, &[]).await.ok()?;
        row.get::<_, Option<i64>>(0)
    })
    .await;
    let random = [marker, marker & !i64::from(u32::MAX)].map(|id| format!("cl:m:{id}"));
    // One for Redis, and two for the ledger.
    let expected = 3;
    let markers = eventually("all markers", async || {
        let mut keys = stores.redis.list("KEYS cl:m*").await;
        keys.retain(|key| !random.contains(key));
        (keys.len() == expected).then(|| keys.join(" "))
    })
    .await;
    old.terminate().await;
    stores.redis.run(&format!("DEL {markers}")).await;
    let _new = stores.serve(FILE).await;
    eventually("the same markers", async || {
        let count: usize = stores.redis.query(&format!("EXISTS {markers}")).await;
        (count == expected).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn cache_marker_is_shared() {
    use crate::faults::data_loss::maintenance::{Loss, Step::*, run_beside};
    #[rustfmt::skip]
    let schedules = [
        (&[Restart, Replicate, Failover][..], Loss::None),
        (&[Outage, Reconnect, Replicate, FailoverSettledElsewhere], Loss::None),
        (&[Outage, Reconnect, Replicate, Outage, Reconnect, Failover], Loss::Reported),
        (&[Replicate, Outage, Reconnect, FailoverSettledElsewhere], Loss::Reported),
    ];
    for (steps, loss) in schedules {
        run_beside(&released("claimlock"), steps, loss).await;
    }
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn data_loss_records_are_shared() {
    let old = released("claimlock");
    for variant in LATEST.variants(WITHOUT_QUORUM).filter(|v| !v.encrypted) {
        for [first, second] in [[&old, FILE], [FILE, &old]] {
            let database = Database::empty().await;
            let ledger_url = (variant.backend == Backend::Ledger).then(|| database.url());
            let stores = Stores::start(variant, ledger_url).await;
            let servers = [
                stores.serve_with(first, RECORD_LOSS).await,
                stores.serve(second).await,
            ];
            let [first, second] = servers.each_ref().map(|server| Shell::new(server.grpc));
            let loss = eventually("the loss to be listed", async || {
                let listed = second.exits(0, "data-loss ls -o json").await;
                (!listed.stdout.is_empty()).then(|| listed.json())
            })
            .await;
            let id = loss["id"].as_str().unwrap();
            let acknowledge = format!("data-loss acknowledge {id} --reason r");
            second.exits(0, &acknowledge).await;
            eventually("the acknowledgement to arrive", async || {
                let listed = first.exits(0, "data-loss ls").await;
                listed.stdout.is_empty().then_some(())
            })
            .await;
        }
    }
}

/// One version's marker shows the other whether Redis restarted during a failover of the ledger.
#[tokio::test]
#[ignore = "make test-upgrade"]
async fn possible_losses_are_shared() {
    let old = released("claimlock");
    let variant = LATEST.plain(Backend::Ledger);
    for binaries in [[&old, FILE], [FILE, &old]] {
        for (restarts, expected) in [(true, vec!["both"]), (false, vec![])] {
            let mut postgres = Postgres::start().await;
            let mut stores = Stores::start(variant, Some(postgres.url("postgres"))).await;
            let finder =
                failover::promote_standby(&mut stores, &mut postgres, binaries, restarts).await;
            let other = stores.serve_with(binaries[0], failover::FLAGS).await;
            for server in [&finder, &other] {
                assert_eq!(failover::losses(server).await, expected, "{binaries:?}");
            }
        }
    }
}

#[cfg(feature = "faults")]
#[tokio::test]
#[ignore = "make test-upgrade"]
async fn old_accepts_compatible_migration() {
    let (redis, database) = (RedisServer::start().await, Database::create().await);
    let settings = crate::support::postgres::ledger_settings(&database.url());
    let schema = claimlock::testing::Schema::at(&settings).unwrap();
    let addition = "-- compatible\nALTER TABLE claimlock.claims ADD COLUMN later int;";
    let later = schema.with_migration("added", addition);
    later.migrate().await.unwrap();
    let flags = ["--redis-url", &redis.url(), "--ledger-url", &database.url()];
    let old = Program::serve_binary(&released("claimlock"), &flags).await;
    read(&old, ALL, &write(&old, ALL).await).await;
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn concurrent_claims_run_once() {
    side_by_side(WITHOUT_QUORUM, async |servers, _| {
        let clients = servers.map(client);
        for key in 0..50 {
            let request = Request::new(key.to_string()).on_lease_over(Policy::TakeOver);
            let (request, runs) = (request.wait(BOUND), Cell::new(0));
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
#[ignore = "make test-upgrade"]
async fn waiters_share_a_fifo_queue() {
    side_by_side(WITHOUT_QUORUM, async |servers, _| {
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
            let request = claimlock_client::proto::ListLockWaitersRequest {
                resource: "queued".into(),
                ..Default::default()
            };
            let listed = client(servers[1]).list_lock_waiters(request).await.unwrap();
            let named = Vec::from_iter(listed.waiters.iter().map(|w| !w.holder.is_empty()));
            assert_eq!(named, [true; 10]);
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
#[ignore = "make test-upgrade"]
async fn quorum_grants_one_holder_at_a_time() {
    side_by_side(&[Backend::Quorum], async |servers, _| {
        let (clients, lock) = (servers.map(client), Lock::new("contended").wait(BOUND));
        let last_token = Cell::new(0);
        let calls = clients.iter().cycle().take(8).map(async |client| {
            for _ in 0..10 {
                let work = client.with_lock(&lock, async |held| {
                    assert!(last_token.replace(held.fencing_token()) < held.fencing_token());
                    for other in &clients {
                        let attempt = other
                            .acquire(&Lock::new("contended").wait(Duration::ZERO))
                            .await;
                        assert!(matches!(attempt, Ok(Acquisition::Held(_))), "{attempt:?}");
                    }
                    assert_eq!(last_token.get(), held.fencing_token());
                });
                work.await.unwrap();
            }
        });
        join_all(calls).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-upgrade"]
async fn embedded_data_survives_upgrade() {
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let directory = crate::support::data_dir::DataDir::new();
        let flags = ["--data-dir", directory.path.to_str().unwrap()];
        let mut old = Program::serve_binary(&released("claimlock"), &flags).await;
        let saved = write(&old, ALL).await;
        old.signal(signal);
        old.wait().await;
        let mut new = Program::serve_binary(FILE, &flags).await;
        read(&new, ALL, &saved).await;
        new.signal(Signal::SIGTERM);
        assert!(new.wait().await.success());
    }
}

/// Runs the shell blocks of docs/operations/upgrading.md, and replaces the server where the page says to.
#[tokio::test]
#[ignore = "make test-upgrade"]
async fn guide_upgrades_and_rolls_back() {
    let page = include_str!("../../../docs/operations/upgrading.md");
    let blocks = page.split("```sh\n").skip(1);
    let blocks = Vec::from_iter(blocks.filter_map(|rest| rest.split("```").next()));
    let [config, migrate, doctor, check, roll_back] = blocks[..] else {
        panic!("expected five shell blocks: {blocks:?}")
    };
    // `doctor` fails unless both stores are durable.
    let durable = PostgresOptions {
        fsync: true,
        ..PostgresOptions::default()
    };
    let postgres = Postgres::with(durable).await;
    for variant in LATEST.variants(WITHOUT_QUORUM).filter(|v| !v.encrypted) {
        let (old, database) = (released("claimlock"), postgres.empty_database().await);
        let durable = RedisOptions {
            appendonly: true,
            ..RedisOptions::default()
        };
        let stores = Stores {
            variant,
            redis: RedisServer::with(durable).await,
            members: Vec::new(),
            ledger_url: (variant.backend == Backend::Ledger).then(|| database.url()),
        };
        let sh = async |server: &Program, script: &str| {
            let shell = Shell::new(server.grpc);
            let mut command = shell.program("sh");
            command.args(["-euc", script]);
            command.env("OLD", &old).env("NEW", FILE);
            // These servers need no credential.
            command.env("CLIENT_CONFIG", "/dev/null");
            command.env("CLAIMLOCK_REDIS_URL", stores.redis.url());
            // The guide says to use the server's settings.
            command.env("CLAIMLOCK_STORE_TIMEOUT", "10s");
            if let Some(url) = &stores.ledger_url {
                command.envs([("CLAIMLOCK_LEDGER_URL", url), ("OWNER_URL", url)]);
            }
            let output = run(command).await;
            assert_eq!(output.code, 0, "{variant:?}: {script}: {output:?}");
            output.stdout
        };
        let tokens = async |server: &Program| -> Vec<i64> {
            let printed = sh(server, check).await;
            printed.lines().map(|line| line.parse().unwrap()).collect()
        };
        let (upgrade, flags) = match variant.backend {
            Backend::Ledger => ([config, migrate, doctor].concat(), vec!["--no-migrate"]),
            _ => ([config, doctor].concat(), vec![]),
        };
        let mut server = stores.serve(&old).await;
        for (preparation, binary) in [(upgrade.as_str(), FILE), (roll_back, old.as_str())] {
            sh(&server, preparation).await;
            let before = tokens(&server).await;
            server.terminate().await;
            server = stores.serve_with(binary, &flags).await;
            let after = tokens(&server).await;
            assert_eq!(after[0], before[0], "the claim did not replay");
            assert!(after[1] > before[1], "{before:?}, then {after:?}");
        }
    }
}
