//! `claimlock claims end`.

use std::process::ExitCode;

use claimlock_client::Client;
use claimlock_client::proto::{
    ClaimInfo, ClaimState, EndClaimRequest, EndClaimResponse, LeaseOverPolicy,
};
use clap::Args;
use futures_util::TryFutureExt as _;
use serde_json::json;

use super::super::change::{self, ChangeError};
use super::super::records::claim::{Claim, state, to_json};
use super::super::records::lookup;
use super::batch::describe_change;
use crate::connection::ConnectionArgs;
use crate::terminal::confirm::{Confirm, not_applied};
use crate::terminal::humanize::{command, duration};
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput};
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Find the oldest running claims, and end one whose holder hangs:
    claimlock claims ls --state in-flight --limit 5
    claimlock claims end order-1001 --reason 'worker 3 hangs in the bank call'

The holder is notified and can no longer renew. Duplicates wait until its current lease expires; \
then the claim becomes uncertain or is taken over, as its policy says. This cannot stop work that \
ignores the notification, and the holder can still complete the claim until it is taken over or \
resolved. A crashed holder needs no ending, because its lease expires.

The reason is shown by claims get, and recorded in the server's audit log. After a timeout, it is \
safe to run the command again with --fencing-token.

",
    exit::codes!(
        "
   0  ended, now or earlier
  66  key not found
  82  not ended: the grant is not running, or confirmation was declined
"
    )
);

/// End a running claim whose holder hangs
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct End {
    /// The idempotency key
    key: String,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", default_value = "")]
    scope: String,

    /// Reason for the audit log, at most 1 KiB
    #[arg(long, value_name = "TEXT")]
    reason: String,

    /// End only the grant with this fencing token, as shown by claims get [default: the current
    /// grant, after confirmation]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i64).range(1..))]
    fencing_token: Option<i64>,

    #[command(flatten)]
    confirm: Confirm,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl End {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        if self.fencing_token.is_none() {
            self.confirm.ensure_available()?;
        }
        let (client, key) = (self.connection.client()?, &self.key);
        let connect = || self.connection.client_without_tenant();
        let before = Claim::fetch(&client, &self.scope, key)
            .or_else(async |e| Err(lookup::explain(e, key, self.output.format, connect).await))
            .await?;
        if self.fencing_token.is_none() {
            // Only a grant that its holder has neither completed nor abandoned has a lease.
            if before.info.lease_left.is_none() {
                return Err(not_ended(Some(&before.info), before.info.fencing_token));
            }
            let (shown, next) = (before.describe(Vec::new()), consequence(&before.info));
            let details = format!("{shown}If you end it, {next}.\n");
            self.confirm.prompt(&details, "End this claim?")?;
        }
        let fencing_token = self.fencing_token.unwrap_or(before.info.fencing_token);
        let request = EndClaimRequest {
            scope: self.scope,
            key: self.key,
            fencing_token,
            reason: self.reason,
            ..Default::default()
        };
        let response = send(&client, &request).await?;
        let after = response.claim.as_ref();
        if self.output.format == Format::Json {
            let (before, after) = (to_json(&before.info), after.map(to_json));
            let result = json!({"ended": response.ended, "before": before, "after": after});
            output::line(&result.to_string())?;
        }
        let Some(ended) = after.filter(|_| response.ended) else {
            return Err(not_ended(after, fencing_token));
        };
        if self.output.format == Format::Table {
            let next = consequence(ended);
            output::line(&format!("ended the grant {fencing_token}: {next}"))?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

pub(crate) async fn send(
    client: &Client,
    request: &EndClaimRequest,
) -> Result<EndClaimResponse, ChangeError> {
    change::send(
        client,
        |client| async move { client.end_claim(request.clone()).await },
        |response| (!response.ended).then(|| describe_change(response.claim.as_ref())),
    )
    .await
}

fn not_ended(claim: Option<&ClaimInfo>, fencing_token: i64) -> Error {
    let why = match claim {
        None => "the key is no longer known".to_owned(),
        Some(claim) if claim.fencing_token != fencing_token => format!(
            "it is {} with another fencing token, {}",
            state(claim),
            claim.fencing_token
        ),
        Some(claim) => format!("it is {}, and has no running holder", state(claim)),
    };
    not_applied(format!("claim not ended: {why}"))
}

/// What happens to an ended claim, and when.
pub(crate) fn consequence(claim: &ClaimInfo) -> String {
    let when = match claim.state() {
        ClaimState::InFlight => format!("when its lease expires in {}", duration(claim.lease_left)),
        _ => "since its lease has expired".to_owned(),
    };
    let what = match claim.on_lease_over() {
        LeaseOverPolicy::TakeOver => "the next request runs the work again",
        _ => "the claim is uncertain, and blocks its key until you resolve it",
    };
    format!("the holder can complete the claim but not renew it; otherwise, {when}, {what}")
}

/// Why a claim in flight cannot be resolved, and what to do instead.
pub(super) fn advice(claim: &ClaimInfo) -> String {
    let left = duration(claim.lease_left);
    if claim.ended_by_operator() {
        return format!("it was ended, but its lease is active for another {left}; retry then");
    }
    let fencing_token = claim.fencing_token.to_string();
    let flags = [
        ("scope", &*claim.scope),
        ("fencing-token", &fencing_token),
        ("reason", "the holder hangs"),
    ];
    let end = command("claims end", Some(&claim.key), &flags);
    format!(
        "its lease is active for another {left}, and its holder may keep renewing it; if the \
         holder hangs, first run: {end}"
    )
}
