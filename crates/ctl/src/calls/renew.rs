//! `claimlock renew`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::{
    RenewClaimRequest, RenewLockRequest, renew_claim_response, renew_lock_response,
};
use claimlock_client::{json, wire};
use claimlock_domain::limits::MAX_CHECKPOINT;
use clap::{Args, Subcommand};

use crate::connection::ConnectionArgs;
use crate::terminal::input::{Input, lock_name};
use crate::terminal::output;
use crate::terminal::output::JsonOutput;
use crate::{Error, exit};
use claimlock_common::settings::any_duration;

const HELP: &str = concat!(
    "\
Examples:
  Extend a lock's lease to five minutes from now:
    claimlock renew lock backup --token \"$token\" --lease 5m

  Save a checkpoint from a command running under claimlock once:
    claimlock renew claim \"$CLAIMLOCK_KEY\" --token \"$CLAIMLOCK_TOKEN\" \\
      --checkpoint progress.txt

Prints the RenewLockResponse or RenewClaimResponse message. Renewal never shortens a lease.

",
    exit::codes!(
        "
   0  renewed
  76  lost: this token no longer holds the claim or lock
"
    )
);

/// Extend the lease on a claim or lock
#[derive(Args)]
#[command(after_help = HELP)]
pub struct RenewCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Claim(RenewClaim),
    Lock(RenewLock),
}

/// Extend the lease on a claim
#[derive(Args)]
#[command(after_help = HELP)]
struct RenewClaim {
    /// The idempotency key
    key: String,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", env = "CLAIMLOCK_SCOPE", default_value = "")]
    scope: String,

    /// The token that holds the claim
    #[arg(long, value_name = "TOKEN")]
    token: String,

    /// New lease duration, from now [default: the original duration]
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    lease: Option<Duration>,

    /// File with progress to save for a takeover, at most 64 KiB; - for standard input
    #[arg(long, value_name = "PATH")]
    checkpoint: Option<Input>,

    #[command(flatten)]
    output: JsonOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Extend the lease on a lock
#[derive(Args)]
#[command(after_help = HELP)]
struct RenewLock {
    /// The locked resource
    #[arg(value_parser = lock_name())]
    name: String,

    /// The token that holds the lock
    #[arg(long, value_name = "TOKEN")]
    token: String,

    /// New lease duration, from now [default: the original duration]
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    lease: Option<Duration>,

    #[command(flatten)]
    output: JsonOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl RenewCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        match self.command {
            Command::Claim(claim) => claim.run().await,
            Command::Lock(lock) => lock.run().await,
        }
    }
}

impl RenewClaim {
    async fn run(self) -> Result<ExitCode, Error> {
        use renew_claim_response::Outcome;
        let client = self.connection.client()?;
        let read = |input: &Input| input.read_at_most(MAX_CHECKPOINT as u64);
        let checkpoint = self.checkpoint.as_ref().map(read).transpose()?;
        let response = client
            .renew_claim(RenewClaimRequest {
                scope: self.scope,
                key: self.key.clone(),
                claim_token: self.token,
                lease: self.lease.map(wire),
                checkpoint: checkpoint.map(Into::into),
                ..Default::default()
            })
            .await?;
        output::response(
            self.output.format,
            &json::to_value("RenewClaimResponse", &response),
        )?;
        Ok(ExitCode::from(match response.outcome {
            Some(Outcome::Renewed(_)) => 0,
            Some(Outcome::Lost(lost)) => super::complete::report_lost(&lost, &self.key),
            None => exit::INTERNAL,
        }))
    }
}

impl RenewLock {
    async fn run(self) -> Result<ExitCode, Error> {
        use renew_lock_response::Outcome;
        let client = self.connection.client()?;
        let response = client
            .renew_lock(RenewLockRequest {
                resource: self.name,
                lock_token: self.token,
                lease: self.lease.map(wire),
                ..Default::default()
            })
            .await?;
        output::response(
            self.output.format,
            &json::to_value("RenewLockResponse", &response),
        )?;
        Ok(ExitCode::from(match response.outcome {
            Some(Outcome::Renewed(_)) => 0,
            Some(Outcome::Lost(_)) => exit::LOST,
            None => exit::INTERNAL,
        }))
    }
}
