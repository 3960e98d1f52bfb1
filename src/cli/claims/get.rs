//! `claimlock claims get`.

use std::process::ExitCode;

use clap::{ArgMatches, Args};

use super::super::connection::ConnectionArgs;
use super::super::output::{self, Format, TableOutput};
use super::super::{Error, exit};
use super::Claim;

const HELP: &str = concat!(
    "\
Examples:
  Show all fields of a claim:
    claimlock claims get order-1001

  Check in a script whether a key is completed:
    claimlock claims get order-1001 -o json |
      jq -e '.state == \"CLAIM_STATE_COMPLETED\"'

Request, response and checkpoint contents are never shown. JSON output is the ClaimInfo message \
with the other fields of InspectedClaim, such as the etag.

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
    /// The idempotency key
    key: String,

    /// Namespace of the key
    #[arg(long, value_name = "NAME", default_value = "")]
    scope: String,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Get {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let client = self.connection.client(matches)?;
        let claim = Claim::fetch(&client, &self.scope, &self.key).await?;
        match self.output.format {
            Format::Json => output::line(&claim.to_json().to_string())?,
            Format::Table => output::write(claim.describe().as_bytes())?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
