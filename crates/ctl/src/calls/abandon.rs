//! `claimlock abandon`.

use std::process::ExitCode;

use claimlock_client::json;
use claimlock_client::proto::abandon_response::Outcome;
use claimlock_client::proto::{AbandonEffect, AbandonRequest};
use clap::{Args, ValueEnum};

use crate::connection::ConnectionArgs;
use crate::terminal::output;
use crate::terminal::output::JsonOutput;
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Allow a retry after the card was declined:
    claimlock abandon \"order-$ID\" --token \"$token\" --effect none \\
      --reason declined

  Report an unknown result after the connection was lost:
    claimlock abandon \"order-$ID\" --token \"$token\" --effect unknown

Prints the AbandonResponse message. Safe to retry.

",
    exit::codes!(
        "
   0  abandoned
  76  lost: this token does not hold the claim
"
    )
);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum EffectArg {
    /// No side effects; the next claim may do the work
    None,
    /// Possible side effects; treated as if the lease expired now
    Unknown,
}

/// Abandon a claim without storing a result
#[derive(Args)]
#[command(after_help = HELP)]
pub struct AbandonCommand {
    /// The idempotency key
    key: String,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", env = "CLAIMLOCK_SCOPE", default_value = "")]
    scope: String,

    /// The token that holds the claim
    #[arg(long, value_name = "TOKEN")]
    token: String,

    /// Whether the work may have had side effects
    #[arg(long, value_name = "EFFECT")]
    effect: EffectArg,

    /// Reason shown to operators, at most 1 KiB
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,

    /// With --effect none: keep the fingerprint and checkpoint for the next claim
    #[arg(long)]
    keep_checkpoint: bool,

    #[command(flatten)]
    output: JsonOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl AbandonCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        let mut request = AbandonRequest {
            scope: self.scope,
            key: self.key,
            claim_token: self.token,
            reason: self.reason,
            keep_checkpoint: self.keep_checkpoint,
            ..Default::default()
        };
        request.set_effect(match self.effect {
            EffectArg::None => AbandonEffect::None,
            EffectArg::Unknown => AbandonEffect::Unknown,
        });
        let response = client.abandon(request).await?;
        output::response(
            self.output.format,
            &json::to_value("AbandonResponse", &response),
        )?;
        Ok(ExitCode::from(match response.outcome {
            Some(Outcome::Abandoned(_)) => 0,
            Some(Outcome::Lost(_)) => exit::LOST,
            None => exit::INTERNAL,
        }))
    }
}
