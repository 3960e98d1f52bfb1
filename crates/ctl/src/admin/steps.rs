//! `claimlock steps`: pending calls and unfinished functions in the application's database.

mod bulk;
mod change;
pub(crate) mod claims;
mod get;
mod ls;
pub(crate) mod operation;

use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::records::describe;
use crate::{Error, exit};
use claimlock_common::application::{Action, Database, Found};

const HELP: &str = "\
A step is one use of call_once or once. A call is pending if it may have reached the provider but \
has no result. These commands connect to the application's database, so they need \
--steps-database-url.

Examples:
  List what is unfinished, then inspect one payment by its reference:
    export CLAIMLOCK_STEPS_DATABASE_URL=postgres://operator@db.example.com/shop
    claimlock steps ls
    claimlock steps get 227b902609ace252eb611271eaecfd21";

/// List, inspect and fix pending calls and unfinished functions
#[derive(Args)]
#[command(after_help = HELP)]
pub struct StepsCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Ls(ls::Ls),
    Get(get::Get),
    /// Record the result of a call that has happened
    #[command(after_help = change::RECORD_HELP)]
    Record {
        /// What the call would have returned; with --from, each line has its own "result" instead
        #[arg(long, value_name = "JSON", value_parser = operation::parse_result, required_unless_present = "from", conflicts_with = "from")]
        result: Option<String>,

        /// Replace a result that an operator has recorded, unless a run has read it
        #[arg(long)]
        overwrite: bool,

        #[command(flatten)]
        args: change::ChangeArgs,
    },
    /// Declare that a pending call did not happen, which allows another try
    #[command(after_help = change::ALLOW_RETRY_HELP)]
    AllowRetry {
        /// The worker has exited: do not check the try's age or whether its claim is in flight
        #[arg(long)]
        force: bool,

        /// Remove a result that an operator has recorded, unless a run has read it
        #[arg(long)]
        overwrite: bool,

        #[command(flatten)]
        args: change::ChangeArgs,
    },
    /// Make an unfinished function due now, and restart its schedule
    #[command(after_help = change::RESUME_HELP)]
    Resume(change::ChangeArgs),
    /// End an unfinished function, so that no further step starts
    #[command(after_help = change::END_HELP)]
    End {
        /// What a retry gets as the function's result; with --from, a line's "result" overrides it
        #[arg(long, value_name = "JSON", value_parser = operation::parse_result, required_unless_present = "from")]
        result: Option<String>,

        #[command(flatten)]
        args: change::ChangeArgs,
    },
}

impl StepsCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let (request, result, args) = match self.command {
            Command::Ls(ls) => return ls.run().await,
            Command::Get(get) => return get.run().await,
            Command::Record {
                result,
                overwrite,
                args,
            } => {
                let mut request = args.request(Action::Record)?;
                request.overwrite = overwrite;
                (request, result, args)
            }
            Command::AllowRetry {
                force,
                overwrite,
                args,
            } => {
                let mut request = args.request(Action::AllowRetry)?;
                (request.force, request.overwrite) = (force, overwrite);
                (request, None, args)
            }
            Command::Resume(args) => (args.request(Action::Resume)?, None, args),
            Command::End { result, args } => (args.request(Action::End)?, result, args),
        };
        args.run(request, result).await
    }
}

async fn find_one(database: &Database, reference: &str) -> Result<Found, Error> {
    let found = database.find(&[reference.to_owned()]).await?.pop();
    found.ok_or_else(|| Error::Outcome {
        code: exit::NO_RECORD,
        text: format!(
            "no call or unfinished function in database {} has the reference {reference}; {}",
            database.name,
            describe::WHY_UNKNOWN
        ),
    })
}
