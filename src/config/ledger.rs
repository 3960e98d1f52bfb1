//! Settings of the PostgreSQL ledger.

use std::fmt;
use std::time::Duration;

use super::SettingsError;
use super::redis_url::{HIDDEN, hide_passwords};
use super::setting::{Setting, Topic};
use super::sources::Sources;

pub(super) const TOPIC: Topic = Topic {
    heading: "Ledger",
    settings: &[
        URL,
        URL_FILE,
        PASSWORD,
        PASSWORD_FILE,
        CONNECTIONS,
        TIMEOUT,
        NO_MIGRATE,
    ],
};

const URL: Setting = Setting::new(
    "ledger-url",
    "URL",
    "PostgreSQL database that is the source of truth for claims: postgres://USER@HOST/DATABASE, \
     with libpq parameters such as sslmode. Its password is redacted in all output",
)
.if_unset("no ledger");

const URL_FILE: Setting = Setting::new(
    "ledger-url-file",
    "PATH",
    "File that contains the ledger URL, instead of --ledger-url",
);

const PASSWORD: Setting = Setting::new(
    "ledger-password",
    "PASSWORD",
    "PostgreSQL password, overriding the URL",
)
.hidden();

const PASSWORD_FILE: Setting = Setting::new(
    "ledger-password-file",
    "PATH",
    "File that contains the PostgreSQL password, instead of CLAIMLOCK_LEDGER_PASSWORD",
);

const CONNECTIONS: Setting = Setting::new(
    "ledger-connections",
    "COUNT",
    "PostgreSQL connection pool size. Under load, up to 16 requests share one connection and \
     transaction",
)
.default("16")
.range("1", "500");

const TIMEOUT: Setting = Setting::new(
    "ledger-timeout",
    "DURATION",
    "Time a request waits for the ledger before it fails with UNAVAILABLE",
)
.default("2s")
.range("100ms", "60s");

const NO_MIGRATE: Setting = Setting::switch(
    "no-migrate",
    "Do not migrate the schema at startup. If it is out of date, the server exits; run \
     `claimlock migrate` first",
);

pub(super) fn read(sources: &mut Sources) -> Result<LedgerAccess, SettingsError> {
    Ok(LedgerAccess {
        url: sources.url(&URL, &URL_FILE, LedgerUrl::parse)?,
        password: sources
            .secret(&PASSWORD, &PASSWORD_FILE)?
            .map(|secret| secret.text),
        connections: sources.count(&CONNECTIONS)?,
        timeout: sources.duration(&TIMEOUT)?,
        may_migrate: !sources.switch(&NO_MIGRATE)?,
    })
}

/// Connection settings of the ledger.
#[derive(Clone)]
pub struct LedgerAccess {
    /// The database URL; `None` disables the ledger.
    pub url: Option<LedgerUrl>,
    /// The password. Overrides the URL.
    pub password: Option<String>,
    /// The connection pool size.
    pub connections: u32,
    /// The timeout of one request.
    pub timeout: Duration,
    /// Whether the server migrates the schema at startup.
    pub may_migrate: bool,
}

impl fmt::Debug for LedgerAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LedgerAccess")
            .field("url", &self.url)
            .field("connections", &self.connections)
            .field("timeout", &self.timeout)
            .field("may_migrate", &self.may_migrate)
            .finish_non_exhaustive()
    }
}

/// A PostgreSQL URL: `postgres://user@host/database`, with optional libpq parameters.
///
/// `Debug` and `Display` hide the password; only [`LedgerUrl::expose`] shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct LedgerUrl(String);

impl LedgerUrl {
    /// Checks the scheme and rejects whitespace. The driver validates the rest.
    ///
    /// # Errors
    ///
    /// If the URL is invalid. The error omits it, since its password cannot be redacted reliably.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err("contains a space or a line break; encode it as %20 or %0A".into());
        }
        if !["postgres://", "postgresql://"]
            .iter()
            .any(|scheme| text.starts_with(scheme))
        {
            return Err(
                "does not start with postgres://; expected postgres://user@host/database".into(),
            );
        }
        Ok(Self(text.to_owned()))
    }

    /// The URL with its password. Pass it only to the driver.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Whether the password is the `***` that `claimlock config` prints in place of one.
    #[must_use]
    pub fn is_redacted(&self) -> bool {
        self.0.contains(&format!(":{HIDDEN}@")) || self.0.contains(&format!("password={HIDDEN}"))
    }
}

impl fmt::Display for LedgerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hide_passwords(&self.0))
    }
}

impl fmt::Debug for LedgerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LedgerUrl({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_shown_without_its_password_and_with_its_user() {
        for (text, shown) in [
            (
                "postgres://claimlock@db/claimlock",
                "postgres://claimlock@db/claimlock",
            ),
            (
                "postgresql://u:secret@a,b:5433/d",
                "postgresql://u:***@a,b:5433/d",
            ),
            (
                "postgres://u@h/d?password=secret",
                "postgres://u@h/d?password=***",
            ),
            ("postgres://u:se@cret@h/d", "postgres://u:***@h/d"),
        ] {
            let url = LedgerUrl::parse(text).expect("it is one");
            assert_eq!(url.expose(), text);
            assert_eq!(
                format!("{url} {url:?}"),
                format!("{shown} LedgerUrl({shown})")
            );
            let printed = LedgerUrl::parse(shown).expect("what is printed is a URL");
            assert_eq!(printed.is_redacted(), text.contains("se"), "{text}");
            assert!(!url.is_redacted());
        }
    }

    #[test]
    fn what_is_no_url_is_refused_without_being_repeated() {
        for text in [
            "secret",
            "user:secret@host/db",
            "redis://h",
            "postgres://u:sec ret@h",
        ] {
            let error = LedgerUrl::parse(text).expect_err(text);
            assert!(!error.contains("sec"), "{error}");
        }
    }
}
