//! TLS modes, certificates and passwords of the ledger connection.

mod like_psql;
mod reconnecting;

use super::common::*;
use crate::support::certificates::certificates;
use crate::support::postgres::ledger_settings;
use crate::support::program::claimlock;
use crate::support::shell;
use claimlock::testing::{LedgerSettings, Schema};
use tempfile::TempDir;

const PASSWORD: &str = "pa55:w/rd@ of ü";
const ENCODED_PASSWORD: &str = "pa55%3Aw%2Frd%40%20of%20%C3%BC";
const UNTRUSTED: &str = "not signed by a CA in sslrootcert";

/// A server with a role for each authentication method.
struct TlsServer {
    server: Postgres,
    trusted: TempDir,
    untrusted: TempDir,
}

impl TlsServer {
    async fn start() -> Self {
        let (trusted, untrusted) = (certificates(), certificates());
        let hba = [
            "hostnossl all tls_only 127.0.0.1/32 reject",
            "hostssl all plain_only 127.0.0.1/32 reject",
            "hostnossl all certified 127.0.0.1/32 reject",
            "hostssl all certified 127.0.0.1/32 trust clientcert=verify-ca",
            "host all with_password 127.0.0.1/32 scram-sha-256",
        ];
        let options = PostgresOptions {
            tls: Some(trusted.path().to_owned()),
            hba: hba.map(str::to_owned).into(),
            ..PostgresOptions::default()
        };
        let server = Postgres::with(options).await.migrated().await;
        let roles = format!(
            "CREATE ROLE tls_only LOGIN SUPERUSER;
            CREATE ROLE plain_only LOGIN SUPERUSER;
            CREATE ROLE certified LOGIN SUPERUSER;
            CREATE ROLE with_password LOGIN SUPERUSER PASSWORD '{PASSWORD}'"
        );
        execute(&server.connect("postgres").await, &roles).await;
        Self {
            server,
            trusted,
            untrusted,
        }
    }

    /// `$OWN` and `$OTHER` are the directories of the trusted and untrusted certificates.
    fn url(&self, user: &str, parameters: &str) -> String {
        let parameters = parameters
            .replace("$OWN", self.trusted.path().to_str().unwrap())
            .replace("$OTHER", self.untrusted.path().to_str().unwrap());
        let url = as_user(&self.server.tcp_url("postgres"), user);
        format!("{url}?{parameters}")
    }
}

async fn try_migrate(settings: &LedgerSettings) -> Result<(), String> {
    let schema = Schema::at(settings).map_err(|error| error.to_string())?;
    schema.migrate().await.map(drop).map_err(|e| e.to_string())
}

/// Asserts that connecting succeeds if `error` is empty, and otherwise fails with it.
async fn assert_connection(url: &str, error: &str) {
    let actual = try_migrate(&ledger_settings(url)).await.err();
    assert_eq!(actual.is_none(), error.is_empty(), "{url}: {actual:?}");
    let actual = actual.unwrap_or_default();
    assert!(actual.contains(error), "{url}: {actual}");
}

#[rustfmt::skip]
const SSL_MODES: [(&str, &str, &str); 22] = [
    ("plain_only", "sslmode=disable", ""),
    ("tls_only", "sslmode=disable", "pg_hba.conf"),
    ("tls_only", "", ""),
    ("tls_only", "sslmode=prefer", ""),
    ("plain_only", "sslmode=prefer", ""),
    ("tls_only", "sslmode=require", ""),
    ("plain_only", "sslmode=require", "pg_hba.conf"),
    ("tls_only", "sslmode=require&sslrootcert=$OWN/ca.pem", ""),
    ("tls_only", "sslmode=require&sslrootcert=$OTHER/ca.pem", UNTRUSTED),
    ("tls_only", "sslmode=verify-ca&sslrootcert=$OWN/ca.pem", ""),
    ("tls_only", "sslmode=verify-ca&sslrootcert=$OTHER/ca.pem", UNTRUSTED),
    ("tls_only", "sslmode=verify-ca", "sslrootcert"),
    ("tls_only", "sslmode=verify-ca&sslrootcert=$OWN/missing.pem", "sslrootcert"),
    ("tls_only", "sslmode=verify-full&sslrootcert=$OWN/ca.pem", ""),
    ("tls_only", "sslmode=verify-full&sslrootcert=$OTHER/ca.pem", UNTRUSTED),
    ("tls_only", "sslmode=verify-full", "sslrootcert"),
    ("tls_only", "sslmode=maybe", "sslmode"),
    ("certified", "sslmode=require&sslcert=$OWN/client.pem&sslkey=$OWN/client.key", ""),
    ("certified", "sslmode=require", "certificate"),
    ("certified", "sslmode=require&sslcert=$OTHER/client.pem&sslkey=$OTHER/client.key", "rejected the client certificate"),
    ("certified", "sslmode=require&sslcert=$OWN/client.pem", "sslkey"),
    ("certified", "sslmode=require&sslcert=$OWN/client.pem&sslkey=$OTHER/client.key", "sslkey"),
];

#[tokio::test]
async fn sslmode_and_certificates() {
    let tls = TlsServer::start().await;
    for (user, parameters, error) in SSL_MODES {
        assert_connection(&tls.url(user, parameters), error).await;
    }

    // The certificate is for 127.0.0.1.
    let url = tls.url("tls_only", "hostaddr=127.0.0.1&sslrootcert=$OWN/ca.pem");
    let url = url.replace("@127.0.0.1", "@db.example.com");
    for (mode, error) in [("verify-ca", ""), ("verify-full", "ledger-url")] {
        assert_connection(&format!("{url}&sslmode={mode}"), error).await;
    }

    let url = tls.url("tls_only", "sslrootcert=system");
    for (directory, code) in [(&tls.trusted, 0), (&tls.untrusted, 1)] {
        let mut command = claimlock(directory);
        command.env("SSL_CERT_FILE", directory.path().join("ca.pem"));
        command.args(["migrate", "--ledger-url", &url]);
        let output = shell::run(command).await;
        assert_eq!(output.code, code, "{output:?}");
    }
}

/// The address 0.0.0.0 is not a loopback address, but Linux connects it to this host.
#[tokio::test]
async fn another_host_is_verified_by_default() {
    const ADVICE: &str = "verified by default";
    let tls = TlsServer::start().await;
    let plain = Database::create().await;
    let at = |address, parameters| tls.url("tls_only", &format!("hostaddr={address}&{parameters}"));
    let remote = |parameters| at("0.0.0.0", parameters);
    let other_name = remote("sslrootcert=$OWN/ca.pem").replace("@127.0.0.1", "@db.test");
    #[rustfmt::skip]
    let cases = [
        (remote(""), "", ADVICE),
        (remote("ssl=true"), "", ADVICE),
        (remote("ssl=true"), "PGSSLMODE=disable", ADVICE),
        (remote(""), "PGREQUIRESSL=1", ADVICE),
        (remote("sslrootcert=$OTHER/ca.pem"), "", ADVICE),
        (other_name, "", ADVICE),
        (format!("{}?hostaddr=0.0.0.0", plain.tcp_url()), "", "verified by default: enable TLS"),
        (remote("sslrootcert=$OWN/ca.pem"), "", ""),
        (remote("ssl=true"), "PGSSLROOTCERT=ca.pem", ""),
        (remote(""), "SSL_CERT_FILE=ca.pem", ""),
        (remote("sslmode=require"), "", ""),
        (remote("sslmode=require&ssl=true"), "", ""),
        (remote(""), "PGSSLMODE=prefer", ""),
        (at("127.0.0.1", "ssl=true"), "", ""),
    ];
    for (url, variable, error) in cases {
        let mut command = claimlock(&tls.trusted);
        command
            .current_dir(&tls.trusted)
            .envs(variable.split_once('='));
        command.args(["migrate", "--ledger-timeout=20s", "--ledger-url", &url]);
        let output = shell::run(command).await;
        let is_right = (output.code == 0) == error.is_empty() && output.stderr.contains(error);
        assert!(is_right, "{url} {variable}: {output:?}");
    }
}

#[tokio::test]
async fn server_without_tls() {
    let url = Database::create().await.tcp_url();
    for (mode, connects) in [("prefer", true), ("disable", true), ("require", false)] {
        let result = try_migrate(&ledger_settings(&format!("{url}?sslmode={mode}"))).await;
        assert_eq!(result.is_ok(), connects, "{mode}: {result:?}");
    }
}

#[tokio::test]
async fn password_setting_overrides_the_url() {
    let tls = TlsServer::start().await;
    let right = format!(":{ENCODED_PASSWORD}");
    for (mode, in_url, setting, connects) in [
        ("disable", right.as_str(), None, true),
        ("require", &right, None, true),
        ("require", "", Some(PASSWORD), true),
        ("disable", ":wr0ng", Some(PASSWORD), true),
        ("require", "", None, false),
        ("disable", ":wr0ng", None, false),
        ("require", &right, Some("wr0ng"), false),
    ] {
        let url = tls.url(
            &format!("with_password{in_url}"),
            &format!("sslmode={mode}"),
        );
        let mut settings = ledger_settings(&url);
        settings.password = setting.map(str::to_owned);
        let error = try_migrate(&settings).await.err().unwrap_or_default();
        assert_eq!(error.is_empty(), connects, "{url} {setting:?}: {error}");
        assert!(
            !error.contains("wr0ng") && !error.contains("pa55"),
            "{error}"
        );
    }
}
