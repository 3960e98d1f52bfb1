//! `claimlock claims resolve`.

use std::process::ExitCode;

use claimlock_client::proto::resolve_claim_request::Resolution;
use claimlock_client::proto::{ClaimInfo, ClaimState, EraseResponse, Forget, ResolveClaimRequest};
use clap::{ArgMatches, Args};
use serde_json::json;

use super::super::complete::{header, response};
use super::super::confirm::{Confirm, not_applied};
use super::super::connection::ConnectionArgs;
use super::super::humanize::duration;
use super::super::input::Input;
use super::super::output::{self, Format, TableOutput};
use super::super::table::{self, Table};
use super::super::{Error, exit};
use super::{ClaimRef, fields, state, to_json};

const HELP: &str = concat!(
    "\
Examples:
  The card was charged, so store a response for later claims to replay:
    claimlock claims resolve order-1001 --complete --status 201 \\
      --header 'content-type: application/json' --body response.json \\
      --reason 'charged, see bank ref 88'

  The card was not charged, so allow a retry:
    claimlock claims resolve order-1001 --forget \\
      --reason 'not charged, see bank ref 88'

  Resolve a specific grant without a prompt:
    token=$(claimlock claims get order-1001 -o json | jq -r .fencingToken)
    claimlock claims resolve order-1001 --fencing-token \"$token\" --forget \\
      --reason 'not charged, see bank ref 88'

Prints the claim before and after the change, and records the reason in the server's audit log. \
The claim is not modified if its lease is active or its fencing token has changed.

",
    exit::codes!(
        "
   0  resolved
  66  key not found
  82  not resolved: the claim changed, its lease is active, the action does not
      apply, or confirmation was declined
"
    )
);

/// `requires = "complete"` would not work: clap waives it when a conflicting flag is present.
const OTHER_THAN_COMPLETE: [&str; 2] = ["forget", "erase_response"];

/// Resolve a claim manually
///
/// Applies to claims that are uncertain, abandoned or completed, or whose lease has expired.
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Resolve {
    #[command(flatten)]
    claim: ClaimRef,

    #[command(flatten)]
    action: Action,

    /// Reason for the audit log, at most 1 KiB
    #[arg(long, value_name = "TEXT")]
    reason: String,

    /// Resolve only the grant with this fencing token, as shown by claims get [default: the current
    /// grant, after confirmation]
    #[arg(long, value_name = "NUMBER")]
    fencing_token: Option<i64>,

    /// With --complete: response status, such as an HTTP status code
    #[arg(long, value_name = "NUMBER", conflicts_with_all = OTHER_THAN_COMPLETE)]
    status: Option<i32>,

    /// With --complete: response header; repeatable
    #[arg(long = "header", value_name = "NAME: VALUE", value_parser = header, conflicts_with_all = OTHER_THAN_COMPLETE)]
    headers: Vec<(String, String)>,

    /// With --complete: file with the response body; - for standard input
    #[arg(long, value_name = "PATH", conflicts_with_all = OTHER_THAN_COMPLETE)]
    body: Option<Input>,

    #[command(flatten)]
    confirm: Confirm,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
struct Action {
    /// The work was done: every later claim replays the response
    #[arg(long)]
    complete: bool,

    /// The work was not done: the next claim may do it, with any request
    #[arg(long)]
    forget: bool,

    /// Keep the key completed, and remove its response
    #[arg(long)]
    erase_response: bool,
}

impl Action {
    fn question(&self) -> &'static str {
        match self {
            Self { complete: true, .. } => "Complete this claim?",
            Self { forget: true, .. } => "Forget this claim and allow the work to run again?",
            Self { .. } => "Erase the stored response?",
        }
    }
}

impl Resolve {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        if self.fencing_token.is_none() {
            self.confirm.ensure_available()?;
        }
        let client = self.connection.client(matches)?;
        let resolution = match &self.action {
            Action { complete: true, .. } => Resolution::Complete(
                response(self.status, self.headers, self.body.as_ref())?.unwrap_or_default(),
            ),
            Action { forget: true, .. } => Resolution::Forget(Forget {}),
            Action { .. } => Resolution::EraseResponse(EraseResponse {}),
        };
        let before = self.claim.fetch(&client).await?;
        let fencing_token = match self.fencing_token {
            Some(token) => token,
            None => {
                if let Some(why) =
                    rejection_reason(Some(&before), before.fencing_token, &self.action)
                {
                    return Err(not_applied(why));
                }
                let details = table::pairs(&fields(&before));
                self.confirm.prompt(&details, self.action.question())?;
                before.fencing_token
            }
        };
        let result = client
            .resolve_claim(ResolveClaimRequest {
                scope: self.claim.scope,
                key: self.claim.key,
                fencing_token,
                reason: self.reason,
                resolution: Some(resolution),
                ..Default::default()
            })
            .await?;
        let after = result.claim.as_ref();
        match self.output.format {
            Format::Json => {
                let after = after.map(to_json);
                let result = json!({"resolved": result.resolved, "before": to_json(&before), "after": after});
                output::line(&result.to_string())?;
            }
            Format::Table if result.resolved => {
                output::write(changes(&before, after).as_bytes())?;
            }
            Format::Table => {}
        }
        if result.resolved {
            return Ok(ExitCode::SUCCESS);
        }
        let why = rejection_reason(after, fencing_token, &self.action);
        Err(not_applied(
            why.unwrap_or_else(|| "claim not resolved".to_owned()),
        ))
    }
}

/// Explains why the server would reject the resolution, if it would.
fn rejection_reason(
    claim: Option<&ClaimInfo>,
    fencing_token: i64,
    action: &Action,
) -> Option<String> {
    let Some(claim) = claim else {
        return Some(
            "claim not resolved: key not found; it was forgotten or has expired".to_owned(),
        );
    };
    let why = if claim.fencing_token != fencing_token {
        format!(
            "it has changed and is now {} with fencing token {}",
            state(claim),
            claim.fencing_token
        )
    } else if claim.state() == ClaimState::InFlight {
        format!(
            "its lease is active for another {}; only the holder can complete or abandon it",
            duration(claim.lease_left)
        )
    } else if action.erase_response && claim.state() != ClaimState::Completed {
        format!("it is {}, so there is no response to erase", state(claim))
    } else {
        return None;
    };
    Some(format!("claim not resolved: {why}"))
}

/// Formats the state and every field that changed.
fn changes(before: &ClaimInfo, after: Option<&ClaimInfo>) -> String {
    let Some(after) = after else {
        return format!(
            "before: {}, attempt {}, fencing token {}\nafter: key forgotten\n",
            state(before),
            before.attempt,
            before.fencing_token
        );
    };
    let after_fields = fields(after);
    let rows: Vec<_> = fields(before)
        .into_iter()
        .zip(after_fields)
        .filter(|((name, before), (_, after))| *name == "state" || before != after)
        .map(|((name, before), (_, after))| vec![name.to_owned(), before, after])
        .collect();
    Table::new(vec!["RESOLVED", "BEFORE", "AFTER"]).page(&rows)
}
