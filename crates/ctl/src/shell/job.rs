//! The job that `once`, `lock` and `lead` run: a command and every process that it starts.
//!
//! This process, the wrapper, holds the lease. The job runs under a second process, the [`supervisor`], which knows when
//! the lease expires and can stop the job in time even if the wrapper is killed or suspended.

mod processes;
mod protocol;
pub(crate) mod supervisor;

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use claimlock_client::{Loss, LossReason};
use tokio::process::{Child, ChildStderr, ChildStdout};
use tokio_util::task::TaskTracker;

use super::command::{CommandLine, OutputMode, Termination};
use crate::signals::Signals;
use crate::terminal::output::note;
pub(crate) use processes::reap_children;
use processes::{POLL_INTERVAL, Tree};
use protocol::{Channel, Control, Event};
pub(crate) use protocol::{KILL_MARGIN, OnExpiry, Terms};

/// Shorter pauses are not worth a message, which cron would send as mail.
const REPORT_PAUSE_AFTER: Duration = Duration::from_secs(5);

/// How a job ended.
pub(crate) struct Outcome {
    pub(crate) ended: Termination,
    pub(crate) loss: Option<Loss>,
    /// The wrapper was signalled to stop before the command exited.
    pub(crate) interrupted: bool,
}

/// What happens to the job's other processes when the command exits by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnExit {
    Detach,
    Terminate,
}

/// A running job.
pub(crate) struct Job {
    pub(crate) on_exit: OnExit,
    supervisor: Child,
    channel: Channel<Control, Event>,
    /// The wrapper inherits the job's processes if the supervisor dies.
    tree: Tree,
    on_terminal: bool,
}

impl Job {
    /// Starts the supervisor. The command starts in [`Job::run`], and does not inherit the variables in `unset`.
    pub(crate) fn start(
        line: &CommandLine,
        unset: &[&str],
        variables: &[(&str, String)],
        output: OutputMode,
    ) -> io::Result<Self> {
        let (channel, remote) = Channel::open()?;
        let on_terminal = std::fs::File::open("/dev/tty").is_ok();
        let mut command = supervisor::command(line, &remote, on_terminal);
        for name in unset {
            command.env_remove(name);
        }
        command.envs(variables.iter().map(|(name, value)| (name, value)));
        if output == OutputMode::Capture {
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
        }
        let tree = Tree::adopt_orphans();
        // Not the original error kind: a missing /proc must not read as "command not found".
        let supervisor = command.spawn().map_err(|error| {
            io::Error::other(format!("cannot start the job supervisor: {error}"))
        })?;
        Ok(Self {
            on_exit: OnExit::Detach,
            supervisor,
            channel,
            tree,
            on_terminal,
        })
    }

    /// The job's output, if it is captured.
    pub(crate) fn take_output(&mut self) -> Option<(ChildStdout, ChildStderr)> {
        self.supervisor
            .stdout
            .take()
            .zip(self.supervisor.stderr.take())
    }

    /// Whether the job shares the wrapper's process group.
    pub(crate) fn is_on_terminal(&self) -> bool {
        self.on_terminal
    }

    /// Runs the job and forwards signals to it. Unless the command exits by itself, returns only when no process of the
    /// job is left.
    pub(crate) async fn run(
        &mut self,
        signals: &mut Signals,
        terms: Terms,
        valid_until: impl Fn() -> Instant,
        lost: impl Future<Output = Loss>,
    ) -> Outcome {
        let mut lost = std::pin::pin!(lost);
        let mut outcome = Outcome {
            ended: Termination::Unknown(io::Error::other("the job supervisor was killed")),
            loss: None,
            interrupted: false,
        };
        let mut forwarded = Vec::new();
        // The job may have filled standard error, and stopping it must not wait for a reader.
        let reports = TaskTracker::new();
        let report = |text: String| drop(reports.spawn_blocking(|| note(text)));
        let mut finished = false;
        let mut outage_reported = false;
        let expiry = || protocol::to_shared(valid_until());
        let mut control = Control::Start(terms, expiry());
        loop {
            self.channel.send(&control).await;
            control = tokio::select! {
                biased;
                received = signals.next() => {
                    forwarded.push(received.signal);
                    Control::Signal {
                        number: received.signal,
                        to_group: received.to_group,
                    }
                }
                event = self.channel.receive() => match event {
                    Some(Event::Exited(status)) => {
                        let status = ExitStatus::from_raw(status);
                        outcome.ended = Termination::Exited(status);
                        let signal = i32::from(outcome.ended.exit_code()) - 128;
                        outcome.interrupted = signals.stop_requested() || forwarded.contains(&signal);
                        if outcome.interrupted || status.signal().is_some() || self.on_exit == OnExit::Terminate {
                            Control::Terminate
                        } else {
                            finished = true;
                            Control::Detach
                        }
                    }
                    Some(Event::NotStarted(errno)) => {
                        outcome.ended = Termination::NotStarted(io::Error::from_raw_os_error(errno));
                        break;
                    }
                    // The command finished first, so the server decides whether its result counts.
                    Some(Event::Expired) if finished => Control::Detach,
                    Some(Event::Expired) => outcome.lose(Loss {
                        reason: LossReason::NotRenewed,
                        detail: "lease expired because no renewal succeeded".to_owned(),
                    }, report),
                    Some(Event::Killing) => {
                        report("the job is still running; sending SIGKILL".into());
                        Control::Lease(expiry())
                    }
                    Some(Event::Done) => break,
                    None => {
                        while self.tree.kill() {
                            tokio::time::sleep(POLL_INTERVAL).await;
                        }
                        break;
                    }
                },
                loss = &mut lost, if outcome.loss.is_none() => outcome.lose(loss, report),
                () = tokio::time::sleep(terms.margin()) => {
                    let outage = terms.on_expiry == OnExpiry::Pause && valid_until().elapsed() > REPORT_PAUSE_AFTER;
                    if outage && !outage_reported {
                        report("the lease cannot be renewed; the job is paused until the server is available".into());
                    }
                    outage_reported = outage;
                    Control::Lease(expiry())
                }
            };
        }
        // Fails if `reap_children` was first; the events carry everything that matters.
        let _ = self.supervisor.wait().await;
        reports.close();
        reports.wait().await;
        outcome
    }
}

impl Outcome {
    fn lose(&mut self, loss: Loss, report: impl Fn(String)) -> Control {
        let loss = self.loss.get_or_insert_with(|| {
            report(format!("{loss}; stopping the command"));
            loss
        });
        match loss.reason {
            // The next holder may already be running.
            LossReason::TakenOver | LossReason::NotFound => Control::Kill,
            _ => Control::Terminate,
        }
    }
}
