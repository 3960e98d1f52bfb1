//! Translates a `DATABASE_URL`, as application frameworks write it, to libpq's form.
//!
//! A parameter that is not known here is passed on, and refused if libpq does not have it. So one
//! that affects TLS is never ignored. Errors never quote a value, which may be part of a password.

use percent_encoding::{percent_decode_str, percent_encode};

use crate::postgres::connection_string::Parameter;
use crate::settings::{URL_VALUE, is_client_tuning};

/// SQLAlchemy adds its driver to these, as in `postgresql+asyncpg`.
const SCHEMES: [&str; 7] = [
    "postgres",
    "postgresql",
    JDBC,
    "pgsql",
    "psql",
    "postgis",
    "ecto",
];
const JDBC: &str = "jdbc:postgresql";

/// Prisma's settings for its own pool. They also identify a URL as Prisma's.
const PRISMA_POOL: [&str; 7] = [
    "connection_limit",
    "pool_timeout",
    "socket_timeout",
    "pgbouncer",
    "statement_cache_size",
    "max_connection_lifetime",
    "max_idle_connection_lifetime",
];

/// Settings of the application's statements and sessions, in addition to [`is_client_tuning`].
#[rustfmt::skip]
const APPLICATION_ONLY: &[&str] = &[
    // Rails
    "encoding", "reaping_frequency", "prepared_statements", "statement_limit", "advisory_locks", "min_messages",
    // Django and SQLAlchemy
    "atomic_requests", "disable_server_side_cursors", "prepare_threshold",
    // Doctrine and Supabase
    "serverVersion", "charset", "supa",
    // pgx
    "default_query_exec_mode", "TimeZone", "timezone",
    // JDBC
    "ApplicationName", "prepareThreshold", "reWriteBatchedInserts", "stringtype",
];

pub(super) struct Translated {
    pub(super) url: String,
    /// Percent-encoded. It is not in `url`, because libpq has no such parameter.
    pub(super) search_path: Option<String>,
}

/// Returns the scheme without a driver, and the text after `://`.
pub(super) fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = text.split_once("://")?;
    let scheme = scheme.split_once('+').map_or(scheme, |(scheme, _)| scheme);
    SCHEMES.contains(&scheme).then_some((scheme, rest))
}

pub(super) fn translate(scheme: &str, rest: &str) -> Result<Translated, String> {
    let (location, query) = rest.rsplit_once('?').unwrap_or((rest, ""));
    let value_of =
        |name: &str| (query.split('&')).find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
    let has = |name: &&str| value_of(name).is_some();
    let is_prisma = PRISMA_POOL.iter().chain(&["schema", "sslaccept"]).any(has);
    if is_prisma && has(&"sslcert") && !has(&"sslkey") {
        return Err(
            "in Prisma's URLs, sslcert names the CA's certificate; write it as sslrootcert=PATH"
                .into(),
        );
    }
    let (mut pairs, mut search_paths) = (Vec::new(), Vec::new());
    // Set by a parameter with which the framework verifies the server's certificate and name, as
    // node-postgres does with a lone CA.
    let mut verifies = has(&"sslrootcert") && !has(&"sslmode") && !has(&"ssl");
    for pair in query.split('&') {
        match pair.split_once('=').unwrap_or((pair, "")) {
            ("search_path" | "currentSchema" | "schema_search_path", path) => {
                search_paths.push(path.to_owned())
            }
            ("schema", name) => search_paths.push(quoted_identifier(name)),
            ("sslaccept", "strict") => verifies = true,
            ("ssl", "true") if scheme == JDBC => verifies |= !has(&"sslmode"),
            // These ask for no more than what the other parameters mean to libpq.
            ("sslaccept", "accept_invalid_certs") | ("uselibpqcompat", "true") => {}
            // Any other TLS parameter would override it in node-postgres.
            ("ssl", "false" | "0") if query.matches("ssl").count() == 1 => {
                let mode = if scheme == JDBC { "prefer" } else { "disable" };
                pairs.push(format!("sslmode={mode}"));
            }
            ("ssl", "1") if !has(&"sslmode") => verifies = true,
            ("sslmode" | "ssl", "no-verify") => pairs.push("sslmode=require".to_owned()),
            // SQLAlchemy writes a space as +. To libpq it is a plus sign, which a value can have too.
            ("options", _) => pairs.push(pair.replace("-c+", "-c%20").replace("+-", "%20-")),
            // asyncpg's name for it.
            (
                "ssl",
                mode @ ("disable" | "allow" | "prefer" | "require" | "verify-ca" | "verify-full"),
            ) if !has(&"sslmode") => {
                pairs.push(format!("sslmode={mode}"));
            }
            // After a mistyped separator, the value includes another parameter.
            (_, value) if value.contains('=') => pairs.push(pair.to_owned()),
            (name, _) if is_application_only(name) => {}
            _ => pairs.push(pair.to_owned()),
        }
    }
    if verifies && value_of("sslmode") != Some("disable") {
        pairs.retain(|pair| !pair.is_empty() && !pair.starts_with("sslmode="));
        pairs.push("sslmode=verify-full".to_owned());
        pairs.extend((!has(&"sslrootcert")).then(|| "sslrootcert=system".to_owned()));
    }
    if search_paths.len() > 1 {
        return Err("more than one parameter selects the schema; keep only search_path".into());
    }
    let scheme = if scheme == "postgres" {
        scheme
    } else {
        "postgresql"
    };
    let url = format!("{scheme}://{location}?{}", pairs.join("&"));
    Ok(Translated {
        url: url.trim_end_matches('?').to_owned(),
        search_path: search_paths.pop(),
    })
}

fn is_application_only(name: &str) -> bool {
    let is_ours = Parameter::named(name).is_some() || name.starts_with("keepalives_");
    !is_ours
        && (is_client_tuning(name)
            || PRISMA_POOL.contains(&name)
            || APPLICATION_ONLY.contains(&name))
}

/// Prisma takes its `schema` literally, whereas a `search_path` is folded to lowercase.
fn quoted_identifier(encoded: &str) -> String {
    let name = percent_decode_str(encoded).decode_utf8_lossy();
    // An = is the result of a mistyped separator, which the caller reports.
    if encoded.contains('=') || name.chars().all(|c| c.is_ascii_lowercase() || c == '_') {
        return encoded.to_owned();
    }
    let quoted = format!("\"{}\"", name.replace('"', "\"\""));
    percent_encode(quoted.as_bytes(), URL_VALUE).to_string()
}
