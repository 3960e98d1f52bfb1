//! `claimlock acquire`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::acquire_lock_response::Outcome;
use claimlock_client::proto::{AcquireLockRequest, LockMode};
use claimlock_client::{json, wire};
use clap::Args;

use crate::connection::ConnectionArgs;
use crate::terminal::input::lock_name;
use crate::terminal::output;
use crate::terminal::output::JsonOutput;
use crate::{Error, connection, exit};
use claimlock_common::settings::any_duration;

const HELP: &str = concat!(
    "\
Examples:
  Hold a lock until the script exits, for at most ten minutes:
    token=$(uuidgen)
    claimlock acquire backup --token \"$token\" --lease 10m || exit
    trap 'claimlock release backup --token \"$token\"' EXIT

Prints the AcquireLockResponse message. To run a command with automatic renewal, use claimlock \
lock.

",
    exit::codes!(
        "
   0  acquired
  75  the lock is already held
  76  lost: the token is spent
"
    )
);

/// Acquire a lock
///
/// The lock is held until it is released or its lease expires. Extend the lease with claimlock
/// renew lock.
#[derive(Args)]
#[command(after_help = HELP)]
pub struct AcquireCommand {
    /// Resource to lock: any text without control characters
    #[arg(value_parser = lock_name())]
    name: String,

    /// Lock token, 16 to 64 characters of [A-Za-z0-9_-]; reuse it to retry safely [default: random,
    /// returned in the response]
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,

    /// Holder name shown to operators [default: hostname and PID]
    #[arg(long, value_name = "TEXT")]
    holder: Option<String>,

    /// Lease duration, from 1ms to 24h
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    lease: Duration,

    /// Time to wait in the FIFO queue, at most 1h; a retry with the same token within 3s keeps its
    /// position
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    wait: Option<Duration>,

    /// Acquire a shared lock instead of an exclusive one
    #[arg(long)]
    shared: bool,

    /// Maximum number of shared holders [default: unlimited]
    #[arg(long, value_name = "COUNT", requires = "shared")]
    max_holders: Option<i32>,

    /// Minimum time the lock stays held, even if released sooner
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    hold_at_least: Option<Duration>,

    /// Time the lock stays unavailable after its lease expires, at most 60s
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    lock_delay: Option<Duration>,

    #[command(flatten)]
    output: JsonOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl AcquireCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        let mut request = AcquireLockRequest {
            resource: self.name,
            lock_token: self.token.unwrap_or_else(claimlock_client::new_token),
            holder: self.holder.unwrap_or_else(connection::default_holder),
            lease: Some(wire(self.lease)),
            wait: self.wait.map(wire),
            max_holders: self.max_holders.unwrap_or_default(),
            hold_at_least: self.hold_at_least.map(wire),
            lock_delay: self.lock_delay.map(wire),
            ..Default::default()
        };
        if self.shared {
            request.set_mode(LockMode::Shared);
        }
        let response = client.acquire_lock(request).await?;
        output::response(
            self.output.format,
            &json::to_value("AcquireLockResponse", &response),
        )?;
        Ok(ExitCode::from(match response.outcome {
            Some(Outcome::Acquired(_)) => 0,
            Some(Outcome::Held(_)) => exit::HELD,
            Some(Outcome::Lost(_)) => exit::LOST,
            None => exit::INTERNAL,
        }))
    }
}
