//! `claimlock locks get`.

use std::process::ExitCode;

use clap::{ArgMatches, Args};

use super::super::connection::ConnectionArgs;
use super::super::output::{self, Format, TableOutput};
use super::super::{Error, exit};
use super::{details, fetch, to_json};

const HELP: &str = concat!(
    "\
Examples:
  Show the holders and their remaining leases:
    claimlock locks get nightly-report

JSON output is the LockInfo message.

",
    exit::codes!(
        "
   0  success
  66  the lock is free
"
    )
);

/// Show a lock and its holders
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Get {
    /// The locked resource
    name: String,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Get {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let client = self.connection.client(matches)?;
        let lock = fetch(&client, &self.name).await?;
        match self.output.format {
            Format::Json => output::line(&to_json(&lock).to_string())?,
            Format::Table => output::write(details(&lock).as_bytes())?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
