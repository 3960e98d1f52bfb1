//! Claimlock and psql get the same connection strings, variables and certificates, and must agree.

use super::*;
use crate::support::postgres;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use tokio::process::Command;

/// Asserts that both connect if `error` is empty, and otherwise that both fail, Claimlock with
/// `error`. `variables` is `NAME=value;NAME=value`.
async fn assert_agreement(home: &TempDir, text: &str, variables: &str, error: &str) {
    let variables = || variables.split(';').filter_map(|it| it.split_once('='));
    let mut psql = Command::new(postgres::program("psql").get_program());
    psql.env_clear().env("HOME", home.path()).envs(variables());
    psql.args(["--no-password", "--command", "SELECT 1", "--dbname", text]);
    let psql = psql.current_dir(home).output().await.unwrap();
    assert_eq!(psql.status.success(), error.is_empty(), "{text}: {psql:?}");

    let mut migrate = claimlock(home);
    migrate.envs(variables()).current_dir(home);
    migrate.args(["migrate", "--ledger-timeout=20s", "--ledger-url", text]);
    let output = shell::run(migrate).await;
    assert_eq!(output.code == 0, error.is_empty(), "{text}: {output:?}");
    assert!(output.stderr.contains(error), "{text}: {output:?}");
    assert!(!output.stderr.contains("pa55"), "{text}: {output:?}");
}

#[rustfmt::skip]
const CONNECTION_STRINGS: [(&str, &str, &str); 25] = [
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
];

#[tokio::test]
async fn connection_strings_and_variables() {
    let (tls, home) = (TlsServer::start().await, TempDir::new().unwrap());
    let expand = |text: &str| {
        text.replace("$TCP", "host=127.0.0.1 port=$PORT dbname=postgres")
            .replace("$AT", "127.0.0.1:$PORT/postgres")
            .replace("$PORT", &tls.server.port().to_string())
            .replace("$SOCKET", tls.server.directory().to_str().unwrap())
            .replace("$CA", tls.trusted.path().join("ca.pem").to_str().unwrap())
            .replace("$PASSWORD", PASSWORD)
            .replace("$ENCODED", ENCODED_PASSWORD)
    };
    let escaped = PASSWORD.replace(':', r"\:");
    let passwords = format!("other:*:*:*:pa55\n127.0.0.1:$PORT:*:with_password:{escaped}\n");
    let services = "[a]\nuser=a\n[ledger]\n# comment\nhost=127.0.0.1\nport=$PORT\nuser=tls_only\n";
    for (name, content) in [("passfile", &*passwords), (".pg_service.conf", services)] {
        let path = home.path().join(name);
        fs::write(&path, expand(content)).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }
    for (text, variables, error) in CONNECTION_STRINGS {
        assert_agreement(&home, &expand(text), &expand(variables), error).await;
    }
}

const WRONG_NAME: &str = "does not match the host name";

/// A server certificate's key, the `openssl` command that issues it, the file that the client
/// trusts, and the errors of `verify-ca` and of `verify-full` for `a.db.test`.
type Certificate = (
    &'static str,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

/// Before OpenSSL 3.2, `x509 -req` writes X.509 v1 unless it adds extensions.
#[rustfmt::skip]
const CERTIFICATES: [Certificate; 7] = [
    ("rsa.key", "req -x509 $SUBJECT", "server.pem", "", ""),
    ("ec.key", "req -x509 $SUBJECT -addext subjectAltName=DNS:other.test", "server.pem", "", WRONG_NAME),
    ("rsa.key", "x509 -req -in server.csr $CA", "ca.pem", "", ""),
    ("ec.key", "x509 -req -in server.csr $CA -days 1", "ca.pem", "expired", "expired"),
    ("ec.key", "req -x509 $SUBJECT $CA", "ca.pem", "", ""),
    ("ec.key", "x509 -req -in server.csr $CA", "ca.pem", "", ""),
    ("ec.key", "x509 -req -in server.csr $CA -extfile v3", "ca.pem", "", ""),
];

cases! { openssl_default_certificates:
    self_signed_v1_and_expired(&CERTIFICATES[..4]),
    stress_other_combinations(&CERTIFICATES[4..]),
}

async fn openssl_default_certificates(certificates: &[Certificate]) {
    let home = TempDir::new().unwrap();
    // Certificates are issued in the past, because newer OpenSSL refuses a negative `-days`.
    let openssl = |line: &str| {
        let line = line.replace("$SUBJECT", "-subj /CN=*.db.test -key server.key");
        let line = line.replace("$CA", "-CA ca.pem -CAkey ca.key");
        let mut command = std::process::Command::new("faketime");
        command.args(["-f", "-2d", "openssl"]);
        postgres::run(command.current_dir(&home).args(line.split(' ')));
    };
    // The second CA has the same name, so only the signature tells them apart.
    openssl("req -x509 -nodes -newkey rsa:2048 -subj /CN=ca -keyout ca.key -out ca.pem");
    openssl("req -x509 -nodes -newkey rsa:2048 -subj /CN=ca -keyout rsa.key -out other.pem");
    openssl("genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out ec.key");
    openssl("req -new -subj /CN=client -key ec.key -out client.csr");
    openssl("x509 -req -in client.csr $CA -out client.pem");
    fs::write(home.path().join("v3"), "basicConstraints=CA:FALSE").unwrap();

    let hba = [
        "hostnossl all all 127.0.0.1/32 reject",
        "hostssl template1 all 127.0.0.1/32 trust clientcert=verify-ca",
    ];
    let initial = super::certificates();
    let mut server = Postgres::with(PostgresOptions {
        tls: Some(initial.path().to_owned()),
        hba: hba.map(str::to_owned).into(),
        ..PostgresOptions::default()
    })
    .await;
    let address = format!("host=a.db.test hostaddr=127.0.0.1 port={}", server.port());

    for &(key, issue, trusted, ca_error, name_error) in certificates {
        fs::copy(home.path().join(key), home.path().join("server.key")).unwrap();
        openssl("req -new $SUBJECT -out server.csr");
        openssl(&format!("{issue} -out server.pem"));
        server.install_certificates(home.path());
        server.restart().await;

        let (subdomain_error, other_ca_error) = if ca_error.is_empty() {
            (WRONG_NAME, UNTRUSTED)
        } else {
            // It is both expired and untrusted. Its X.509 version decides which is reported.
            (ca_error, "certificate")
        };
        #[rustfmt::skip]
        let rows = [
            ("''", "sslmode=prefer", ""),
            ("''", "sslmode=require ssl_max_protocol_version=TLSv1.2", ""),
            ("''", "sslmode=require dbname=template1 sslcert=client.pem sslkey=ec.key", ""),
            ("other.pem", "sslmode=verify-ca", other_ca_error),
            (trusted, "sslmode=verify-ca host=a.b.db.test", ca_error),
            (trusted, "sslmode=verify-full host=a.b.db.test", subdomain_error),
            (trusted, "sslmode=verify-full", name_error),
        ];
        for (roots, parameters, error) in rows {
            let text = format!("{address} user=postgres sslrootcert={roots} {parameters}");
            assert_agreement(&home, &text, "", error).await;
        }
    }
}
