//! `claimlock claims`: administrative commands for claims.

mod get;
mod ls;
mod resolve;

use std::process::ExitCode;

use claimlock_client::proto::{ClaimInfo, ClaimState, GetClaimRequest, LeaseOverPolicy};
use claimlock_client::{Client, json};
use clap::{ArgMatches, Args, Subcommand, ValueEnum};
use serde_json::Value;

use super::humanize::{duration, text, timestamp};
use super::{Error, exit};

const HELP: &str = "\
Examples:
  List uncertain claims, then inspect and resolve one:
    claimlock claims ls --state uncertain
    claimlock claims get order-1001
    claimlock claims resolve order-1001 --forget \\
      --reason 'not charged, see bank ref 88'";

/// List, inspect and resolve claims
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct ClaimsCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Ls(ls::Ls),
    Get(get::Get),
    Resolve(Box<resolve::Resolve>),
}

impl ClaimsCommand {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        match self.command {
            Command::Ls(ls) => ls.run(matches).await,
            Command::Get(get) => get.run(matches).await,
            Command::Resolve(resolve) => resolve.run(matches).await,
        }
    }
}

/// The states of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum StateArg {
    /// The lease is active
    InFlight,
    /// The lease expired; the next claim takes over
    LeaseOver,
    /// The result is unknown; new claims are blocked until it is resolved
    Uncertain,
    /// The work is done
    Completed,
    /// Abandoned without side effects
    Abandoned,
}

impl From<StateArg> for ClaimState {
    fn from(state: StateArg) -> Self {
        match state {
            StateArg::InFlight => Self::InFlight,
            StateArg::LeaseOver => Self::LeaseOver,
            StateArg::Uncertain => Self::Uncertain,
            StateArg::Completed => Self::Completed,
            StateArg::Abandoned => Self::Abandoned,
        }
    }
}

/// Identifies a claim.
#[derive(Args)]
struct ClaimRef {
    /// The idempotency key
    key: String,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", default_value = "")]
    scope: String,
}

impl ClaimRef {
    async fn fetch(&self, client: &Client) -> Result<ClaimInfo, Error> {
        let response = client
            .get_claim(GetClaimRequest {
                scope: self.scope.clone(),
                key: self.key.clone(),
                ..Default::default()
            })
            .await?;
        response.claim.ok_or_else(|| Error::Outcome {
            code: exit::NO_RECORD,
            text: format!(
                "key {:?} not found in scope {:?}; check --scope and --tenant",
                self.key, self.scope
            ),
        })
    }
}

/// The state as `--state` spells it.
fn state(claim: &ClaimInfo) -> &'static str {
    match claim.state() {
        ClaimState::Unspecified => "unknown",
        ClaimState::InFlight => "in-flight",
        ClaimState::LeaseOver => "lease-over",
        ClaimState::Uncertain => "uncertain",
        ClaimState::Completed => "completed",
        ClaimState::Abandoned => "abandoned",
    }
}

fn to_json(claim: &ClaimInfo) -> Value {
    json::to_value("ClaimInfo", claim)
}

/// All fields in human-readable form.
fn fields(claim: &ClaimInfo) -> Vec<(&'static str, String)> {
    // Destructured so that a new protobuf field causes a compile error.
    let ClaimInfo {
        tenant,
        scope,
        key,
        operation,
        state: _,
        attempt,
        fencing_token,
        holder,
        on_lease_over: _,
        claimed_at,
        renewed_at,
        completed_at,
        lease_left,
        retention_left,
        response_status,
        response_bytes,
        checkpoint_bytes,
        taken_over,
        abandon_reason,
        trace_id,
    } = claim;
    vec![
        ("tenant", text(tenant)),
        ("scope", text(scope)),
        ("key", text(key)),
        ("operation", text(operation)),
        ("state", state(claim).to_owned()),
        ("attempt", attempt.to_string()),
        ("fencing token", fencing_token.to_string()),
        ("holder", text(holder)),
        ("on lease over", policy(claim).to_owned()),
        ("claimed at", timestamp(*claimed_at)),
        ("renewed at", timestamp(*renewed_at)),
        ("completed at", timestamp(*completed_at)),
        ("lease left", duration(*lease_left)),
        ("retention left", duration(*retention_left)),
        ("response status", response_status.to_string()),
        ("response bytes", response_bytes.to_string()),
        ("checkpoint bytes", checkpoint_bytes.to_string()),
        ("taken over", yes_or_no(*taken_over).to_owned()),
        ("abandon reason", text(abandon_reason)),
        ("trace id", text(trace_id)),
    ]
}

fn policy(claim: &ClaimInfo) -> &'static str {
    match claim.on_lease_over() {
        LeaseOverPolicy::Unspecified => "unknown",
        LeaseOverPolicy::TakeOver => "take over",
        LeaseOverPolicy::MarkUncertain => "mark uncertain",
    }
}

fn yes_or_no(yes: bool) -> &'static str {
    if yes { "yes" } else { "no" }
}
