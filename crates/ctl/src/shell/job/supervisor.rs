//! The hidden subcommand that is the parent of a job, and stops it before another holder can start.
//!
//! On a terminal the job stays in the wrapper's process group, so that it can read input and receives Ctrl-C and Ctrl-Z.
//! Otherwise it gets its own group. The supervisor is in neither, so it survives a SIGKILL sent to a whole group. It
//! prints nothing, because a write to a full pipe would block it.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Parser;
use futures_util::FutureExt as _;
use nix::libc::{EINVAL, ENOEXEC, SIGCONT};
use nix::sys::signal::Signal;
use nix::unistd::{getppid, setsid};
use rustix::process::{WaitOptions, wait};
use tokio::signal::unix::{SignalKind, signal};

use super::processes::{POLL_INTERVAL, SUPERVISOR, Tree, is_suspended};
use super::protocol::{Channel, Control, Event, OnExpiry, Terms, now};
use crate::exit;
use crate::shell::command::CommandLine;
use crate::signals::{STOP_SIGNALS, Signals, prevent_suspension};

/// The name of the subcommand.
pub const NAME: &str = "run-bound";

/// Supervise a job for `once` or `lock`
#[derive(Parser)]
pub struct Supervise {
    reader: RawFd,
    writer: RawFd,
    #[arg(long)]
    terminal: bool,
    #[command(flatten)]
    command: CommandLine,
}

/// The command that starts a supervisor.
pub(super) fn command(
    line: &CommandLine,
    pipes: &[OwnedFd; 2],
    terminal: bool,
) -> tokio::process::Command {
    // The executable may have been replaced on disk; /proc still has the running version.
    let mut command = tokio::process::Command::new(if cfg!(target_os = "linux") {
        "/proc/self/exe".into()
    } else {
        std::env::current_exe().unwrap_or_else(|_| "claimlock".into())
    });
    command.arg0(SUPERVISOR).arg(NAME);
    command.args(pipes.iter().map(|pipe| pipe.as_raw_fd().to_string()));
    if terminal {
        command.arg("--terminal");
    } else {
        command.process_group(0);
    }
    command.arg("--").args(&line.argv);
    command
}

impl Supervise {
    pub async fn run(self) -> ExitCode {
        let Ok(mut channel) = Channel::inherit(self.reader, self.writer) else {
            return exit::INTERNAL.into();
        };
        let last = match self.supervise(&mut channel).await {
            Ok(()) => Event::Done,
            Err(error) => Event::NotStarted(error.raw_os_error().unwrap_or(EINVAL)),
        };
        channel.send(&last).await;
        ExitCode::SUCCESS
    }

    /// Fails only before the command has started.
    async fn supervise(&self, channel: &mut Channel<Event, Control>) -> io::Result<()> {
        let _ = std::fs::write("/proc/self/comm", SUPERVISOR);
        let mut signals = Signals::listen()?;
        prevent_suspension()?;
        let mut continued = signal(SignalKind::from_raw(SIGCONT))?;
        let mut children = signal(SignalKind::child())?;
        let Some(Control::Start(terms, expiry)) = channel.receive().await else {
            return Ok(());
        };
        let mut job = Supervisor {
            tree: Tree::adopt_orphans(),
            state: State::Running,
            terminal: self.terminal,
            terms,
            expiry,
        };
        let pid = self.spawn()?;
        job.tree.set_command(pid, !self.terminal);
        if self.terminal {
            let _ = setsid();
        }
        let mut connected = true;
        loop {
            tokio::select! {
                biased;
                control = channel.receive(), if connected => match control {
                    Some(control) => job.apply(&control),
                    None => {
                        connected = false;
                        job.terminate(terms.kill_after);
                    }
                },
                received = signals.next() => {
                    // `kill $PPID` in the job is meant for the wrapper. Other senders, such as systemd, signal it too.
                    if connected && received.sender.is_some_and(|sender| !job.tree.excludes(sender)) {
                        let _ = nix::sys::signal::kill(getppid(), Signal::try_from(received.signal).ok());
                    }
                }
                // An enclosing `once` had paused this process and its job.
                _ = continued.recv() => if now() < job.limit() { job.tree.resume() },
                _ = children.recv() => {}
                () = tokio::time::sleep(job.next_check()) => {}
            }
            // A scan of /proc can take longer than the interval between lease updates. Act on the latest one.
            while let Some(Some(control)) = channel.receive().now_or_never() {
                job.apply(&control);
            }
            while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
                if child.as_raw_pid() == pid {
                    channel.send(&Event::Exited(status.as_raw())).await;
                }
            }
            if job.is_done() {
                return Ok(());
            }
            if let Some(event) = job.enforce_deadlines() {
                channel.send(&event).await;
            }
        }
    }

    fn spawn(&self) -> io::Result<i32> {
        let spawn = |command: &mut Command| {
            if !self.terminal {
                command.process_group(0);
            }
            command.spawn().map(|child| child.id().cast_signed())
        };
        let argv = &self.command.argv;
        match spawn(Command::new(&argv[0]).args(&argv[1..])) {
            // A shell runs a script that has no `#!` line itself.
            Err(error) if error.raw_os_error() == Some(ENOEXEC) => spawn(
                Command::new("/bin/sh")
                    .args(["-c", r#"exec "$0" "$@""#])
                    .args(argv),
            )
            .or(Err(error)),
            spawned => spawned,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Paused,
    Terminating { kill_at: Duration },
    Killing,
    Detached,
}

struct Supervisor {
    tree: Tree,
    state: State,
    terminal: bool,
    terms: Terms,
    expiry: Duration,
}

impl Supervisor {
    fn apply(&mut self, control: &Control) {
        match *control {
            Control::Start(_, expiry) | Control::Lease(expiry) => self.expiry = expiry,
            Control::Signal { number, .. }
                if self.state == State::Paused && STOP_SIGNALS.contains(&number) =>
            {
                self.terminate(Duration::ZERO);
            }
            Control::Signal { number, to_group } => {
                let delivered = to_group && self.tree.shares_group(getppid());
                if !delivered && let Ok(signal) = Signal::try_from(number) {
                    self.tree.forward(signal);
                    if STOP_SIGNALS.contains(&number) && now() < self.limit() {
                        // A stopped command would not handle it.
                        self.tree.forward(Signal::SIGCONT);
                    }
                }
            }
            Control::Terminate => self.terminate(self.terms.kill_after),
            Control::Kill => self.terminate(Duration::ZERO),
            Control::Detach => {
                if self.state == State::Paused {
                    self.tree.resume();
                }
                if matches!(self.state, State::Running | State::Paused) {
                    self.state = State::Detached;
                }
            }
        }
    }

    /// Starts terminating the job, or shortens the grace period if that has begun.
    fn terminate(&mut self, grace: Duration) {
        let mut kill_at = now().saturating_add(grace);
        match self.state {
            State::Running if now() < self.limit() => self.tree.terminate(),
            // It must not run again, even to clean up.
            State::Running | State::Paused => {
                self.tree.kill();
                self.state = State::Killing;
                return;
            }
            State::Terminating { kill_at: earlier } => kill_at = kill_at.min(earlier),
            State::Killing | State::Detached => return,
        }
        self.state = State::Terminating { kill_at };
    }

    /// The time after which no process may run.
    fn limit(&self) -> Duration {
        let next_holder = match self.terms.on_expiry {
            OnExpiry::Terminate { lock_delay } => self.expiry + lock_delay,
            OnExpiry::Pause => self.expiry,
            OnExpiry::Continue => Duration::MAX,
        };
        next_holder.saturating_sub(self.terms.margin())
    }

    /// The time at which a running job is terminated or paused.
    fn run_until(&self) -> Duration {
        match self.terms.on_expiry {
            OnExpiry::Terminate { .. } => self.expiry.min(self.limit()),
            OnExpiry::Pause | OnExpiry::Continue => self.limit(),
        }
    }

    fn next_check(&self) -> Duration {
        match self.state {
            State::Running => self.run_until().saturating_sub(now()),
            State::Terminating { .. } => self.limit().saturating_sub(now()).min(POLL_INTERVAL),
            State::Paused => self.terms.margin(),
            State::Killing | State::Detached => POLL_INTERVAL,
        }
    }

    fn is_done(&self) -> bool {
        match self.state {
            State::Running | State::Paused => false,
            State::Terminating { .. } | State::Killing => self.tree.is_empty(),
            State::Detached => true,
        }
    }

    fn enforce_deadlines(&mut self) -> Option<Event> {
        match self.state {
            // With no process left, the server decides whether the result still counts.
            State::Running if now() >= self.run_until() && self.tree.is_empty() => {
                self.state = State::Detached
            }
            State::Running if now() >= self.run_until() => {
                if self.terms.on_expiry != OnExpiry::Pause {
                    self.terminate(self.terms.kill_after);
                    return Some(Event::Expired);
                }
                self.tree.pause();
                self.state = State::Paused;
            }
            State::Paused if now() < self.run_until() => {
                self.tree.resume();
                self.state = State::Running;
            }
            // After Ctrl-Z, `fg` would resume the job without a lease.
            State::Paused if self.terminal && is_suspended(getppid()) => {
                self.terminate(Duration::ZERO);
                return Some(Event::Expired);
            }
            // Another process may have sent SIGCONT.
            State::Paused => self.tree.pause(),
            State::Terminating { kill_at } if now() >= kill_at.min(self.limit()) => {
                self.state = State::Killing;
                return self.tree.kill().then_some(Event::Killing);
            }
            State::Killing => {
                self.tree.kill();
            }
            _ => {}
        }
        None
    }
}
