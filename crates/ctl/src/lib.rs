//! The commands that need only a client, and the terminal output and exit codes of all commands.

#![warn(unreachable_pub)]
#![allow(
    missing_docs,
    reason = "only this workspace uses the crate, and clap prints the comments of commands as their help"
)]

mod admin;
mod calls;
mod connection;
mod error;
pub mod exit;
mod shell;
mod signals;
pub mod terminal;
mod tools;

use std::process::ExitCode;

use clap::Subcommand;

pub use admin::data_loss::{
    ADVICE as DATA_LOSS_ADVICE, describe as describe_data_loss, list as list_data_losses,
};
pub use admin::records::describe::seconds;
pub use error::Error;
pub use shell::job::supervisor::{NAME as SUPERVISOR, Supervise};

#[derive(Subcommand)]
pub enum Command {
    Once(shell::once::Once),
    Lock(shell::lock::LockCommand),
    Lead(shell::lead::LeadCommand),
    Claim(calls::claim::ClaimCommand),
    Complete(calls::complete::CompleteCommand),
    Abandon(calls::abandon::AbandonCommand),
    Acquire(calls::acquire::AcquireCommand),
    Renew(calls::renew::RenewCommand),
    Release(calls::release::ReleaseCommand),
    Claims(admin::claims::ClaimsCommand),
    Steps(Box<admin::steps::StepsCommand>),
    Locks(admin::locks::LocksCommand),
    DataLoss(admin::data_loss::DataLossCommand),
    Console(admin::console::ConsoleCommand),
    Health(admin::health::HealthCommand),
    Verify(Box<tools::verify::Verify>),
    Bench(Box<tools::bench::BenchCommand>),
}

impl Command {
    /// Runs the command.
    pub async fn run(self) -> Result<ExitCode, Error> {
        match self {
            Self::Once(once) => once.run().await,
            Self::Lead(lead) => lead.run().await,
            Self::Lock(lock) => lock.run().await,
            Self::Claim(claim) => claim.run().await,
            Self::Complete(complete) => complete.run().await,
            Self::Abandon(abandon) => abandon.run().await,
            Self::Acquire(acquire) => acquire.run().await,
            Self::Renew(renew) => renew.run().await,
            Self::Release(release) => release.run().await,
            Self::Claims(claims) => claims.run().await,
            Self::Steps(steps) => steps.run().await,
            Self::Locks(locks) => locks.run().await,
            Self::DataLoss(data_loss) => data_loss.run().await,
            Self::Console(console) => console.run().await,
            Self::Health(health) => health.run().await,
            Self::Verify(verify) => verify.run().await,
            Self::Bench(bench) => bench.run().await,
        }
    }

    pub fn is_benchmark(&self) -> bool {
        matches!(self, Self::Bench(_))
    }
}
