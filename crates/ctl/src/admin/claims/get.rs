//! `claimlock claims get`.

use std::process::ExitCode;

use clap::Args;
use futures_util::TryFutureExt as _;

use super::super::records::claim::Claim;
use super::super::records::database::DatabaseArgs;
use super::super::records::describe::timeline;
use super::super::records::ids::identity;
use super::super::records::lookup;
use super::ids::CallArg;
use crate::connection::ConnectionArgs;
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput, note, printable};
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Show all fields of a claim:
    claimlock claims get order-1001

  Show the IDs that a user's claim sends to the payment provider:
    claimlock claims get order-1001 --scope user-7 --call charge

  Check in a script whether a key is completed:
    claimlock claims get order-1001 -o json |
      jq -e '.state == \"CLAIM_STATE_COMPLETED\"'

Request, response and checkpoint contents are never shown. JSON output is the ClaimInfo message \
with the other fields of InspectedClaim, such as the etag. With --steps-database-url, the table is \
followed by the claim's steps, with their inputs and results.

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
    call: CallArg,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    database: DatabaseArgs,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Get {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        let connect = || self.connection.client_without_tenant();
        let claim = Claim::fetch(&client, &self.scope, &self.key)
            .or_else(
                async |e| Err(lookup::explain(e, &self.key, self.output.format, connect).await),
            )
            .await?;
        match self.output.format {
            Format::Json => output::line(&self.call.to_json(&claim).to_string())?,
            Format::Table => {
                output::write(claim.describe(self.call.labelled(&claim.info)).as_bytes())?
            }
        }
        if self.output.format == Format::Table
            && let Some(database) = self.database.if_usable()
        {
            match database.history(identity(&claim.info)).await {
                Ok(Some(history)) => output::write(format!("\n{}", timeline(&history)).as_bytes())?,
                Ok(None) => note(format_args!("no steps in database {}", database.name)),
                Err(error) => note(printable(&format!("steps were not checked: {error}"))),
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
