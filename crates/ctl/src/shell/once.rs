//! `claimlock once`.

mod checkpoint;
mod output;
mod stored;

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::{GetClaimRequest, InFlight, Mismatch, Replay, Uncertain};
use claimlock_client::{Attempt, Claim, Client, Effect, FailureKind, Policy, Request};
use clap::Args;

use super::command::{self, CommandLine, OutputMode, Termination};
use super::job::{self, Job, OnExpiry, Outcome, Terms};
use crate::connection::ConnectionArgs;
use crate::signals::{INTERRUPTED, Signals};
use crate::terminal::humanize;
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
  Send a payout at most once, even after a crash:
    claimlock once \"payout-$ID\" -- send-payout \"$ID\"

  Run a daily report on whichever node starts first, and again if it fails:
    claimlock once \"report-$(date +%F)\" --retry -- make-report

  Run a migration in one pod while the others wait, and skip it for 30 days:
    claimlock once \"migrate-$VERSION\" --retention 30d --wait 10m \\
      -- ./migrate.sh

The command receives CLAIMLOCK_KEY, CLAIMLOCK_SCOPE, CLAIMLOCK_TOKEN, CLAIMLOCK_FENCING_TOKEN, \
CLAIMLOCK_ATTEMPT (starting at 1) and CLAIMLOCK_TAKEN_OVER (1 if an earlier run may have had side \
effects, otherwise 0) in its environment. If an earlier run saved a checkpoint with claimlock \
renew claim, CLAIMLOCK_CHECKPOINT is the path of a file that contains it.

Output is streamed while the command runs. If it exits with 0, its exit code and output are \
stored, and later invocations replay them without running it. A command that fails, crashes or is \
interrupted may have had side effects, so its key is uncertain: it does not run again until an \
operator resolves the claim. With --retry, the next invocation runs it again.

With --retry, a job whose lease cannot be renewed is paused before another run can take over. It resumes when the \
lease is renewed, and is killed if the claim was taken over. Otherwise there is no takeover, so it keeps running.

",
    exit::codes!(
        "
   *  the command's exit code, also on replay; 128 + N after signal N
  65  the key was used with a different command or arguments
  74  the command ran, but its result could not be stored
  75  the command is running elsewhere (override with -E)
  76  the claim was taken over or resolved while the command ran
  79  the result of an earlier run is uncertain; see claimlock claims resolve
  81  already completed, but the exit code or the output is not stored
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

    /// How long to retain the key [default: 24h, or the server's maximum if that is lower]
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    retention: Option<Duration>,

    /// Time to wait if the command is running elsewhere
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = any_duration)]
    wait: Duration,

    /// If a run fails or its lease expires, block further runs until an operator resolves the claim
    /// (the default)
    #[arg(long)]
    uncertain: bool,

    /// If a run fails or its lease expires, let the next invocation run the command again
    #[arg(long, conflicts_with = "uncertain")]
    retry: bool,

    /// Store and replay failures too, except for a run interrupted by a signal to claimlock
    #[arg(long)]
    keep_failure: bool,

    /// Store only the exit code, and accept a replay without output
    #[arg(long)]
    no_output: bool,

    /// Maximum output size to store; larger output is streamed, and a replay exits with 81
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
                    code = tokio::task::spawn_blocking(move || replay_result(replay, self.no_output)) => {
                        code.unwrap_or(Ok(exit::INTERNAL.into()))
                    }
                    received = signals.next() => Ok(received.exit_code()),
                },
                Ok(refused) => self.refused(&refused, &client, &tenant).await,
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
            .unchecked_scope(&self.scope)
            .operation(operation.unwrap_or_else(|| self.command.name()))
            .holder(
                self.holder
                    .clone()
                    .unwrap_or_else(connection::default_holder),
            )
            .lease(self.lease())
            .on_lease_over(match self.retry {
                true => Policy::TakeOver,
                false => Policy::MarkUncertain,
            })
            .wait(self.wait);
        if let Some(retention) = self.retention {
            request = request.retention(retention);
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
        // That of an enclosing `once` would make this job skip work that it has not done.
        let unset = ["CLAIMLOCK_CHECKPOINT"];
        let started = Job::start(&self.command, &unset, &variables, OutputMode::Capture);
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
            on_expiry: if self.retry {
                OnExpiry::Pause
            } else {
                OnExpiry::Continue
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
        // After a stop signal, a job often exits with 0, however much of its work is left.
        let ended = match signals.stop_signal() {
            Some(signal) if interrupted && ended.exit_code() == 0 => Termination::Stopped(signal),
            _ => ended,
        };
        let reader_limit = (interrupted || signals.received_sigterm()).then_some(self.kill_after);
        let captured = captured.finish(signals, reader_limit).await;
        if loss.is_some() {
            return Ok(ExitCode::from(exit::LOST));
        }
        let done = match &ended {
            Termination::Exited(status) => status.success() || (self.keep_failure && !interrupted),
            _ => false,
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
        let mut smaller = Some(stored.without_output().into_response());
        let (mut response, mut retention) = (Some(stored.into_response()), self.output_retention);
        // The work is done, so store as much as the server's limits allow.
        let result = loop {
            match claim.complete(response.clone(), retention).await {
                Err(failure) if failure.reason == "TOO_LARGE" && response.is_some() => {
                    response = smaller.take();
                    note(match response {
                        Some(_) => {
                            "output exceeds the server's size limit; storing only the exit code"
                        }
                        None => "the server has no room for the exit code; storing no result",
                    });
                }
                // Above the server's maximum, which then applies instead.
                Err(failure) if failure.kind == FailureKind::Invalid && retention.is_some() => {
                    retention = None;
                }
                result => break result,
            }
        };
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
            Termination::Unknown(_) | Termination::Stopped(_) => {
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

    /// The command that resolves this claim, for an operator whose credential may cover other tenants.
    async fn resolve_command(&self, client: &Client, tenant: &str) -> String {
        let mut tenant = tenant.to_owned();
        if tenant.is_empty() {
            let found = client.get_claim(GetClaimRequest {
                scope: self.scope.clone(),
                key: self.key.clone(),
                ..Default::default()
            });
            // Only the server knows the credential's tenant, and it may not allow the lookup.
            let claim = found.await.ok().and_then(|found| found.claim);
            tenant = claim.map_or("TENANT".to_owned(), |claim| claim.tenant);
        }
        let flags = [
            ("tenant", &*tenant),
            ("scope", &self.scope),
            ("reason", "REASON"),
        ];
        humanize::command("claims resolve", Some(&self.key), &flags)
    }

    async fn refused(
        &self,
        refused: &Attempt,
        client: &Client,
        tenant: &str,
    ) -> Result<ExitCode, Error> {
        let key = &self.key;
        let resolve = self.resolve_command(client, tenant);
        let (code, text) = match refused {
            Attempt::InFlight(in_flight) => {
                (self.conflict_exit_code, in_flight_message(key, in_flight))
            }
            Attempt::Mismatch(Mismatch { operation }) => (
                exit::MISMATCH,
                format!(
                    "{key} was first used with a different command or arguments ({}), or without \
                     --ignore-arguments; that work may be done, so only if it is safe to repeat, \
                     run: {} --forget",
                    printable(operation),
                    resolve.await
                ),
            ),
            Attempt::Uncertain(Uncertain {
                holder, attempt, ..
            }) => (
                exit::UNCERTAIN,
                format!(
                    "{key} is uncertain: attempt {attempt} by {holder:?} failed or stopped \
                     renewing and may have had side effects; once you have checked, add --complete \
                     (done) or --forget (run again) to: {}",
                    resolve.await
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

fn replay_result(replay: Replay, no_output: bool) -> Result<ExitCode, Error> {
    let Some(response) = replay.response else {
        return Err(Error::Outcome {
            code: exit::RESPONSE_GONE,
            text: "already completed; the exit code and output are no longer stored".to_owned(),
        });
    };
    StoredResult::from_response(response.into()).replay(no_output)
}
