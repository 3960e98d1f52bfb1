//! Confirmation prompt for irreversible changes.

use std::io::{self, IsTerminal as _, Write as _};

use clap::Args;

use crate::{Error, exit};
use claimlock_common::settings::SettingsError;

/// Confirms a change that is not guarded by a fencing token.
#[derive(Args)]
pub(crate) struct Confirm {
    /// Skip the confirmation prompt; without a terminal, this or --fencing-token is required
    #[arg(short, long)]
    pub(crate) yes: bool,
}

impl Confirm {
    /// Fails early if a prompt is needed and there is no terminal.
    pub(crate) fn ensure_available(&self) -> Result<(), Error> {
        if self.yes || (io::stdin().is_terminal() && io::stderr().is_terminal()) {
            return Ok(());
        }
        Err(Error::Settings(SettingsError::new(
            "confirmation requires a terminal: pass --fencing-token to select a grant, or --yes \
             to skip the prompt",
        )))
    }

    /// Prints the details and asks for confirmation.
    pub(crate) fn prompt(&self, details: &str, question: &str) -> Result<(), Error> {
        if self.yes {
            return Ok(());
        }
        let mut terminal = io::stderr().lock();
        let asked = write!(terminal, "{details}{question} [y/N] ").and_then(|()| terminal.flush());
        drop(terminal);
        let mut answer = String::new();
        let answered = asked.and_then(|()| io::stdin().read_line(&mut answer));
        if answered.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
            return Ok(());
        }
        Err(not_applied("nothing was changed"))
    }
}

/// The error for an administrative change that was not applied.
pub(crate) fn not_applied(why: impl Into<String>) -> Error {
    Error::Outcome {
        code: exit::NOT_APPLIED,
        text: why.into(),
    }
}
