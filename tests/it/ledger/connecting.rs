//! How the ledger is reached: with and without TLS, by which certificates and passwords.

mod like_psql;
mod reconnecting;

use crate::support::certificates::certificates;
use crate::support::postgres::{Database, Postgres, PostgresOptions, ledger_settings};
use crate::support::program::claimlock;
use crate::support::shell::run;
use claimlock::ledger::{BadLedgerUrl, LedgerSettings, MigrateError, Schema};
use tempfile::TempDir;

const PASSWORD: &str = "pa55:w/rd@ of ü";
const ENCODED_PASSWORD: &str = "pa55%3Aw%2Frd%40%20of%20%C3%BC";

/// A server that wants different things of different users, and a database with the schema.
struct Doors {
    server: Postgres,
    /// Of the server.
    certificates: TempDir,
    /// Of nobody whom the server knows.
    strangers: TempDir,
}

impl Doors {
    async fn open() -> Self {
        let (certificates, strangers) = (certificates(), certificates());
        let rule = |line: &str| format!("{line} 127.0.0.1/32");
        let server = Postgres::with(PostgresOptions {
            tls: Some(certificates.path().to_owned()),
            hba: vec![
                rule("hostnossl all tls_only") + " reject",
                rule("hostssl all plain_only") + " reject",
                rule("hostnossl all certified") + " reject",
                rule("hostssl all certified") + " trust clientcert=verify-ca",
                rule("host all with_password") + " scram-sha-256",
            ],
            ..PostgresOptions::default()
        })
        .await;
        let doors = Self {
            server,
            certificates,
            strangers,
        };
        let make = format!(
            "CREATE ROLE tls_only LOGIN SUPERUSER; CREATE ROLE plain_only LOGIN SUPERUSER; \
             CREATE ROLE certified LOGIN SUPERUSER; \
             CREATE ROLE with_password LOGIN SUPERUSER PASSWORD '{PASSWORD}'"
        );
        let client = doors.server.connect("postgres").await;
        client.batch_execute(&make).await.expect("a new server");
        doors
            .reach("postgres", "")
            .await
            .expect("anybody is let in");
        doors
    }

    fn url(&self, user: &str, parameters: &str) -> String {
        let url = self.server.tcp_url("postgres");
        let url = url.replace("postgres@", &format!("{user}@"));
        let own = self.certificates.path().display().to_string();
        let strange = self.strangers.path().display().to_string();
        let parameters = parameters.replace("OWN", &own).replace("STRANGE", &strange);
        format!("{url}?{parameters}")
    }

    async fn reach(&self, user: &str, parameters: &str) -> Result<(), String> {
        reach(&ledger_settings(&self.url(user, parameters))).await
    }
}

/// Whether the schema can be looked at, and why not where it cannot.
async fn reach(settings: &LedgerSettings) -> Result<(), String> {
    let schema = Schema::at(settings).map_err(|error: BadLedgerUrl| error.to_string())?;
    let migrated = schema.migrate().await;
    migrated
        .map(|_| ())
        .map_err(|error: MigrateError| error.to_string())
}

#[tokio::test]
async fn each_sslmode_means_what_it_means_to_libpq() {
    let doors = Doors::open().await;
    let elsewhere = "hostaddr=127.0.0.1&sslrootcert=OWN/ca.pem&sslmode";
    // What goes wrong is told; an empty text is a connection.
    for (user, parameters, told) in [
        ("plain_only", "sslmode=disable", ""),
        ("tls_only", "sslmode=disable", "pg_hba.conf"),
        ("tls_only", "", ""),
        ("tls_only", "sslmode=prefer", ""),
        ("plain_only", "sslmode=prefer", ""),
        ("tls_only", "sslmode=require", ""),
        ("plain_only", "sslmode=require", "pg_hba.conf"),
        // With somebody to trust it verifies.
        ("tls_only", "sslmode=require&sslrootcert=OWN/ca.pem", ""),
        (
            "tls_only",
            "sslmode=require&sslrootcert=STRANGE/ca.pem",
            "not signed by a CA in sslrootcert",
        ),
        ("tls_only", "sslmode=verify-ca&sslrootcert=OWN/ca.pem", ""),
        (
            "tls_only",
            "sslmode=verify-ca&sslrootcert=STRANGE/ca.pem",
            "not signed by a CA in sslrootcert",
        ),
        ("tls_only", "sslmode=verify-ca", "sslrootcert"),
        ("tls_only", "sslmode=verify-full&sslrootcert=OWN/ca.pem", ""),
        (
            "tls_only",
            "sslmode=verify-full&sslrootcert=STRANGE/ca.pem",
            "not signed by a CA in sslrootcert",
        ),
        ("tls_only", "sslmode=verify-full", "sslrootcert"),
        (
            "tls_only",
            "sslmode=verify-ca&sslrootcert=OWN/none.pem",
            "sslrootcert",
        ),
        ("tls_only", "sslmode=maybe", "sslmode"),
        // The certificate names 127.0.0.1.
        ("elsewhere", &format!("{elsewhere}=verify-ca"), ""),
        (
            "elsewhere",
            &format!("{elsewhere}=verify-full"),
            "ledger-url",
        ),
        (
            "certified",
            "sslmode=require&sslcert=OWN/client.pem&sslkey=OWN/client.key",
            "",
        ),
        ("certified", "sslmode=require", "certificate"),
        (
            "certified",
            "sslmode=require&sslcert=STRANGE/client.pem&sslkey=STRANGE/client.key",
            "rejected the client certificate",
        ),
        (
            "certified",
            "sslmode=require&sslcert=OWN/client.pem",
            "sslkey",
        ),
        (
            "certified",
            "sslmode=require&sslcert=OWN/client.pem&sslkey=STRANGE/client.key",
            "sslkey",
        ),
    ] {
        let reached = if user == "elsewhere" {
            let url = doors.url("tls_only", parameters);
            reach(&ledger_settings(
                &url.replace("@127.0.0.1", "@db.example.com"),
            ))
            .await
        } else {
            doors.reach(user, parameters).await
        };
        match reached {
            Ok(()) => assert_eq!(told, "", "{user} {parameters}"),
            Err(error) => {
                assert!(
                    !told.is_empty() && error.contains(told),
                    "{user} {parameters}: {error}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_server_without_tls_is_reached_unless_it_is_required() {
    let database = Database::create().await;
    for (mode, is_reached) in [("prefer", true), ("disable", true), ("require", false)] {
        let url = format!("{}?sslmode={mode}", database.tcp_url());
        let reached = reach(&ledger_settings(&url)).await;
        assert_eq!(reached.is_ok(), is_reached, "{mode}: {reached:?}");
    }
}

#[tokio::test]
async fn a_password_comes_from_the_url_or_from_beside_it_where_it_counts_more() {
    let doors = Doors::open().await;
    for mode in ["disable", "require"] {
        let parameters = format!("sslmode={mode}");
        let with = |user: &str, password: Option<&str>| LedgerSettings {
            password: password.map(ToOwned::to_owned),
            ..ledger_settings(&doors.url(user, &parameters))
        };
        let right = format!("with_password:{ENCODED_PASSWORD}");
        let wrong = "with_password:wr0ng";
        assert_eq!(reach(&with(&right, None)).await, Ok(()));
        assert_eq!(reach(&with("with_password", Some(PASSWORD))).await, Ok(()));
        assert_eq!(reach(&with(wrong, Some(PASSWORD))).await, Ok(()));
        for refused in [
            with("with_password", None),
            with(wrong, None),
            with(&right, Some("wr0ng")),
        ] {
            let error = reach(&refused).await.expect_err("the password is wrong");
            assert!(
                !error.contains("wr0ng") && !error.contains("pa55"),
                "{error}"
            );
        }
    }
}

#[tokio::test]
async fn whom_the_system_trusts_is_trusted_where_that_is_said() {
    let doors = Doors::open().await;
    let url = doors.url("tls_only", "sslrootcert=system");
    for (authorities, code) in [(&doors.certificates, 0), (&doors.strangers, 1)] {
        let home = TempDir::new().expect("a temporary folder");
        let mut command = claimlock(&home);
        command
            .env("SSL_CERT_FILE", authorities.path().join("ca.pem"))
            .args(["migrate", "--ledger-url", &url]);
        let ran = run(command).await;
        assert_eq!(ran.code, code, "{ran:?}");
    }
}
