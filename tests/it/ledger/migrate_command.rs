//! `claimlock migrate`, and `claimlock serve --no-migrate`, as people and deployments run them.

use crate::support::postgres::{Database, Postgres, PostgresOptions};
use crate::support::program::claimlock;
use crate::support::shell::{Ran, run};
use std::fs;
use tempfile::TempDir;

const SECRET: &str = "s3cret";

/// Runs a command line with variables, and sees that no secret is told.
async fn told(line: &[&str], variables: &[(&str, &str)]) -> Ran {
    let home = TempDir::new().expect("a temporary folder");
    let mut command = claimlock(&home);
    command.args(line).envs(variables.iter().copied());
    let ran = run(command).await;
    eprintln!("{line:?}\n{ran:?}");
    assert!(!format!("{ran:?}").contains(SECRET), "{ran:?}");
    ran
}

#[tokio::test]
async fn it_brings_an_empty_database_to_the_schema_and_says_what_it_did() {
    let database = Database::empty().await;
    let url = database.url();
    let serve = [
        "serve",
        "--redis-url",
        "redis://127.0.0.1:1",
        "--no-migrate",
        "--ledger-url",
    ];
    let refused = told(&[&serve[..], &[&url]].concat(), &[]).await;
    assert_eq!((refused.code, refused.stdout.as_str()), (1, ""));
    assert!(refused.stderr.contains("claimlock migrate"), "{refused:?}");

    let line = ["migrate", "--ledger-url", &url];
    let first = told(&line, &[]).await;
    assert_eq!((first.code, first.stderr.as_str()), (0, ""));
    assert!(
        first.stdout.contains("V1__claims") && first.stdout.contains("V2__"),
        "{first:?}"
    );
    let again = told(&line, &[]).await;
    assert_eq!((again.code, again.stderr.as_str()), (0, ""));
    assert_eq!(again.stdout.lines().count(), 1, "{again:?}");
    assert!(!again.stdout.contains("__"), "{again:?}");
}

/// Flags and variables, with the exit code and a part of the text that they come to.
type Case<'a> = (&'a [&'a str], &'a [(&'a str, &'a str)], i32, &'a str);

#[tokio::test]
async fn what_keeps_it_from_that_is_said_without_a_secret() {
    let mut server = Postgres::with(PostgresOptions {
        hba: vec!["host all closed 127.0.0.1/32 scram-sha-256".to_owned()],
        ..PostgresOptions::default()
    })
    .await;
    let make = format!("CREATE ROLE closed LOGIN PASSWORD '{SECRET}-right'");
    let client = server.connect("postgres").await;
    client.batch_execute(&make).await.expect("a new server");

    let with = |user: &str| {
        server
            .tcp_url("postgres")
            .replace("postgres@", &format!("{user}@"))
    };
    let url = with(&format!("closed:{SECRET}"));
    let plain = with("closed");
    let nowhere = with(&format!("closed:{SECRET}-right")).replace("/postgres", "/nowhere");
    let password = format!("{SECRET}-right");
    let folder = TempDir::new().expect("a temporary folder");
    let file = folder.path().join("password");
    fs::write(&file, format!("{password}\n")).expect("a new file");
    let file = file.to_str().expect("a test's folder is UTF-8").to_owned();
    let cases: [Case<'_>; 10] = [
        (&[], &[], 2, "ledger-url"),
        (&["--ledger-url", &url], &[], 1, "28P01"),
        (&["--ledger-url", &plain], &[], 1, "password"),
        (&["--ledger-url", &nowhere], &[], 1, "3D000"),
        // It may connect, and no more.
        (
            &["--ledger-url", &plain],
            &[("CLAIMLOCK_LEDGER_PASSWORD", &password)],
            1,
            "42501",
        ),
        (
            &["--ledger-url", &url, "--ledger-password-file", &file],
            &[],
            1,
            "42501",
        ),
        (
            &["--ledger-url", "postgres://u:s3cret@h:port/d"],
            &[],
            2,
            "ledger-url",
        ),
        (
            &["--ledger-url", "postgres://u:s3cret@h/d?sslmod=require"],
            &[],
            2,
            "ledger-url",
        ),
        (
            &[
                "--ledger-url",
                "postgres://u:s3cret@h/d?sslmode=verify-full",
            ],
            &[],
            2,
            "sslrootcert",
        ),
        (
            &["--ledger-url", "postgres://u:***@h/d"],
            &[],
            2,
            "claimlock config",
        ),
    ];
    for (flags, variables, code, text) in cases {
        let ran = told(&[&["migrate"], flags].concat(), variables).await;
        assert_eq!((ran.code, ran.stdout.as_str()), (code, ""), "{ran:?}");
        assert!(ran.stderr.contains(text), "{text}: {ran:?}");
        assert_eq!(ran.stderr.lines().count(), 1, "{ran:?}");
    }

    // The owner of a database may make the schema, and no role: who does it is told how.
    let make = "CREATE ROLE keeper LOGIN";
    client.batch_execute(make).await.expect("a new role");
    let make = "CREATE DATABASE kept OWNER keeper";
    client.batch_execute(make).await.expect("a new database");
    let kept = with("keeper").replace("/postgres", "/kept");
    let migrated = told(&["migrate", "--ledger-url", &kept], &[]).await;
    assert_eq!(migrated.code, 0);
    let advised = &migrated.stderr[migrated.stderr.find("CREATE ROLE").expect("advice")..];
    let administrator = server.connect("kept").await;
    let follow = format!(
        "{advised}; SET ROLE claimlock_application; \
         SELECT claimlock.abandon('default', '', 'k', 'token-of-a-test-a')"
    );
    administrator
        .batch_execute(&follow)
        .await
        .expect("it is good advice");

    server.stop();
    let away = told(&["migrate", "--ledger-url", &url], &[]).await;
    assert_eq!(away.code, 1);
    assert!(away.stderr.contains("Connection refused"), "{away:?}");
}
