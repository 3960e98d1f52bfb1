//! `claimlock complete`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::complete_response::Outcome;
use claimlock_client::proto::{CompleteRequest, Header, LossReason, Lost, StoredResponse};
use claimlock_client::{json, wire};
use clap::Args;

use crate::connection::ConnectionArgs;
use crate::terminal::humanize::command;
use crate::terminal::input::Input;
use crate::terminal::output;
use crate::terminal::output::JsonOutput;
use crate::{Error, exit};
use claimlock_common::settings::any_duration;

const HELP: &str = concat!(
    "\
Examples:
  Mark the work as done:
    claimlock complete \"order-$ID\" --token \"$token\"

  Also store a response for later claims to replay:
    claimlock complete \"$KEY\" --token \"$token\" --status 201 \\
      --header 'content-type: application/json' --body response.json

Prints the CompleteResponse message. Safe to retry.

",
    exit::codes!(
        "
   0  completed
  76  lost: this token does not hold the claim, and nothing was stored
"
    )
);

/// Complete a claim and store its result
///
/// Later claims of the key replay the result.
#[derive(Args)]
#[command(after_help = HELP)]
pub struct CompleteCommand {
    /// The idempotency key
    key: String,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", env = "CLAIMLOCK_SCOPE", default_value = "")]
    scope: String,

    /// The token that holds the claim
    #[arg(long, value_name = "TOKEN")]
    token: String,

    /// Response status, such as an HTTP status code
    #[arg(long, value_name = "NUMBER")]
    status: Option<i32>,

    /// Response header; repeatable
    #[arg(long = "header", value_name = "NAME: VALUE", value_parser = header)]
    headers: Vec<(String, String)>,

    /// File with the response body; - for standard input
    #[arg(long, value_name = "PATH")]
    body: Option<Input>,

    /// How long to retain the key from now [default: the claim's retention]
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    retention: Option<Duration>,

    /// How long to retain the response, if shorter than the key's retention [default: same as the
    /// key]
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    response_retention: Option<Duration>,

    #[command(flatten)]
    output: JsonOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Parses `name: value`.
pub(crate) fn header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once(':')
        .ok_or_else(|| format!("invalid header {text:?}: expected 'name: value'"))?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

/// Builds the response to store, or `None` if no part of it was given.
pub(crate) fn response(
    status: Option<i32>,
    headers: Vec<(String, String)>,
    body: Option<&Input>,
) -> Result<Option<StoredResponse>, Error> {
    if status.is_none() && headers.is_empty() && body.is_none() {
        return Ok(None);
    }
    let headers = headers.into_iter().map(|(name, value)| Header {
        name,
        value: value.into_bytes().into(),
    });
    Ok(Some(StoredResponse {
        status: status.unwrap_or_default(),
        headers: headers.collect(),
        body: match body {
            Some(body) => body.read()?.into(),
            None => Default::default(),
        },
    }))
}

impl CompleteCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        let response = client
            .complete(CompleteRequest {
                scope: self.scope,
                key: self.key.clone(),
                claim_token: self.token,
                response: response(self.status, self.headers, self.body.as_ref())?,
                retention: self.retention.map(wire),
                response_retention: self.response_retention.map(wire),
                ..Default::default()
            })
            .await?;
        output::response(
            self.output.format,
            &json::to_value("CompleteResponse", &response),
        )?;
        Ok(ExitCode::from(match response.outcome {
            Some(Outcome::Completed(_)) => 0,
            Some(Outcome::Lost(lost)) => report_lost(&lost, &self.key),
            None => exit::INTERNAL,
        }))
    }
}

/// Returns the exit code for a holder's lost claim, after a hint if `--scope` may be wrong.
pub(crate) fn report_lost(lost: &Lost, key: &str) -> u8 {
    if lost.reason() == LossReason::NotFound {
        let search = command("claims ls --all-tenants", None, &[("key", key)]);
        output::note(format_args!(
            "check --scope and --tenant; to search every scope, run: {search}"
        ));
    }
    exit::LOST
}
