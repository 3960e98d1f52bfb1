//! `claimlock locks release`.

use std::process::ExitCode;

use claimlock_client::proto::ForceReleaseLockRequest;
use clap::Args;
use serde_json::json;

use super::{details, fetch, to_json};
use crate::connection::ConnectionArgs;
use crate::terminal::confirm::{Confirm, not_applied};
use crate::terminal::input::lock_name;
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput};
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Release a lock whose holder is stuck but still renewing:
    claimlock locks release nightly-report \\
      --reason 'node-a hangs in the kernel, rebooted'

  Release one holder of a shared lock, without a prompt:
    claimlock locks release transcode --fencing-token 1796058110114030 \\
      --reason 'worker 3 is gone'

This does not stop the holder: the resource must check fencing tokens to reject its writes. The \
next holder gets a higher token. A crashed holder needs no release, because its lease expires. The \
reason is recorded in the server's audit log.

",
    exit::codes!(
        "
   0  released
  66  the lock is free
  82  not released: no holder has this fencing token, or confirmation declined
"
    )
);

/// Force-release a lock
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Release {
    /// The locked resource
    #[arg(value_parser = lock_name())]
    name: String,

    /// Reason for the audit log, at most 1 KiB
    #[arg(long, value_name = "TEXT")]
    reason: String,

    /// Release only the holder with this fencing token, as shown by locks get [default: all
    /// holders, after confirmation]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i64).range(1..))]
    fencing_token: Option<i64>,

    #[command(flatten)]
    confirm: Confirm,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Release {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        if self.fencing_token.is_none() {
            self.confirm.ensure_available()?;
        }
        let client = self.connection.client()?;
        let before = fetch(&client, &self.name).await?;
        if self.fencing_token.is_none() {
            self.confirm
                .prompt(&details(&before), "Force-release all holders?")?;
        }
        let result = client
            .force_release_lock(ForceReleaseLockRequest {
                resource: self.name,
                fencing_token: self.fencing_token.unwrap_or_default(),
                reason: self.reason,
                ..Default::default()
            })
            .await?;
        let released = result.released_holders;
        match self.output.format {
            Format::Json => {
                let result = json!({"releasedHolders": released, "before": to_json(&before)});
                output::line(&result.to_string())?;
            }
            Format::Table if released == 1 => output::line("released 1 holder")?,
            Format::Table => output::line(&format!("released {released} holders"))?,
        }
        match self.fencing_token {
            Some(token) if released == 0 => Err(not_applied(format!(
                "no holder has fencing token {token}; any remaining hold_at_least or lock_delay \
                 for that token was cleared"
            ))),
            _ => Ok(ExitCode::SUCCESS),
        }
    }
}
