//! `claimlock once`.

mod checkpoint;
mod output;
mod stored;

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::{InFlight, Mismatch, Replay, Uncertain};
use claimlock_client::{Attempt, Claim, Client, Effect, Policy, Request};
use clap::{ArgMatches, Args};

use super::connection::{self, Ask};
use super::command::{self, CommandLine, Ended, OutputGoes};
use super::job::{self, Job, OnExpiry, Outcome, Terms};
use super::output::{note, printable};
use super::progress::Progress;
use super::signals::{Signals, TOLD_TO_END};
use super::{Error, exit};
use crate::config::{any_duration, any_size};
use checkpoint::CheckpointFile;
use output::Captured;
use stored::Stored;

const HELP: &str = concat!(
    "\
Examples:
  A report that is made once a day, on whichever node cron starts it first:
    claimlock once \"report-$(date +%F)\" -- make-report --mail

  A payment that must not be sent again on a guess when a node dies half-way:
    claimlock once \"payout-$ID\" --uncertain -- send-payout \"$ID\"

  A deployment step that every pod tries, and that all wait for:
    claimlock once \"migrate-$VERSION\" --wait 10m -- ./migrate.sh

The command finds CLAIMLOCK_KEY, CLAIMLOCK_ATTEMPT (1 for the first), CLAIMLOCK_TAKEN_OVER (1 where an earlier run \
may have had an effect, else 0), CLAIMLOCK_FENCING_TOKEN, CLAIMLOCK_TOKEN and CLAIMLOCK_SCOPE in its environment, and in \
CLAIMLOCK_CHECKPOINT the path of a file with the checkpoint that an earlier run saved, where it did (claimlock renew claim --help).

A command that ends with 0 is done: its exit code and what it printed are stored, and the next time printed again \
without running it. One that ends otherwise is run again the next time. What it prints goes through as it comes, and \
is stored when it ends.

If the lease cannot be renewed, the job is paused before another run can take over. It resumes when the lease is \
renewed, and is killed if the claim was taken over. With --uncertain there is no takeover, so it keeps running.

",
    exit::codes!(
        "
   *  that of the command, also when it is replayed; 128 + N where signal N
      ended it
  65  the key was used for another command, or for other arguments
  74  the command was run, and its result could not be stored
  75  it is running elsewhere (-E sets another code)
  76  the claim was lost while the command ran, to an operator or to another run
  79  an earlier run fell silent and may have had an effect: see claimlock
      claims resolve --help
  81  it was done, and its exit code is not kept
 126  the command could not be run
 127  the command was not found
"
    )
);

/// Run a command once, and replay its result the next time
///
/// Claims KEY, runs the command with the claim renewed all the while, and stores its exit code and output.
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Once {
    /// What is done once, at most 255 printable ASCII characters
    key: String,

    #[command(flatten)]
    command: CommandLine,

    /// Whose key it is: keys of different scopes never meet
    #[arg(long, value_name = "NAME", default_value = "")]
    scope: String,

    /// What the key is used for, for operators to read; another one is a mismatch [default: the command's name]
    #[arg(long, value_name = "TEXT")]
    operation: Option<String>,

    /// Take the same key with other arguments for the same; from the first run on
    #[arg(long)]
    ignore_arguments: bool,

    /// Who runs it, for operators to read [default: host and process]
    #[arg(long, value_name = "TEXT")]
    holder: Option<String>,

    /// How long others wait if this node stops renewing, up to 1h; values under 200ms are raised to that
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    lease: Duration,

    /// How long the key is remembered
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = any_duration)]
    retention: Duration,

    /// How long to wait where it is running elsewhere
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = any_duration)]
    wait: Duration,

    /// Where a run falls silent, or fails, let nobody run it again before an operator says so
    #[arg(long)]
    uncertain: bool,

    /// Store a failure as the result too, instead of running the command again the next time; a run interrupted by a
    /// signal to this program is not stored
    #[arg(long)]
    keep_failure: bool,

    /// Do not store what the command prints, only its exit code
    #[arg(long)]
    no_output: bool,

    /// How much of what the command prints is stored at most; more is passed through and not stored
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = any_size)]
    max_output: usize,

    /// How long its exit code and what it printed are kept, where that is less than the key; afterwards nothing is run, and the exit
    /// code is 81 [default: as long]
    #[arg(long, value_name = "DURATION", value_parser = output_retention)]
    output_retention: Option<Duration>,

    /// The exit code where it is running elsewhere
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = exit::HELD)]
    conflict_exit_code: u8,

    /// The longest time between SIGTERM and SIGKILL when the job has to be stopped
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = any_duration)]
    kill_after: Duration,

    #[command(flatten)]
    ask: Ask,
}

impl Once {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let client = self.ask.client(matches)?;
        let tenant = self.ask.tenant(matches)?;
        // From now on, as one that came between the claim and the command would leave the claim behind.
        let mut signals = Signals::listen().map_err(Error::Signals)?;
        job::reap_children().map_err(Error::Signals)?;
        let code = tokio::select! {
            attempt = self.attempt(&client) => match attempt {
                Ok(Attempt::Claimed(claim)) => self.do_it(claim, tenant, &mut signals).await,
                Ok(Attempt::Replay(replay)) => replay_it(replay),
                Ok(refused) => self.refused(&refused),
                // What may have been granted is given back.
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
            .holder(self.holder.clone().unwrap_or_else(connection::default_holder))
            .lease(self.lease())
            .retention(self.retention)
            .wait(self.wait);
        if self.uncertain {
            request = request.on_lease_over(Policy::MarkUncertain);
        }
        if !self.ignore_arguments {
            request = request.body(self.arguments());
        }
        let progress = Progress::new();
        let attempt = client.begin_with(&request, |in_flight| {
            progress.waiting_for(format!("waiting: {}", runs(&self.key, in_flight)));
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

    /// Each ends with a zero byte, which none can hold: so "a b" and "a" "b" differ.
    fn arguments(&self) -> Vec<u8> {
        use std::os::unix::ffi::OsStrExt as _;
        let argv = self.command.argv.iter();
        argv.flat_map(|argument| [argument.as_bytes(), b"\0"].concat())
            .collect()
    }

    async fn do_it(
        &self,
        claim: Claim,
        tenant: String,
        signals: &mut Signals,
    ) -> Result<ExitCode, Error> {
        let checkpoint = CheckpointFile::of(claim.checkpoint()).unwrap_or_else(|error| {
            note(format_args!(
                "the checkpoint of an earlier run cannot be handed on: {error}"
            ));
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
        // For claimlock itself, where the command calls it.
        if !tenant.is_empty() {
            variables.push(("CLAIMLOCK_TENANT", tenant));
        }
        if let Some(file) = &checkpoint {
            let path = file.path().to_string_lossy().into_owned();
            variables.push(("CLAIMLOCK_CHECKPOINT", path));
        }
        let started = Job::start(&self.command, &variables, OutputGoes::Here);
        let mut job = match started {
            Ok(job) => job,
            Err(error) => {
                return Ok(self
                    .give_up(claim, &Ended::NotStarted(error), signals)
                    .await);
            }
        };
        let limit = if self.no_output { 0 } else { self.max_output };
        let captured = Captured::start(job.take_output(), limit);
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
        let captured = captured.finish(signals).await;
        if loss.is_some() {
            return Ok(ExitCode::from(exit::LOST));
        }
        let done = match &ended {
            Ended::NotStarted(_) | Ended::Unseen(_) => false,
            Ended::With(status) => status.success() || (self.keep_failure && !interrupted),
        };
        if !done {
            return Ok(self.give_up(claim, &ended, signals).await);
        }
        if captured.is_too_much && !self.no_output {
            note(format_args!(
                "the command printed more than {} bytes: stored without its output",
                self.max_output
            ));
        }
        let stored = Stored::new(ended.exit_code(), captured, self.no_output);
        match signals.unless_told_to_end(self.store(claim, stored)).await {
            Some(stores) => stores?,
            None => {
                return Err(Error::Outcome {
                    code: exit::NOT_RECORDED,
                    text: format!(
                        "the command was run, but its result may not be stored: {TOLD_TO_END}"
                    ),
                });
            }
        }
        Ok(command::code(&ended))
    }

    async fn store(&self, mut claim: Claim, stored: Stored) -> Result<(), Error> {
        let without_output = stored.without_output();
        // One that is longer than the key's says nothing, and may be longer than the service takes.
        let kept_for = self.output_retention.map(|kept| kept.min(self.retention));
        let mut stores = claim.complete(Some(stored.into_response()), kept_for).await;
        if stores
            .as_ref()
            .is_err_and(|failure| failure.reason == "TOO_LARGE")
        {
            note("the service takes no output of this size: stored without it");
            let response = without_output.into_response();
            stores = claim.complete(Some(response), kept_for).await;
        }
        match stores {
            Ok(Ok(())) => Ok(()),
            Ok(Err(loss)) => Err(Error::Outcome {
                code: exit::LOST,
                text: format!("the command was run, but its claim was lost meanwhile: {loss}"),
            }),
            Err(failure) => {
                claim.leave();
                Err(Error::Outcome {
                    code: exit::NOT_RECORDED,
                    text: format!("the command was run, but its result is not stored: {failure}"),
                })
            }
        }
    }

    /// The command had no success: the next run may try, as the policy of the claim says where this one may have had an
    /// effect.
    async fn give_up(&self, claim: Claim, ended: &Ended, signals: &mut Signals) -> ExitCode {
        let effect = match ended {
            Ended::NotStarted(_) => {
                note(ended.told_of(&self.command));
                Effect::None
            }
            Ended::Unseen(_) => {
                note(ended.told_of(&self.command));
                Effect::Unknown
            }
            Ended::With(_) => Effect::Unknown,
        };
        let reason = ended.reason();
        let abandoned = match signals
            .unless_told_to_end(claim.abandon(effect, &reason))
            .await
        {
            Some(abandoned) => abandoned.map_err(|failure| failure.to_string()),
            None => Err(TOLD_TO_END.to_owned()),
        };
        if let Err(why) = abandoned {
            note(format_args!(
                "the claim could not be given up, and stands until its lease ends: {why}"
            ));
        }
        command::code(ended)
    }

    fn refused(&self, refused: &Attempt) -> Result<ExitCode, Error> {
        let key = &self.key;
        let (code, text) = match refused {
            Attempt::InFlight(in_flight) => (self.conflict_exit_code, runs(key, in_flight)),
            Attempt::Mismatch(Mismatch { operation }) => (
                exit::MISMATCH,
                format!(
                    "{key} was first used for another command or other arguments ({}), or without --ignore-arguments; \
                     claimlock claims resolve {key} --forget lets it be used anew",
                    printable(operation)
                ),
            ),
            Attempt::Uncertain(Uncertain {
                holder, attempt, ..
            }) => (
                exit::UNCERTAIN,
                format!(
                    "{key} is uncertain: attempt {attempt} by {holder:?} fell silent or failed, and may have had \
                     an effect; settle it with claimlock claims resolve"
                ),
            ),
            Attempt::Lost(loss) => (exit::LOST, format!("{key} could not be claimed: {loss}")),
            Attempt::Claimed(_) | Attempt::Replay(_) => (exit::DEFECT, String::new()),
        };
        Err(Error::Outcome { code, text })
    }
}

/// The service takes none that is shorter, and would say so when the command has been run.
fn output_retention(text: &str) -> Result<Duration, String> {
    match any_duration(text)? {
        kept if kept < Duration::from_millis(1) => Err(format!(
            "{text:?} is less than 1ms; --no-output stores no output at all"
        )),
        kept => Ok(kept),
    }
}

fn runs(key: &str, in_flight: &InFlight) -> String {
    match printable(&in_flight.holder).as_str() {
        "" => format!("{key} is running elsewhere"),
        holder => format!("{key} is running elsewhere ({holder})"),
    }
}

fn replay_it(replay: Replay) -> Result<ExitCode, Error> {
    let Some(response) = replay.response else {
        return Err(Error::Outcome {
            code: exit::RESPONSE_GONE,
            text: "it was done before, and its exit code and output are not kept".to_owned(),
        });
    };
    Stored::from_response(response.into()).replay()
}
