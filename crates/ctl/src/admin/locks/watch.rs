//! `claimlock locks watch`.

use std::process::ExitCode;
use std::time::SystemTime;

use claimlock_client::json;
use claimlock_client::proto::WatchLockResponse;
use clap::Args;

use crate::connection::ConnectionArgs;
use crate::terminal::humanize::text;
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput, note};
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Print the leader of an election, and then each change:
    claimlock locks watch scheduler

A short term may be skipped. An outage is reported on standard error and retried; it is never \
shown as a vacancy. JSON output is one WatchLockResponse message per line.

",
    exit::codes!(
        "
   0  success
  66  with --once, the lock has no exclusive holder
"
    )
);

/// Follow a lock's exclusive holder
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Watch {
    /// The resource or election
    name: String,

    /// Print the current state and exit
    #[arg(long)]
    once: bool,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Watch {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        if self.once {
            let holder = client.leader(&self.name).await?;
            let code = holder.as_ref().map_or(exit::NO_RECORD, |_| 0);
            self.print(&WatchLockResponse { holder })?;
            return Ok(code.into());
        }
        let mut observer = client.observe(&self.name);
        loop {
            let report = |failure| note(format_args!("{failure}; retrying"));
            let holder = observer.changed_with(report).await?;
            if !self.print(&WatchLockResponse { holder })? {
                return Ok(ExitCode::SUCCESS);
            }
        }
    }

    /// Returns whether the output is still open.
    fn print(&self, state: &WatchLockResponse) -> Result<bool, Error> {
        #[expect(clippy::disallowed_methods, reason = "the time is only displayed")]
        let now = humantime::format_rfc3339_millis(SystemTime::now());
        let line = match (self.output.format, &state.holder) {
            (Format::Json, _) => json::to_value("WatchLockResponse", state).to_string(),
            (Format::Table, None) => format!("{now}  vacant"),
            (Format::Table, Some(leader)) => {
                format!("{now}  {}  {}", leader.fencing_token, text(&leader.holder))
            }
        };
        output::write_if_open(format!("{line}\n").as_bytes())
    }
}
