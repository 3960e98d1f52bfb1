//! Runs a job while locks are held, for `lock` and `lead`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use claimlock_client::internal::resource_name;
use claimlock_client::{Failure, HeldLock, Lock, Loss};
use clap::Args;
use futures_util::future::{join_all, select_all};
use serde_json::Value;

use super::command::{self, CommandLine, OutputMode, Termination};
use super::job::{Job, KILL_MARGIN, OnExit, OnExpiry, Outcome, Terms};
use crate::signals::{INTERRUPTED, Signals};
use crate::terminal::output::note;
use crate::{Error, exit};
use claimlock_common::settings::any_duration;

/// Maximum time for the client to detect that a closed connection ended its lease.
const LOSS_DETECTION_TIME: Duration = Duration::from_secs(5);
/// The server's limit.
const MAX_LOCK_DELAY: Duration = Duration::from_secs(60);
/// A shorter lease would be lost to an ordinary delay.
const MIN_FITTED_LEASE: Duration = Duration::from_secs(1);
/// Linux cannot start a program if a variable and its name exceed 128 KiB.
const MAX_VARIABLE_LENGTH: usize = 127 * 1024;

#[derive(Args)]
pub(super) struct LockedJob {
    /// Resource to lock: any text without control characters
    pub(super) name: String,

    #[command(flatten)]
    command: CommandLine,

    /// Lease duration, from 1ms to 24h; renewed automatically [default: 30s for lock and 15s for
    /// lead, or less if a lock quorum requires it]
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    lease: Option<Duration>,

    #[arg(skip = Duration::from_secs(30))]
    pub(super) default_lease: Duration,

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

    /// The longest time between SIGTERM and SIGKILL when the job has to be stopped
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = any_duration)]
    kill_after: Duration,
}

impl LockedJob {
    /// Reports a command that cannot run, and returns the exit code for it.
    pub(super) fn not_runnable(&self) -> Option<ExitCode> {
        let ended = self.command.not_runnable()?;
        note(ended.describe(&self.command));
        Some(command::code(&ended))
    }

    pub(super) fn lock(&self, resource: &str) -> Lock {
        Lock::new(resource)
            .holder(self.holder.clone().unwrap_or_default())
            .lease(self.lease())
            .end_on_close(self.end_on_close)
            .lock_delay(self.lock_delay())
    }

    /// Runs the job and releases `locks`, those of NAME and `also`. Also returns the error for a lost lock.
    pub(super) async fn run(
        &self,
        locks: Vec<HeldLock>,
        also: &[String],
        on_exit: OnExit,
        signals: &mut Signals,
    ) -> (Termination, Option<Error>) {
        let find = |name: &str| {
            let resource = resource_name(name);
            let lock = locks.iter().find(|lock| lock.resource() == resource);
            lock.expect("every name is locked")
        };
        let named = find(&self.name);
        let names = also
            .iter()
            .map(String::as_str)
            .chain([&self.name, named.resource()]);
        let tokens = Value::from_iter(names.map(|name| (name, find(name).fencing_token())));
        let mut tokens = tokens.to_string();
        if tokens.len() > MAX_VARIABLE_LENGTH {
            note(
                "CLAIMLOCK_FENCING_TOKENS is empty, because the names are too long for a variable",
            );
            tokens.clear();
        }
        let variables = [
            ("CLAIMLOCK_RESOURCE", named.resource().to_owned()),
            ("CLAIMLOCK_FENCING_TOKEN", named.fencing_token().to_string()),
            ("CLAIMLOCK_FENCING_TOKENS", tokens),
            ("CLAIMLOCK_TOKEN", named.token().to_owned()),
        ];
        let started = Job::start(&self.command, &[], &variables, OutputMode::Inherit);
        let (ended, loss, may_remain) = match started {
            Ok(mut job) => {
                job.on_exit = on_exit;
                let Outcome { ended, loss, .. } = self.run_job(&mut job, &locks, signals).await;
                let may_remain = loss.is_some() && job.is_on_terminal();
                (ended, loss, may_remain)
            }
            Err(error) => (Termination::NotStarted(error), None, false),
        };
        // A lock may have been lost just as the command exited.
        let affected = locks.iter().find(|l| l.loss().is_some()).unwrap_or(named);
        let loss = loss.or_else(|| affected.loss());
        let error = loss.map(|loss| lost(affected.resource(), &loss));
        if may_remain {
            // Without a process group or /proc, part of the job may remain. A release would cancel the lock delay.
            locks.into_iter().for_each(HeldLock::leave);
            return (ended, error);
        }
        if matches!(ended, Termination::NotStarted(_) | Termination::Unknown(_)) {
            note(ended.describe(&self.command));
        }
        let releases = join_all(locks.into_iter().map(release));
        let Some(losses) = signals.unless_interrupted(releases).await else {
            note_not_released(INTERRUPTED);
            return (ended, error);
        };
        (ended, error.or(losses.into_iter().flatten().next()))
    }

    fn lease(&self) -> Duration {
        self.lease.unwrap_or(self.default_lease)
    }

    /// Shortens the default lease to what a lock quorum's refusal allows, and returns whether it
    /// did. The lock delay stays, because the job needs that time to stop.
    pub(super) fn fit_lease(&mut self, refusal: &Failure) -> bool {
        let fitted = || {
            let (sum, _) = refusal.message.split_once(" on a lock quorum")?;
            let limit = any_duration(sum.split_once(") must be at most ")?.1).ok()?;
            let lease = limit.checked_sub(self.lock_delay())?;
            (self.lease.is_none() && (MIN_FITTED_LEASE..self.default_lease).contains(&lease))
                .then_some(lease)
        };
        fitted().map(|lease| self.default_lease = lease).is_some()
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

    async fn run_job(&self, job: &mut Job, locks: &[HeldLock], signals: &mut Signals) -> Outcome {
        let lock_delay = self.lock_delay();
        let (mut kill_after, mut horizon) = (self.kill_after, self.lease());
        if self.end_on_close {
            // The lock delay starts when this process dies or stops answering pings, however much of the lease is left.
            kill_after =
                kill_after.min(lock_delay.saturating_sub(LOSS_DETECTION_TIME + KILL_MARGIN));
            horizon = LOSS_DETECTION_TIME;
        }
        let terms = Terms {
            lease: self.lease(),
            kill_after,
            on_expiry: OnExpiry::Terminate { lock_delay },
        };
        let expiries = || locks.iter().map(HeldLock::valid_until);
        let expiry = || expiries().fold(Instant::now() + horizon, Instant::min);
        let lost = select_all(locks.iter().map(|lock| Box::pin(lock.lost())));
        job.run(signals, terms, expiry, async { lost.await.0 })
            .await
    }
}

/// Returns an error if the lock was no longer held.
async fn release(lock: HeldLock) -> Option<Error> {
    let resource = lock.resource().to_owned();
    let released = lock.release().await.map_err(note_not_released).ok()?;
    released.err().map(|loss| lost(&resource, &loss))
}

fn note_not_released(cause: impl std::fmt::Display) {
    note(format_args!(
        "the lock could not be released and stays held until its lease expires: {cause}"
    ));
}

fn lost(resource: &str, loss: &Loss) -> Error {
    Error::Outcome {
        code: exit::LOST,
        text: format!("lock {resource} was lost while the command ran: {loss}"),
    }
}
