//! Claimlock and psql get the same connection strings, variables and certificates, and must agree.

use super::{Doors, ENCODED_PASSWORD, PASSWORD};
use crate::support::postgres::{self, Postgres, PostgresOptions};
use crate::support::program::claimlock;
use crate::support::shell::run;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use tempfile::TempDir;
use tokio::process::Command;

/// Asserts that both connect if `error` is empty, and otherwise that both fail, Claimlock with
/// `error`. `variables` is `NAME=value;NAME=value`.
async fn assert_agreement(home: &TempDir, text: &str, variables: &str, error: &str) {
    let variables = || variables.split(';').filter_map(|it| it.split_once('='));
    let mut psql = Command::new(postgres::program("psql").get_program());
    psql.env_clear().env("HOME", home.path()).envs(variables());
    psql.current_dir(home.path());
    psql.args(["--no-password", "--command", "SELECT 1", "--dbname", text]);
    let psql = psql.output().await.expect("psql is installed");
    assert_eq!(psql.status.success(), error.is_empty(), "{text}: {psql:?}");

    let mut migrate = claimlock(home);
    migrate.envs(variables()).current_dir(home.path());
    migrate.args(["migrate", "--ledger-timeout=20s", "--ledger-url", text]);
    let ran = run(migrate).await;
    assert_eq!(ran.code == 0, error.is_empty(), "{text}: {ran:?}");
    assert!(ran.stderr.contains(error), "{text}: {ran:?}");
    assert!(!ran.stderr.contains("pa55"), "{text}: {ran:?}");
}

#[tokio::test]
#[rustfmt::skip]
async fn connection_strings_and_variables() {
    let doors = Doors::open().await;
    let port = doors.server.port().to_string();
    let home = TempDir::new().expect("a temporary directory");
    let expand = |text: &str| {
        text.replace("$TCP", "host=127.0.0.1 port=$PORT dbname=postgres")
            .replace("$AT", "127.0.0.1:$PORT/postgres")
            .replace("$PORT", &port)
            .replace("$SOCKET", &doors.server.folder().display().to_string())
            .replace("$CA", &doors.certificates.path().join("ca.pem").display().to_string())
            .replace("$PASSWORD", PASSWORD)
            .replace("$ENCODED", ENCODED_PASSWORD)
    };
    let escaped = PASSWORD.replace(':', r"\:");
    for (name, content) in [
        ("passfile", format!("other:*:*:*:pa55\n127.0.0.1:$PORT:*:with_password:{escaped}\n")),
        (".pg_service.conf", "[a]\nuser=a\n[ledger]\n# comment\nhost=127.0.0.1\nport=$PORT\nuser=tls_only\n".to_owned()),
    ] {
        let path = home.path().join(name);
        fs::write(&path, expand(&content)).expect("a new file");
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("an own file");
    }

    for (text, variables, error) in [
        ("postgres://tls_only:a?b@$AT?sslmode=require", "", ""),
        ("postgres://plain_only:a?b@$AT?sslmode=require", "", "pg_hba.conf"),
        ("postgres://plain_only@$AT?ssl%6Dode=require", "", "pg_hba.conf"),
        ("postgres://plain_only@$AT?ssl=true", "", "pg_hba.conf"),
        ("postgres://$AT?user=with_password&password=$ENCODED&application_name=a@b", "", ""),
        ("postgres://tls_only@127.0.0.1/postgres?port=$PORT&target_session_attrs=primary", "", ""),
        ("$TCP user = with_password password='$PASSWORD' channel_binding=require", "", ""),
        ("$TCP user=tls_only sslmode=allow", "", ""),
        ("$TCP user=tls_only gssencmode=disable client_encoding=UTF8 keepalives_count=3 sslcompression=0", "", ""),
        ("$TCP user=tls_only sslmode=require sslsni=0 ssl_max_protocol_version=TLSv1.2", "", ""),
        ("$TCP user=tls_only sslmod=require", "", "unknown parameter sslmod"),
        ("hostaddr=127.0.0.1 port=$PORT dbname=postgres user=tls_only sslmode=require", "", ""),
        ("host=$SOCKET,127.0.0.1 port=$PORT dbname=postgres user=plain_only sslmode=require", "", ""),
        ("postgres://", "PGHOST=127.0.0.1;PGPORT=$PORT;PGDATABASE=postgres;PGUSER=with_password;PGPASSWORD=$PASSWORD", ""),
        ("$TCP user=with_password password=pa55", "PGPASSWORD=$PASSWORD", "28P01"),
        ("$TCP user=with_password", "PGPASSFILE=passfile", ""),
        ("$TCP user=plain_only", "PGSSLMODE=require", "pg_hba.conf"),
        ("$TCP user=plain_only", "PGREQUIRESSL=1", "pg_hba.conf"),
        ("$TCP user=plain_only", "PGSSLMODE=maybe", "PGSSLMODE"),
        ("$TCP user=plain_only sslmode=disable", "PGSSLMODE=require;PGUSER=nobody", ""),
        ("$TCP user=tls_only", "PGSSLMODE=verify-full;PGSSLROOTCERT=$CA", ""),
        ("$TCP user=tls_only target_session_attrs=read-write", "PGOPTIONS=-c default_transaction_read_only=on", "read-only"),
        ("service=ledger dbname=postgres", "PGUSER=nobody", ""),
        ("$TCP", "PGSERVICE=ledger", ""),
        ("$TCP", "PGSERVICE=missing", "service missing"),
    ] {
        assert_agreement(&home, &expand(text), &expand(variables), error).await;
    }
}

/// Runs `openssl` with arguments that are separated by spaces.
fn openssl(directory: &Path, arguments: &str) {
    let mut command = std::process::Command::new("openssl");
    postgres::run(command.current_dir(directory).args(arguments.split(' ')));
}

#[tokio::test]
#[rustfmt::skip]
async fn certificates_made_with_openssl_defaults() {
    const RSA: &str = "-nodes -newkey rsa:2048";
    const EC: &str = "-nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256";
    const UNTRUSTED: &str = "not signed by a CA in sslrootcert";
    const WRONG_NAME: &str = "does not match the host name";

    let home = TempDir::new().expect("a temporary directory");
    let openssl = |arguments: &str| openssl(home.path(), arguments);
    // The second CA has the same name, so only the signature tells them apart.
    for ca in ["ca", "other"] {
        openssl(&format!("req -x509 {RSA} -subj /CN=ca -keyout {ca}.key -out {ca}.pem"));
    }
    // Before OpenSSL 3.2, `x509 -req` writes X.509 v1 unless it adds extensions.
    openssl(&format!("req {EC} -subj /CN=client -keyout client.key -out client.csr"));
    openssl("x509 -req -in client.csr -CA ca.pem -CAkey ca.key -out client.pem");
    let request = "-subj /CN=*.db.test -keyout server.key";
    let sign = "x509 -req -in server.csr -CA ca.pem -CAkey ca.key -out server.pem";
    fs::write(home.path().join("v3"), "basicConstraints=CA:FALSE").expect("a new file");

    // The commands, the trusted file, and the errors with the matching name and the trusted file.
    for (commands, trusted, ca_error, name_error) in [
        (vec![format!("req -x509 {RSA} {request} -out server.pem")], "server.pem", "", ""),
        (vec![format!("req -x509 {EC} {request} -out server.pem -addext subjectAltName=DNS:other.test")], "server.pem", "", WRONG_NAME),
        (vec![format!("req -x509 {EC} {request} -out server.pem -CA ca.pem -CAkey ca.key")], "ca.pem", "", ""),
        (vec![format!("req {RSA} {request} -out server.csr"), sign.to_owned()], "ca.pem", "", ""),
        (vec![format!("req {EC} {request} -out server.csr"), sign.to_owned()], "ca.pem", "", ""),
        (vec![format!("{sign} -extfile v3")], "ca.pem", "", ""),
        (vec![format!("{sign} -days -1")], "ca.pem", "expired", "expired"),
    ] {
        commands.iter().for_each(|command| openssl(command));
        let server = Postgres::with(PostgresOptions {
            tls: Some(home.path().to_owned()),
            hba: vec![
                "hostnossl all all 127.0.0.1/32 reject".to_owned(),
                "hostssl template1 all 127.0.0.1/32 trust clientcert=verify-ca".to_owned(),
            ],
            ..PostgresOptions::default()
        })
        .await;
        let other_name_error = if ca_error.is_empty() { WRONG_NAME } else { ca_error };
        for (parameters, error) in [
            ("sslmode=prefer", ""),
            ("sslmode=require ssl_max_protocol_version=TLSv1.2", ""),
            ("sslmode=require dbname=template1 sslcert=client.pem sslkey=client.key", ""),
            ("sslmode=verify-ca sslrootcert=other.pem", UNTRUSTED),
            ("sslmode=verify-ca host=a.b.db.test", ca_error),
            ("sslmode=verify-full host=a.b.db.test", other_name_error),
            ("sslmode=verify-full", name_error),
        ] {
            let roots = if parameters.contains("verify") { trusted } else { "''" };
            let text = format!(
                "host=a.db.test hostaddr=127.0.0.1 port={} user=postgres sslrootcert={roots} {parameters}",
                server.port()
            );
            assert_agreement(&home, &text, "", error).await;
        }
    }
}
