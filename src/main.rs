//! Entry point of the `claimlock` binary.

use std::process::ExitCode;

use claimlock::cli;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match start() {
        Ok(code) => code,
        Err(error) => error.report(),
    }
}

fn start() -> Result<ExitCode, cli::Error> {
    let command = cli::parse(std::env::args_os())?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(cli::Error::Runtime)?;
    let outcome = runtime.block_on(command.run());
    // Dropping the runtime would wait indefinitely for blocking tasks, past the drain timeout.
    runtime.shutdown_background();
    outcome
}
