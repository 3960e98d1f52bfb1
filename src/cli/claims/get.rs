//! `claimlock claims get`.

use std::process::ExitCode;

use clap::{ArgMatches, Args};

use super::super::connection::ConnectionArgs;
use super::super::output::{self, Format, TableOutput};
use super::super::{Error, exit, table};
use super::{ClaimRef, fields, to_json};

const HELP: &str = concat!(
    "\
Examples:
  Show all fields of a claim:
    claimlock claims get order-1001

  Check in a script whether a key is completed:
    claimlock claims get order-1001 -o json |
      jq -e '.state == \"CLAIM_STATE_COMPLETED\"'

Request, response and checkpoint contents are never shown. JSON output is the ClaimInfo message.

",
    exit::codes!(
        "
   0  success
  66  key not found
"
    )
);

/// Show a claim
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Get {
    #[command(flatten)]
    claim: ClaimRef,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Get {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let client = self.connection.client(matches)?;
        let claim = self.claim.fetch(&client).await?;
        match self.output.format {
            Format::Json => output::line(&to_json(&claim).to_string())?,
            Format::Table => output::write(table::pairs(&fields(&claim)).as_bytes())?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
