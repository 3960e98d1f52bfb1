//! `claimlock claims resolve`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::resolve_inspected_claim_request::Resolution;
use claimlock_client::proto::{ClaimInfo, ClaimState, EraseResponse, Forget, LateChange};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures_util::TryFutureExt as _;
use serde_json::json;

use super::super::change::ChangeError;
use super::super::records::claim::{Claim, fields, state, to_json};
use super::super::records::database::DatabaseArgs;
use super::super::records::{advice, lookup, response as stored};
use super::batch::{Change, describe_change};
use super::bulk;
use crate::calls::complete::{header, response};
use crate::connection::ConnectionArgs;
use crate::terminal::confirm::{Confirm, not_applied};
use crate::terminal::input::{Input, usage};
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput, note};
use crate::terminal::table::Table;
use crate::{Error, exit};
use claimlock_common::settings::any_duration;
use claimlock_domain::uncertain::REFUSED_ETAG;

const HELP: &str = concat!(
    "\
Examples:
  The card was charged, so store a response for later claims to replay:
    claimlock claims resolve order-1001 --complete --status 201 \\
      --header 'content-type: application/json' --body response.json \\
      --reason 'charged, see bank ref 88'

  The same for a function, whose retry returns this value:
    claimlock claims resolve order-1001 --complete --value '{\"id\": \"ch-42\"}' \\
      --reason 'charged, see bank ref 88'

  The card was not charged, so allow a retry:
    claimlock claims resolve order-1001 --forget \\
      --reason 'not charged, see bank ref 88'

  Resolve what a script has inspected, without a prompt:
    etag=$(claimlock claims get order-1001 -o json | jq -r .etag)
    claimlock claims resolve order-1001 --etag \"$etag\" --forget \\
      --reason 'not charged, see bank ref 88'

  Resolve the claims in a file from claims ls -o json:
    claimlock claims resolve --from unpaid.jsonl --forget --reason 'outage 7'

Prints the claim before and after the change, and records the reason in the server's audit log. \
The claim is not modified if its lease is active or it has changed since it was inspected. If its \
holder hangs, use claims end first.

--fencing-token and --yes do not say what was inspected. They refuse to complete or forget a claim \
that changed after its lease had ended, and --yes refuses to forget a completed one, unless \
--overwrite is given.

With --from and --complete, each claim gets the StoredResponse in the \"response\" field of its \
line, or else only --status or --value null. Write its content as bodyText or bodyJson, and a header's as valueText; \
body and value are base64. With --from and --tenant, a line of another tenant is an error.

",
    exit::codes!(
        "
   0  resolved
  66  key not found
  82  not resolved: a claim changed, its lease is active, the action does not
      apply, or confirmation was declined
"
    )
);

/// `requires = "complete"` would not work: clap waives it when a conflicting flag is present.
const OTHER_THAN_COMPLETE: [&str; 3] = ["forget", "erase_response", "extend"];

/// Resolve claims manually
///
/// Applies to claims that are uncertain, abandoned or completed, or whose lease has expired.
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Resolve {
    /// The idempotency key
    #[arg(required_unless_present = "from")]
    key: Option<String>,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", default_value = "")]
    scope: String,

    /// Resolve the claims in this output of claims ls -o json or claims match; - for standard input
    #[arg(long, value_name = "PATH", conflicts_with_all = ["key", "scope", "etag", "fencing_token", "overwrite", "erase_response"])]
    from: Option<Input>,

    /// With --from: report what would happen, and change nothing
    #[arg(long, conflicts_with = "key")]
    dry_run: bool,

    #[command(flatten)]
    action: Action,

    /// Reason for the audit log, at most 1 KiB
    #[arg(long, value_name = "TEXT")]
    reason: String,

    /// Resolve only if the claim still has this etag, as shown by claims get -o json
    #[arg(long, value_name = "TEXT", conflicts_with = "fencing_token", value_parser = NonEmptyStringValueParser::new())]
    etag: Option<String>,

    /// Resolve only the grant with this fencing token, as shown by claims get [default: the current
    /// grant, after confirmation]
    #[arg(long, value_name = "NUMBER")]
    fencing_token: Option<i64>,

    /// With --fencing-token or --yes: also resolve a claim that changed after its lease had ended, or
    /// forget a completed one
    #[arg(long)]
    overwrite: bool,

    /// With --complete: the value that a function returns on a retry, instead of an HTTP response
    #[arg(long, value_name = "JSON", allow_negative_numbers = true, conflicts_with_all = OTHER_THAN_COMPLETE, conflicts_with_all = ["status", "headers", "body"])]
    value: Option<String>,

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
    database: DatabaseArgs,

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

    /// Keep the claim uncertain for at least this long from now, up to the maximum retention
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    extend: Option<Duration>,
}

impl Action {
    fn question(&self) -> &'static str {
        match self {
            Self { complete: true, .. } => "Complete this claim?",
            Self { forget: true, .. } => "Forget this claim and allow the work to run again?",
            Self {
                extend: Some(_), ..
            } => "Extend this claim?",
            Self { .. } => "Erase the stored response?",
        }
    }
}

impl Resolve {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        if let Some(input) = &self.from {
            let has_value = self.value.as_ref().is_some_and(|value| value != "null");
            if has_value || self.body.is_some() || !self.headers.is_empty() {
                return Err(usage(
                    "--body, --header and --value would replay one response to many users; with \
                     --from, give each line its own \"response\", or pass only --status or \
                     --value null",
                ));
            }
            let only = self.connection.explicit_tenant();
            let changes = bulk::read(input, &self.resolution()?, &self.reason, only)?;
            bulk::note_other_tenant(&changes, &self.connection.tenant()?);
            let client = self.connection.client()?;
            self.warn(&changes).await;
            let confirm = (!self.dry_run).then_some(&self.confirm);
            return bulk::run(&client, &changes, confirm, self.output.format).await;
        }
        let is_pinned = self.fencing_token.is_some() || self.etag.is_some();
        if !is_pinned {
            self.confirm.ensure_available()?;
        }
        let client = self.connection.client()?;
        let resolution = self.resolution()?;
        let key = self.key.as_deref().unwrap_or_default();
        let connect = || self.connection.client_without_tenant();
        let before = Claim::fetch(&client, &self.scope, key)
            .or_else(async |e| Err(lookup::explain(e, key, self.output.format, connect).await))
            .await?;
        let refusal = self.refusal(&before);
        let mut change = Change {
            claim: before.clone(),
            resolution,
            reason: self.reason.clone(),
        };
        if refusal.is_none() {
            self.warn(std::slice::from_ref(&change)).await;
        }
        if !is_pinned {
            if let Some(why) = refusal {
                return Err(not_applied(format!("claim not resolved: {why}")));
            }
            let warning = late_change(&before).map(|why| format!("Warning: {why}.\n"));
            let details = before.describe(Vec::new()) + &warning.unwrap_or_default();
            self.confirm.prompt(&details, self.action.question())?;
        }
        if let Some(etag) = refusal
            .as_ref()
            .map(|_| REFUSED_ETAG)
            .or(self.etag.as_deref())
        {
            etag.clone_into(&mut change.claim.details.etag);
        }
        let (resolved, after) = match change.send(&client).await {
            // No attempt can have matched that etag.
            Err(ChangeError::ChangedBeforeRetry(_)) if refusal.is_some() => {
                (false, Some(before.info.clone()))
            }
            result => result?,
        };
        match self.output.format {
            Format::Json => {
                let (before, after) = (to_json(&before.info), after.as_ref().map(to_json));
                let result = json!({"resolved": resolved, "before": before, "after": after});
                output::line(&result.to_string())?;
            }
            Format::Table if resolved => {
                output::write(changes(&before.info, after.as_ref()).as_bytes())?;
            }
            Format::Table => {}
        }
        if resolved {
            return Ok(ExitCode::SUCCESS);
        }
        let why = refusal.unwrap_or_else(|| describe_change(after.as_ref()));
        Err(not_applied(format!("claim not resolved: {why}")))
    }

    /// Says what completing or forgetting does not stop.
    async fn warn(&self, changes: &[Change]) {
        let claims = Vec::from_iter(changes.iter().map(|change| change.claim.info.clone()));
        let may_need_value = |change: &Change| match &change.resolution {
            Resolution::Complete(response) if !stored::is_http(&change.claim.info) => {
                response.status != 0 || response.headers.is_empty()
            }
            _ => false,
        };
        if changes.iter().any(may_need_value) {
            note("warning: the operation is not an HTTP request; a function's retry needs --value");
        }
        if self.action.complete || self.action.forget {
            let database = self.database.if_usable();
            advice::warn(database.as_ref(), &claims, self.action.complete).await;
        }
        if self.action.forget && !claims.is_empty() {
            note(format_args!("warning: {}", advice::MAY_BE_RUNNING));
        }
    }

    fn resolution(&self) -> Result<Resolution, Error> {
        Ok(match &self.action {
            Action { complete: true, .. } => {
                let response = match &self.value {
                    Some(json) => stored::value(json),
                    None => response(self.status, self.headers.clone(), self.body.as_ref())?
                        .unwrap_or_default(),
                };
                stored::check(&response).map_err(usage)?;
                Resolution::Complete(response)
            }
            Action { forget: true, .. } => Resolution::Forget(Forget {}),
            Action {
                extend: Some(time), ..
            } => {
                let time = (*time).try_into();
                Resolution::Extend(time.map_err(|_| usage("--extend is too long"))?)
            }
            Action { .. } => Resolution::EraseResponse(EraseResponse {}),
        })
    }

    /// Why the resolution must not be applied to the claim as it is now.
    fn refusal(&self, now: &Claim) -> Option<String> {
        let (claim, action) = (&now.info, &self.action);
        if self
            .fencing_token
            .is_some_and(|token| token != claim.fencing_token)
        {
            return Some(describe_change(Some(claim)));
        }
        if claim.state() == ClaimState::InFlight {
            return Some(super::end::advice(claim));
        }
        if action.erase_response && claim.state() != ClaimState::Completed {
            return Some(format!(
                "it is {}, so there is no response to erase",
                state(claim)
            ));
        }
        if action.extend.is_some() && claim.state() != ClaimState::Uncertain {
            return Some(format!(
                "it is {}; only an uncertain claim can be extended",
                state(claim)
            ));
        }
        let is_blind = self.etag.is_none() && (self.fencing_token.is_some() || self.confirm.yes);
        // Completing again is how a script corrects the response that it has stored.
        let is_correction = action.complete
            && self.fencing_token.is_none()
            && claim.state() == ClaimState::Completed
            && now.details.late_change() != LateChange::ByHolder;
        let is_risky = (action.complete || action.forget) && is_blind && !is_correction;
        // Repeating the command would forget the retry that it has allowed.
        let forgets_success =
            action.forget && self.fencing_token.is_none() && claim.state() == ClaimState::Completed;
        let why = late_change(now)
            .or_else(|| forgets_success.then(|| "it is completed".to_owned()))
            .filter(|_| is_risky && !self.overwrite)?;
        Some(format!(
            "{why}; inspect it again, then use the prompt, --etag or --overwrite"
        ))
    }
}

/// How the claim may have changed since an operator saw it with an expired lease.
fn late_change(claim: &Claim) -> Option<String> {
    let state = state(&claim.info);
    match claim.details.late_change() {
        LateChange::ByOperator => Some("an operator has already completed it".to_owned()),
        LateChange::ByHolder => Some(format!(
            "its holder was active after the lease had ended, and it is now {state}"
        )),
        LateChange::Unspecified => None,
    }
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
