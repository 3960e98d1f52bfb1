//! Checks the PostgreSQL ledger.

use std::time::Duration;

use bytesize::ByteSize;

use super::{Check, clock};
use crate::app;
use crate::config::Config;
use crate::doctor::postgres::{
    Application, Claims, Connections, Diagnostics, OLDEST_VERSION, OVERDUE_COUNTED, Permissions,
    Pooling, Replication, Server, Unreachable, examine,
};
use crate::ledger::MigrateError;

const CHECK: &str = "ledger";
const CONNECTION_WARNING_PERCENT: i64 = 90;
/// A running server never falls this far behind in deleting expired rows.
const MAX_SWEEP_LAG_SECS: i64 = 600;
/// Further missing privileges are only counted.
const MAX_LISTED_PRIVILEGES: usize = 3;

/// Returns no checks if no ledger is configured.
pub(in crate::doctor) async fn run(settings: &Config, min_timeout: Duration) -> Vec<Check> {
    let (Some(url), Some(access)) = (&settings.ledger.url, app::ledger_options(settings)) else {
        return vec![];
    };
    if url.is_redacted() {
        return vec![Check::fail(
            CHECK,
            format!("the password in {url} is a placeholder from claimlock config"),
            "use the real password, or read it from a file with --ledger-password-file",
        )];
    }
    let timeout = settings.ledger.timeout.max(min_timeout);
    let target = url.to_string();
    match examine(&access, timeout).await {
        Ok(found) => {
            let mut checks = checks(&found, &target, settings.ledger.may_migrate);
            checks.push(check_standbys(found.replication));
            checks
        }
        Err(why) => vec![unreachable(&why, &target, timeout)],
    }
}

/// Maps a connection failure to a finding and a fix.
fn unreachable(why: &Unreachable, target: &str, timeout: Duration) -> Check {
    let timeout = humantime::format_duration(timeout);
    let (finding, advice) = match why {
        Unreachable::BadUrl(problem) => (
            format!("invalid URL: {problem}: {target}"),
            "fix --ledger-url",
        ),
        Unreachable::Refused => (
            format!("connection refused: {target}"),
            "start PostgreSQL (systemctl start postgresql), or check listen_addresses and \
             --ledger-url",
        ),
        Unreachable::NoSocket => (
            format!("socket not found: {target}"),
            "start PostgreSQL, and check that unix_socket_directories and port match --ledger-url",
        ),
        Unreachable::UnknownHost => (
            format!("cannot resolve host: {target}"),
            "check the hostname in --ledger-url, and DNS (getent hosts NAME)",
        ),
        Unreachable::NoAnswer => (
            format!("timed out after {timeout}: {target}"),
            "check for a firewall or an unresponsive server (pg_isready); on a slow network, \
             increase --ledger-timeout",
        ),
        Unreachable::Closed => (
            format!("connection closed before a response: {target}"),
            "check the logs of PostgreSQL and any connection pooler",
        ),
        Unreachable::Tls(problem) => (
            format!("TLS error: {problem}: {target}"),
            "set the CA certificate with ?sslrootcert=FILE and use a hostname that matches the \
             server certificate; if the server does not use TLS, set ?sslmode=disable",
        ),
        Unreachable::PasswordWanted => (
            format!("password required: {target}"),
            "set --ledger-password-file",
        ),
        Unreachable::PasswordWrong => (
            format!("invalid user or password: {target}"),
            "check the credentials, or reset the password (\\password USER in psql); in a URL, \
             encode / ? # @ % as %2F %3F %23 %40 %25",
        ),
        Unreachable::NotLetIn(message) => (
            format!("login rejected: {message}: {target}"),
            "check the user in --ledger-url, or add it with CREATE ROLE and a pg_hba.conf entry",
        ),
        Unreachable::NoDatabase => (
            format!("database does not exist: {target}"),
            "check the database name in --ledger-url, or run createdb --owner USER DATABASE",
        ),
        Unreachable::TooManyConnections(message) => (
            format!("connection limit reached: {message}: {target}"),
            "increase max_connections and any role or database limit, reduce \
             --ledger-connections, or use pgbouncer",
        ),
        Unreachable::NotReady(message) => (
            format!("not ready: {message}: {target}"),
            "retry later; check the PostgreSQL log for progress",
        ),
        Unreachable::NotPostgres => (
            format!("not a PostgreSQL server: {target}"),
            "check the host and port in --ledger-url",
        ),
        Unreachable::Otherwise(problem) => (
            format!("request failed ({problem}): {target}"),
            "test the connection: psql URL",
        ),
    };
    Check::fail(CHECK, finding, advice)
}

fn checks(found: &Diagnostics, target: &str, may_migrate: bool) -> Vec<Check> {
    let round_trip = found.round_trip.as_secs_f64() * 1000.0;
    let mut checks = vec![
        Check::ok(CHECK, format!("{target} responded in {round_trip:.1} ms")),
        check_version(&found.server),
        check_role(&found.server),
    ];
    checks.extend(check_durability(&found.server));
    checks.push(check_encoding(&found.server));
    checks.push(check_log(&found.server));
    checks.push(check_connections(
        &found.connections,
        found.connections_wanted,
    ));
    checks.push(clock::check("ledger clock", &found.clock));
    checks.push(check_schema(&found.schema, &found.server, may_migrate));
    let Some(contents) = &found.contents else {
        return checks;
    };
    checks.push(check_permissions(&contents.rights, &found.server.user));
    if let Some(claims) = &contents.claims {
        checks.push(check_vacuum(&found.server, claims));
        checks.push(check_size(claims));
    }
    checks.push(check_application(contents.application));
    checks
}

/// Never warns, because a managed service may replicate its disks, which SQL does not show.
fn check_standbys(found: Option<Replication>) -> Check {
    const CHECK: &str = "ledger standby";
    let Some(found) = found else {
        return Check::ok(CHECK, "not checked: cannot read pg_stat_replication");
    };
    let finding = match (found.is_synchronous, found.connected, found.synchronous) {
        (false, connected, _) => format!(
            "commits wait for NO synchronous standby ({connected} connected), so a failover can \
             lose claims; cannot see whether a provider replicates the disks"
        ),
        (true, 0, _) | (true, _, Some(0)) => {
            "commits wait for a synchronous standby, but NONE is connected, so claims fail"
                .to_owned()
        }
        (true, connected, Some(synchronous)) => format!(
            "{synchronous} of {connected} connected standbys are synchronous; cannot see which one \
             a failover would promote"
        ),
        (true, connected, None) => format!(
            "commits wait for a synchronous standby ({connected} connected); cannot see which are \
             synchronous without the role pg_monitor"
        ),
    };
    Check::ok(CHECK, finding)
}

fn check_version(server: &Server) -> Check {
    const CHECK: &str = "ledger version";
    // Debian appends its package version.
    let version = server.version.split(' ').next().unwrap_or_default();
    if server.version_number >= OLDEST_VERSION {
        return Check::ok(CHECK, format!("PostgreSQL {version}"));
    }
    let oldest = OLDEST_VERSION / 10_000;
    Check::fail(
        CHECK,
        format!("PostgreSQL {version} is too old: {oldest} or newer is required"),
        format!("upgrade it to PostgreSQL {oldest} or newer (pg_upgrade)"),
    )
}

fn check_role(server: &Server) -> Check {
    const CHECK: &str = "ledger role";
    if server.is_standby {
        Check::fail(
            CHECK,
            "standby; cannot accept writes",
            "point --ledger-url at the primary, or list all hosts: \
             postgres://USER@HOST1,HOST2/DATABASE?target_session_attrs=read-write",
        )
    } else if server.is_read_only {
        Check::fail(
            CHECK,
            "primary, but read-only for this user (default_transaction_read_only)",
            format!(
                "ALTER ROLE {} SET default_transaction_read_only = off, then restart Claimlock",
                server.user
            ),
        )
    } else {
        Check::ok(CHECK, "primary")
    }
}

fn check_durability(server: &Server) -> Vec<Check> {
    const CHECK: &str = "ledger durability";
    let mut checks = Vec::new();
    if !server.fsync {
        checks.push(Check::fail(
            CHECK,
            "fsync is off: a host crash can corrupt the database or lose completed claims, \
             causing duplicate work",
            "ALTER SYSTEM SET fsync = on, then pg_ctl reload",
        ));
    }
    if !server.full_page_writes {
        checks.push(Check::warn(
            CHECK,
            "full_page_writes is off: a host crash can leave torn pages",
            "ALTER SYSTEM SET full_page_writes = on, then pg_ctl reload, unless the file system \
             prevents partial page writes",
        ));
    }
    if server.skips_standby {
        checks.push(Check::warn(
            CHECK,
            "synchronous_commit is off or local, so commits do not wait for the synchronous standby: \
             a failover can lose recent completions",
            format!(
                "ALTER ROLE {} SET synchronous_commit = on, then restart Claimlock",
                server.user
            ),
        ));
    }
    if checks.is_empty() {
        checks.push(Check::ok(
            CHECK,
            "commits are flushed to disk before they are acknowledged",
        ));
    }
    checks
}

fn check_encoding(server: &Server) -> Check {
    const CHECK: &str = "ledger encoding";
    if server.encoding == "UTF8" {
        return Check::ok(CHECK, "UTF8");
    }
    Check::fail(
        CHECK,
        format!(
            "{}: claims with characters outside this encoding will fail",
            server.encoding
        ),
        format!(
            "use a UTF8 database: CREATE DATABASE claimlock OWNER {} ENCODING 'UTF8' TEMPLATE \
             template0",
            server.user
        ),
    )
}

fn check_log(server: &Server) -> Check {
    const CHECK: &str = "ledger log";
    if !server.logs_values {
        return Check::ok(CHECK, "statement parameters are not logged");
    }
    Check::warn(
        CHECK,
        "statement parameters are logged, including keys, tokens, responses and checkpoints",
        format!(
            "as a superuser: ALTER ROLE {0} SET log_parameter_max_length = 0, likewise \
             log_parameter_max_length_on_error, then restart Claimlock; repeat for application \
             roles that complete claims in SQL",
            server.user
        ),
    )
}

fn check_connections(connections: &Connections, wanted: i64) -> Check {
    const CHECK: &str = "ledger connections";
    const ADVICE: &str = "increase max_connections and any role or database limit, reduce --ledger-connections, or use \
     pgbouncer in transaction mode";
    let Connections { limit, in_use, .. } = connections;
    match connections.pooling {
        Pooling::None => {}
        Pooling::ByTransaction => {
            return Check::ok(CHECK, "pooled in transaction mode");
        }
        Pooling::ByStatement => {
            return Check::fail(
                CHECK,
                "pooled in statement mode, which prevents schema migrations",
                "use transaction pooling (pool_mode = transaction in pgbouncer)",
            );
        }
    }
    let found = format!("{in_use} of {limit} in use, {wanted} needed per instance");
    if wanted > *limit {
        Check::fail(
            CHECK,
            format!("{found}: not enough for one instance"),
            ADVICE,
        )
    } else if wanted * 2 > *limit {
        let finding = format!("{found}: not enough for a second instance or a rolling restart");
        Check::warn(CHECK, finding, ADVICE)
    } else if in_use * 100 >= limit * CONNECTION_WARNING_PERCENT {
        Check::warn(CHECK, found, ADVICE)
    } else {
        Check::ok(CHECK, found)
    }
}

fn check_schema(schema: &Result<i32, MigrateError>, server: &Server, may_migrate: bool) -> Check {
    const CHECK: &str = "ledger schema";
    match schema {
        Ok(version) => Check::ok(CHECK, format!("up to date, at version {version}")),
        Err(MigrateError::Behind(missing)) if !server.may_migrate => Check::fail(
            CHECK,
            format!(
                "missing {missing}, which user {} has no permission to apply",
                server.user
            ),
            format!(
                "run claimlock migrate as the schema's owner, or GRANT CREATE ON DATABASE {} TO {}",
                server.database, server.user
            ),
        ),
        Err(MigrateError::Behind(missing)) if !may_migrate => Check::fail(
            CHECK,
            format!("missing {missing}; the server cannot start with --no-migrate"),
            "run claimlock migrate",
        ),
        Err(MigrateError::Behind(missing)) => Check::warn(
            CHECK,
            format!("missing {missing}"),
            "run claimlock migrate, or claimlock serve, which migrates at startup",
        ),
        Err(MigrateError::Newer { theirs, ours }) => Check::fail(
            CHECK,
            format!("version {theirs} is too new: this binary supports up to {ours}"),
            "upgrade claimlock to at least the version that migrated the schema",
        ),
        Err(MigrateError::NotAllowed(message)) => Check::warn(
            CHECK,
            format!("cannot check: {message}"),
            "grant the privileges listed below",
        ),
        Err(error) => Check::fail(
            CHECK,
            error.to_string(),
            "check what changed the schema, and use the claimlock version that created it",
        ),
    }
}

fn check_permissions(rights: &Permissions, user: &str) -> Check {
    const CHECK: &str = "ledger rights";
    let missing = &rights.missing;
    if missing.is_empty() {
        return Check::ok(CHECK, format!("user {user} has all required privileges"));
    }
    let mut named = missing[..missing.len().min(MAX_LISTED_PRIVILEGES)].join(", ");
    if missing.len() > MAX_LISTED_PRIVILEGES {
        named.push_str(&format!(
            " and {} more",
            missing.len() - MAX_LISTED_PRIVILEGES
        ));
    }
    let finding = format!("user {user} lacks {named}");
    let advice = format!("as the schema's owner: {}", rights.grants);
    if rights.are_sufficient() {
        return Check::warn(CHECK, format!("{finding}, which lowers throughput"), advice);
    }
    Check::fail(CHECK, finding, advice)
}

fn check_vacuum(server: &Server, claims: &Claims) -> Check {
    const CHECK: &str = "ledger vacuum";
    let (finding, advice) = if !server.autovacuum {
        (
            "autovacuum is off",
            "ALTER SYSTEM SET autovacuum = on, likewise track_counts, then pg_ctl reload",
        )
    } else if claims.is_left_by_autovacuum {
        (
            "autovacuum is disabled for claimlock.claims",
            "remove autovacuum_enabled = false from the table",
        )
    } else {
        return Check::ok(CHECK, "autovacuum is on");
    };
    let finding = format!("{finding}: the table will bloat and slow down");
    Check::warn(CHECK, finding, advice)
}

fn check_size(claims: &Claims) -> Check {
    const CHECK: &str = "ledger size";
    let bytes = ByteSize(claims.bytes.unsigned_abs());
    let found = format!("about {} rows in {bytes}", claims.rows);
    if claims.overdue_for < MAX_SWEEP_LAG_SECS {
        return Check::ok(CHECK, format!("{found}, no backlog of expired rows"));
    }
    let late = humantime::format_duration(Duration::from_secs(claims.overdue_for.unsigned_abs()));
    let more = if claims.overdue < OVERDUE_COUNTED {
        ""
    } else {
        " or more"
    };
    Check::warn(
        CHECK,
        format!(
            "{found}; {}{more} are overdue for cleanup, the oldest by {late}: responses are kept \
             past their retention",
            claims.overdue
        ),
        "run claimlock serve with this ledger to delete expired rows; if it is already running, \
         check its log with --log-level info,claimlock=debug",
    )
}

fn check_application(application: Application) -> Check {
    const CHECK: &str = "ledger application role";
    match application {
        Application::May => Check::ok(
            CHECK,
            "claimlock_application can complete claims in its own transactions",
        ),
        Application::Absent => Check::ok(
            CHECK,
            "the optional role claimlock_application does not exist; only the server completes \
             claims",
        ),
        Application::MayNot => Check::warn(
            CHECK,
            "claimlock_application lacks permission to complete claims in its own transactions",
            "as the schema's owner: GRANT USAGE ON SCHEMA claimlock TO claimlock_application; GRANT EXECUTE ON FUNCTION \
             claimlock.complete, claimlock.abandon TO claimlock_application;",
        ),
    }
}
