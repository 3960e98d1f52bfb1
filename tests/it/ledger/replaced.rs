//! An empty ledger on a Redis that may hold another ledger's entries.

use super::common::*;
use crate::support::postgres::create_worker;
use crate::support::redis::claim_redis_key;
use crate::support::service::{http_get, http_status};

const CONFIRM: &str = "SELECT claimlock.restored()";

fn strict(database: &Database) -> Config {
    Config {
        strict: Some(true),
        ..tolerant(database)
    }
}

/// `faults/data_loss/record.rs` tests a replacement with the refusal.
fn tolerant(database: &Database) -> Config {
    Config {
        refuse_claims_after_data_loss: false,
        ..on_ledger(&database.url())
    }
}

/// Starts an instance, which must need no confirmation, and completes `key`.
async fn serve_and_charge(redis: &RedisServer, settings: Config, key: &str) -> Service {
    let service = Service::with(redis, settings).await;
    service.coordination().await.charge(key).await;
    service
}

async fn assert_refuses(client: &Coordination) {
    tokio::join!(
        client.assert_unavailable(claim("paid", "b"), UNAVAILABLE),
        client.assert_unavailable(claim("new", "b"), UNAVAILABLE),
        client.assert_unavailable(complete("new", "b", b""), UNAVAILABLE),
        client.assert_unavailable(abandon("new", "b", AbandonEffect::None), UNAVAILABLE),
    );
}

async fn assert_replays(service: &Service) {
    let client = service.coordination().await;
    let replay = client.retry(claim("paid", "b")).await.replay();
    assert_eq!(
        (replay.response, replay.attempt),
        (Some(response(b"done")), 1)
    );
}

async fn wait_for_log(program: &Program, text: &str) -> String {
    let find = |log: String| log.lines().find(|it| it.contains(text)).map(str::to_owned);
    eventually(text, async || find(program.log())).await
}

cases! { strict_needs_confirmation:
    new_ledger(true, false),
    entries_from_first_release(false, false),
    ledger_used_with_other_redis(true, true),
}

async fn strict_needs_confirmation(has_ledger_id: bool, was_served: bool) {
    let redis = RedisServer::start().await;
    let (old, new) = (Database::create().await, Database::create().await);
    let sql = new.connect().await;
    if was_served {
        let _fixture = start_on(strict(&new)).await;
        wait_for_row(&sql, IMPORTED).await;
    }
    serve_and_charge(&redis, strict(&old), "paid").await;
    if !has_ledger_id {
        let script = "local\tr=cmsgpack.unpack(redis.call('GET',KEYS[1]));r[39]=nil;\
            redis.call('SET',KEYS[1],cmsgpack.pack(r),'KEEPTTL')";
        redis
            .run(&format!("EVAL {script} 1 {}", claim_redis_key("paid")))
            .await;
    }

    let before = redis.dump().await;
    let mut services = Vec::new();
    for _restart in 0..2 {
        let service = Service::at(&redis.url(), strict(&new)).await;
        assert_refuses(&service.coordination().await).await;
        assert_eq!(http_status(service.http, "/readyz").await, Some(503));
        Scrape::wait_for(&service, "claimlock_ledger_up", 0).await;
        services.push(service);
    }
    assert_eq!(redis.dump().await, before);
    assert_eq!(count_rows(&sql, IMPORTED).await, usize::from(was_served));

    execute(&sql, CONFIRM).await;
    for service in &services {
        assert_replays(service).await;
        service.wait_until_ready().await;
    }
    wait_for_row(&sql, IMPORTED).await;
    flush(&redis).await;
    assert_replays(&Service::with(&redis, strict(&new)).await).await;
}

#[tokio::test]
async fn confirmation_imports_without_strict() {
    let (old, new) = (Database::create().await, Database::create().await);
    let f = start_on(tolerant(&old)).await;
    // The old ledger's versions must stay above those of the new one.
    for_keys("other", 10, async |key| f.charge(key).await).await;
    for key in ["paid", "forgotten", "erased"] {
        f.charge(key).await;
    }
    f.service.stop().await.unwrap();
    let f = Fixture::on(f.stores, tolerant(&new)).await;
    let sql = new.connect().await;
    wait_for_row(&sql, IMPORTED).await;
    for (key, resolution) in [("forgotten", FORGET), ("erased", ERASE)] {
        f.charge(key).await;
        resolve(&f, key, resolution).await;
    }

    execute(&sql, CONFIRM).await;
    f.assert_replay("paid").await;
    wait_for_row(&sql, IMPORTED).await;
    assert_eq!(f.call(claim("erased", "b")).await.replay().response, None);
    f.call(claim("forgotten", "b")).await.expect_grant(FIRST);
    flush(&f.redis).await;
    for_keys("other", 10, async |key| f.assert_replay(key).await).await;
}

#[tokio::test]
async fn strict_detects_replacement_at_runtime() {
    let database = Database::create().await;
    let (f, sql) = (start_on(strict(&database)).await, database.connect().await);
    f.charge("paid").await;
    execute(&sql, "DROP SCHEMA claimlock CASCADE").await;
    wait_until_not_ready(&f.service).await;
    claimlock::testing::migrate(&strict(&database))
        .await
        .unwrap();
    eventually("the refusal", async || {
        let readiness = http_get(f.service.http, "/readyz").await?;
        readiness.contains("replaced").then_some(())
    })
    .await;
    assert_refuses(&f.client()).await;

    execute(&sql, CONFIRM).await;
    assert_replays(&f.service).await;
    f.retry(claim("new", "c")).await.claimed();
}

#[tokio::test]
async fn stray_variable_is_refused_and_named() {
    let (f, new) = (start().await, Database::create().await);
    f.charge("paid").await;
    let (name, port) = (new.name(), Postgres::shared().await.port().to_string());
    create_worker(&new.connect().await, name).await;
    let services = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&services, format!("[other]\ndbname={name}\n")).unwrap();
    let serve = async |url: &str, variables: &[(&str, &str)]| {
        let mut all = vec![("PGSERVICEFILE", services.path().display().to_string())];
        all.extend(variables.iter().map(|(k, v)| (*k, (*v).to_owned())));
        all.push(("CLAIMLOCK_REFUSE_CLAIMS_AFTER_DATA_LOSS", "false".into()));
        let flags = ["--ledger-url", url, "--no-migrate", "--store-timeout=10s"];
        Program::serve_with(&all, &f.redis.url(), &flags).await
    };

    let host = format!("host=127.0.0.1 port={port}");
    let no_database = format!("{host} user={name}");
    let no_port = format!("host=127.0.0.1 user={name} dbname={name}");
    let rows = [
        (&no_database, "PGDATABASE", name),
        (&no_database, "PGSERVICE", "other"),
        (&no_database, "PGHOSTADDR", "127.0.0.1"),
        (&no_port, "PGPORT", &port),
        (&host, "PGUSER", name),
    ];
    join_all(rows.map(async |(url, variable, value)| {
        let program = serve(url, &[(variable, value)]).await;
        let line = wait_for_log(&program, "refusing claims").await;
        assert!(line.contains(variable) && line.contains(CONFIRM), "{line}");
        assert_refuses(&program.coordination().await).await;
    }))
    .await;

    // A URL without a host takes everything from the variables on purpose.
    let all = [("PGHOST", "127.0.0.1"), ("PGPORT", &port), ("PGUSER", name)];
    let program = serve("postgres://", &all).await;
    wait_for_log(&program, "may be granted again").await;
    program.wait_until_ready().await;
    program
        .coordination()
        .await
        .call(claim("new", "a"))
        .await
        .claimed();

    // A variable may select a ledger that is in use.
    let program = serve(&no_database, &[("PGDATABASE", name)]).await;
    program.wait_until_ready().await;
}

#[tokio::test]
async fn imports_and_shared_redis_are_accepted() {
    let redis = RedisServer::start().await;
    let (first, idle) = (Database::create().await, Database::create().await);
    // They come from one template, and would be taken for copies.
    let own_lineage = "UPDATE claimlock.schema_history SET applied_on = '2026-01-01T00:00:00Z'";
    execute(&idle.connect().await, own_lineage).await;
    let old = serve_and_charge(&redis, crate::support::service::patient(), "paid").await;
    old.stop().await.unwrap();
    for service in join_all([(); 2].map(|()| Service::with(&redis, strict(&first)))).await {
        service.coordination().await.assert_replay("paid").await;
    }

    // Set up before Redis had a ledger's entries, but without a claim of its own so far.
    flush(&redis).await;
    Service::with(&redis, strict(&idle)).await;
    serve_and_charge(&redis, strict(&first), "first").await;
    serve_and_charge(&redis, strict(&idle), "second").await;

    // All its claims have expired, and Redis has no record of it, as after an upgrade.
    execute(&idle.connect().await, "DELETE FROM claimlock.claims").await;
    flush(&redis).await;
    serve_and_charge(&redis, strict(&first), "third").await;
    serve_and_charge(&redis, strict(&idle), "fourth").await;

    // An earlier release has served from it, but only locks.
    let locks_only = Database::create().await;
    let served = "UPDATE claimlock.service SET imported_at = now() - interval '1 day'; \
        UPDATE claimlock.schema_history SET applied_on = '2026-01-02T00:00:00Z' WHERE version = 1";
    execute(&locks_only.connect().await, served).await;
    serve_and_charge(&redis, strict(&locks_only), "fifth").await;
}
