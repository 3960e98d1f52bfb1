//! `claimlock credential`.

mod new;

use std::process::ExitCode;

use clap::{Args, Subcommand};

use claimlock_ctl::Error;

const HELP: &str = "\
Examples:
  Allow an application to use claims and locks in the billing tenant:
    claimlock credential new --name billing-2027 --tenant billing \\
        --role claim --role lock --file credentials.toml > billing.token";

/// Create client credentials
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct CredentialCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    New(new::New),
}

impl CredentialCommand {
    pub(in crate::cli) fn run(self) -> Result<ExitCode, Error> {
        match self.command {
            Command::New(new) => new.run(),
        }
    }
}
