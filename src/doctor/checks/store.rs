//! Checks the Redis store.

use std::time::Duration;

use bytesize::ByteSize;

use super::{Check, Level, clock};
use crate::doctor::redis::{
    Deployment, Diagnostics, Memory, Permissions, Persistence, ProbeError, ProbeResult, Role,
    Scripts, Server, Unreachable, Writes,
};
use claimlock_domain::clock_skew::ClockSkew;

const CHECK: &str = "store";
const MEMORY_WARNING_PERCENT: u64 = 90;
pub(in crate::doctor) const SET_MAX_MEMORY: &str = "(redis-cli CONFIG SET maxmemory)";

/// Maps a connection failure to a finding and a fix.
pub(in crate::doctor) fn unreachable(why: &Unreachable, target: &str, timeout: Duration) -> Check {
    let timeout = humantime::format_duration(timeout);
    let (finding, advice) = match why {
        Unreachable::Refused => (
            format!("connection refused: {target}"),
            "start Redis (systemctl start redis-server), or check --redis-url",
        ),
        Unreachable::NoSocket => (
            format!("socket not found: {target}"),
            "start Redis, and check that its unixsocket setting matches --redis-url",
        ),
        Unreachable::SocketForbidden => (
            format!("permission denied on the socket: {target}"),
            "add the user to the socket's group (usermod -aG redis USER), and set unixsocketperm 770",
        ),
        Unreachable::UnknownHost => (
            format!("cannot resolve host: {target}"),
            "check the hostname in --redis-url, and DNS (getent hosts NAME)",
        ),
        Unreachable::NoAnswer => (
            format!("timed out after {timeout}: {target}"),
            "check for a firewall or an unresponsive server (redis-cli PING); on a slow network, \
             increase --store-timeout; if Redis does not use TLS, use redis:// instead of \
             rediss://",
        ),
        Unreachable::Closed => (
            format!("connection closed before a response: {target}"),
            "use rediss:// if Redis requires TLS; otherwise check its log (maxclients, \
             protected-mode)",
        ),
        Unreachable::Tls(problem) => (
            format!("TLS error: {problem}: {target}"),
            "set the CA certificate with --redis-ca-file or in the system trust store \
             (update-ca-certificates, SSL_CERT_FILE) and use a hostname that matches the server \
             certificate; for mutual TLS, set --redis-cert-file and --redis-key-file; if Redis \
             does not use TLS, use redis://",
        ),
        Unreachable::PasswordWanted => (
            format!("password required (NOAUTH): {target}"),
            "set --redis-password-file and --redis-user, or put redis://USER:PASSWORD@HOST:6379 \
             in a file and set --redis-url-file",
        ),
        Unreachable::PasswordWrong => (
            format!("invalid user or password (WRONGPASS): {target}"),
            "check the credentials (redis-cli ACL LIST, requirepass); in a URL, encode / ? # @ % \
             as %2F %3F %23 %40 %25; for a Sentinel, use redis+sentinel://",
        ),
        Unreachable::DatabaseForbidden => (
            format!("no permission to select the database: {target}"),
            "redis-cli ACL SETUSER USER +select, or remove the number from --redis-url to use \
             database 0",
        ),
        Unreachable::Loading => (
            format!("still loading its dataset: {target}"),
            "retry later; redis-cli INFO persistence shows the progress (loading_eta_seconds)",
        ),
        Unreachable::NotRedis => (
            format!("not a Redis server: {target}"),
            "check the host and port in --redis-url",
        ),
        Unreachable::Otherwise(problem) => (
            format!("request failed ({problem}): {target}"),
            "test the connection: redis-cli -u URL PING",
        ),
    };
    Check::fail(CHECK, finding, advice)
}

/// All checks of a single server.
pub(in crate::doctor) fn checks(found: &Diagnostics, target: &str) -> Vec<Check> {
    let mut checks = vec![reachable(found, target)];
    checks.extend(node_checks(found, false));
    checks.push(check_scripts(&found.scripts));
    checks
}

pub(in crate::doctor) fn reachable(found: &Diagnostics, target: &str) -> Check {
    let round_trip = found.round_trip.as_secs_f64() * 1000.0;
    Check::ok(CHECK, format!("{target} responded in {round_trip:.1} ms"))
}

/// With `is_discovered`, the node's address came from Sentinel or Cluster, not from the URL.
pub(in crate::doctor) fn node_checks(found: &Diagnostics, is_discovered: bool) -> Vec<Check> {
    let mut checks = check_server(&found.server, is_discovered);
    checks.extend(check_persistence(&found.persistence));
    checks.extend(check_memory(&found.memory));
    checks.push(check_clock(&found.clock));
    checks.push(check_permissions(&found.rights));
    checks.push(check_writes(&found.writes, &found.server));
    checks
}

/// Reports a check whose query was rejected or timed out.
pub(in crate::doctor) fn inconclusive(
    check: &'static str,
    error: &ProbeError,
    advice: &str,
) -> Check {
    match error {
        ProbeError::Refused(message) => {
            Check::warn(check, format!("cannot check: {message}"), advice)
        }
        ProbeError::NoAnswer => Check::fail(
            check,
            "timed out",
            "check whether Redis is overloaded or blocked: redis-cli --latency, redis-cli SLOWLOG \
             GET",
        ),
    }
}

fn check_server(server: &ProbeResult<Server>, is_discovered: bool) -> Vec<Check> {
    let (version, role) = ("version", "role");
    let server = match server {
        Ok(server) => server,
        Err(error) => {
            let advice = "verify that the server is a primary running Redis 7.0 or newer, or Valkey; this \
             check needs +info or +hello";
            return vec![inconclusive(version, error, advice)];
        }
    };
    let name = match server.product.as_str() {
        "redis" => "Redis",
        "valkey" => "Valkey",
        other => other,
    };
    let name = format!("{name} {}", server.version);
    let version_check = match server.is_new_enough() {
        Some(true) => Check::ok(version, name),
        Some(false) => Check::fail(
            version,
            format!("{name} is too old: Redis 7.0 or newer, or Valkey, is required"),
            "upgrade to Redis 7.0 or newer, or Valkey, and keep the data directory",
        ),
        None => Check::warn(
            version,
            format!("unrecognized version: {name}"),
            "verify that the server is compatible with Redis 7.0",
        ),
    };
    let role_check = match &server.role {
        Role::Primary if is_discovered => Check::ok(role, "primary"),
        Role::Primary => Check::ok(role, "standalone primary"),
        Role::Replica(primary) => {
            let primary = primary.as_deref();
            Check::fail(
                role,
                format!(
                    "replica of {}; cannot accept writes",
                    primary.unwrap_or("another server")
                ),
                match primary {
                    _ if is_discovered => "run doctor again when the failover has ended".to_owned(),
                    Some(primary) => format!("use the primary: --redis-url redis://{primary}"),
                    None => "point --redis-url at the primary".to_owned(),
                },
            )
        }
        Role::Cluster => Check::ok(role, "cluster primary"),
        Role::Sentinel => Check::fail(
            role,
            "a Sentinel, which stores no data",
            "use --redis-url redis+sentinel://HOST:PORT/NAME",
        ),
    };
    vec![version_check, role_check]
}

fn check_persistence(persistence: &ProbeResult<Persistence>) -> Vec<Check> {
    const CHECK: &str = "persistence";
    const TURN_ON: &str =
        "redis-cli CONFIG SET appendonly yes, then save it with redis-cli CONFIG REWRITE";
    let found = match persistence {
        Ok(found) => found,
        Err(error) => {
            let advice = "verify that appendonly is yes; this check needs +config|get and +info";
            return vec![inconclusive(CHECK, error, advice)];
        }
    };
    let save = found.save.as_deref();
    let mut checks = vec![
        match (found.appendonly, found.appendfsync.as_deref(), save) {
            (Some(true), Some("always"), _) => {
                Check::ok(CHECK, "append-only file, fsync before every response")
            }
            (Some(true), Some("no"), _) => Check::warn(
                CHECK,
                "append-only file without fsync (appendfsync no): a host crash can lose about 30 \
                 s of writes",
                "redis-cli CONFIG SET appendfsync everysec, then save it with redis-cli CONFIG \
                 REWRITE",
            ),
            (Some(true), None, _) => Check::ok(
                CHECK,
                "append-only file; reading its fsync policy needs +config|get",
            ),
            (Some(true), _, _) => Check::ok(
                CHECK,
                "append-only file, fsync every second: a host crash can lose up to 2 s of writes",
            ),
            (Some(false), _, Some("")) => Check::fail(
                CHECK,
                "disabled: a restart loses all claims and locks, causing duplicate work",
                TURN_ON,
            ),
            (Some(false), _, Some(save)) => Check::warn(
                CHECK,
                format!("snapshots only (save {save}): a crash loses writes since the last one"),
                TURN_ON,
            ),
            (Some(false), _, None) => Check::warn(
                CHECK,
                "no append-only file; snapshot settings unknown",
                TURN_ON,
            ),
            (None, _, _) => inconclusive(
                CHECK,
                &ProbeError::Refused("the server does not report appendonly".to_owned()),
                "verify that appendonly is yes",
            ),
        },
    ];
    for what in &found.failing {
        checks.push(Check::fail(
            CHECK,
            format!("the last attempt to write {what} failed"),
            "check free space and permissions in the data directory (df -h, redis-cli CONFIG GET \
             dir, the Redis log), then run redis-cli BGREWRITEAOF or BGSAVE",
        ));
    }
    checks
}

fn check_memory(memory: &ProbeResult<Memory>) -> Vec<Check> {
    let (eviction, usage) = ("eviction", "memory");
    let found = match memory {
        Ok(found) => found,
        Err(error) => {
            let advice = "verify that maxmemory-policy is noeviction and set --redis-assume-noeviction; \
                          this check needs +config|get and +info";
            return vec![inconclusive(eviction, error, advice)];
        }
    };
    let limit = found.limit.unwrap_or(0);
    let advice = "redis-cli CONFIG SET maxmemory-policy noeviction, then save it with redis-cli CONFIG REWRITE";
    let mut checks = vec![match found.policy.as_deref() {
        Some("noeviction") => Check::ok(eviction, "disabled (maxmemory-policy noeviction)"),
        Some(policy) if limit > 0 => Check::fail(
            eviction,
            format!(
                "keys are evicted when memory is full (maxmemory-policy {policy}), causing \
                 duplicate work"
            ),
            advice,
        ),
        Some(policy) => Check::warn(
            eviction,
            format!("keys would be evicted if maxmemory were set (maxmemory-policy {policy})"),
            advice,
        ),
        None => Check::warn(
            eviction,
            "cannot check: the server does not report maxmemory-policy",
            "verify that it is noeviction and set --redis-assume-noeviction",
        ),
    }];
    let Some(used) = found.used else {
        return checks;
    };
    let shown = |bytes| ByteSize(bytes).to_string();
    checks.push(match limit {
        0 => Check::ok(usage, format!("{} in use, with no limit", shown(used))),
        limit => {
            let percent = used.saturating_mul(100) / limit;
            let text = format!("{} of {} in use ({percent} %)", shown(used), shown(limit));
            if percent < MEMORY_WARNING_PERCENT {
                Check::ok(usage, text)
            } else {
                Check::warn(
                    usage,
                    format!("{text}: new claims and locks fail when memory is full"),
                    format!(
                        "raise the limit {SET_MAX_MEMORY}, or reduce retention or response sizes"
                    ),
                )
            }
        }
    });
    checks
}

/// Accepts an unreadable eviction policy, unless a primary reports one that evicts.
pub(in crate::doctor) fn assume_noeviction(found: &Deployment, checks: &mut [Check]) {
    let primaries = found.primaries.iter().flat_map(|(_, primary)| primary);
    let memories = primaries.flat_map(|primary| &primary.diagnostics.memory);
    if memories.flat_map(|m| &m.policy).all(|p| p == "noeviction") {
        for check in checks {
            if (check.check, check.level) == ("eviction", Level::Warn) {
                *check = Check::ok(check.check, "assumed disabled (--redis-assume-noeviction)");
            }
        }
    }
}

fn check_clock(clock: &ProbeResult<ClockSkew>) -> Check {
    const CHECK: &str = "clock";
    match clock {
        Ok(seen) => clock::check(CHECK, seen),
        Err(error) => inconclusive(CHECK, error, "grant +time to the Redis user"),
    }
}

fn check_permissions(rights: &Permissions) -> Check {
    const CHECK: &str = "rights";
    let Permissions { user, missing } = rights;
    if missing.is_empty() {
        return Check::ok(CHECK, format!("user {user} has all required permissions"));
    }
    let rules: Vec<_> = missing.iter().map(|missing| missing.rule()).collect();
    // & ~ * and | are shell metacharacters.
    let quoted: Vec<_> = rules.iter().map(|rule| format!("'{rule}'")).collect();
    let (rules, quoted) = (rules.join(" "), quoted.join(" "));
    Check::fail(
        CHECK,
        format!("user {user} lacks {rules}"),
        format!(
            "redis-cli ACL SETUSER {} {quoted}, and redis-cli ACL SAVE if you use an ACL \
             file; claimlock doctor --acl prints the full ACL",
            claimlock_ctl::terminal::humanize::shell_word(user)
        ),
    )
}

fn check_writes(writes: &Writes, server: &ProbeResult<Server>) -> Check {
    const CHECK: &str = "writes";
    let (finding, advice) = match writes {
        Writes::Taken => return Check::ok(CHECK, "accepted"),
        Writes::Forbidden => (
            "rejected: permission denied".to_owned(),
            "grant the permissions listed above",
        ),
        Writes::OutOfMemory => (
            "rejected: out of memory (OOM)".to_owned(),
            &*format!("raise the limit {SET_MAX_MEMORY}, or free memory (redis-cli --bigkeys)"),
        ),
        Writes::CannotPersist => (
            "rejected: cannot persist to disk (MISCONF)".to_owned(),
            "check free space and permissions in the data directory (df -h, redis-cli CONFIG GET \
             dir, the Redis log), then run redis-cli BGREWRITEAOF or BGSAVE",
        ),
        Writes::ReadOnly => (
            "rejected: read-only replica (READONLY)".to_owned(),
            match server {
                Ok(Server {
                    role: Role::Replica(_),
                    ..
                }) => "use the primary, as shown above",
                _ => "point --redis-url at the primary",
            },
        ),
        Writes::TooFewReplicas => (
            "rejected: not enough healthy replicas (NOREPLICAS)".to_owned(),
            "start the replicas, or run redis-cli CONFIG SET min-replicas-to-write 0",
        ),
        Writes::Otherwise(message) => (
            format!("rejected: {message}"),
            "test a write: redis-cli -u URL SET cl:probe '' PX 1",
        ),
        Writes::NoAnswer => (
            "timed out".to_owned(),
            "check whether Redis is overloaded or blocked: redis-cli --latency, redis-cli SLOWLOG \
             GET",
        ),
    };
    Check::fail(CHECK, finding, advice)
}

pub(in crate::doctor) fn check_scripts(scripts: &Scripts) -> Check {
    const CHECK: &str = "scripts";
    match scripts {
        Scripts::Work(took) => {
            let took = took.as_secs_f64() * 1000.0;
            Check::ok(
                CHECK,
                format!("all loaded; a test claim and lock took {took:.0} ms"),
            )
        }
        Scripts::NotRun => Check::warn(
            CHECK,
            "skipped because of the failures above",
            "fix them and run claimlock doctor again",
        ),
        Scripts::Fail { step, cause } => Check::fail(
            CHECK,
            format!("{step} failed: {cause}"),
            "proxies and Redis-compatible servers may not support Lua scripts; use Redis 7.0 or \
             newer, or Valkey",
        ),
    }
}
