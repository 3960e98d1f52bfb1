//! The definition of a setting. Its flag, variable, file key, help and reference entry all derive
//! from it.

use std::path::Path;
use std::time::Duration;

use super::{PREFIX, values};

/// Settings that share a heading in the help.
pub struct Topic {
    pub heading: &'static str,
    pub settings: &'static [Setting],
}

/// The `value_name` of a setting whose flag means `true` when it has no value.
pub(crate) const BOOLEAN: &str = "true|false";

pub struct Setting {
    /// The flag without its dashes, and the key in the configuration file.
    pub name: &'static str,
    pub value_name: &'static str,
    pub help: &'static str,
    pub default: Option<&'static str>,
    /// What happens if a setting without a default is not set.
    pub if_unset: Option<&'static str>,
    /// Inclusive bounds, as a user would write them.
    pub range: Option<(&'static str, &'static str)>,
    pub hidden: bool,
    pub security_critical: bool,
    pub repeatable: bool,
}

impl Setting {
    pub const fn new(name: &'static str, value_name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            value_name,
            help,
            default: None,
            if_unset: None,
            range: None,
            hidden: false,
            security_critical: false,
            repeatable: false,
        }
    }

    pub const fn switch(name: &'static str, help: &'static str) -> Self {
        Self::new(name, BOOLEAN, help).default("false")
    }

    /// A switch with a third state, unset, which has the given effect.
    pub const fn optional_switch(
        name: &'static str,
        help: &'static str,
        if_unset: &'static str,
    ) -> Self {
        Self::new(name, BOOLEAN, help).if_unset(if_unset)
    }

    pub const fn default(mut self, value: &'static str) -> Self {
        self.default = Some(value);
        self
    }

    pub const fn if_unset(mut self, effect: &'static str) -> Self {
        self.if_unset = Some(effect);
        self
    }

    pub const fn range(mut self, min: &'static str, max: &'static str) -> Self {
        self.range = Some((min, max));
        self
    }

    /// Omits the flag from the help. Used for secrets, since other users can read a command line.
    pub const fn hidden(mut self) -> Self {
        self.hidden = true;
        self
    }

    /// Rejects an empty variable, which would otherwise silently turn a protection off.
    pub const fn security_critical(mut self) -> Self {
        self.security_critical = true;
        self
    }

    /// Accepts a repeated flag, and an array in the file. The values are joined with commas.
    pub const fn repeatable(mut self) -> Self {
        self.repeatable = true;
        self
    }

    /// Removes surrounding whitespace, such as the carriage return from a CRLF environment file,
    /// unless it may be part of the value.
    pub fn trim<'a>(&self, text: &'a str) -> &'a str {
        match self.value_name {
            "PASSWORD" => text,
            "PATH" if Path::new(text).exists() => text,
            _ => text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}'),
        }
    }

    /// The help text, followed by the range.
    pub fn description(&self) -> String {
        match self.range {
            Some((min, max)) => format!("{} ({min} to {max})", self.help),
            None => self.help.to_owned(),
        }
    }

    pub fn bounds(&self) -> (&'static str, &'static str) {
        self.range.expect("a numeric setting has a range")
    }

    pub fn count(&self, text: &str) -> Result<u32, String> {
        let (min, max) = self.bounds();
        values::count(min, max)(text)
    }

    pub fn duration(&self, text: &str) -> Result<Duration, String> {
        let (min, max) = self.bounds();
        values::duration(min, max)(text)
    }

    pub fn size(&self, text: &str) -> Result<usize, String> {
        let (min, max) = self.bounds();
        values::size(min, max)(text)
    }
}

/// The environment variable of the setting `name`.
pub fn variable(name: &str) -> String {
    format!("{PREFIX}{}", name.replace('-', "_").to_ascii_uppercase())
}

/// The settings of all `topics`.
pub fn settings(topics: &[Topic]) -> impl Iterator<Item = &'static Setting> {
    topics.iter().flat_map(|topic| topic.settings)
}
