//! The errors of every command, and their exit codes.

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use claimlock_client::Failure;
use claimlock_common::settings::{SettingsError, hide_passwords};
use claimlock_common::{log_queue, telemetry};

use crate::{connection, exit, terminal};

/// A reason for the CLI to exit early.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The arguments are invalid, or request help or the version.
    #[error(transparent)]
    Line(#[from] clap::Error),
    /// A setting is invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The asynchronous runtime did not start.
    #[error("cannot start the async runtime: {0}")]
    Runtime(#[source] io::Error),
    /// Logging did not start.
    #[error(transparent)]
    Telemetry(#[from] telemetry::Error),
    /// Writing to standard output failed.
    #[error("cannot write to standard output: {0}")]
    Output(#[source] io::Error),
    /// Writing to a directory failed.
    #[error("cannot write to {}: {source}", .folder.display())]
    Folder {
        /// Path of the directory.
        folder: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Reading or writing a file failed.
    #[error("cannot write to {}: {source}", .file.display())]
    File {
        /// Path of the file.
        file: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Installing signal handlers failed.
    #[error("cannot install signal handlers: {0}")]
    Signals(#[source] io::Error),
    /// An RPC failed.
    #[error("{}{}", .0, connection::hint(.0))]
    Service(#[source] Box<Failure>),
    /// An unsuccessful outcome with its own exit code, such as a lock conflict.
    #[error("{text}")]
    Outcome {
        /// The exit code.
        code: u8,
        /// The message to print.
        text: String,
    },
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Service(Box::new(failure))
    }
}

impl Error {
    /// Prints the error and returns the exit code: 0 for help, 1 for a local failure, 2 for a usage
    /// error, or a code listed in the subcommand's help.
    pub fn report(&self) -> ExitCode {
        // Write errors are ignored because there is nowhere to report them.
        match self {
            Self::Line(error) => {
                let _ = print_usage_error(error);
            }
            _ => {
                terminal::output::note(self);
                log_queue::flush();
            }
        }
        ExitCode::from(self.code())
    }

    pub fn code(&self) -> u8 {
        match self {
            Self::Line(error) => u8::try_from(error.exit_code()).unwrap_or(2),
            Self::Settings(_) => exit::USAGE,
            Self::Service(failure) => exit::from_failure(failure),
            Self::Outcome { code, .. } => *code,
            Self::Runtime(_)
            | Self::Telemetry(_)
            | Self::Output(_)
            | Self::Folder { .. }
            | Self::File { .. }
            | Self::Signals(_) => 1,
        }
    }
}

/// Prints a clap error with passwords redacted, because clap echoes invalid arguments.
fn print_usage_error(error: &clap::Error) -> io::Result<()> {
    if !error.use_stderr() {
        return error.print();
    }
    let text = error.render();
    let text = if io::stderr().is_terminal() {
        text.ansi().to_string()
    } else {
        text.to_string()
    };
    io::stderr().write_all(hide_passwords(&text).as_bytes())
}
