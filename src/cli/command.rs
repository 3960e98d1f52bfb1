//! The command line that `once` and `lock` run, and how it ended.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitCode, ExitStatus};

use clap::Args;
use nix::libc::{EACCES, ENOENT};

use super::exit;
use super::output::printable;

/// What to run.
#[derive(Args)]
pub(super) struct CommandLine {
    /// The command and its arguments, after --
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(super) argv: Vec<OsString>,
}

impl CommandLine {
    /// Checks, without running it, whether the command is missing or not executable.
    pub(super) fn not_runnable(&self) -> Option<Ended> {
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
        Some(Ended::NotStarted(io::Error::from_raw_os_error(errno)))
    }

    /// The program's own name, without its folder.
    pub(super) fn name(&self) -> String {
        let program = Path::new(&self.argv[0]);
        let name = program.file_name().unwrap_or(OsStr::new("command"));
        name.to_string_lossy().into_owned()
    }
}

/// Whether the command's output is read here, or goes where this program's goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputGoes {
    Here,
    Through,
}

/// How a command ended.
#[derive(Debug)]
pub(super) enum Ended {
    /// By itself or by a signal.
    With(ExitStatus),
    /// It was never run.
    NotStarted(io::Error),
    /// It was run, and how it ended cannot be found out.
    Unseen(io::Error),
}

impl Ended {
    /// What a shell would make of it.
    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Self::With(status) => match (status.code(), status.signal()) {
                (Some(code), _) => u8::try_from(code).unwrap_or(u8::MAX),
                (None, Some(signal)) => u8::try_from(128 + signal).unwrap_or(u8::MAX),
                (None, None) => exit::DEFECT,
            },
            Self::NotStarted(error) if error.kind() == io::ErrorKind::NotFound => exit::NOT_FOUND,
            Self::NotStarted(_) => exit::CANNOT_RUN,
            Self::Unseen(_) => exit::DEFECT,
        }
    }

    /// For whoever ran it: `line` is known to nobody else.
    pub(super) fn told_of(&self, line: &CommandLine) -> String {
        match self {
            Self::NotStarted(error) => {
                let program = line.argv[0].to_string_lossy();
                format!(
                    "{} could not be started: {}",
                    printable(&program),
                    plain(error)
                )
            }
            Self::With(_) | Self::Unseen(_) => self.reason(),
        }
    }

    /// For the log and the operator.
    pub(super) fn reason(&self) -> String {
        match self {
            Self::With(status) => match status.signal() {
                Some(signal) => format!("the command was ended by signal {signal}"),
                None => format!("the command ended with exit code {}", self.exit_code()),
            },
            Self::NotStarted(error) => {
                format!("the command could not be started: {}", plain(error))
            }
            Self::Unseen(error) => {
                format!(
                    "how the command ended cannot be found out: {}",
                    plain(error)
                )
            }
        }
    }
}

/// Without the "(os error 2)" at its end.
fn plain(error: &io::Error) -> String {
    let text = error.to_string();
    match text.rfind(" (os error") {
        Some(end) => text[..end].to_owned(),
        None => text,
    }
}

/// The exit code of a program that ran a command.
pub(super) fn code(ended: &Ended) -> ExitCode {
    ExitCode::from(ended.exit_code())
}
