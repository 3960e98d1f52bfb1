//! `claimlock release`.

use std::process::ExitCode;

use claimlock_client::json;
use claimlock_client::proto::ReleaseLockRequest;
use claimlock_client::proto::release_lock_response::Outcome;
use clap::Args;

use crate::connection::ConnectionArgs;
use crate::terminal::input::lock_name;
use crate::terminal::output;
use crate::terminal::output::JsonOutput;
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Release a lock obtained with claimlock acquire:
    claimlock release backup --token \"$token\"

Prints the ReleaseLockResponse message. Safe to retry. To force-release another holder's lock, use \
claimlock locks release.

",
    exit::codes!(
        "
   0  released
  76  lost: this token does not hold the lock; other holders are unaffected
"
    )
);

/// Release a lock
#[derive(Args)]
#[command(after_help = HELP)]
pub struct ReleaseCommand {
    /// The locked resource
    #[arg(value_parser = lock_name())]
    name: String,

    /// The token that holds the lock
    #[arg(long, value_name = "TOKEN")]
    token: String,

    #[command(flatten)]
    output: JsonOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl ReleaseCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        let response = client
            .release_lock(ReleaseLockRequest {
                resource: self.name,
                lock_token: self.token,
                ..Default::default()
            })
            .await?;
        output::response(
            self.output.format,
            &json::to_value("ReleaseLockResponse", &response),
        )?;
        Ok(ExitCode::from(match response.outcome {
            Some(Outcome::Released(_)) => 0,
            Some(Outcome::Lost(_)) => exit::LOST,
            None => exit::INTERNAL,
        }))
    }
}
