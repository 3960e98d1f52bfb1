//! Arguments: lock names, and bytes from a file or standard input.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::str::FromStr;

use claimlock_client::internal::resource_name;
use clap::builder::{StringValueParser, TypedValueParser};
use serde_json::Deserializer;
use serde_json::value::RawValue;

use super::output::printable;
use crate::Error;
use claimlock_common::settings::SettingsError;
use claimlock_common::text_file;

/// The limit of a list of claims or steps, and of a provider's export.
pub(crate) const MAX_LIST: u64 = 256 << 20;

/// The error for invalid input, which it may quote.
pub(crate) fn usage(message: impl AsRef<str>) -> Error {
    SettingsError::new(printable(message.as_ref())).into()
}

/// Parses a lock's name into the form that the server knows.
pub(crate) fn lock_name() -> impl TypedValueParser<Value = String> {
    StringValueParser::new().map(|name| resource_name(&name))
}

/// A file argument; `-` means standard input.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    Stdin,
    File(PathBuf),
}

impl FromStr for Input {
    type Err = Infallible;

    fn from_str(path: &str) -> Result<Self, Infallible> {
        Ok(match path {
            "-" => Self::Stdin,
            path => Self::File(path.into()),
        })
    }
}

impl Input {
    pub(crate) fn read(&self) -> Result<Vec<u8>, Error> {
        self.read_at_most(text_file::MAX_FILE)
    }

    pub(crate) fn read_at_most(&self, limit: u64) -> Result<Vec<u8>, Error> {
        let (file, name) = match self {
            Self::Stdin => (
                io::stdin().as_fd().try_clone_to_owned().map(File::from),
                "standard input".to_owned(),
            ),
            Self::File(path) => (File::open(path), path.display().to_string()),
        };
        let read = file.and_then(|file| text_file::read_at_most(&file, limit));
        read.map_err(|error| {
            Error::Settings(SettingsError::new(format!("cannot read {name}: {error}")))
        })
    }

    /// Reads `--from` in the forms that jq writes: one entry per line, indented, or in an array.
    /// `source` is the command that prints it.
    pub(crate) fn for_each_json(
        &self,
        source: &str,
        mut visit: impl FnMut(&RawValue) -> Result<(), String>,
    ) -> Result<(), Error> {
        let text = text_file::decode(&self.read_at_most(MAX_LIST)?)
            .map_err(|error| usage(format!("--from: {error}")))?;
        let mut values = Deserializer::from_str(&text).into_iter::<&RawValue>();
        while let Some(value) = values.next() {
            let value = value.map_err(|error| {
                usage(format!("--from: expected the output of {source}: {error}"))
            })?;
            let entries = serde_json::from_str(value.get()).unwrap_or_else(|_| vec![value]);
            entries
                .into_iter()
                .try_for_each(&mut visit)
                .map_err(|why| {
                    let line = text[..values.byte_offset()].split('\n').count();
                    usage(format!("--from: line {line}: {why}; nothing was changed"))
                })?;
        }
        Ok(())
    }
}
