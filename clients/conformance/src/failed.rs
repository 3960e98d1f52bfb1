//! The runner's error type.

use std::fmt;

/// A human-readable failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failed(String);

pub type Result<T> = std::result::Result<T, Failed>;

impl Failed {
    pub fn new(message: impl fmt::Display) -> Self {
        Self(message.to_string())
    }

    /// Prepends the location of the failure.
    pub fn prefix(self, part: impl fmt::Display) -> Self {
        Self(format!("{part}: {}", self.0))
    }

    /// Appends details on a new line.
    pub fn with(self, details: impl fmt::Display) -> Self {
        Self(format!("{}\n{details}", self.0))
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failed {}

/// Converts an error, and prepends a description such as "cannot read PATH".
pub trait Context<T> {
    fn context(self, what: impl fmt::Display) -> Result<T>;
}

impl<T, E: fmt::Display> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T> {
        self.map_err(|error| Failed(format!("{what}: {error}")))
    }
}
