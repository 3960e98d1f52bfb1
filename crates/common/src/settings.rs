//! Reads settings from flags, environment variables and the configuration file, in that order of
//! precedence. It defines those that several commands use; the server defines its own.

pub mod client;
pub mod file;
pub mod flags;
mod log;
mod postgres_url;
mod redaction;
pub mod setting;
pub mod sources;
pub mod steps;
mod steps_args;
mod tuning;
pub mod values;

use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};

pub use client::{ClientArgs, ClientSettings};
pub use file::{CONFIG_DIR, expand_config_dir};
pub use log::{LogFormat, LogLevel, LogSettings};
pub use postgres_url::LedgerUrl;
pub use redaction::{HIDDEN, hide_passwords};
pub use setting::variable;
pub use steps::StepsDatabase;
pub use steps_args::StepsArgs;
pub use tuning::is_client_tuning;
pub use values::{any_duration, any_size};

/// The prefix of Claimlock's environment variables.
pub const PREFIX: &str = "CLAIMLOCK_";

/// The characters to encode in a URL's parameter. Host names and paths stay readable.
pub const URL_VALUE: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'/')
    .remove(b'$');

/// A non-fatal configuration problem, logged once logging has started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// The variables, setting or file concerned.
    pub about: Vec<String>,
    /// The problem and its fix.
    pub advice: &'static str,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.about.join(", "), self.advice)
    }
}

/// A one-line error that names the setting, its source and the fix. Passwords are redacted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SettingsError(String);

impl SettingsError {
    pub fn new(text: impl AsRef<str>) -> Self {
        // A path may contain a line break.
        Self(hide_passwords(&text.as_ref().replace(['\n', '\r'], " ")))
    }

    /// Appends text that quotes no input. Redaction would mistake its examples for passwords.
    fn with_hint(self, hint: &str) -> Self {
        Self(self.0 + hint)
    }
}

/// The source of a setting's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// A flag on the command line.
    Flag,
    /// An environment variable.
    Environment,
    /// The settings file.
    File(PathBuf),
    /// The built-in default.
    Default,
}

impl Origin {
    /// The name of the source.
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self {
            Self::Flag => "flag",
            Self::Environment => "environment",
            Self::File(_) => "file",
            Self::Default => "default",
        }
    }

    /// Names the flag, variable or file that set `name`.
    fn describe(&self, name: &str) -> String {
        match self {
            Self::Flag => format!("flag --{name}"),
            Self::Environment => format!("environment variable {}", variable(name)),
            Self::File(path) => format!("file {}", path.display()),
            Self::Default => "default".to_owned(),
        }
    }
}

/// A setting's effective value for display, with secrets redacted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EffectiveSetting {
    /// The flag name and file key.
    pub name: Cow<'static, str>,
    /// Its value as it was written, or why there is none.
    pub value: Result<String, String>,
    /// Where it came from.
    pub origin: Origin,
}

impl fmt::Display for EffectiveSetting {
    /// A line of TOML, or a comment if there is no value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Ok(value) => write!(f, "{} = {}", self.name, toml_literal(value)),
            Err(reason) => write!(f, "# {}: {reason}", self.name),
        }
    }
}

/// Formats a canonical integer as a number, and anything else as a string.
fn toml_literal(text: &str) -> toml::Value {
    match text.parse::<i64>() {
        Ok(number) if number.to_string() == text => toml::Value::Integer(number),
        _ => toml::Value::String(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_one_line() {
        let error = SettingsError::new("cannot read a\nb");
        assert_eq!(error.to_string(), "cannot read a b");
    }

    #[test]
    fn numbers_are_printed_losslessly() {
        for (text, literal) in [
            ("4", "4"),
            ("007", "\"007\""),
            ("1MiB", "\"1MiB\""),
            ("+4", "\"+4\""),
        ] {
            assert_eq!(toml_literal(text).to_string(), literal);
        }
    }
}
