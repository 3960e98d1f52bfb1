//! Child processes, which are killed on drop together with their descendants.

use crate::failed::{Context as _, Result};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use tokio::process::{Child, Command};

const LINES_SHOWN: usize = 40;

/// The leader of a new process group.
#[derive(Debug)]
pub struct Process {
    pub child: Child,
    group: Pid,
    log: PathBuf,
}

/// A command that inherits the environment, except for the `CLAIMLOCK_` variables.
pub fn command(words: &[impl AsRef<std::ffi::OsStr>]) -> Option<Command> {
    let (program, arguments) = words.split_first()?;
    let mut command = Command::new(program);
    command.args(arguments);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"CLAIMLOCK_") {
            command.env_remove(name);
        }
    }
    Some(command)
}

impl Process {
    /// Starts the command, and appends its standard error to `log`.
    pub fn start(mut command: Command, log: &Path) -> Result<Self> {
        let program = command
            .as_std()
            .get_program()
            .to_string_lossy()
            .into_owned();
        let stderr = File::options().create(true).append(true).open(log);
        let child = command
            .stderr(stderr.context(format_args!("cannot write {}", log.display()))?)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context(format_args!("cannot start {program}"))?;
        let id = child.id().and_then(|id| id.try_into().ok());
        Ok(Self {
            group: Pid::from_raw(id.expect("a new child has a PID")),
            child,
            log: log.to_owned(),
        })
    }

    /// Signals the process group.
    pub fn signal(&self, signal: Signal) {
        // The group may have exited.
        let _ = killpg(self.group, signal);
        // Other threads still respond until the whole process has stopped.
        #[cfg(target_os = "linux")]
        if signal == Signal::SIGSTOP {
            use nix::sys::wait::{Id, WaitPidFlag as Flag, waitid};
            let flags = Flag::WSTOPPED | Flag::WEXITED | Flag::WNOWAIT;
            let _ = waitid(Id::Pid(self.group), flags);
        }
    }

    pub async fn kill(mut self) -> Result<ExitStatus> {
        self.signal(Signal::SIGKILL);
        self.child.wait().await.context("cannot wait for a process")
    }

    pub fn log(&self) -> String {
        tail(&self.log)
    }
}

/// For `Drop`: prints the end of a log if the test is failing.
pub fn print_on_failure(name: &str, log: &Path) {
    if std::thread::panicking() {
        eprintln!("--- the log of {name}:\n{}", tail(log));
    }
}

/// The last lines of a log, which may not exist.
pub fn tail(log: &Path) -> String {
    let log = fs::read(log).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<_> = log.lines().collect();
    let shown = lines.len().saturating_sub(LINES_SHOWN);
    lines[shown..].join("\n")
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        print_on_failure(&format!("process {}", self.group), &self.log);
    }
}
