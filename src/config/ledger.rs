//! How the ledger is reached.

use std::fmt;
use std::time::Duration;

use super::redis_url::{HIDDEN, hide_passwords};

/// What the service is told of the ledger.
#[derive(Clone)]
pub struct LedgerAccess {
    /// Where it is; none where Redis alone decides.
    pub url: Option<LedgerUrl>,
    /// The password of its user, which counts before one in the URL.
    pub password: Option<String>,
    /// Connections for calls, 1 to 500.
    pub connections: u32,
    /// How long a call may take to ask it, 100 ms to 60 s.
    pub timeout: Duration,
    /// Whether the service brings the schema to what it needs.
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

/// Where PostgreSQL is: `postgres://user@host/database`, with what libpq knows after a `?`.
///
/// `Debug` and `Display` hide the password; only [`LedgerUrl::expose`] shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct LedgerUrl(String);

impl LedgerUrl {
    /// Takes what looks like one. Whether it leads anywhere, and what its parameters mean, the driver knows.
    ///
    /// # Errors
    ///
    /// Says what is wrong without repeating the URL: one that does not parse cannot be told apart
    /// from its password.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err("contains a space or a line break; write it as %20 or %0A".into());
        }
        if !["postgres://", "postgresql://"]
            .iter()
            .any(|scheme| text.starts_with(scheme))
        {
            return Err(
                "does not start with postgres://; write it like postgres://user@host/database"
                    .into(),
            );
        }
        Ok(Self(text.to_owned()))
    }

    /// The URL as it was given, password included: for the driver that connects, and nothing else.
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
