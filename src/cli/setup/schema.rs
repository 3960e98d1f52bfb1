//! `claimlock schema`.

use std::process::ExitCode;

use clap::Args;

use claimlock_ctl::Error;
use claimlock_ctl::terminal::output;

const HELP: &str = "\
The clients' once, call_once, fence and resumable functions keep their records in your \
application's PostgreSQL database. This SQL creates their tables and functions, and is safe to \
apply more than once. For the ledger's schema, see claimlock migrate.

Examples:
  Add it to your migrations:
    claimlock schema > migrations/0007_claimlock.sql

  Apply it directly:
    claimlock schema | psql -v ON_ERROR_STOP=1 \"$DATABASE_URL\"";

/// Print the SQL for your application's database
#[derive(Args)]
#[command(after_help = HELP)]
pub(in crate::cli) struct Schema;

pub(in crate::cli) fn run() -> Result<ExitCode, Error> {
    output::write(crate::application::schema::script().as_bytes())?;
    Ok(ExitCode::SUCCESS)
}
