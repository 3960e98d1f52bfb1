//! `claimlock migrate` and `claimlock serve --no-migrate`.

use super::common::*;
use crate::support::program::claimlock;
use crate::support::shell::{self, RunOutput};
use tempfile::TempDir;

/// Runs a command line, which may start with a variable, and checks that no password is printed.
async fn run(line: &str) -> RunOutput {
    let home = TempDir::new().unwrap();
    std::fs::write(home.path().join("password"), "s3cret\n").unwrap();
    let mut command = claimlock(&home);
    let mut words = line.split_whitespace().peekable();
    let variable = words.next_if(|word| word.starts_with("CLAIMLOCK_"));
    command.envs(variable.and_then(|word| word.split_once('=')));
    command.args(words).current_dir(&home);
    let output = shell::run(command).await;
    assert!(!format!("{output:?}").contains("s3cret"), "{output:?}");
    output
}

#[tokio::test]
async fn migrates_an_empty_database() {
    let url = format!("--ledger-url {}", Database::empty().await.url());
    let refused = run(&format!(
        "serve --redis-url redis://127.0.0.1:1 --no-migrate {url}"
    ))
    .await;
    assert_eq!((refused.code, refused.stdout.as_str()), (1, ""));
    assert!(refused.stderr.contains("claimlock migrate"), "{refused:?}");

    let first = run(&format!("migrate {url}")).await;
    assert_eq!((first.code, first.stderr.as_str()), (0, ""));
    for migration in ["V1__claims", "V2__"] {
        assert!(first.stdout.contains(migration), "{first:?}");
    }
    let again = run(&format!("migrate {url}")).await;
    assert_eq!((again.code, again.stderr.as_str()), (0, ""));
    assert_eq!(again.stdout.lines().count(), 1, "{again:?}");
    assert!(!again.stdout.contains("__"), "{again:?}");
}

/// A command line, its exit code, and a part of its error. The role `weak` may only connect.
#[rustfmt::skip]
const ERRORS: [(&str, i32, &str); 10] = [
    ("migrate", 2, "ledger-url"),
    ("migrate --ledger-url postgres://weak:s3cret-wrong@$AT/postgres", 1, "28P01"),
    ("migrate --ledger-url postgres://weak@$AT/postgres", 1, "password"),
    ("migrate --ledger-url postgres://weak:s3cret@$AT/missing", 1, "3D000"),
    ("CLAIMLOCK_LEDGER_PASSWORD=s3cret migrate --ledger-url postgres://weak@$AT/postgres", 1, "42501"),
    ("migrate --ledger-url postgres://weak:s3cret-wrong@$AT/postgres --ledger-password-file password", 1, "42501"),
    ("migrate --ledger-url postgres://u:s3cret@127.0.0.1:port/d", 2, "ledger-url"),
    ("migrate --ledger-url postgres://u:s3cret@$AT/d?sslmod=require", 2, "ledger-url"),
    ("migrate --ledger-url postgres://u:s3cret@$AT/d?sslmode=verify-full", 2, "sslrootcert"),
    ("migrate --ledger-url postgres://u:***@$AT/d", 2, "claimlock config"),
];

#[tokio::test]
async fn errors_name_the_cause() {
    let mut server = Postgres::with(PostgresOptions {
        hba: vec!["host all weak 127.0.0.1/32 scram-sha-256".to_owned()],
        ..PostgresOptions::default()
    })
    .await;
    let sql = server.connect("postgres").await;
    execute(&sql, "CREATE ROLE weak LOGIN PASSWORD 's3cret'").await;
    let address = format!("127.0.0.1:{}", server.port());
    let run = async |line: &str| run(&line.replace("$AT", &address)).await;
    for (line, code, error) in ERRORS {
        let output = run(line).await;
        assert_eq!((output.code, &*output.stdout), (code, ""), "{line}");
        assert!(output.stderr.contains(error), "{line}: {output:?}");
        assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
    }

    // A database's owner can create the schema but not the role, so the command prints that SQL.
    execute(&sql, "CREATE ROLE owner LOGIN").await;
    execute(&sql, "CREATE DATABASE owned OWNER owner").await;
    let output = run("migrate --ledger-url postgres://owner@$AT/owned").await;
    assert_eq!(output.code, 0);
    let notices = output.stderr.lines();
    let advice = String::from_iter(notices.filter_map(|line| line.rsplit(": ").next()));
    let check = format!(
        "{advice}; SET ROLE claimlock_application;
        SELECT claimlock.abandon('default', '', 'k', 'token-of-a-test-a')"
    );
    execute(&server.connect("owned").await, &check).await;

    server.stop();
    let output = run(ERRORS[1].0).await;
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains("Connection refused"), "{output:?}");
}
