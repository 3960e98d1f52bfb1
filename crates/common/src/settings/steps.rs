//! The applications' databases, which the server monitors and the operator's tools change.

mod framework_url;

use std::fmt;

use percent_encoding::percent_decode_str;

use super::setting::{Setting, Topic};
use super::sources::Sources;
use super::{LedgerUrl, SettingsError};
use crate::application::{self, Database};
use framework_url::{Translated, split_scheme, translate};

pub const TOPIC: Topic = Topic {
    heading: "Steps",
    settings: &[URL, URL_FILE],
};

const URL: Setting = Setting::new(
    "steps-database-url",
    "[NAME=]URL",
    "The application's PostgreSQL, which records its steps. The server counts pending calls and \
     unfinished functions there, and accepts several URLs. The commands steps, claims and console \
     take one, which in the file belongs in the [client] table",
)
.if_unset("steps are not checked")
.repeatable()
.security_critical();

const URL_FILE: Setting = Setting::new(
    "steps-database-url-file",
    "PATH",
    "File that contains the URLs, one per line, instead of --steps-database-url",
)
.security_critical();

/// They may be meant for the ledger or another program, and would select another database.
const IGNORED_VARIABLES: [&str; 6] = [
    "PGSERVICE",
    "PGHOST",
    "PGHOSTADDR",
    "PGPORT",
    "PGDATABASE",
    "PGOPTIONS",
];

#[derive(Clone, Debug)]
pub struct StepsDatabase {
    /// The `database` label of its metrics.
    pub name: String,
    pub url: LedgerUrl,
    /// Percent-encoded. It is not in `url`, because libpq has no such parameter.
    search_path: Option<String>,
}

impl StepsDatabase {
    fn parse(text: &str) -> Result<Self, String> {
        let expected = "expected postgres://user@host/database, optionally after NAME=";
        let (name, text) = split_name(text);
        let (scheme, rest) = split_scheme(text).ok_or(expected)?;
        let Translated { url, search_path } = translate(scheme, rest)?;
        let mut url = LedgerUrl::parse(&url)?;
        url.apply_defaults(&IGNORED_VARIABLES)?;
        // After a mistyped separator, the password is part of another value.
        if search_path.as_ref().is_some_and(|path| path.contains('=')) {
            return Err("search_path contains =; separate parameters with &".to_owned());
        }
        if url.database().is_some_and(|name| name.contains(['=', '@'])) {
            let problem =
                "the database name contains = or @; start parameters with ?, and encode @ as %40";
            return Err(problem.to_owned());
        }
        let name = name.or(url.database()).unwrap_or("default");
        Ok(Self {
            name: name.replace(|c| !is_name_character(c), "_"),
            url,
            search_path,
        })
    }

    /// A handle that connects on first use.
    pub fn open(&self) -> Result<Database, application::Error> {
        if self.url.is_redacted() {
            let problem = "its password is a placeholder from claimlock config; use the real one";
            return Err(application::Error::Unsuitable(problem.to_owned()));
        }
        let url = self.url.expose_with_defaults();
        Database::new(&self.name, &url, self.search_path().as_deref())
    }

    pub fn search_path(&self) -> Option<String> {
        let decoded = percent_decode_str(self.search_path.as_deref()?);
        Some(decoded.decode_utf8_lossy().into_owned())
    }
}

impl fmt::Display for StepsDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = self.url.to_string();
        write!(f, "{}={url}", self.name)?;
        let separator = if url.contains('?') { '&' } else { '?' };
        (self.search_path.iter()).try_for_each(|path| write!(f, "{separator}search_path={path}"))
    }
}

fn is_name_character(c: char) -> bool {
    c.is_alphanumeric() || "-_.".contains(c)
}

fn split_name(text: &str) -> (Option<&str>, &str) {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(is_name_character);
    let named = text.split_once('=').filter(|(name, _)| is_name(name));
    named.map_or((None, text), |(name, url)| (Some(name), url))
}

struct Databases(Vec<StepsDatabase>);

impl Databases {
    fn parse(text: &str) -> Result<Self, String> {
        let mut urls = Vec::<String>::new();
        for word in text.split_whitespace() {
            for (index, part) in word.trim_end_matches(',').split(',').enumerate() {
                // A comma also separates the hosts or schemas of one URL.
                let continues = index > 0 && !part.contains("://");
                match urls.last_mut().filter(|_| continues) {
                    Some(url) => url.extend([",", part]),
                    None => urls.push(part.to_owned()),
                }
            }
        }
        let mut databases = Vec::<StepsDatabase>::new();
        for (url, number) in urls.iter().zip(1..) {
            let new = StepsDatabase::parse(url).map_err(|why| format!("URL {number}: {why}"))?;
            if databases.iter().any(|earlier| earlier.name == new.name) {
                return Err(format!(
                    "URL {number} has the name of an earlier one; write each as NAME=URL"
                ));
            }
            databases.push(new);
        }
        Ok(Self(databases))
    }
}

impl fmt::Display for Databases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(StepsDatabase::to_string)).join(","))
    }
}

pub fn read(sources: &mut Sources) -> Result<Vec<StepsDatabase>, SettingsError> {
    let databases = sources.url(&URL, &URL_FILE, Databases::parse)?;
    Ok(databases.map_or_else(Vec::new, |databases| databases.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_keep_their_hosts_and_hide_their_passwords() {
        for (text, expected) in [
            ("postgres://u:se,cret@h/d", "d=postgres://u:***@h/d"),
            ("postgres://u:se@c/cret@h/d", "URL 1: the database name"),
            ("postgres://h/d&password=secret", "URL 1: the database name"),
            (
                "postgres://h/d?search_path=a;password=secret",
                "URL 1: search_path",
            ),
            (
                "postgres://a,b/d,eu=postgres://c/d?search_path=x,y&sslmode=require",
                "d=postgres://a,b/d,eu=postgres://c/d?sslmode=require&search_path=x,y",
            ),
            (
                "postgres://a/d,\r\n\r\npostgresql://b/e?search_path=x",
                "d=postgres://a/d,e=postgresql://b/e?search_path=x",
            ),
            ("postgres://a/d postgres://b/d", "URL 2 has the name"),
            ("postgres://a/d,mysql://u:secret@b/d", "URL 2: expected"),
            ("password=secret", "URL 1: expected"),
        ] {
            let shown = Databases::parse(text).map_or_else(|why| why, |list| list.to_string());
            assert!(shown.starts_with(expected), "{shown}");
            assert!(!shown.contains("cret"), "{shown}");
        }
    }

    #[test]
    #[rustfmt::skip]
    fn frameworks_keep_their_schema_and_their_tls() {
        let verified = "?sslmode=verify-full&sslrootcert=system";
        for (text, expected) in [
            ("postgresql://h/d?schema=shop&connection_limit=5&pgbouncer=true", Ok("?search_path=shop")),
            ("postgresql://h/d?schema=Shop", Ok("?search_path=%22Shop%22")),
            ("postgresql://h/d?sslmode=require&sslaccept=strict", Ok(verified)),
            ("postgresql://h/d?sslaccept=strict&sslrootcert=ca", Ok("?sslrootcert=ca&sslmode=verify-full")),
            ("postgresql://h/d?sslmode=require&sslaccept=accept_invalid_certs", Ok("?sslmode=require")),
            ("postgresql://h/d?ssl=1", Ok(verified)),
            ("postgresql://h/d?ssl=false", Ok("?sslmode=disable")),
            ("jdbc:postgresql://h/d?ssl=false", Ok("?sslmode=prefer")),
            ("postgresql://h/d?sslrootcert=ca", Ok("?sslrootcert=ca&sslmode=verify-full")),
            ("postgresql://h/d?sslrootcert=ca&sslmode=require", Ok("?sslrootcert=ca&sslmode=require")),
            ("postgresql://h/d?options=-c+search_path%3Dshop+-c+a%3D1", Ok("?options=-c%20search_path%3Dshop%20-c%20a%3D1")),
            ("postgresql://h/d?options=-c%20TimeZone%3D+02", Ok("?options=-c%20TimeZone%3D+02")),
            ("postgresql://h/d?max_connections=5&min_connections=1&keepalive=60&max_age=9&pool_jitter=0.2&retry_deadline=1", Ok("")),
            ("postgresql://h/d?pool_health_check_period=1m&pool_min_idle_conns=1&pool_ping_timeout=1s&description_cache_capacity=9", Ok("")),
            ("postgresql://h/d?connect_timeout=5&keepalives_idle=9&keepalives_retries=2", Ok("?connect_timeout=5&keepalives_idle=9&keepalives_retries=2")),
            ("postgresql://h/d?sslResponseTimeout=5", Err("unknown parameter sslResponseTimeout")),
            ("postgresql://h/d?ssl=0&sslrootcert=ca", Err("unknown parameter ssl")),
            ("postgresql://h/d?sslmode=no-verify", Ok("?sslmode=require")),
            ("postgresql://h/d?serverVersion=16&charset=utf8", Ok("")),
            ("postgresql://h/d?pool=5&encoding=unicode&schema_search_path=a,b", Ok("?search_path=a,b")),
            ("postgresql+psycopg://h/d", Ok("")),
            ("postgresql+asyncpg://h/d?ssl=verify-full", Ok("?sslmode=verify-full")),
            ("postgis://h/d?conn_max_age=600", Ok("")),
            ("ecto://h/d?ssl=true&pool_size=10", Ok("?ssl=true")),
            ("jdbc:postgresql://h/d?user=u&currentSchema=a", Ok("?user=u&search_path=a")),
            ("jdbc:postgresql://h/d?ssl=true", Ok(verified)),
            ("jdbc:postgresql://h/d?ssl=true&sslmode=require", Ok("?sslmode=require")),
            ("jdbc:postgresql://h/d?sslfactory=a", Err("unknown parameter sslfactory")),
            ("postgresql://h/d?sslidentity=a.p12", Err("unknown parameter sslidentity")),
            ("postgresql://h/d?sslaccept=other", Err("unknown parameter sslaccept")),
            ("postgresql://h/d?sslmode=verify-full&ssl=false", Err("unknown parameter ssl")),
            ("postgresql://h/d?schema=a&sslcert=ca.pem", Err("sslrootcert=PATH")),
            ("postgresql://h/d?schema=a&search_path=b", Err("more than one")),
            ("postgresql://h/d?schema=a;password=secret", Err("separate parameters")),
            ("postgresql://h/d?pool=5;sslmode=require", Err("unknown parameter")),
            ("prisma+postgres://h/?api_key=secret", Err("expected postgres://")),
        ] {
            match (StepsDatabase::parse(text), expected) {
                (Ok(found), Ok(query)) => assert_eq!(found.to_string(), format!("d=postgresql://h/d{query}")),
                (Err(why), Err(part)) => assert!(why.contains(part) && !why.contains("cret"), "{why}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
