//! `claimlock lead`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use claimlock_client::Client;
use clap::Args;

use super::command::{self, Termination};
use super::job::{self, OnExit};
use super::locked_job::LockedJob;
use crate::connection::ConnectionArgs;
use crate::signals::{STOP_SIGNALS, Signals};
use crate::terminal::output::note;
use crate::{Error, connection, exit};

const HELP: &str = concat!(
    "\
Examples:
  Run this on every machine to keep one scheduler running:
    claimlock lead scheduler --holder 10.0.0.7:8080 -- run-scheduler

The command gets the environment of `claimlock lock`, and is stopped in the same way. \
CLAIMLOCK_FENCING_TOKEN is the term. It must stay in the foreground: when it exits, the processes \
that it started are stopped. SIGTERM, SIGINT, SIGQUIT and SIGHUP are forwarded, and make the \
current term the last. An unavailable server is reported and retried.

",
    exit::codes!(
        "
   0  the command exited with 0
   *  after a signal, the command's exit code, or 128 + N
 126  the command could not be run
 127  the command was not found
"
    )
);

const MIN_RESTART_DELAY: Duration = Duration::from_millis(100);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(5);

/// Keep one instance of a command running across machines
///
/// Waits for the lock NAME and runs the command while holding it. If the command fails or the lock
/// is lost, it waits for the lock again.
#[derive(Args)]
#[command(after_help = HELP)]
pub struct LeadCommand {
    #[command(flatten)]
    job: LockedJob,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl LeadCommand {
    pub(crate) async fn run(mut self) -> Result<ExitCode, Error> {
        self.job.default_lease = Duration::from_secs(15);
        if let Some(code) = self.job.not_runnable() {
            return Ok(code);
        }
        let client = self.connection.client()?;
        let mut signals = Signals::listen().map_err(Error::Signals)?;
        job::reap_children().map_err(Error::Signals)?;
        let code = self.lead(&client, &mut signals).await;
        connection::finish(&client).await;
        code.inspect(|&code| signals.propagate_ctrl_c(code))
    }

    async fn lead(&mut self, client: &Client, signals: &mut Signals) -> Result<ExitCode, Error> {
        let (name, mut delay) = (&self.job.name.clone(), Duration::ZERO);
        note(format_args!("campaigning for {name}"));
        loop {
            let campaign = async {
                tokio::time::sleep(delay).await;
                let report = |failure| note(format_args!("{failure}; campaigning again"));
                client.campaign(&self.job.lock(name), report).await
            };
            let held = tokio::select! {
                biased;
                code = stop_signal(signals) => return Ok(code),
                held = campaign => held,
            };
            let held = match held {
                Err(refusal) if self.job.fit_lease(&refusal) => continue,
                held => held?,
            };
            note(format_args!(
                "leading {name} in term {}",
                held.fencing_token()
            ));
            let elected = Instant::now();
            let (ended, loss) = self
                .job
                .run(vec![held], &[], OnExit::Terminate, signals)
                .await;
            let is_done = loss.is_none() && ended.exit_code() == 0;
            if is_done || signals.stop_requested() || matches!(ended, Termination::NotStarted(_)) {
                return Ok(command::code(&ended));
            }
            let cause = loss.map_or_else(|| ended.reason(), |loss| loss.to_string());
            note(format_args!("{cause}; campaigning again"));
            delay = match elected.elapsed() > MAX_RESTART_DELAY {
                true => MIN_RESTART_DELAY,
                false => (delay * 2).clamp(MIN_RESTART_DELAY, MAX_RESTART_DELAY),
            };
        }
    }
}

/// Ignores the other signals, which are meant for a running command.
async fn stop_signal(signals: &mut Signals) -> ExitCode {
    loop {
        let received = signals.next().await;
        if STOP_SIGNALS.contains(&received.signal) {
            return received.exit_code();
        }
    }
}
