//! The checks of the ledger.

use super::*;
use crate::support::ledger::access;
use crate::support::pgbouncer::Pgbouncer;
use crate::support::postgres::{Database, Postgres, PostgresOptions, UNDO_V14};

/// `url` may be followed by more flags.
async fn full_report(f: &Fixture, url: &str) -> Report {
    let flags = format!("--redis-url {} --ledger-url {url}", f.redis.admin_url());
    doctor(&Shell::new(f.service.grpc), &flags).await
}

/// Omits the durability check, which fails because test servers run without fsync.
async fn diagnose(f: &Fixture, url: &str) -> Report {
    let mut report = full_report(f, url).await;
    report.checks.retain(|c| c["check"] != "ledger durability");
    report
}

async fn setup() -> Fixture {
    super::setup().await.0
}

async fn postgres(configure: impl FnOnce(&mut PostgresOptions)) -> Postgres {
    let mut options = PostgresOptions::default();
    configure(&mut options);
    Postgres::with(options).await
}

async fn sql(db: &Database<'_>, sql: &str) {
    db.connect().await.batch_execute(sql).await.expect(sql);
}

/// Creates a role without privileges, and returns its name and URL.
async fn create_role(db: &Database<'_>, options: &str) -> (String, String) {
    let user = format!("worker_{}", db.name());
    sql(db, &format!("CREATE ROLE {user} LOGIN {options}")).await;
    let url = db.url().replace("postgres@", &format!("{user}@"));
    (user, url)
}

/// The SQL statements that a check's advice ends with.
fn advised_grants<'a>(report: &'a Report, check: &str) -> &'a str {
    let advice = report.text(check, "advice");
    &advice[advice.find("GRANT ").expect(advice)..]
}

#[tokio::test]
async fn healthy() {
    let (f, server) = tokio::join!(setup(), postgres(|o| o.fsync = true));
    let report = full_report(&f, &format!("{} --strict", server.new_url().await)).await;
    report.assert_faults(&[]);
    assert_eq!(report.output.code, 0);
    let names = report.names().into_iter();
    let names: Vec<_> = names.filter_map(|n| n.strip_prefix("ledger")).collect();
    let expected = ", version, role, durability, encoding, log, connections, clock, schema, \
                    rights, vacuum, size, application role, standby";
    assert_eq!(names.join(","), expected);
    assert_contains(
        report.text("ledger standby", "finding"),
        &["NO synchronous standby"],
    );
}

#[tokio::test]
async fn standby() {
    let (f, server) = tokio::join!(setup(), Postgres::start());
    let db = server.database().await;
    let (_, unprivileged) = create_role(&db, "").await;
    let mut standby = server.synchronous_standby().await;
    let finds = async |url: &str, text| {
        let report = diagnose(&f, url).await;
        assert_contains(report.text("ledger standby", "finding"), &[text]);
    };
    finds(&db.url(), "1 of 1 connected").await;
    finds(&unprivileged, "pg_monitor").await;
    standby.stop();
    finds(&unprivileged, "NONE is connected").await;
}

#[tokio::test]
async fn connection_errors() {
    let (f, port, server) = (
        setup().await,
        ClosedPort::reserve(),
        Postgres::shared().await,
    );
    let (closed, tcp) = (port.address.to_string(), server.tcp_url("postgres"));
    let missing = server.directory().join("missing");
    let missing = missing.display().to_string().replace('/', "%2F");
    let at = |host: &str| format!("postgres://postgres@{host}/claimlock");
    #[rustfmt::skip]
    let cases = [
        (at(&closed), &*closed, "systemctl start postgresql"),
        (at(&missing), "socket", "unix_socket_directories"),
        (at(UNRESOLVABLE), UNRESOLVABLE, "DNS"),
        (at(&f.service.http.to_string()), "PostgreSQL", "--ledger-url"),
        (server.url("no_such_database"), "no_such_database", "createdb"),
        (tcp.replace("postgres@", "nobody@"), "role \"nobody\" does not exist", "CREATE ROLE"),
        (format!("{tcp}?sslmode=require"), "TLS", "?sslmode=disable"),
        (format!("{tcp}?sslmode=maybe"), "verify-full", "--ledger-url"),
        (tcp.replace("postgres@", "postgres:***@"), "claimlock config", "--ledger-password-file"),
    ];
    let cases = cases.map(async |(url, finding, advice)| {
        let report = full_report(&f, &url).await;
        report.has_only("fail ledger", finding, advice);
    });
    join_all(cases).await;
}

#[tokio::test]
async fn unresponsive() {
    let (f, server) = tokio::join!(setup(), Postgres::start());
    server.stop_processes();
    let start = Instant::now();
    let url = format!("{} --ledger-timeout 100ms", server.url("postgres"));
    let report = diagnose(&f, &url).await;
    report.has("fail ledger", "1s", "pg_isready");
    assert!(start.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn passwords() {
    let hba = vec!["host all worker 127.0.0.1/32 scram-sha-256".to_owned()];
    let (f, server) = tokio::join!(setup(), postgres(|o| o.hba = hba));
    let db = server.database().await;
    let create = "CREATE ROLE worker SUPERUSER LOGIN PASSWORD 'tr0ub4dor'";
    sql(&db, create).await;
    let url = db.tcp_url().replace("postgres@", "worker@");
    let missing = diagnose(&f, &url).await;
    missing.has("fail ledger", "password", "--ledger-password-file");
    let wrong = diagnose(&f, &url.replace("worker@", "worker:guess-1@")).await;
    wrong.has("fail ledger", "password", "\\password");
    let right = diagnose(&f, &format!("{url} --ledger-password tr0ub4dor")).await;
    right.assert_faults(&[]);
    for stdout in [missing, wrong, right].map(|report| report.output.stdout) {
        assert!(!stdout.contains("guess-1") && !stdout.contains("tr0ub4dor"));
    }
}

#[tokio::test]
async fn tls() {
    let (own, other) = (certificates(), certificates());
    let (f, server) = tokio::join!(setup(), postgres(|o| o.tls = Some(own.path().into())));
    let db = server.database().await;
    let verify_ca = format!("{}?sslmode=verify-ca", db.tcp_url());
    let wrong_name = db.tcp_url().replace("127.0.0.1", "other.invalid");
    let wrong_name = format!("{wrong_name}?hostaddr=127.0.0.1&sslmode=verify-full");
    for (url, ca, check, finding, advice) in [
        (&verify_ca, &own, "ok ledger", "", ""),
        (&verify_ca, &other, "fail ledger", "TLS", "sslrootcert"),
        (&wrong_name, &own, "fail ledger", "host name", "sslrootcert"),
    ] {
        let url = format!("{url}&sslrootcert={}/ca.pem", ca.path().display());
        diagnose(&f, &url).await.has(check, finding, advice);
    }
}

#[tokio::test]
async fn durability_and_vacuum() {
    let conf = ["autovacuum = off", "synchronous_standby_names = 'absent'"];
    let conf = conf.map(str::to_owned).into();
    let (f, server) = tokio::join!(setup(), postgres(|o| o.conf = conf));
    let db = server.database().await;
    let report = full_report(&f, &db.url()).await;
    let (fail, warn) = ("fail ledger durability", "warn ledger durability");
    report.has(fail, "fsync", "ALTER SYSTEM SET fsync = on");
    report.has(warn, "full_page_writes", "full_page_writes = on");
    report.has(warn, "synchronous standby", "synchronous_commit = on");
    report.has("warn ledger vacuum", "autovacuum", "autovacuum = on");
    assert_eq!(report.output.code, 83);

    sql(&db, "ALTER SYSTEM SET synchronous_standby_names = ''").await;
    for setting in ["fsync", "full_page_writes", "autovacuum"] {
        sql(&db, &format!("ALTER SYSTEM SET {setting} = on")).await;
    }
    let changes = "SELECT pg_reload_conf(); \
                   ALTER TABLE claimlock.claims SET (autovacuum_enabled = false)";
    sql(&db, changes).await;
    let client = db.connect().await;
    eventually("the reload", async || {
        let row = client.query_one("SHOW autovacuum", &[]).await.ok()?;
        (row.get::<_, &str>(0) == "on").then_some(())
    })
    .await;
    let (report, table) = (full_report(&f, &db.url()).await, "claimlock.claims");
    report.has_only("warn ledger vacuum", table, "autovacuum_enabled");
}

#[tokio::test]
async fn parameter_logging() {
    let (f, server) = tokio::join!(setup(), Postgres::start());
    let db = server.database().await;
    let advice = "ALTER ROLE postgres SET log_parameter_max_length = 0";
    let on_error = advice.replace("max_length", "max_length_on_error");
    for setting in [
        "log_min_duration_statement = '250ms'",
        "log_statement = 'all'",
        "log_parameter_max_length_on_error = 64",
    ] {
        let alter = format!("ALTER DATABASE {}", db.name());
        let reset = format!("ALTER ROLE postgres RESET ALL; {alter} RESET ALL");
        sql(&db, &format!("{reset}; {alter} SET {setting}")).await;
        let report = diagnose(&f, &db.url()).await;
        report.has_only("warn ledger log", "", advice);
        sql(&db, &format!("{advice}; {on_error}")).await;
        diagnose(&f, &db.url()).await.assert_faults(&[]);
    }
}

#[tokio::test]
async fn read_only_role_and_standby() {
    let (f, mut server) = tokio::join!(setup(), Postgres::start());
    let (db, setting) = (server.database().await, "default_transaction_read_only");
    let (url, alter) = (server.new_url().await, "ALTER ROLE postgres SET");
    sql(&db, &format!("{alter} {setting} = on")).await;
    let advice = format!("{alter} {setting} = off");
    let report = diagnose(&f, &url).await;
    report.has("fail ledger role", setting, &advice);

    drop(db);
    server.stop();
    std::fs::write(server.directory().join("data/standby.signal"), "").unwrap();
    server.start_again().await;
    let (report, advice) = (diagnose(&f, &url).await, "target_session_attrs=read-write");
    report.has("fail ledger role", "standby", advice);
}

#[tokio::test]
async fn connection_limit() {
    // Three are reserved for the superuser.
    let conf = vec!["max_connections = 23".to_owned()];
    let (f, server) = tokio::join!(setup(), postgres(|o| o.conf = conf));
    let db = server.database().await;
    // An instance needs two connections in addition to its pool.
    for (pool, check, needed, advice) in [
        (19, "fail ledger connections", "21", "max_connections"),
        (9, "warn ledger connections", "11", "max_connections"),
        (8, "ok ledger connections", "10", ""),
    ] {
        let report = diagnose(&f, &format!("{} --ledger-connections {pool}", db.url())).await;
        report.has(check, needed, advice);
        report.has(check, "20", advice);
    }
    let report = diagnose(&f, &create_role(&db, "CONNECTION LIMIT 0").await.1).await;
    report.has("fail ledger", "too many connections", "max_connections");
}

#[tokio::test]
async fn pgbouncer_pool_modes() {
    let (f, server) = (setup().await, Postgres::shared().await);
    let db = server.database().await;
    for (mode, level, finding, advice) in [
        ("transaction", "ok", "transaction", ""),
        ("statement", "fail", "statement", "pool_mode = transaction"),
        // The default pool size plus two.
        ("session", "ok", "18", ""),
    ] {
        let pooler = Pgbouncer::with_mode(server, mode, 4).await;
        let report = diagnose(&f, &pooler.url(db.name())).await;
        report.has(&format!("{level} ledger connections"), finding, advice);
    }
}

#[tokio::test]
async fn clock_skew_and_encoding() {
    let (f, server) = tokio::join!(setup(), postgres(|o| o.movable_clock = true));
    let db = server.database().await;
    server.set_clock_offset(3600.0);
    let report = diagnose(&f, &db.url()).await;
    report.has_only("warn ledger clock", "3600.0", "NTP");
    report.has("warn ledger clock", "ahead", "");

    let create = "CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0";
    sql(&db, create).await;
    let report = diagnose(&f, &server.url("latin")).await;
    report.has("fail ledger encoding", "LATIN1", "ENCODING 'UTF8'");
}

#[tokio::test]
async fn schema_version() {
    let (f, db, migrate) = (setup().await, Database::empty().await, "claimlock migrate");
    let report = diagnose(&f, &db.url()).await;
    report.has("warn ledger schema", "V1__claims", migrate);
    let report = diagnose(&f, &format!("{} --no-migrate", db.url())).await;
    report.has("fail ledger schema", "--no-migrate", migrate);

    let (user, url) = create_role(&db, "").await;
    let report = diagnose(&f, &url).await;
    report.has("fail ledger schema", &user, migrate);
    sql(&db, advised_grants(&report, "ledger schema")).await;
    let report = diagnose(&f, &url).await;
    report.has("warn ledger schema", "V1__claims", migrate);
    sql(&db, &format!("DROP OWNED BY {user}; DROP ROLE {user}")).await;

    let db = Database::create().await;
    sql(&db, UNDO_V14).await;
    let report = diagnose(&f, &format!("{} --no-migrate", db.url())).await;
    report.has("fail ledger schema", "V14__timeline", migrate);

    let (db, row) = (Database::create().await, "999, 'x', '2100-01-01T00:00:00Z'");
    let insert = format!("INSERT INTO claimlock.schema_history VALUES ({row}, '1')");
    sql(&db, &insert).await;
    let report = diagnose(&f, &db.url()).await;
    report.has("fail ledger schema", "999", "");
}

#[tokio::test]
async fn grants_are_documented_and_sufficient() {
    let (f, db) = (setup().await, Database::create().await);
    let (user, url) = create_role(&db, "").await;
    let report = diagnose(&f, &url).await;
    report.has("fail ledger rights", "USAGE ON SCHEMA claimlock", &user);
    report.has("warn ledger schema", "42501", "");

    let grants = advised_grants(&report, "ledger rights");
    let page = include_str!("../../../../docs/ledger.md");
    let page = Vec::from_iter(page.split_whitespace()).join(" ");
    let block = format!("```sql {} ```", grants.replace(&user, "worker"));
    assert!(page.contains(&block), "{block}");
    sql(&db, grants).await;
    let report = diagnose(&f, &format!("{url} --no-migrate")).await;
    report.has("ok ledger rights", "", "");
    report.assert_faults(&[]);

    let revoke = format!("REVOKE ALL ON FUNCTION claimlock.claim_batch FROM {user}");
    sql(&db, &revoke).await;
    let report = diagnose(&f, &format!("{url} --no-migrate")).await;
    report.has_only("warn ledger rights", "", "GRANT EXECUTE");

    let mut settings = patient();
    settings.ledger = access(&url);
    settings.ledger.may_migrate = false;
    f.service.stop().await.unwrap();
    let service = f.stores.serve(settings).await;
    assert_serves_every_rpc(&service).await;
    service.stop().await.unwrap();
    sql(&db, &format!("DROP OWNED BY {user}; DROP ROLE {user}")).await;
}

#[tokio::test]
async fn sweep_backlog() {
    let (f, db) = (setup().await, Database::create().await);
    let insert = "INSERT INTO claimlock.claims (tenant, scope, key, version, sweep_at) \
        SELECT 'default', '', 'k' || n, n, now() - n * interval '1 hour' FROM generate_series(0, 2) n";
    sql(&db, insert).await;
    let report = diagnose(&f, &db.url()).await;
    report.has_only("warn ledger size", " 3 ", "claimlock serve");
    report.has("warn ledger size", "2h", "");
}

#[tokio::test]
async fn application_role() {
    let (f, db) = (setup().await, Database::create().await);
    let (check, role) = ("ledger application role", "claimlock_application");
    let revoke = format!(
        "REVOKE ALL ON ALL FUNCTIONS IN SCHEMA claimlock FROM {role}; \
         REVOKE USAGE ON SCHEMA claimlock FROM {role}"
    );
    sql(&db, &revoke).await;
    let report = diagnose(&f, &db.url()).await;
    report.has(&format!("warn {check}"), role, "");
    sql(&db, advised_grants(&report, check)).await;
    let report = diagnose(&f, &db.url()).await;
    report.has(&format!("ok {check}"), role, "");
    report.assert_faults(&[]);
}
