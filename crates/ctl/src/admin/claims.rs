//! `claimlock claims`: administrative commands for claims.

pub(super) mod batch;
mod bulk;
mod conditions;
pub(super) mod end;
mod export;
mod filter;
mod get;
pub(crate) mod ids;
mod join;
mod ls;
mod plan;
mod reconcile;
mod resolve;
mod steps_plan;
mod summary;
mod template;

use std::process::ExitCode;

use claimlock_client::proto::ClaimState;
use clap::{Args, Subcommand, ValueEnum};

use crate::Error;

const HELP: &str = "\
Examples:
  List uncertain claims, then inspect and resolve one:
    claimlock claims ls --state uncertain
    claimlock claims get order-1001
    claimlock claims resolve order-1001 --forget \\
      --reason 'not charged, see bank ref 88'

  Let your own program decide about every uncertain claim:
    claimlock claims reconcile -- ./check-payment";

/// List, inspect, end and resolve claims
#[derive(Args)]
#[command(after_help = HELP)]
pub struct ClaimsCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Ls(ls::Ls),
    Get(get::Get),
    End(end::End),
    Match(plan::Match),
    Resolve(Box<resolve::Resolve>),
    Reconcile(reconcile::Reconcile),
}

impl ClaimsCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        match self.command {
            Command::Ls(ls) => ls.run().await,
            Command::Get(get) => get.run().await,
            Command::End(end) => end.run().await,
            Command::Match(plan) => plan.run().await,
            Command::Resolve(resolve) => resolve.run().await,
            Command::Reconcile(reconcile) => reconcile.run().await,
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
