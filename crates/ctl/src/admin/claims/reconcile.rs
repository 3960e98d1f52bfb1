//! `claimlock claims reconcile`.

use std::num::NonZeroUsize;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use claimlock_client::Client;
use claimlock_client::proto::Forget;
use claimlock_client::proto::resolve_inspected_claim_request::Resolution;
use clap::Args;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use super::super::change::ChangeError;
use super::super::records::claim::Claim;
use super::super::records::database::DatabaseArgs;
use super::super::records::{advice, response};
use super::batch::{self, Change, Outcome, describe_change};
use super::filter::{Selection, age_of, note_near_misses};
use super::ids::CallArg;
use crate::connection::ConnectionArgs;
use crate::shell::command::{CommandLine, Termination};
use crate::terminal::humanize::short;
use crate::terminal::output::TableOutput;
use crate::{Error, exit};
use claimlock_common::settings::any_duration;
use claimlock_common::{json_bytes, text_file};

const HELP: &str = concat!(
    r#"Examples:
  Show what the program would decide, then apply its verdicts:
    claimlock claims reconcile --operation charge --dry-run -- ./check-payment
    claimlock claims reconcile --operation charge -- ./check-payment

The command runs once per uncertain claim. Its standard input is the JSON of claims get, with the checkpoint in base64, and with --call the reference and both downstreamKeys. It must exit with 0 and print one verdict:
    {"resolution": "complete", "reason": "charge ch_42",
     "response": {"status": 201, "bodyJson": {"charge": "ch_42"}}}
    {"resolution": "forget", "reason": "no charge"}
    {"resolution": "skip", "reason": "still pending"}

A failure, a timeout or any other output changes nothing. Nor does a verdict on a claim that has changed meanwhile, so concurrent runs are safe.

"#,
    exit::codes!(
        "
   0  no uncertain claim that matches the filters remains
  79  some remain, including those younger than --min-age
 126  the command is not executable
 127  the command was not found
"
    )
);

/// Room for the largest response that a server can store, in base64.
const MAX_VERDICT_BYTES: u64 = 96 * 1024 * 1024;

/// Resolve uncertain claims with your own program
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Reconcile {
    #[command(flatten)]
    selection: Selection,

    /// Skip claims whose lease ended more recently; must exceed the worker's timeout plus the
    /// provider's reporting delay
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = any_duration)]
    min_age: Duration,

    #[command(flatten)]
    call: CallArg,

    /// Run the command and report its verdicts, but change nothing
    #[arg(long)]
    dry_run: bool,

    /// Time limit for each run of the command
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    timeout: Duration,

    /// Number of commands to run at a time
    #[arg(long, value_name = "COUNT", default_value = "1")]
    jobs: NonZeroUsize,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    database: DatabaseArgs,

    #[command(flatten)]
    connection: ConnectionArgs,

    #[command(flatten)]
    command: CommandLine,
}

/// The command's output.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Verdict {
    resolution: String,
    reason: Option<String>,
    response: Option<Box<RawValue>>,
}

/// Kills a command's process group after a timeout or a signal.
struct KillOnDrop(Option<i32>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Fails only if every process has already exited.
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
    }
}

impl Reconcile {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        if let Some(ended) = self.command.not_runnable() {
            let (code, text) = (ended.exit_code(), ended.describe(&self.command));
            return Err(Error::Outcome { code, text });
        }
        let client = self.selection.client(&self.connection)?;
        let (claims, near_misses) = self.selection.list(&client).await?;
        note_near_misses(near_misses);
        let names = Vec::from_iter(claims.iter().map(|claim| claim.info.clone()));
        advice::warn(self.database.if_usable().as_ref(), &names, true).await;
        let reconcile = async |claim: &Claim| self.reconcile(&client, claim).await;
        let (jobs, format) = (self.jobs.get(), self.output.format);
        let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::Signals)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(Error::Signals)?;
        let applied = tokio::select! {
            applied = batch::process(&claims, |c| &c.info, jobs, format, reconcile) => applied?,
            _ = interrupt.recv() => return Ok(exit::from_signal(Signal::SIGINT as i32)),
            _ = terminate.recv() => return Ok(exit::from_signal(Signal::SIGTERM as i32)),
        };
        let (remaining, verb) = match self.dry_run {
            true => (claims.len() - applied, "would remain"),
            false => (self.selection.list(&client).await?.0.len(), "remain"),
        };
        match remaining {
            0 => Ok(ExitCode::SUCCESS),
            _ => Err(Error::Outcome {
                code: exit::UNCERTAIN,
                text: format!("{remaining} uncertain claims {verb}"),
            }),
        }
    }

    async fn reconcile(&self, client: &Client, listed: &Claim) -> Result<Outcome, ChangeError> {
        if age_of(listed) < self.min_age {
            let why = format!("younger than --min-age {}", short(self.min_age));
            return Ok(Outcome::Skipped(why));
        }
        let (claim, checkpoint) = match Claim::inspect(client, &listed.info, true).await? {
            Some(now) if now.0.details.etag == listed.details.etag => now,
            now => {
                let now = now.map(|(now, _)| now.info);
                return Ok(Outcome::Changed(describe_change(now.as_ref())));
            }
        };
        let mut input = self.call.to_json(&claim);
        input["checkpoint"] = STANDARD.encode(checkpoint).into();
        let output = self.run_command(format!("{input}\n")).await;
        match output.and_then(|output| self.parse_verdict(claim, &output)) {
            Ok(change) => change.apply(client, self.dry_run).await,
            Err(why) => Ok(Outcome::Skipped(why)),
        }
    }

    /// Returns the command's output if it succeeds in time.
    async fn run_command(&self, input: String) -> Result<Vec<u8>, String> {
        let mut command = Command::new(&self.command.argv[0]);
        command.args(&self.command.argv[1..]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        let mut child = command
            .spawn()
            .map_err(|error| Termination::NotStarted(error).reason())?;
        let mut group = KillOnDrop(child.id().and_then(|id| id.try_into().ok()));
        let mut stdin = child.stdin.take().expect("standard input is piped");
        let mut stdout = child
            .stdout
            .take()
            .expect("standard output is piped")
            .take(MAX_VERDICT_BYTES);
        let mut output = Vec::new();
        let finished = async {
            // The command need not read its input.
            let write = async move { stdin.write_all(input.as_bytes()).await };
            tokio::join!(write, stdout.read_to_end(&mut output)).1?;
            child.wait().await
        };
        let status = tokio::time::timeout(self.timeout, finished).await;
        let status =
            status.map_err(|_| format!("the command timed out after {}", short(self.timeout)))?;
        let status = status.map_err(|error| Termination::Unknown(error).reason())?;
        // The process has been reaped, so its ID can be reused.
        group.0.take();
        match status.success() {
            true => Ok(output),
            false => Err(Termination::Exited(status).reason()),
        }
    }

    /// Returns the change to apply, or why the claim is skipped.
    fn parse_verdict(&self, claim: Claim, output: &[u8]) -> Result<Change, String> {
        let invalid = |why: &dyn std::fmt::Display| format!("invalid verdict: {why}");
        let output = text_file::decode(output).map_err(|error| invalid(&error))?;
        if !output.trim_ascii_start().starts_with('{') {
            return Err(invalid(&"expected one JSON object on standard output"));
        }
        let verdict: Verdict = serde_json::from_str(&output).map_err(|error| invalid(&error))?;
        let reason = verdict
            .reason
            .unwrap_or_else(|| format!("verdict of {}", self.command.name()));
        let response = verdict.response.as_deref();
        let resolution = match (verdict.resolution.as_str(), response) {
            ("complete", Some(response)) => {
                let stored = json_bytes::stored_response(response).map_err(|why| invalid(&why))?;
                response::check(&stored).map_err(|why| invalid(&why))?;
                Resolution::Complete(stored)
            }
            ("complete", None) => {
                return Err(invalid(
                    &r#"complete needs a "response", such as {"status": 204}"#,
                ));
            }
            ("forget", None) => Resolution::Forget(Forget {}),
            ("forget", Some(_)) => return Err(invalid(&r#"forget cannot have a "response""#)),
            ("skip", _) => return Err(reason),
            _ => return Err(invalid(&r#""resolution" must be complete, forget or skip"#)),
        };
        Ok(Change {
            claim,
            resolution,
            reason,
        })
    }
}
