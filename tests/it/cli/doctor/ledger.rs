//! Faults of the ledger.

use super::{Diagnosis, Healthy, diagnose_with};
use crate::support::calls::{Clients, each_call};
use crate::support::certificates::certificates;
use crate::support::ledger::access;
use crate::support::pgbouncer::Pgbouncer;
use crate::support::postgres::{Database, Postgres, PostgresOptions};
use crate::support::service::Service;
use claimlock::config::{LedgerAccess, Settings};
use std::time::{Duration, Instant};
use tonic::Code;

impl Healthy {
    /// What the doctor says with a ledger, and more flags.
    async fn with_ledger(&self, url: &str, flags: &[&str]) -> Diagnosis {
        let urls = ["--redis-url", &self.redis.admin_url(), "--ledger-url", url];
        // What answers at all has the time to on a busy machine.
        let patient: &[&str] = if flags.contains(&"--ledger-timeout") {
            &[]
        } else {
            &["--ledger-timeout", "10s"]
        };
        diagnose_with(&self.shell, &[&urls[..], patient, flags].concat()).await
    }
}

/// The faults, but for those that all of the tests' servers have: they write nothing to the disk for good.
fn faults(found: &Diagnosis) -> Vec<(&str, &str)> {
    let faults = found.faults().into_iter();
    faults
        .filter(|(check, _)| *check != "ledger durability")
        .collect()
}

async fn server(conf: &[&str]) -> Postgres {
    Postgres::with(PostgresOptions {
        conf: conf.iter().map(|line| (*line).to_owned()).collect(),
        ..PostgresOptions::default()
    })
    .await
}

async fn run(database: &Database<'_>, sql: &str) {
    let ran = database.connect().await.batch_execute(sql).await;
    ran.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
}

/// The SQL statements that a check's advice ends with.
fn advised_grants<'a>(found: &'a Diagnosis, check: &str) -> &'a str {
    let advice = found.text(check, "advice");
    &advice[advice.find("GRANT ").expect(advice)..]
}

#[tokio::test]
async fn nothing_is_wrong_with_a_healthy_ledger() {
    let pair = Healthy::start().await;
    let server = Postgres::with(PostgresOptions {
        fsync: true,
        ..PostgresOptions::default()
    })
    .await;
    let found = pair
        .with_ledger(&server.new_url().await, &["--strict"])
        .await;
    assert_eq!((found.faults(), found.ran.code), (vec![], 0));
    let looked_at: Vec<_> = found
        .checks()
        .filter_map(|check| check["check"].as_str())
        .filter(|check| check.starts_with("ledger"))
        .collect();
    assert_eq!(
        looked_at,
        [
            "ledger",
            "ledger version",
            "ledger role",
            "ledger durability",
            "ledger encoding",
            "ledger log",
            "ledger connections",
            "ledger clock",
            "ledger schema",
            "ledger rights",
            "ledger vacuum",
            "ledger size",
            "ledger application role"
        ]
    );
}

#[tokio::test]
async fn a_ledger_that_cannot_be_asked_is_told_apart_by_why() {
    let pair = Healthy::start().await;
    let postgres = Postgres::shared().await;
    let none = pair.shell.path("none").display().to_string();
    let none = none.replace('/', "%2F");
    for (url, finding, advice) in [
        (
            "postgres://postgres@127.0.0.1:1/claimlock",
            "127.0.0.1:1",
            "systemctl start postgresql",
        ),
        (
            &format!("postgres://postgres@{none}/claimlock"),
            "socket",
            "unix_socket_directories",
        ),
        (
            "postgres://postgres@no-such-host.invalid/claimlock",
            "no-such-host.invalid",
            "DNS",
        ),
        (
            &format!("postgres://postgres@{}/claimlock", pair.service.http),
            "PostgreSQL",
            "--ledger-url",
        ),
        (
            &postgres.url("no_such_database"),
            "no_such_database",
            "createdb",
        ),
        (
            &postgres.tcp_url("postgres").replace("postgres@", "nobody@"),
            "role \"nobody\" does not exist",
            "CREATE ROLE",
        ),
        (
            &format!("{}?sslmode=require", postgres.tcp_url("postgres")),
            "TLS",
            "?sslmode=disable",
        ),
        (
            &format!("{}?sslmode=maybe", postgres.tcp_url("postgres")),
            "verify-full",
            "--ledger-url",
        ),
        (
            "postgres://postgres:***@127.0.0.1/claimlock",
            "claimlock config",
            "--ledger-password-file",
        ),
    ] {
        let found = pair.with_ledger(url, &[]).await;
        found.says("ledger", "fail", finding, advice);
        assert_eq!(found.faults(), [("ledger", "fail")], "{url}");
    }
}

#[tokio::test]
async fn a_ledger_that_hangs_is_waited_for_no_longer_than_the_timeout() {
    let pair = Healthy::start().await;
    let server = Postgres::start().await;
    server.stop_processes();
    let start = Instant::now();
    let flags = ["--ledger-timeout", "100ms"];
    let found = pair.with_ledger(&server.url("postgres"), &flags).await;
    found.says("ledger", "fail", "1s", "pg_isready");
    assert!(start.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn a_password_of_the_ledgers_that_is_wanted_is_told_apart_from_a_wrong_one_and_none_is_shown()
{
    let pair = Healthy::start().await;
    let server = Postgres::with(PostgresOptions {
        hba: vec!["host all worker 127.0.0.1/32 scram-sha-256".to_owned()],
        ..PostgresOptions::default()
    })
    .await;
    let database = server.database().await;
    run(
        &database,
        "CREATE ROLE worker SUPERUSER LOGIN PASSWORD 'tr0ub4dor'",
    )
    .await;
    let url = database.tcp_url().replace("postgres@", "worker@");
    let wanted = pair.with_ledger(&url, &[]).await;
    let file = "--ledger-password-file";
    wanted.says("ledger", "fail", "password", file);
    let wrong = url.replace("worker@", "worker:guess-1@");
    let wrong = pair.with_ledger(&wrong, &[]).await;
    wrong.says("ledger", "fail", "password", "\\password");
    let right = pair
        .with_ledger(&url, &["--ledger-password", "tr0ub4dor"])
        .await;
    assert_eq!(faults(&right), []);
    for found in [wanted, wrong, right] {
        let shown = &found.ran.stdout;
        assert!(
            !shown.contains("guess-1") && !shown.contains("tr0ub4dor"),
            "{shown}"
        );
    }
}

#[tokio::test]
async fn a_ledger_behind_tls_is_told_from_one_whose_authority_is_not_trusted() {
    let pair = Healthy::start().await;
    let certificates = certificates();
    let other = crate::support::certificates::certificates();
    let server = Postgres::with(PostgresOptions {
        tls: Some(certificates.path().to_owned()),
        ..PostgresOptions::default()
    })
    .await;
    let database = server.database().await;
    let url = database.tcp_url();
    for (authorities, is_trusted) in [(&certificates, true), (&other, false)] {
        let file = authorities.path().join("ca.pem");
        let url = format!("{url}?sslmode=verify-ca&sslrootcert={}", file.display());
        let found = pair.with_ledger(&url, &[]).await;
        if is_trusted {
            found.says("ledger", "ok", "", "");
        } else {
            found.says("ledger", "fail", "TLS", "sslrootcert");
        }
    }

    let wrong_name = format!(
        "{}?hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert={}",
        url.replace("127.0.0.1", "other.invalid"),
        certificates.path().join("ca.pem").display()
    );
    let found = pair.with_ledger(&wrong_name, &[]).await;
    found.says("ledger", "fail", "host name", "sslrootcert");
}

#[tokio::test]
async fn a_ledger_that_may_lose_what_it_answered_for_is_a_fault() {
    let pair = Healthy::start().await;
    let server = server(&["autovacuum = off"]).await;
    let database = server.database().await;
    let found = pair.with_ledger(&database.url(), &[]).await;
    let durability = "ledger durability";
    found.says(durability, "fail", "fsync", "ALTER SYSTEM SET fsync = on");
    found.says(
        durability,
        "warn",
        "full_page_writes",
        "full_page_writes = on",
    );
    found.says(durability, "warn", "synchronous_commit", "");
    found.says("ledger vacuum", "warn", "autovacuum", "autovacuum = on");
    assert_eq!(found.ran.code, 83);

    for setting in ["fsync", "full_page_writes", "autovacuum"] {
        run(&database, &format!("ALTER SYSTEM SET {setting} = on")).await;
    }
    run(
        &database,
        "SELECT pg_reload_conf(); ALTER ROLE postgres SET synchronous_commit = on; \
         ALTER TABLE claimlock.claims SET (autovacuum_enabled = false)",
    )
    .await;
    let client = database.connect().await;
    crate::support::eventually("the settings to be in force", async || {
        let row = client.query_one("SHOW autovacuum", &[]).await.ok()?;
        (row.get::<_, &str>(0) == "on").then_some(())
    })
    .await;
    let found = pair.with_ledger(&database.url(), &[]).await;
    found.says(
        "ledger vacuum",
        "warn",
        "claimlock.claims",
        "autovacuum_enabled",
    );
    assert_eq!(found.faults(), [("ledger vacuum", "warn")]);
}

#[tokio::test]
async fn a_ledger_that_logs_what_statements_are_called_with_is_warned_of_until_the_advice_is_taken()
{
    let pair = Healthy::start().await;
    for conf in [
        "log_min_duration_statement = 250ms",
        "log_statement = all",
        "log_parameter_max_length_on_error = 64",
    ] {
        let server = server(&[conf]).await;
        let database = server.database().await;
        let found = pair.with_ledger(&database.url(), &[]).await;
        assert_eq!(faults(&found), [("ledger log", "warn")], "{conf}");
        let first = "ALTER ROLE postgres SET log_parameter_max_length = 0";
        found.says("ledger log", "warn", "", first);
        let on_error = first.replace("max_length", "max_length_on_error");
        run(&database, &format!("{first}; {on_error}")).await;
        let found = pair.with_ledger(&database.url(), &[]).await;
        assert_eq!(faults(&found), [], "{conf}");
    }
}

#[tokio::test]
async fn a_standby_and_a_user_who_may_only_read_are_faults() {
    let pair = Healthy::start().await;
    let mut server = Postgres::start().await;
    let database = server.new_url().await;
    server
        .connect("postgres")
        .await
        .batch_execute("ALTER ROLE postgres SET default_transaction_read_only = on")
        .await
        .expect("it may");
    let found = pair.with_ledger(&database, &[]).await;
    let advice = "ALTER ROLE postgres SET default_transaction_read_only = off";
    found.says(
        "ledger role",
        "fail",
        "default_transaction_read_only",
        advice,
    );

    server.stop();
    let signal = server.folder().join("data/standby.signal");
    std::fs::write(signal, "").expect("the folder can be written to");
    server.start_again().await;
    let found = pair.with_ledger(&database, &[]).await;
    found.says(
        "ledger role",
        "fail",
        "standby",
        "target_session_attrs=read-write",
    );
}

#[tokio::test]
async fn a_ledger_with_too_few_connections_is_told_by_how_many_services_find_room() {
    let pair = Healthy::start().await;
    // Three of them are the superuser's.
    let server = server(&["max_connections = 23"]).await;
    let database = server.database().await;
    let url = database.url();
    // The server needs two connections in addition to its pool.
    for (connections, level, needed) in
        [("19", "fail", "21"), ("9", "warn", "11"), ("8", "ok", "10")]
    {
        let found = pair
            .with_ledger(&url, &["--ledger-connections", connections])
            .await;
        let advice = if level == "ok" { "" } else { "max_connections" };
        found.says("ledger connections", level, needed, advice);
        found.says("ledger connections", level, "20", advice);
    }
    run(&database, "CREATE ROLE worker LOGIN CONNECTION LIMIT 0").await;
    let url = url.replace("postgres@", "worker@");
    let found = pair.with_ledger(&url, &[]).await;
    found.says("ledger", "fail", "too many connections", "max_connections");
}

#[tokio::test]
async fn a_pooler_that_goes_by_transactions_is_fine_and_one_that_goes_by_statements_is_a_fault() {
    let pair = Healthy::start().await;
    let server = Postgres::shared().await;
    let database = server.database().await;
    for (mode, level, finding) in [
        ("transaction", "ok", "transaction"),
        ("statement", "fail", "statement"),
        // The default pool size plus two.
        ("session", "ok", "18"),
    ] {
        let pooler = Pgbouncer::lending(server, mode, 4).await;
        let found = pair.with_ledger(&pooler.url(database.name()), &[]).await;
        let advice = if level == "ok" {
            ""
        } else {
            "pool_mode = transaction"
        };
        found.says("ledger connections", level, finding, advice);
    }
}

#[tokio::test]
async fn a_clock_of_the_ledgers_that_is_off_is_warned_of() {
    let pair = Healthy::start().await;
    let server = Postgres::with(PostgresOptions {
        movable_clock: true,
        ..PostgresOptions::default()
    })
    .await;
    let url = server.new_url().await;
    server.set_clock_offset(3600.0);
    let found = pair.with_ledger(&url, &[]).await;
    found.says("ledger clock", "warn", "3600.0", "NTP");
    found.says("ledger clock", "warn", "ahead", "");
    assert_eq!(faults(&found), [("ledger clock", "warn")]);
}

#[tokio::test]
async fn a_database_that_cannot_hold_every_text_is_a_fault() {
    let pair = Healthy::start().await;
    let server = Postgres::start().await;
    let client = server.connect("postgres").await;
    let make = "CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0";
    client.batch_execute(make).await.expect("a new name");
    let found = pair.with_ledger(&server.url("latin"), &[]).await;
    found.says("ledger encoding", "fail", "LATIN1", "ENCODING 'UTF8'");
}

#[tokio::test]
async fn a_schema_that_is_not_what_the_program_needs_is_told_with_who_has_to_change_it() {
    let pair = Healthy::start().await;
    let database = Database::empty().await;
    let check = "ledger schema";
    let found = pair.with_ledger(&database.url(), &[]).await;
    found.says(check, "warn", "V1__claims", "claimlock migrate");
    let found = pair.with_ledger(&database.url(), &["--no-migrate"]).await;
    found.says(check, "fail", "--no-migrate", "claimlock migrate");

    let user = format!("weak_{}", database.name());
    run(&database, &format!("CREATE ROLE {user} LOGIN")).await;
    let as_user = database.url().replace("postgres@", &format!("{user}@"));
    let found = pair.with_ledger(&as_user, &[]).await;
    found.says(check, "fail", &user, "claimlock migrate");
    let grant = advised_grants(&found, check);
    run(&database, grant).await;
    let found = pair.with_ledger(&as_user, &[]).await;
    found.says(check, "warn", "V1__claims", "claimlock migrate");
    run(
        &database,
        &format!("DROP OWNED BY {user}; DROP ROLE {user}"),
    )
    .await;

    let database = Database::create().await;
    let later =
        "INSERT INTO claimlock.schema_history VALUES (999, 'later', '2100-01-01T00:00:00Z', '1')";
    run(&database, later).await;
    let found = pair.with_ledger(&database.url(), &[]).await;
    found.says(check, "fail", "999", "");
}

/// The statements that the documentation gives for a user who does not own the schema.
fn documented_grants() -> String {
    let text = include_str!("../../../../docs/ledger.md");
    let (_, grants) = text
        .split_once("```sql\nGRANT USAGE ON SCHEMA claimlock TO worker;")
        .expect("they are in the documentation");
    let (grants, _) = grants.split_once("```").expect("they end");
    let grants = format!("GRANT USAGE ON SCHEMA claimlock TO worker;{grants}");
    grants.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn the_grants_that_the_doctor_names_are_the_documented_ones_and_enough_for_the_service() {
    let pair = Healthy::start().await;
    let database = Database::create().await;
    let user = format!("worker_{}", database.name());
    run(&database, &format!("CREATE ROLE {user} LOGIN")).await;
    let url = database.url().replace("postgres@", &format!("{user}@"));
    let check = "ledger rights";
    let found = pair.with_ledger(&url, &[]).await;
    found.says(check, "fail", "USAGE ON SCHEMA claimlock", &user);
    found.says("ledger schema", "warn", "42501", "");

    let grants = advised_grants(&found, check);
    assert_eq!(grants.replace(&user, "worker"), documented_grants());
    run(&database, grants).await;
    let found = pair.with_ledger(&url, &["--no-migrate"]).await;
    found.says(check, "ok", "", "");
    assert_eq!(faults(&found), []);

    let settings = Settings {
        ledger: LedgerAccess {
            may_migrate: false,
            ..access(&url)
        },
        ..Settings::default()
    };
    let service = Service::with(&pair.redis, settings).await;
    for answer in each_call(&Clients::of(&service).await, None).await {
        // As they come in no order, some are refused; but PostgreSQL refuses none.
        let unavailable = answer
            .1
            .is_err_and(|status| status.code() == Code::Unavailable);
        assert!(!unavailable, "{}", answer.0);
    }
    service.stop().await.expect("it ends in order");
    run(
        &database,
        &format!("DROP OWNED BY {user}; DROP ROLE {user}"),
    )
    .await;
}

#[tokio::test]
async fn rows_that_nobody_sweeps_are_warned_of() {
    let pair = Healthy::start().await;
    let database = Database::create().await;
    run(
        &database,
        "INSERT INTO claimlock.claims (tenant, scope, key, version, sweep_at) \
         SELECT 'default', '', 'k' || n, n, now() - n * interval '1 hour' FROM generate_series(0, 2) n",
    )
    .await;
    let found = pair.with_ledger(&database.url(), &[]).await;
    found.says("ledger size", "warn", " 3 ", "claimlock serve");
    found.says("ledger size", "warn", "2h", "");
    assert_eq!(faults(&found), [("ledger size", "warn")]);
}

#[tokio::test]
async fn applications_that_cannot_complete_claims_in_their_own_transactions_are_warned_of() {
    let pair = Healthy::start().await;
    let database = Database::create().await;
    let check = "ledger application role";
    let found = pair.with_ledger(&database.url(), &[]).await;
    found.says(check, "ok", "claimlock_application", "");
    let revoke = "REVOKE ALL ON ALL FUNCTIONS IN SCHEMA claimlock FROM claimlock_application; \
                  REVOKE USAGE ON SCHEMA claimlock FROM claimlock_application";
    run(&database, revoke).await;
    let found = pair.with_ledger(&database.url(), &[]).await;
    found.says(check, "warn", "claimlock_application", "");
    run(&database, advised_grants(&found, check)).await;
    let found = pair.with_ledger(&database.url(), &[]).await;
    assert_eq!(faults(&found), []);
}
