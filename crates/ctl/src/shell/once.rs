//! `claimlock once`.

mod checkpoint;
mod output;
mod stored;

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::{InFlight, Mismatch, Replay, Uncertain};
use claimlock_client::{Attempt, Claim, Client, Effect, Policy, Request};
use clap::Args;

use super::command::{self, CommandLine, OutputMode, Termination};
use super::job::{self, Job, OnExpiry, Outcome, Terms};
use crate::connection::ConnectionArgs;
use crate::signals::{INTERRUPTED, Signals};
use crate::terminal::output::{note, printable};
use crate::terminal::progress::Progress;
use crate::{Error, connection, exit};
use checkpoint::CheckpointFile;
use claimlock_common::settings::{any_duration, any_size};
use output::Capture;
use stored::StoredResult;

const HELP: &str = concat!(
    "\
Examples:
  Run a daily report on whichever node starts first:
    claimlock once \"report-$(date +%F)\" -- make-report --mail

  Never retry a payout automatically after a crash:
    claimlock once \"payout-$ID\" --uncertain -- send-payout \"$ID\"

  Run a migration in one pod while the others wait for it:
    claimlock once \"migrate-$VERSION\" --wait 10m -- ./migrate.sh

The command receives CLAIMLOCK_KEY, CLAIMLOCK_SCOPE, CLAIMLOCK_TOKEN, CLAIMLOCK_FENCING_TOKEN, \
CLAIMLOCK_ATTEMPT (starting at 1) and CLAIMLOCK_TAKEN_OVER (1 if an earlier run may have had side \
effects, otherwise 0) in its environment. If an earlier run saved a checkpoint with claimlock \
renew claim, CLAIMLOCK_CHECKPOINT is the path of a file that contains it.

Output is streamed while the command runs. If it exits with 0, its exit code and output are \
stored, and later invocations replay them without running it. By default, a command that fails \
or crashes runs again on the next invocation; use --uncertain for a payment. In contrast, the \
client libraries' claim.once never repeats its database write.

If the lease cannot be renewed, the job is paused before another run can take over. It resumes when the lease is \
renewed, and is killed if the claim was taken over. With --uncertain there is no takeover, so it keeps running.

",
    exit::codes!(
        "
   *  the command's exit code, also on replay; 128 + N if killed by signal N
  65  the key was used with a different command or arguments
  74  the command ran, but its result could not be stored
  75  the command is running elsewhere (override with -E)
  76  the claim was taken over or resolved while the command ran
  79  the result of an earlier run is uncertain; see claimlock claims resolve
  81  already completed, but the exit code is no longer stored
 126  the command could not be run
 127  the command was not found
"
    )
);

/// Run a command once, and replay its result the next time
///
/// Claims KEY, renews the claim while the command runs, and stores its exit code and output.
#[derive(Args)]
#[command(after_help = HELP)]
pub struct Once {
    /// The idempotency key, at most 255 printable ASCII characters
    key: String,

    #[command(flatten)]
    command: CommandLine,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", default_value = "")]
    scope: String,

    /// Operation name; reusing the key for a different operation is a mismatch [default: the
    /// command's name]
    #[arg(long, value_name = "TEXT")]
    operation: Option<String>,

    /// Exclude the arguments from the fingerprint; must be set from the first run
    #[arg(long)]
    ignore_arguments: bool,

    /// Holder name shown to operators [default: hostname and PID]
    #[arg(long, value_name = "TEXT")]
    holder: Option<String>,

    /// Lease duration, at most 1h; renewed automatically; values under 200ms are raised to 200ms
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    lease: Duration,

    /// How long to retain the key
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = any_duration)]
    retention: Duration,

    /// Time to wait if the command is running elsewhere
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = any_duration)]
    wait: Duration,

    /// If a run fails or its lease expires, block further runs until an operator resolves the claim
    #[arg(long)]
    uncertain: bool,

    /// Store and replay failures too, except for a run interrupted by a signal to claimlock
    #[arg(long)]
    keep_failure: bool,

    /// Store only the exit code, not the output
    #[arg(long)]
    no_output: bool,

    /// Maximum output size to store; larger output is streamed but not stored
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = any_size)]
    max_output: usize,

    /// How long to retain the exit code and output; after that, invocations exit with 81 until the
    /// key expires [default: same as --retention]
    #[arg(long, value_name = "DURATION", value_parser = output_retention)]
    output_retention: Option<Duration>,

    /// Exit code if the command is running elsewhere
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = exit::HELD)]
    conflict_exit_code: u8,

    /// The longest time between SIGTERM and SIGKILL when the job has to be stopped
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = any_duration)]
    kill_after: Duration,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Once {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        let tenant = self.connection.tenant()?;
        // Listen first: a signal between claiming and starting the command would leak the claim.
        let mut signals = Signals::listen().map_err(Error::Signals)?;
        job::reap_children().map_err(Error::Signals)?;
        let code = tokio::select! {
            attempt = self.attempt(&client) => match attempt {
                Ok(Attempt::Claimed(claim)) => self.execute(claim, tenant, &mut signals).await,
                Ok(Attempt::Replay(replay)) => tokio::select! {
                    // Printing blocks if nothing reads the output.
                    code = tokio::task::spawn_blocking(|| replay_result(replay)) => {
                        code.unwrap_or(Ok(exit::INTERNAL.into()))
                    }
                    received = signals.next() => Ok(received.exit_code()),
                },
                Ok(refused) => self.refused(&refused),
                // `finish` waits for any undelivered grant to be abandoned.
                Err(failure) => Err(failure),
            },
            received = signals.next() => Ok(received.exit_code()),
        };
        connection::finish(&client).await;
        code.inspect(|&code| signals.propagate_ctrl_c(code))
    }

    async fn attempt(&self, client: &Client) -> Result<Attempt, Error> {
        let operation = self.operation.clone();
        let mut request = Request::new(&self.key)
            .scope(&self.scope)
            .operation(operation.unwrap_or_else(|| self.command.name()))
            .holder(
                self.holder
                    .clone()
                    .unwrap_or_else(connection::default_holder),
            )
            .lease(self.lease())
            .retention(self.retention)
            .wait(self.wait);
        if self.uncertain {
            request = request.on_lease_over(Policy::MarkUncertain);
        }
        if !self.ignore_arguments {
            request = request.body(self.arguments());
        }
        let progress = Progress::spinner();
        let attempt = client.begin_with(&request, |in_flight| {
            progress.waiting_for(format!(
                "waiting: {}",
                in_flight_message(&self.key, in_flight)
            ));
        });
        Ok(attempt.await?)
    }

    /// A lease too short to renew would keep the job paused. Invalid ones are left for the server to reject.
    fn lease(&self) -> Duration {
        match self.lease.as_millis() {
            1..200 => Duration::from_millis(200),
            _ => self.lease,
        }
    }

    /// NUL-terminates each argument, so that `"a b"` and `"a" "b"` have different fingerprints.
    fn arguments(&self) -> Vec<u8> {
        use std::os::unix::ffi::OsStrExt as _;
        let argv = self.command.argv.iter();
        argv.flat_map(|argument| [argument.as_bytes(), b"\0"].concat())
            .collect()
    }

    async fn execute(
        &self,
        claim: Claim,
        tenant: String,
        signals: &mut Signals,
    ) -> Result<ExitCode, Error> {
        let checkpoint = CheckpointFile::create(claim.checkpoint()).unwrap_or_else(|error| {
            note(format_args!("cannot write the checkpoint file: {error}"));
            None
        });
        let mut variables = vec![
            ("CLAIMLOCK_KEY", self.key.clone()),
            ("CLAIMLOCK_ATTEMPT", claim.attempt().to_string()),
            (
                "CLAIMLOCK_TAKEN_OVER",
                u8::from(claim.taken_over()).to_string(),
            ),
            ("CLAIMLOCK_FENCING_TOKEN", claim.fencing_token().to_string()),
            ("CLAIMLOCK_TOKEN", claim.token().to_owned()),
            ("CLAIMLOCK_SCOPE", self.scope.clone()),
        ];
        // For nested claimlock invocations.
        if !tenant.is_empty() {
            variables.push(("CLAIMLOCK_TENANT", tenant));
        }
        if let Some(file) = &checkpoint {
            let path = file.path().to_string_lossy().into_owned();
            variables.push(("CLAIMLOCK_CHECKPOINT", path));
        }
        let started = Job::start(&self.command, &variables, OutputMode::Capture);
        let mut job = match started {
            Ok(job) => job,
            Err(error) => {
                return Ok(self
                    .abandon(claim, &Termination::NotStarted(error), signals)
                    .await);
            }
        };
        let limit = if self.no_output { 0 } else { self.max_output };
        let captured = Capture::start(job.take_output(), limit);
        let terms = Terms {
            lease: self.lease(),
            kill_after: self.kill_after,
            on_expiry: if self.uncertain {
                OnExpiry::Continue
            } else {
                OnExpiry::Pause
            },
        };
        let running = job.run(
            signals,
            terms,
            || claim.valid_until(),
            claim.lost_for_good(),
        );
        let Outcome {
            ended,
            loss,
            interrupted,
        } = running.await;
        // A job that succeeds after another signal may have handled it long ago, as with a reload on SIGHUP.
        let stopping = signals.received_sigterm() || (interrupted && ended.exit_code() != 0);
        let reader_limit = stopping.then_some(self.kill_after);
        let captured = captured.finish(signals, reader_limit).await;
        if loss.is_some() {
            return Ok(ExitCode::from(exit::LOST));
        }
        let done = match &ended {
            Termination::NotStarted(_) | Termination::Unknown(_) => false,
            Termination::Exited(status) => status.success() || (self.keep_failure && !interrupted),
        };
        if !done {
            return Ok(self.abandon(claim, &ended, signals).await);
        }
        if captured.over_limit && !self.no_output {
            note(format_args!(
                "output exceeds --max-output ({} bytes); storing only the exit code",
                self.max_output
            ));
        }
        let stored = StoredResult::new(ended.exit_code(), captured, self.no_output);
        match signals.unless_interrupted(self.store(claim, stored)).await {
            Some(result) => result?,
            None => {
                return Err(Error::Outcome {
                    code: exit::NOT_RECORDED,
                    text: format!(
                        "the command ran, but its result may not be stored: {INTERRUPTED}"
                    ),
                });
            }
        }
        Ok(command::code(&ended))
    }

    async fn store(&self, mut claim: Claim, stored: StoredResult) -> Result<(), Error> {
        let without_output = stored.without_output();
        // A value above the key's retention has no effect and could exceed the server's limit.
        let retention = self.output_retention.map(|kept| kept.min(self.retention));
        let mut result = claim
            .complete(Some(stored.into_response()), retention)
            .await;
        if result
            .as_ref()
            .is_err_and(|failure| failure.reason == "TOO_LARGE")
        {
            note("output exceeds the server's size limit; storing only the exit code");
            let response = without_output.into_response();
            result = claim.complete(Some(response), retention).await;
        }
        match result {
            Ok(Ok(())) => Ok(()),
            Ok(Err(loss)) => Err(Error::Outcome {
                code: exit::LOST,
                text: format!("the command ran, but its claim was lost: {loss}"),
            }),
            Err(failure) => {
                claim.leave();
                Err(Error::Outcome {
                    code: exit::NOT_RECORDED,
                    text: format!("the command ran, but its result is not stored: {failure}"),
                })
            }
        }
    }

    /// Abandons the claim after a failed run. If the command may have had side effects, the claim's
    /// policy decides whether it can run again.
    async fn abandon(&self, claim: Claim, ended: &Termination, signals: &mut Signals) -> ExitCode {
        let effect = match ended {
            Termination::NotStarted(_) => {
                note(ended.describe(&self.command));
                Effect::None
            }
            Termination::Unknown(_) => {
                note(ended.describe(&self.command));
                Effect::Unknown
            }
            Termination::Exited(_) => Effect::Unknown,
        };
        let reason = ended.reason();
        let abandoned = match signals
            .unless_interrupted(claim.abandon(effect, &reason))
            .await
        {
            Some(abandoned) => abandoned.map_err(|failure| failure.to_string()),
            None => Err(INTERRUPTED.to_owned()),
        };
        if let Err(why) = abandoned {
            note(format_args!(
                "the claim could not be abandoned and stays held until its lease expires: {why}"
            ));
        }
        command::code(ended)
    }

    fn refused(&self, refused: &Attempt) -> Result<ExitCode, Error> {
        let key = &self.key;
        let (code, text) = match refused {
            Attempt::InFlight(in_flight) => {
                (self.conflict_exit_code, in_flight_message(key, in_flight))
            }
            Attempt::Mismatch(Mismatch { operation }) => (
                exit::MISMATCH,
                format!(
                    "{key} was first used with a different command or arguments ({}), or without \
                     --ignore-arguments; that work may be done, so only if it is safe to repeat, \
                     run claimlock claims resolve {key} --forget",
                    printable(operation)
                ),
            ),
            Attempt::Uncertain(Uncertain {
                holder, attempt, ..
            }) => (
                exit::UNCERTAIN,
                format!(
                    "{key} is uncertain: attempt {attempt} by {holder:?} failed or stopped \
                     renewing and may have had side effects; see claimlock claims resolve"
                ),
            ),
            Attempt::Lost(loss) => (exit::LOST, format!("{key} could not be claimed: {loss}")),
            Attempt::Claimed(_) | Attempt::Replay(_) => (exit::INTERNAL, String::new()),
        };
        Err(Error::Outcome { code, text })
    }
}

/// Validates the minimum up front; the server would reject it only after the command has run.
fn output_retention(text: &str) -> Result<Duration, String> {
    match any_duration(text)? {
        kept if kept < Duration::from_millis(1) => Err(format!(
            "{text:?} is less than 1ms; use --no-output to store no output"
        )),
        kept => Ok(kept),
    }
}

fn in_flight_message(key: &str, in_flight: &InFlight) -> String {
    match printable(&in_flight.holder).as_str() {
        "" => format!("{key} is running elsewhere"),
        holder => format!("{key} is running elsewhere ({holder})"),
    }
}

fn replay_result(replay: Replay) -> Result<ExitCode, Error> {
    let Some(response) = replay.response else {
        return Err(Error::Outcome {
            code: exit::RESPONSE_GONE,
            text: "already completed; the exit code and output are no longer stored".to_owned(),
        });
    };
    StoredResult::from_response(response.into()).replay()
}
