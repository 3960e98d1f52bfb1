//! A PostgreSQL connection string as the value of a setting.

mod defaults;

use std::fmt;

use super::HIDDEN;
use crate::postgres::connection_string::ConnectionString;

/// A PostgreSQL connection string: `postgres://user@host/database`, or libpq's `key=value` pairs.
///
/// `Debug` and `Display` hide the password; only [`LedgerUrl::expose`] shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct LedgerUrl {
    text: String,
    /// Includes the defaults from the environment.
    pub parameters: ConnectionString,
    /// The `PG*` variables that supplied a default.
    pub variables: Vec<&'static str>,
    /// Whether `text` has a host.
    pub names_host: bool,
}

impl LedgerUrl {
    /// Checks the syntax and the parameter names. The ledger validates the values.
    ///
    /// # Errors
    ///
    /// If the text is invalid. The error omits it, since its password cannot be redacted reliably.
    pub fn parse(text: &str) -> Result<Self, String> {
        let parameters = ConnectionString::parse(text)?;
        Ok(Self {
            text: text.to_owned(),
            names_host: parameters.get("host").is_some(),
            parameters,
            variables: Vec::new(),
        })
    }

    /// Sets the omitted parameters as libpq does, but not from the `ignored` variables.
    pub fn apply_defaults(&mut self, ignored: &[&str]) -> Result<(), String> {
        let variable = |name: &str| {
            let value = std::env::var_os(name).filter(|_| !ignored.contains(&name));
            value?.into_string().ok()
        };
        self.variables = defaults::apply(&mut self.parameters, variable)?;
        Ok(())
    }

    pub(super) fn database(&self) -> Option<&str> {
        self.parameters.get("dbname")
    }

    /// The connection string as written, with its password.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.text
    }

    /// A URL with the password and the defaults from the environment. Pass it only to the ledger.
    pub fn expose_with_defaults(&self) -> String {
        self.parameters.to_url()
    }

    /// Whether the password is the `***` that `claimlock config` prints in place of one.
    #[must_use]
    pub fn is_redacted(&self) -> bool {
        self.parameters.is("password", HIDDEN) && self.text.contains(HIDDEN)
    }
}

impl fmt::Display for LedgerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.parameters.redact(&self.text, HIDDEN))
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
    fn url_hides_only_the_password() {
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
            ("postgres://u:se?c/ret@h/d", "postgres://u:***@h/d"),
            ("postgres://h:1/d?user=a@b", "postgres://h:1/d?user=a@b"),
            (
                "postgres://h?pass%77ord=se'c@ret&port=1",
                "postgres://h?pass%77ord=***&port=1",
            ),
            (
                r"host=h password = 'se \' cret' port=1",
                "host=h password = *** port=1",
            ),
            (
                "password=se&cret\nsslpassword=secret",
                "password=*** sslpassword=***",
            ),
        ] {
            let url = LedgerUrl::parse(text).expect("it is one");
            assert_eq!(url.expose(), text);
            assert_eq!(
                format!("{url} {url:?}"),
                format!("{shown} LedgerUrl({shown})")
            );
            let printed = LedgerUrl::parse(shown).expect("what is printed is a URL");
            assert_eq!(printed.is_redacted(), text != shown, "{text}");
            assert!(!url.is_redacted());
        }
    }
}
