//! `claimlock locks release`.

use std::process::ExitCode;

use claimlock_client::Client;
use claimlock_client::proto::{ForceReleaseLockRequest, GetLockRequest, LockInfo};
use clap::Args;
use serde_json::json;

use super::super::change::{self, ChangeError};
use super::{details, fetch, to_json};
use crate::connection::ConnectionArgs;
use crate::terminal::confirm::{Confirm, not_applied};
use crate::terminal::humanize::duration;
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

/// The fencing token that stands for whoever holds the lock.
const ALL_HOLDERS: i64 = 0;

/// Force-release a lock
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Release {
    /// The locked resource
    name: String,

    /// Reason for the audit log, at most 1 KiB
    #[arg(long, value_name = "TEXT")]
    reason: String,

    /// Release only the holder with this fencing token, as shown by locks get [default: the
    /// holders that the prompt shows; with --yes, all]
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
                .prompt(&details(&before, &self.name), "Force-release all holders?")?;
        }
        let tokens = match self.fencing_token {
            Some(token) => vec![token],
            None if self.confirm.yes => vec![ALL_HOLDERS],
            // Only what the prompt has shown: the lock may have a new holder by now.
            None if before.holders.is_empty() => vec![before.fencing_token.max(1)],
            None => before.holders.iter().map(|it| it.fencing_token).collect(),
        };
        let mut released = 0;
        for &token in &tokens {
            let result = release(&client, &before, token, &self.reason).await;
            if result.is_err() && released > 0 {
                output::note(format_args!(
                    "released {released} holders before this error"
                ));
            }
            released += result?;
        }
        match self.output.format {
            Format::Json => {
                let result = json!({"releasedHolders": released, "before": to_json(&before)});
                output::line(&result.to_string())?;
            }
            Format::Table if released == 1 => output::line("released 1 holder")?,
            Format::Table => output::line(&format!("released {released} holders"))?,
        }
        match tokens[0] {
            token if released > 0 || token == ALL_HOLDERS || is_last_holder(&before, token) => {
                Ok(ExitCode::SUCCESS)
            }
            token => Err(not_applied(format!(
                "no holder has fencing token {token}; any remaining hold_at_least or lock_delay \
                 for that token was cleared"
            ))),
        }
    }
}

/// Whether only a minimum hold time or lock delay is left, and the token is that of the last grant.
fn is_last_holder(lock: &LockInfo, fencing_token: i64) -> bool {
    lock.holders.is_empty() && lock.fencing_token == fencing_token
}

/// Ends a grant of `lock`, with its minimum hold time and lock delay. Returns how many holders had
/// a valid lease.
pub(crate) async fn release(
    client: &Client,
    lock: &LockInfo,
    fencing_token: i64,
    reason: &str,
) -> Result<i32, ChangeError> {
    let (tenant, resource) = (lock.tenant.clone(), lock.resource.clone());
    let request = &ForceReleaseLockRequest {
        tenant: tenant.clone(),
        resource: resource.clone(),
        fencing_token,
        reason: reason.to_owned(),
    };
    let call = |client: Client| async move {
        let response = client.force_release_lock(request.clone()).await;
        response.map(|response| response.released_holders)
    };
    if fencing_token == ALL_HOLDERS {
        // A retry would release the next holder.
        let result = call(client.without_retries()).await;
        return result.map_err(ChangeError::from_write);
    }
    if !is_last_holder(lock, fencing_token) {
        let gone = || format!("no holder has fencing token {fencing_token}");
        return change::send(client, call, |released| (*released == 0).then(gone)).await;
    }
    // The response does not say whether this has freed the lock.
    let released = change::send(client, call, |_| None).await?;
    let now = client.get_lock(GetLockRequest { tenant, resource }).await;
    let now = now.map_err(|failure| ChangeError::NoResponse(failure.into()))?;
    let is_blocked = |now: &LockInfo| now.free_in.is_some_and(|left| left.seconds > 0);
    match now.lock {
        Some(now) if is_last_holder(&now, fencing_token) && is_blocked(&now) => {
            Err(ChangeError::Changed(format!(
                "an earlier holder still blocks the lock for {}; only claimlock locks release \
                 --yes ends that, together with any new holder",
                duration(now.free_in)
            )))
        }
        _ => Ok(released),
    }
}
