//! A server whose ledger is empty, on a Redis that may hold another ledger's entries.

use super::world::{ask, create_worker, flush, not_ready, on_ledger, wait_for_row};
use crate::support::answers::{assert_unavailable, claimed, completed, replay};
use crate::support::claims::{Answer, RETENTION};
use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::postgres::{Database, Postgres};
use crate::support::program::Program;
use crate::support::redis::{RedisServer, name_of_claim};
use crate::support::requests::{abandon, claim, complete, response};
use crate::support::service::{Coordination, Service, http_get, http_status};
use claimlock::config::Settings;
use claimlock::rpc::proto::AbandonEffect;

const CONFIRM: &str = "SELECT claimlock.restored()";
const IMPORTED: &str = "SELECT FROM claimlock.service WHERE imported_at IS NOT NULL";

fn strict(url: &str) -> Settings {
    Settings {
        strict: true,
        ..on_ledger(url)
    }
}

async fn start(redis: &RedisServer, settings: Settings) -> Service {
    let service = Service::at(&redis.url(), settings).await;
    service.is_ready().await;
    service
}

/// Starts a server, which must need no confirmation, and completes `key`.
async fn charge(redis: &RedisServer, settings: Settings, key: &str) -> Service {
    let service = start(redis, settings).await;
    let mut client = service.coordination().await;
    claimed(client.claim(claim(key, "a")).await);
    completed(client.complete(complete(key, "a", b"done")).await);
    service
}

async fn assert_refuses(mut client: Coordination) {
    for status in [
        client.claim(claim("paid", "b")).await.unwrap_err(),
        client.claim(claim("new", "b")).await.unwrap_err(),
        (client.complete(complete("new", "b", b"")).await).unwrap_err(),
        (client
            .abandon(abandon("new", "b", AbandonEffect::None))
            .await)
            .unwrap_err(),
    ] {
        assert_unavailable(&status, "LEDGER_UNAVAILABLE");
    }
}

async fn assert_replays(client: Coordination) {
    let answer = ask(&client, claim("paid", "b")).await;
    answer.expect_replay(Some(&response(b"done")), 1, RETENTION);
}

async fn logged(program: &Program, text: &str) -> String {
    eventually(text, async || {
        let log = program.log();
        let line = log.lines().find(|line| line.contains(text));
        line.map(str::to_owned)
    })
    .await
}

#[tokio::test]
async fn strict_refuses_an_empty_ledger_until_it_is_confirmed() {
    for (is_from_first_release, was_served) in [(false, false), (true, false), (false, true)] {
        let redis = RedisServer::start().await;
        let (old, new) = (Database::create().await, Database::create().await);
        let sql = new.connect().await;
        if was_served {
            let other_redis = RedisServer::start().await;
            let _service = start(&other_redis, strict(&new.url())).await;
            wait_for_row(&sql, IMPORTED).await;
        }
        drop(charge(&redis, strict(&old.url()), "paid").await);
        if is_from_first_release {
            // Removes the ledger ID.
            let script = "local r=cmsgpack.unpack(redis.call('GET',KEYS[1]));r[39]=nil;\
                          redis.call('SET',KEYS[1],cmsgpack.pack(r),'KEEPTTL')";
            let key = name_of_claim("paid");
            let mut connection = redis.owner(&key).await.connect().await;
            let mut eval = redis::cmd("EVAL");
            let edited = eval.arg(script).arg(1).arg(key).exec_async(&mut connection);
            edited.await.unwrap();
        }
        let before = redis.dump().await;

        let mut services = Vec::new();
        for _restart in 0..2 {
            let service = Service::at(&redis.url(), strict(&new.url())).await;
            assert_refuses(service.coordination().await).await;
            assert_eq!(http_status(service.http, "/readyz").await, Some(503));
            Scrape::wait_for(&service, "claimlock_ledger_up", 0).await;
            services.push(service);
        }
        assert_eq!(redis.dump().await, before);
        assert_eq!(
            sql.execute(IMPORTED, &[]).await.unwrap(),
            u64::from(was_served)
        );

        sql.batch_execute(CONFIRM).await.unwrap();
        for service in &services {
            assert_replays(service.coordination().await).await;
            service.is_ready().await;
        }
        wait_for_row(&sql, IMPORTED).await;
        flush(&redis).await;
        assert_replays(start(&redis, strict(&new.url())).await.coordination().await).await;
    }
}

#[tokio::test]
async fn a_stray_variable_is_refused_and_named() {
    let (redis, postgres) = (RedisServer::start().await, Postgres::shared().await);
    let (old, new) = (Database::create().await, Database::create().await);
    let _old = charge(&redis, on_ledger(&old.url()), "paid").await;
    let (name, port) = (new.name(), postgres.port().to_string());
    create_worker(&new.connect().await, name).await;
    let services = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&services, format!("[other]\ndbname={name}\n")).unwrap();
    let serve = async |url: &str, variables: &[(&str, &str)]| {
        let mut all = vec![("PGSERVICEFILE", services.path().display().to_string())];
        all.extend(variables.iter().map(|(k, v)| (*k, (*v).to_owned())));
        let flags = ["--ledger-url", url, "--no-migrate", "--store-timeout=10s"];
        Program::serve_with(&all, &redis.url(), &flags).await
    };

    let host = format!("host=127.0.0.1 port={port}");
    let no_database = format!("{host} user={name}");
    let no_port = format!("host=127.0.0.1 user={name} dbname={name}");
    for (url, variable, value) in [
        (&no_database, "PGDATABASE", name),
        (&no_database, "PGSERVICE", "other"),
        (&no_database, "PGHOSTADDR", "127.0.0.1"),
        (&no_port, "PGPORT", &port),
        (&host, "PGUSER", name),
    ] {
        let program = serve(url, &[(variable, value)]).await;
        let line = logged(&program, "refusing claims").await;
        assert!(line.contains(variable) && line.contains(CONFIRM), "{line}");
        assert_refuses(program.coordination().await).await;
    }

    // A URL without a host takes everything from the variables on purpose.
    let all = [("PGHOST", "127.0.0.1"), ("PGPORT", &port), ("PGUSER", name)];
    let program = serve("postgres://", &all).await;
    logged(&program, "may be granted again").await;
    program.is_ready().await;
    claimed(program.coordination().await.claim(claim("new", "a")).await);

    // A variable may select a ledger that is in use.
    let program = serve(&no_database, &[("PGDATABASE", name)]).await;
    program.is_ready().await;
}

#[tokio::test]
async fn imports_and_shared_redis_need_no_confirmation() {
    let redis = RedisServer::start().await;
    let (first, idle) = (Database::create().await, Database::create().await);
    drop(charge(&redis, Settings::default(), "paid").await);
    let importing = [(); 2].map(|()| start(&redis, strict(&first.url())));
    for service in futures_util::future::join_all(importing).await {
        replay(service.coordination().await.claim(claim("paid", "b")).await);
    }

    // Set up before Redis had a ledger's entries, but without a claim of its own so far.
    flush(&redis).await;
    drop(start(&redis, strict(&idle.url())).await);
    drop(charge(&redis, strict(&first.url()), "first").await);
    drop(charge(&redis, strict(&idle.url()), "second").await);

    // All its claims have expired, and Redis has no record of it, as after an upgrade.
    let sql = idle.connect().await;
    sql.batch_execute("DELETE FROM claimlock.claims")
        .await
        .unwrap();
    flush(&redis).await;
    drop(charge(&redis, strict(&first.url()), "third").await);
    drop(charge(&redis, strict(&idle.url()), "fourth").await);

    // An earlier release has served from it, but only locks.
    let locks_only = Database::create().await;
    let served = "UPDATE claimlock.service SET imported_at = now() - interval '1 day'";
    locks_only
        .connect()
        .await
        .batch_execute(served)
        .await
        .unwrap();
    drop(charge(&redis, strict(&locks_only.url()), "fifth").await);
}

#[tokio::test]
async fn strict_refuses_a_ledger_that_is_replaced_while_it_runs() {
    let (redis, database) = (RedisServer::start().await, Database::create().await);
    let service = charge(&redis, strict(&database.url()), "paid").await;
    let sql = database.connect().await;
    sql.batch_execute("DROP SCHEMA claimlock CASCADE")
        .await
        .unwrap();
    not_ready(&service).await;
    claimlock::app::migrate(&strict(&database.url()))
        .await
        .unwrap();
    eventually("the refusal", async || {
        let readiness = http_get(service.http, "/readyz").await?;
        readiness.contains("replaced").then_some(())
    })
    .await;
    let client = service.coordination().await;
    assert_refuses(client.clone()).await;

    sql.batch_execute(CONFIRM).await.unwrap();
    assert_replays(client.clone()).await;
    let granted = ask(&client, claim("new", "c")).await;
    assert!(matches!(granted, Answer::Claimed(_)), "{granted:?}");
}
