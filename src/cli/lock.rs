//! `claimlock lock`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use claimlock_client::proto::LockHeld;
use claimlock_client::{Acquisition, Client, HeldLock, Lock, Loss, Mode};
use clap::{ArgMatches, Args, ValueEnum};

use super::command::{self, CommandLine, OutputMode, Termination};
use super::connection::{self, ConnectionArgs};
use super::job::{self, Job, KILL_MARGIN, OnExpiry, Outcome, Terms};
use super::output::{note, printable};
use super::progress::Progress;
use super::signals::{INTERRUPTED, Signals};
use super::{Error, exit};
use crate::config::any_duration;

const HELP: &str = concat!(
    "\
Examples:
  Run a nightly job on one node and skip it on the others:
    claimlock lock nightly --if-held=skip -- make-report

  Keep a short job from running twice when clocks differ by up to a minute:
    claimlock lock nightly-report --if-held=skip --hold-at-least 2m \\
      -- make-report

  Wait for the lock and pass the fencing token to the storage system:
    claimlock lock disk-7 --wait 5m -- \\
      sh -c 'rewrite --fence \"$CLAIMLOCK_FENCING_TOKEN\" /mnt/7'

  Allow at most three concurrent jobs:
    claimlock lock transcode --shared --max-holders 3 --wait 1h -- \\
      transcode film.mkv

The command receives CLAIMLOCK_RESOURCE, CLAIMLOCK_FENCING_TOKEN and CLAIMLOCK_TOKEN in its \
environment. If the lock is lost or claimlock is killed, every process of the job gets SIGTERM, \
then SIGKILL after --kill-after or before the lease and --lock-delay have passed, whichever comes \
first. Check the fencing token at the resource to protect against a paused machine or a forced \
release.

",
    exit::codes!(
        "
   *  the command's exit code, or 128 + N if it was killed by signal N
  75  the lock is already held (override with -E; 0 with --if-held=skip)
  76  the lock was lost while the command ran
 126  the command could not be run
 127  the command was not found
"
    )
);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum IfHeld {
    /// Exit with the code set by -E
    Fail,
    /// Skip the command and exit with 0
    Skip,
}

/// Run a command under a lock
///
/// Acquires the lock NAME, renews it while the command runs, and then releases it.
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct LockCommand {
    /// Resource to lock, at most 255 printable ASCII characters
    name: String,

    #[command(flatten)]
    command: CommandLine,

    /// Lease duration, from 1ms to 24h; renewed automatically
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    lease: Duration,

    /// Time to wait for the lock in the FIFO queue
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = any_duration)]
    wait: Duration,

    /// Acquire a shared lock instead of an exclusive one
    #[arg(long)]
    shared: bool,

    /// Maximum number of shared holders [default: unlimited]
    #[arg(long, value_name = "COUNT", requires = "shared")]
    max_holders: Option<i32>,

    /// Minimum time the lock stays held, so that a short job does not run again on a node whose
    /// clock is behind
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    hold_at_least: Option<Duration>,

    /// Time the lock stays unavailable after its lease expires, at most 60s [default: --kill-after,
    /// plus 5s with --end-on-close]
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    lock_delay: Option<Duration>,

    /// End the lease when the connection closes, for faster failover if claimlock is killed; a
    /// network failure can then lose the lock
    #[arg(long)]
    end_on_close: bool,

    /// Holder name shown to operators [default: hostname and PID]
    #[arg(long, value_name = "TEXT")]
    holder: Option<String>,

    /// Action if the lock is already held
    #[arg(long, value_name = "WHAT", default_value = "fail")]
    if_held: IfHeld,

    /// Exit code if the lock is already held
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = exit::HELD)]
    conflict_exit_code: u8,

    /// The longest time between SIGTERM and SIGKILL when the job has to be stopped
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = any_duration)]
    kill_after: Duration,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Maximum time for the client to detect that a closed connection ended its lease.
const LOSS_DETECTION_TIME: Duration = Duration::from_secs(5);
/// The server's limit.
const MAX_LOCK_DELAY: Duration = Duration::from_secs(60);

impl LockCommand {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        // Fail before acquiring, or --hold-at-least would block a node that can run the command.
        if let Some(ended) = self.command.not_runnable() {
            note(ended.describe(&self.command));
            return Ok(command::code(&ended));
        }
        let client = self.connection.client(matches)?;
        // Listen first: a signal between acquiring and starting the command would leak the lock.
        let mut signals = Signals::listen().map_err(Error::Signals)?;
        job::reap_children().map_err(Error::Signals)?;
        let code = tokio::select! {
            acquisition = self.acquire(&client) => match acquisition {
                Ok(Acquisition::Acquired(held)) => self.run_locked(held, &mut signals).await,
                Ok(Acquisition::Held(by)) => self.held(&by),
                Ok(Acquisition::Lost(loss)) => Err(Error::Outcome {
                    code: exit::LOST,
                    text: format!("{} could not be locked: {loss}", self.name),
                }),
                // `finish` waits for the release of any undelivered grant.
                Err(failure) => Err(failure),
            },
            received = signals.next() => Ok(received.exit_code()),
        };
        connection::finish(&client).await;
        code.inspect(|&code| signals.propagate_ctrl_c(code))
    }

    fn lock_delay(&self) -> Duration {
        self.lock_delay.unwrap_or_else(|| {
            let detection_time = if self.end_on_close {
                LOSS_DETECTION_TIME
            } else {
                Duration::ZERO
            };
            let delay = self.kill_after.saturating_add(detection_time);
            delay.min(MAX_LOCK_DELAY)
        })
    }

    async fn run_job(&self, job: &mut Job, held: &HeldLock, signals: &mut Signals) -> Outcome {
        let lock_delay = self.lock_delay();
        let (mut kill_after, mut horizon) = (self.kill_after, self.lease);
        if self.end_on_close {
            // The lock delay starts when this process dies or stops answering pings, however much of the lease is left.
            kill_after =
                kill_after.min(lock_delay.saturating_sub(LOSS_DETECTION_TIME + KILL_MARGIN));
            horizon = LOSS_DETECTION_TIME;
        }
        let terms = Terms {
            lease: self.lease,
            kill_after,
            on_expiry: OnExpiry::Terminate { lock_delay },
        };
        let expiry = || held.valid_until().min(Instant::now() + horizon);
        job.run(signals, terms, expiry, held.lost()).await
    }

    async fn acquire(&self, client: &Client) -> Result<Acquisition, Error> {
        let holder = self.holder.clone();
        let lock_delay = self.lock_delay();
        let mut lock = Lock::new(&self.name)
            .holder(holder.unwrap_or_else(connection::default_holder))
            .lease(self.lease)
            .wait(self.wait)
            .end_on_close(self.end_on_close);
        if !lock_delay.is_zero() {
            lock = lock.lock_delay(lock_delay);
        }
        if self.shared {
            lock = lock.mode(Mode::Shared);
        }
        if let Some(max_holders) = self.max_holders {
            lock = lock.max_holders(max_holders);
        }
        if let Some(hold_at_least) = self.hold_at_least {
            lock = lock.hold_at_least(hold_at_least);
        }
        let progress = Progress::new();
        let acquisition = client.acquire_with(&lock, |held| {
            progress.waiting_for(format!("waiting: {}", held_by(&self.name, held)));
        });
        Ok(acquisition.await?)
    }

    async fn run_locked(&self, held: HeldLock, signals: &mut Signals) -> Result<ExitCode, Error> {
        let variables = [
            ("CLAIMLOCK_RESOURCE", self.name.clone()),
            ("CLAIMLOCK_FENCING_TOKEN", held.fencing_token().to_string()),
            ("CLAIMLOCK_TOKEN", held.token().to_owned()),
        ];
        let started = Job::start(&self.command, &variables, OutputMode::Inherit);
        let (ended, loss) = match started {
            Ok(mut job) => {
                let Outcome { ended, loss, .. } = self.run_job(&mut job, &held, signals).await;
                if let Some(loss) = loss.as_ref().filter(|_| job.is_on_terminal()) {
                    // Without a process group or /proc, part of the job may remain. A release would cancel the lock delay.
                    held.leave();
                    return Err(self.lost(loss));
                }
                (ended, loss)
            }
            Err(error) => (Termination::NotStarted(error), None),
        };
        if matches!(ended, Termination::NotStarted(_) | Termination::Unknown(_)) {
            note(ended.describe(&self.command));
        }
        // The lock may have been lost just as the command exited.
        let loss = loss.or_else(|| held.loss());
        let not_released = |why: &dyn std::fmt::Display| {
            note(format_args!(
                "the lock could not be released and stays held until its lease expires: {why}"
            ));
        };
        let loss = match signals.unless_interrupted(held.release()).await {
            Some(Ok(released)) => loss.or(released.err()),
            Some(Err(failure)) => {
                not_released(&failure);
                loss
            }
            None => {
                not_released(&INTERRUPTED);
                loss
            }
        };
        match loss {
            None => Ok(command::code(&ended)),
            Some(loss) => Err(self.lost(&loss)),
        }
    }

    fn lost(&self, loss: &Loss) -> Error {
        Error::Outcome {
            code: exit::LOST,
            text: format!("lock {} was lost while the command ran: {loss}", self.name),
        }
    }

    fn held(&self, by: &LockHeld) -> Result<ExitCode, Error> {
        match self.if_held {
            IfHeld::Skip => Ok(ExitCode::SUCCESS),
            IfHeld::Fail => Err(Error::Outcome {
                code: self.conflict_exit_code,
                text: held_by(&self.name, by),
            }),
        }
    }
}

fn held_by(name: &str, held: &LockHeld) -> String {
    let holders: Vec<_> = held
        .holders
        .iter()
        .map(|holder| printable(&holder.holder))
        .filter(|holder| !holder.is_empty())
        .collect();
    match (held.holders.is_empty(), holders.is_empty()) {
        (true, _) => format!("{name} is temporarily unavailable (minimum hold time or lock delay)"),
        (false, true) => format!("{name} is held by another caller"),
        (false, false) => format!("{name} is held by {}", holders.join(", ")),
    }
}
