//! `claimlock claim`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::claim_request::Request as Fingerprint;
use claimlock_client::proto::claim_response::Outcome;
use claimlock_client::proto::{ClaimRequest, LeaseOverPolicy};
use claimlock_client::{json, wire};
use clap::Args;

use crate::connection::ConnectionArgs;
use crate::terminal::input::Input;
use crate::terminal::output;
use crate::terminal::output::JsonOutput;
use crate::{Error, connection, exit};
use claimlock_common::settings::any_duration;

const HELP: &str = concat!(
    "\
Examples:
  Claim a key, do the work, and record its completion:
    token=$(uuidgen)
    claimlock claim \"order-$ID\" --token \"$token\" && charge &&
      claimlock complete \"order-$ID\" --token \"$token\"

  Fingerprint the request to detect reuse of the key with a different body:
    claimlock claim \"$KEY\" --token \"$token\" --operation 'POST /v1/charges' \\
      --json-body request.json

Prints the ClaimResponse message. Do the work only if the exit code is 0. To run a command with \
automatic renewal and completion, use claimlock once.

",
    exit::codes!(
        "
   0  claimed
  65  mismatch: the key was used for a different request
  75  in flight: another caller holds the claim
  76  lost: the token is spent
  79  uncertain: an earlier attempt may have done the work
  80  replay: already completed; the stored response is printed
"
    )
);

/// Claim an idempotency key
///
/// The claim is held until it is completed or abandoned, or its lease expires. Extend the lease
/// with claimlock renew claim.
#[derive(Args)]
#[command(after_help = HELP)]
pub struct ClaimCommand {
    /// The idempotency key, at most 255 printable ASCII characters
    key: String,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", default_value = "")]
    scope: String,

    /// Claim token, 16 to 64 characters of [A-Za-z0-9_-]; reuse it to retry safely [default:
    /// random, returned in the response]
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,

    /// Operation name; reusing the key for a different operation is a mismatch
    #[arg(long, value_name = "TEXT", default_value = "")]
    operation: String,

    /// File with the request body, of which only a hash is stored; - for standard input
    #[arg(long, value_name = "PATH", group = "request")]
    body: Option<Input>,

    /// Like --body, for JSON: key order and whitespace are ignored
    #[arg(long, value_name = "PATH", group = "request")]
    json_body: Option<Input>,

    /// Holder name shown to operators [default: hostname and PID]
    #[arg(long, value_name = "TEXT")]
    holder: Option<String>,

    /// Lease duration, from 1ms to 1h
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    lease: Duration,

    /// How long to retain the key [default: 24h, or the server's maximum if that is lower]
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    retention: Option<Duration>,

    /// Time to wait for an in-flight claim to finish, at most 60s
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    wait: Option<Duration>,

    /// If the lease expires, block takeover until an operator resolves the claim (the default for
    /// a new claim; this flag also applies it to an existing one)
    #[arg(long)]
    uncertain: bool,

    /// If the lease expires, let the next claim take over and do the work again
    #[arg(long, conflicts_with = "uncertain")]
    retry: bool,

    #[command(flatten)]
    output: JsonOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl ClaimCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        let request = match (&self.body, &self.json_body) {
            (Some(body), _) => Some(Fingerprint::Body(body.read()?.into())),
            (None, Some(json)) => Some(Fingerprint::JsonBody(json.read()?.into())),
            (None, None) => None,
        };
        let mut request = ClaimRequest {
            scope: self.scope,
            key: self.key,
            operation: self.operation,
            claim_token: self.token.unwrap_or_else(claimlock_client::new_token),
            holder: self.holder.unwrap_or_else(connection::default_holder),
            lease: Some(wire(self.lease)),
            retention: self.retention.map(wire),
            wait: self.wait.map(wire),
            request,
            ..Default::default()
        };
        if self.uncertain {
            request.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
        } else if self.retry {
            request.set_on_lease_over(LeaseOverPolicy::TakeOver);
        }
        let response = client.claim(request).await?;
        output::response(
            self.output.format,
            &json::to_value("ClaimResponse", &response),
        )?;
        Ok(ExitCode::from(match response.outcome {
            Some(Outcome::Claimed(_)) => 0,
            Some(Outcome::InFlight(_)) => exit::HELD,
            Some(Outcome::Replay(_)) => exit::ALREADY_COMPLETED,
            Some(Outcome::Mismatch(_)) => exit::MISMATCH,
            Some(Outcome::Uncertain(_)) => exit::UNCERTAIN,
            Some(Outcome::Lost(_)) => exit::LOST,
            None => exit::INTERNAL,
        }))
    }
}
