//! The command that `once` and `lock` run, and its exit status.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitCode, ExitStatus};

use clap::Args;
use nix::libc::{EACCES, ENOENT};

use crate::exit;
use crate::terminal::output::printable;

#[derive(Args)]
pub(crate) struct CommandLine {
    /// The command and its arguments, after --
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) argv: Vec<OsString>,
}

impl CommandLine {
    /// Checks, without running it, whether the command is missing or not executable.
    pub(crate) fn not_runnable(&self) -> Option<Termination> {
        let program = &self.argv[0];
        if which::which(program) != Err(which::Error::CannotFindBinaryPath) {
            return None;
        }
        let exists = if program.as_encoded_bytes().contains(&b'/') {
            Path::new(program).try_exists().unwrap_or(true)
        } else {
            let path = std::env::var_os("PATH")?;
            std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
        };
        let errno = if exists { EACCES } else { ENOENT };
        Some(Termination::NotStarted(io::Error::from_raw_os_error(errno)))
    }

    /// The program's file name, without the directory.
    pub(crate) fn name(&self) -> String {
        let program = Path::new(&self.argv[0]);
        let name = program.file_name().unwrap_or(OsStr::new("command"));
        name.to_string_lossy().into_owned()
    }
}

/// Whether the command's output is captured or inherited from this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputMode {
    Capture,
    Inherit,
}

/// How a command ended.
#[derive(Debug)]
pub(crate) enum Termination {
    /// Exited or was killed by a signal.
    Exited(ExitStatus),
    /// Exited with 0 after this signal told it to stop, so its work may be incomplete.
    Stopped(i32),
    NotStarted(io::Error),
    /// Started, but its exit status is unavailable.
    Unknown(io::Error),
}

impl Termination {
    /// The exit code that a shell would report.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Exited(status) => match (status.code(), status.signal()) {
                (Some(code), _) => u8::try_from(code).unwrap_or(u8::MAX),
                (None, Some(signal)) => u8::try_from(128 + signal).unwrap_or(u8::MAX),
                (None, None) => exit::INTERNAL,
            },
            Self::Stopped(signal) => exit::signal_code(*signal),
            Self::NotStarted(error) if error.kind() == io::ErrorKind::NotFound => exit::NOT_FOUND,
            Self::NotStarted(_) => exit::CANNOT_RUN,
            Self::Unknown(_) => exit::INTERNAL,
        }
    }

    /// A message for the local user. Unlike [`Self::reason`], it can include the program's path.
    pub(crate) fn describe(&self, line: &CommandLine) -> String {
        match self {
            Self::NotStarted(error) => {
                let program = line.argv[0].to_string_lossy();
                format!(
                    "{} could not be started: {}",
                    printable(&program),
                    without_errno(error)
                )
            }
            _ => self.reason(),
        }
    }

    /// The abandon reason stored with the claim.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Exited(status) => match status.signal() {
                Some(signal) => format!("the command was ended by signal {signal}"),
                None => format!("the command ended with exit code {}", self.exit_code()),
            },
            Self::Stopped(signal) => {
                format!(
                    "the command exited with 0 after signal {signal}, so its outcome is unknown"
                )
            }
            Self::NotStarted(error) => {
                format!("the command could not be started: {}", without_errno(error))
            }
            Self::Unknown(error) => {
                format!(
                    "the command's exit status is unknown: {}",
                    without_errno(error)
                )
            }
        }
    }
}

/// Formats an error without the "(os error N)" suffix.
fn without_errno(error: &io::Error) -> String {
    let text = error.to_string();
    match text.rfind(" (os error") {
        Some(end) => text[..end].to_owned(),
        None => text,
    }
}

pub(crate) fn code(ended: &Termination) -> ExitCode {
    ExitCode::from(ended.exit_code())
}
