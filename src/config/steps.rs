//! The applications' databases, which the server monitors and the operator's tools change.

use std::fmt;

use percent_encoding::percent_decode_str;

use super::setting::{Setting, Topic};
use super::sources::Sources;
use super::{LedgerUrl, SettingsError};

pub(super) const TOPIC: Topic = Topic {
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
pub(crate) struct StepsDatabase {
    /// The `database` label of its metrics.
    pub(crate) name: String,
    pub(crate) url: LedgerUrl,
    /// Percent-encoded. It is not in `url`, because libpq has no such parameter.
    search_path: Option<String>,
}

impl StepsDatabase {
    fn parse(text: &str) -> Result<Self, String> {
        let expected = "expected postgres://user@host/database, optionally after NAME=";
        let (name, text) = split_name(text).ok_or(expected)?;
        let (base, query) = text.rsplit_once('?').unwrap_or((text, ""));
        let mut pairs = Vec::from_iter(query.split('&'));
        let position = pairs.iter().position(|p| p.starts_with("search_path="));
        let search_path = position.map(|at| pairs.remove(at).replacen("search_path=", "", 1));
        let text = format!("{base}?{}", pairs.join("&"));
        let mut url = LedgerUrl::parse(text.trim_end_matches('?'))?;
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

    pub(crate) fn search_path(&self) -> Option<String> {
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

/// `None` unless the text starts with a URL, or with a name and a URL.
fn split_name(text: &str) -> Option<(Option<&str>, &str)> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(is_name_character);
    let named = text.split_once('=').filter(|(name, _)| is_name(name));
    let (name, url) = named.map_or((None, text), |(name, url)| (Some(name), url));
    (url.starts_with("postgres://") || url.starts_with("postgresql://")).then_some((name, url))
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

pub(super) fn read(sources: &mut Sources) -> Result<Vec<StepsDatabase>, SettingsError> {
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
}
