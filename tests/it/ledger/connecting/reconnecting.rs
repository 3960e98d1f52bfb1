//! New connections of a running server: to another host, and with rotated credentials.

use super::{Doors, PASSWORD, reach};
use crate::support::postgres::{Postgres, ledger_settings};
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::claim;
use crate::support::{BOUND, eventually};
use claimlock::ledger::{LedgerSettings, Schema};
use std::fs;
use std::path::Path;
use tempfile::TempDir;

fn url_of(first: &Postgres, second: &Postgres, parameters: &str) -> String {
    let (first, second) = (first.port(), second.port());
    format!("postgres://postgres@127.0.0.1:{first},127.0.0.1:{second}/postgres?{parameters}")
}

async fn eventually_claims(program: &Program, key: &str) {
    let client = program.coordination().await;
    eventually("a claim to succeed", async || {
        client.clone().claim(claim(key, "a")).await.ok()
    })
    .await;
}

#[tokio::test]
async fn with_default_timeouts_a_server_moves_on_from_a_frozen_host() {
    let (first, second) = (Postgres::start().await, Postgres::start().await);
    let redis = RedisServer::durable().await;
    let url = url_of(&first, &second, "");
    let program = Program::serve(&redis.url(), &["--ledger-url", &url]).await;
    eventually_claims(&program, "before").await;

    // A copy of the ledger stands in for a promoted standby.
    let dump = second.folder().join("dump").display().to_string();
    let run = |name: &str, server: &Postgres| {
        let mut command = crate::support::postgres::program(name);
        command.args(["--file", &dump, &server.url("postgres")]);
        crate::support::postgres::run(&mut command);
    };
    run("pg_dump", &first);
    run("psql", &second);
    first.stop_processes();

    eventually_claims(&program, "after").await;
    program.is_ready().await;
}

#[tokio::test]
async fn connect_timeout_applies_to_each_host() {
    let (first, second) = (Postgres::start().await, Postgres::start().await);
    first.stop_processes();
    let settings = LedgerSettings {
        // Without connect_timeout, the first host would get longer than the test waits.
        timeout: BOUND * 4,
        ..ledger_settings(&url_of(&first, &second, "connect_timeout=2"))
    };
    let reached = eventually("the second host", async || reach(&settings).await.ok());
    let in_time = tokio::time::timeout(BOUND, reached).await;
    in_time.expect("the first host times out");
}

#[tokio::test]
async fn a_standby_is_skipped_unless_any_server_is_allowed() {
    let (mut standby, primary) = (Postgres::start().await, Postgres::start().await);
    standby.stop();
    fs::write(standby.folder().join("data/standby.signal"), "").expect("a new file");
    standby.start_again().await;
    for (first, second, parameters, error) in [
        (&standby, &primary, "", ""),
        (&standby, &primary, "target_session_attrs=primary", ""),
        (&standby, &primary, "target_session_attrs=read-write", ""),
        (&standby, &primary, "load_balance_hosts=random", ""),
        (&standby, &primary, "target_session_attrs=any", "25006"),
        (&standby, &standby, "", "server is a standby"),
    ] {
        let reached = reach(&ledger_settings(&url_of(first, second, parameters))).await;
        let found = reached.err().unwrap_or_default();
        assert_eq!(found.is_empty(), error.is_empty(), "{parameters}: {found}");
        assert!(found.contains(error), "{parameters}: {found}");
    }
}

#[tokio::test]
async fn a_rotated_password_file_is_used_without_a_restart() {
    let doors = Doors::open().await;
    let redis = RedisServer::durable().await;
    let directory = TempDir::new().expect("a temporary directory");
    let file = directory.path().join("password").display().to_string();
    fs::write(&file, PASSWORD).expect("a new file");
    let url = doors.url("with_password", "");
    let flags = ["--ledger-url", &url, "--ledger-password-file", &file];
    let program = Program::serve(&redis.url(), &flags).await;
    eventually_claims(&program, "before").await;

    let admin = doors.server.connect("postgres").await;
    let run = async |sql| admin.batch_execute(sql).await.expect("a superuser");
    let disconnect = "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity \
                      WHERE usename = 'with_password'";
    fs::write(&file, "r0tated\n").expect("an own file");
    run("ALTER ROLE with_password PASSWORD 'r0tated'").await;
    run(disconnect).await;
    eventually_claims(&program, "rotated").await;

    // The last password stays in use while the file is missing.
    fs::remove_file(&file).expect("an own file");
    run(disconnect).await;
    eventually_claims(&program, "removed").await;
    let log = program.log();
    assert!(!log.contains("r0tated") && !log.contains("pa55"), "{log}");
}

#[tokio::test]
async fn certificate_files_are_read_for_each_connection() {
    let doors = Doors::open().await;
    let directory = TempDir::new().expect("a temporary directory");
    let roots = directory.path().join("ca.pem");
    let trust = |from: &Path| fs::copy(from.join("ca.pem"), &roots).expect("an own file");
    trust(doors.strangers.path());
    let parameters = format!("sslmode=verify-full&sslrootcert={}", roots.display());
    let settings = ledger_settings(&doors.url("tls_only", &parameters));
    let schema = Schema::at(&settings).expect("a valid URL");
    let error = schema.is_migrated().await.expect_err("an untrusted CA");
    assert!(error.to_string().contains("sslrootcert"), "{error}");

    trust(doors.certificates.path());
    schema.is_migrated().await.expect("a trusted CA");
}
