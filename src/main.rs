//! Entry point of the `claimlock` binary.

use std::process::ExitCode;

use claimlock::cli;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match cli::parse(std::env::args_os()).and_then(cli::Invocation::run_blocking) {
        Ok(code) => code,
        Err(error) => error.report(),
    }
}
