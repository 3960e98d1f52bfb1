//! `claimlock-conformance`: runs the suites against a client.

use claimlock_conformance::options::Options;
use claimlock_conformance::{Failed, calls, http};
use clap::{Parser, Subcommand};
use std::io::Write as _;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// Runs the conformance suites against a Claimlock client.
#[derive(Parser)]
#[command(version)]
struct CommandLine {
    #[command(subcommand)]
    suite: Suite,
}

#[derive(Subcommand)]
enum Suite {
    /// Sends commands to a client's driver
    Calls {
        #[command(flatten)]
        options: Options,
        /// Sets CLAIMLOCK_PIPELINE=1, so that the driver sends its calls over one Pipeline stream
        #[arg(long)]
        pipeline: bool,
    },
    /// Sends requests to an order service that uses a client's middleware
    Http {
        #[command(flatten)]
        options: Options,
        /// Skips the cases that need middleware in the application's process
        #[arg(long)]
        gateway: bool,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    let suite = CommandLine::parse().suite;
    let result = async {
        match &suite {
            Suite::Calls { options, pipeline } => calls::run(options, *pipeline).await,
            Suite::Http { options, gateway } => http::run(options, *gateway).await,
        }
    };
    // Dropping the future kills the processes that it started.
    let result = tokio::select! {
        result = result => result,
        () = shutdown_signal() => Err(Failed::new("interrupted")),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failed) => {
            let _ = writeln!(std::io::stderr(), "error: {failed}");
            ExitCode::from(2)
        }
    }
}

async fn shutdown_signal() {
    let (Ok(mut interrupt), Ok(mut terminate)) = (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
    ) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}
