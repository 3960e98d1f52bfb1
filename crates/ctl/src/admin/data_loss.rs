//! `claimlock data-loss`.

use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::proto::{AcknowledgeDataLossRequest, DataLoss};
use claimlock_client::{Client, Failure, json};
use clap::{Args, Subcommand};

use super::change;
use crate::connection::ConnectionArgs;
use crate::terminal::output::{Format, TableOutput};
use crate::terminal::{humanize, output};
use crate::{Error, exit};
use claimlock_domain::data_loss::{self, spares_claims};

const HELP: &str = concat!(
    "\
Examples:
  List the losses, and acknowledge one after checking for duplicate work:
    claimlock data-loss ls
    claimlock data-loss acknowledge 3f9a1c07be42 \\
      --reason 'INC-212: all payments checked with the provider'

A loss is reported until it is acknowledged or --max-retention passes. Acknowledging restores \
nothing: a retry of a lost key runs its work again. It needs the admin role for all tenants.

",
    exit::codes!(
        "
   0  listed, or acknowledged
  66  no loss has this ID
"
    )
);

const WARNING_TIMEOUT: Duration = Duration::from_secs(5);

pub const ADVICE: &str = "check for duplicate work as docs/backup.md describes, then run \
    claimlock data-loss acknowledge ID --reason TEXT";

/// List and acknowledge losses of data in Redis or the ledger
#[derive(Args)]
#[command(after_help = HELP)]
pub struct DataLossCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the unacknowledged losses
    #[command(after_help = HELP)]
    Ls {
        #[command(flatten)]
        output: TableOutput,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Stop reporting a loss, and refusing claims because of it
    #[command(after_help = HELP, alias = "ack")]
    Acknowledge {
        /// The loss's ID, as shown by data-loss ls
        id: String,
        /// Reason for the audit log, at most 1 KiB
        #[arg(long, value_name = "TEXT")]
        reason: String,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

impl DataLossCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        match self.command {
            Command::Ls { output, connection } => {
                let losses = list(&connection.client()?).await?;
                if losses.is_empty() {
                    output::note("no unacknowledged data loss is recorded");
                }
                for loss in losses {
                    output::line(&match output.format {
                        Format::Json => json::to_value("DataLoss", &loss).to_string(),
                        Format::Table => describe(&loss),
                    })?;
                }
            }
            Command::Acknowledge {
                id,
                reason,
                connection,
            } => acknowledge(&connection.client()?, &id, reason).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn acknowledge(client: &Client, id: &str, reason: String) -> Result<(), Error> {
    let request = &AcknowledgeDataLossRequest {
        id: Some(id.to_owned()),
        reason: Some(reason),
        ..Default::default()
    };
    let call = |client: Client| async move {
        let response = client.acknowledge_data_loss(request.clone()).await;
        response.map_err(explain)
    };
    // A retry is acknowledged too.
    if !change::send(client, call, |_| None).await?.acknowledged() {
        return Err(Error::Outcome {
            code: exit::NO_RECORD,
            text: format!("no data loss has the ID {id}; run claimlock data-loss ls"),
        });
    }
    for loss in list(client).await.unwrap_or_default() {
        output::note(format_args!("still unacknowledged: {}", describe(&loss)));
    }
    output::line(&format!("acknowledged {id}"))
}

fn explain(mut failure: Failure) -> Failure {
    if failure.reason == "TENANT_FORBIDDEN" {
        failure.message += "; a data loss concerns all tenants (*)";
    }
    failure
}

pub async fn list(client: &Client) -> Result<Vec<DataLoss>, Failure> {
    let response = client.list_data_losses(Default::default()).await;
    Ok(response.map_err(explain)?.losses)
}

/// Warns that a search cannot find lost claims. The search does not depend on this check.
pub(crate) async fn warn_of_lost_claims(client: &Client) {
    if let Ok(Ok(losses)) = tokio::time::timeout(WARNING_TIMEOUT, list(client)).await
        && losses.iter().any(|loss| !spares_claims(loss.store()))
    {
        output::note(
            "warning: claims may be missing after a data loss; run claimlock data-loss ls",
        );
    }
}

pub fn describe(loss: &DataLoss) -> String {
    let what = data_loss::describe(loss.store());
    let (id, when) = (
        humanize::text(loss.id()),
        humanize::timestamp(loss.detected_at),
    );
    format!("{id} detected {when}: {what}")
}
