//! `claimlock lock`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::LockHeld;
use claimlock_client::{Acquisition, Client, HeldLock, Lock, LockError, Mode};
use clap::{Args, ValueEnum};

use super::command;
use super::job::{self, OnExit};
use super::locked_job::LockedJob;
use crate::connection::ConnectionArgs;
use crate::signals::Signals;
use crate::terminal::output::printable;
use crate::terminal::progress::Progress;
use crate::{Error, connection, exit};
use claimlock_common::settings::any_duration;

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
environment, and CLAIMLOCK_FENCING_TOKENS, a JSON object with the token of each name. \
CLAIMLOCK_RESOURCE is a hash if NAME is not at most 255 printable ASCII characters. \
If a lock is lost or claimlock is killed, every process of the job gets SIGTERM, \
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
pub struct LockCommand {
    #[command(flatten)]
    job: LockedJob,

    /// Another resource to lock, within the same --wait; repeat for up to 1,000 in total
    #[arg(long, value_name = "RESOURCE", conflicts_with = "hold_at_least")]
    also: Vec<String>,

    /// Time to wait for the lock in the FIFO queue
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = any_duration)]
    wait: Duration,

    /// Do not count the wait toward the alert for a stuck holder, because a long wait is normal
    #[arg(long, requires = "wait")]
    standby: bool,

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

    /// Action if the lock is already held
    #[arg(long, value_name = "WHAT", default_value = "fail")]
    if_held: IfHeld,

    /// Exit code if the lock is already held
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = exit::HELD)]
    conflict_exit_code: u8,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl LockCommand {
    pub(crate) async fn run(mut self) -> Result<ExitCode, Error> {
        // Fail before acquiring, or --hold-at-least would block a node that can run the command.
        if let Some(code) = self.job.not_runnable() {
            return Ok(code);
        }
        let client = self.connection.client()?;
        // Listen first: a signal between acquiring and starting the command would leak the lock.
        let mut signals = Signals::listen().map_err(Error::Signals)?;
        job::reap_children().map_err(Error::Signals)?;
        let code = tokio::select! {
            acquisition = self.acquire(&client) => match acquisition {
                Ok(locks) => {
                    let (ended, loss) = self.job.run(locks, &self.also, OnExit::Detach, &mut signals).await;
                    loss.map_or(Ok(command::code(&ended)), Err)
                }
                Err((name, LockError::Held(by))) => self.held(&name, &by),
                Err((name, LockError::Lost(loss))) => Err(Error::Outcome {
                    code: exit::LOST,
                    text: format!("{name} could not be locked: {loss}"),
                }),
                // `finish` waits for the release of any undelivered grant.
                Err((_, LockError::NotStarted(failure))) => Err(failure.into()),
            },
            received = signals.next() => Ok(received.exit_code()),
        };
        connection::finish(&client).await;
        code.inspect(|&code| signals.propagate_ctrl_c(code))
    }

    fn lock(&self, resource: &str) -> Lock {
        let mut lock = self.job.lock(resource).standby(self.standby);
        if self.shared {
            lock = lock.mode(Mode::Shared);
        }
        if let Some(max_holders) = self.max_holders {
            lock = lock.max_holders(max_holders);
        }
        if let Some(hold_at_least) = self.hold_at_least {
            lock = lock.hold_at_least(hold_at_least);
        }
        lock
    }

    /// An error comes with the resource that it concerns.
    async fn acquire(&mut self, client: &Client) -> Result<Vec<HeldLock>, (String, LockError)> {
        loop {
            match self.try_acquire(client).await {
                Err((_, LockError::NotStarted(refusal))) if self.job.fit_lease(&refusal) => {}
                result => return result,
            }
        }
    }

    async fn try_acquire(&self, client: &Client) -> Result<Vec<HeldLock>, (String, LockError)> {
        let (name, progress) = (&self.job.name, Progress::spinner());
        if !self.also.is_empty() {
            let locks = Vec::from_iter(self.also.iter().chain([name]).map(|name| self.lock(name)));
            progress.waiting_for(format!("acquiring {} locks", locks.len()));
            let group = client.lock_all(&locks, self.wait).await;
            return Ok(group.map_err(|e| (e.resource, e.cause))?.into_locks());
        }
        let lock = self.lock(name).wait(self.wait);
        let acquisition = client.acquire_with(&lock, |held| {
            progress.waiting_for(format!("waiting: {}", held_by(name, held)));
        });
        let error = match acquisition.await {
            Ok(Acquisition::Acquired(held)) => return Ok(vec![held]),
            Ok(Acquisition::Held(by)) => LockError::Held(by),
            Ok(Acquisition::Lost(loss)) => LockError::Lost(loss),
            Err(failure) => LockError::NotStarted(failure),
        };
        Err((name.clone(), error))
    }

    fn held(&self, name: &str, by: &LockHeld) -> Result<ExitCode, Error> {
        match self.if_held {
            IfHeld::Skip => Ok(ExitCode::SUCCESS),
            IfHeld::Fail => Err(Error::Outcome {
                code: self.conflict_exit_code,
                text: held_by(name, by),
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
