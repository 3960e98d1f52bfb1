//! The flags and exit codes for the application's database.

use clap::Args;

use crate::terminal::input::usage;
use crate::terminal::output::{note, printable};
use crate::{Error, exit};
use claimlock_common::application;
use claimlock_common::application::Database;
use claimlock_common::settings::StepsArgs;

/// The flags that name the application's database.
#[derive(Args)]
pub(crate) struct DatabaseArgs {
    #[command(flatten)]
    args: StepsArgs,
}

impl DatabaseArgs {
    pub(crate) fn optional(&self) -> Result<Option<Database>, Error> {
        let Some(settings) = self.args.load()? else {
            return Ok(None);
        };
        Ok(Some(settings.open()?))
    }

    /// For commands that also work without it, and may inherit a server's list of URLs.
    pub(crate) fn if_usable(&self) -> Option<Database> {
        let warn = |error: &Error| note(format_args!("warning: {error}"));
        self.optional().inspect_err(warn).ok().flatten()
    }

    pub(crate) fn required(&self) -> Result<Database, Error> {
        self.optional()?.ok_or_else(Self::missing)
    }

    pub(crate) fn missing() -> Error {
        usage(
            "name the application's database with --steps-database-url, \
             CLAIMLOCK_STEPS_DATABASE_URL, or steps-database-url in the [client] table",
        )
    }
}

impl From<application::Error> for Error {
    fn from(error: application::Error) -> Self {
        let code = match error {
            application::Error::Forbidden(_) => exit::NOT_ALLOWED,
            application::Error::Unsuitable(_) | application::Error::Outdated => exit::USAGE,
            _ => exit::UNAVAILABLE,
        };
        let text = printable(&error.to_string());
        Self::Outcome { code, text }
    }
}
