//! `claimlock verify`.

mod checks;
mod counter;
mod report;
mod request;
mod response;
mod transport;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use crate::signals::Signals;
use crate::terminal::confirm::Confirm;
use crate::terminal::output;
use crate::terminal::output::TableOutput;
use crate::terminal::progress::Progress;
use crate::{Error, exit};
use claimlock_common::settings::{SettingsError, any_duration};

const HELP: &str = "\
Examples:
  claimlock verify http://localhost:3000/charges --json '{\"amount\":100}' \\
    -H 'Authorization: Bearer ann' --other-user 'Authorization: Bearer bob' \\
    --strict --count-command 'wc -l < charges.log'

The requests are real, so use test accounts. No Claimlock server is needed.

Exit codes:
   0  every check passed, was skipped or, without --strict, was not proven
  83  a check failed
  84  no check failed, but one was inconclusive or, with --strict, not proven
  69  the first request got no complete response
  82  not confirmed; nothing was sent
   1  local error
   2  invalid flag or value, or --count-command failed before the first request";

/// Check that an HTTP endpoint is safe to retry, by sending it real requests
#[derive(Args)]
#[command(after_help = HELP)]
pub struct Verify {
    #[command(flatten)]
    request: request::RequestArgs,

    /// Shell command that prints how often the endpoint's work has run, as one whole number
    #[arg(long, value_name = "COMMAND")]
    count_command: Option<String>,

    /// How long the count must stay unchanged after each step; raise it for background work
    #[arg(long, value_name = "DURATION", default_value = "500ms", value_parser = any_duration, requires = "count_command")]
    count_settle: Duration,

    /// Exit with 84 if a check is not proven
    #[arg(long)]
    strict: bool,

    /// Omit a check that does not apply; repeatable
    #[arg(long, value_name = "CHECK", value_parser = checks::OPTIONAL)]
    skip: Vec<String>,

    /// PEM file of the CAs to trust for https:// [default: the system's]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,

    /// Time limit for each connection attempt, response, count and wait before a retry
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    timeout: Duration,

    /// Skip the confirmation prompt; required without a terminal
    #[arg(short, long)]
    yes: bool,

    #[command(flatten)]
    output: TableOutput,
}

impl Verify {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let plan = self.request.parse()?;
        let transport = transport::Transport::new(&plan, self.ca_file.as_deref(), self.timeout)?;
        let is_counted = self.count_command.is_some();
        output::note(checks::announcement(&plan, &self.skip, is_counted));
        let confirm = Confirm { yes: self.yes };
        let no_terminal = |_| usage("nothing was sent: without a terminal, confirm with --yes");
        confirm.ensure_available().map_err(no_terminal)?;
        confirm.prompt("", "Send them?")?;

        let progress = Progress::spinner();
        progress.waiting_for("running checks".to_owned());
        let checking = async {
            let mut counter = None;
            if let Some(command) = self.count_command {
                let started = counter::Counter::start(command, self.count_settle, self.timeout);
                let unusable = |why| usage(format!("nothing was sent: --count-command {why}"));
                counter = Some(started.await.map_err(unusable)?);
            }
            Ok::<_, Error>(checks::run(&plan, &transport, &self.skip, counter).await)
        };
        // The count command has its own process group, which Ctrl-C does not reach.
        let signals = is_counted.then(Signals::listen).transpose();
        let report = match signals.map_err(Error::Signals)? {
            Some(mut signals) => tokio::select! {
                report = checking => report?,
                signal = signals.next() => return Ok(signal.exit_code()),
            },
            None => checking.await?,
        };
        drop(progress);
        output::line(&report.render(self.output.format))?;
        Ok(ExitCode::from(match report.verdict() {
            _ if report.is_unreachable => exit::UNAVAILABLE,
            report::Verdict::Fail => exit::CHECK_FAILED,
            report::Verdict::Inconclusive => exit::INCONCLUSIVE,
            report::Verdict::NotProven if self.strict => exit::INCONCLUSIVE,
            report::Verdict::NotProven | report::Verdict::Pass | report::Verdict::Skipped => 0,
        }))
    }
}

fn usage(text: impl ToString) -> Error {
    SettingsError::new(text.to_string()).into()
}
