//! `claimlock locks get`.

use std::process::ExitCode;

use claimlock_client::json;
use claimlock_client::proto::{ListLockWaitersRequest, LockWaiter};
use clap::Args;

use super::{details, fetch, mode, to_json};
use crate::connection::ConnectionArgs;
use crate::terminal::humanize::{duration, text};
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput, note};
use crate::terminal::table::Table;
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Show the holders, their remaining leases and the first 100 waiters:
    claimlock locks get nightly-report

JSON output is the LockInfo message. With --waiters, it is the ListLockWaitersResponse message.

",
    exit::codes!(
        "
   0  success
  66  the lock is free
"
    )
);

/// Show a lock, its holders and its waiters
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct Get {
    /// The locked resource
    name: String,

    /// Show only the waiters
    #[arg(long)]
    waiters: bool,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Get {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let client = self.connection.client()?;
        let lock = fetch(&client, &self.name).await?;
        let queue = client.list_lock_waiters(ListLockWaitersRequest {
            resource: lock.resource.clone(),
            ..Default::default()
        });
        let details = details(&lock, &self.name);
        let text = match (self.output.format, self.waiters) {
            (Format::Json, false) => format!("{}\n", to_json(&lock)),
            (Format::Json, true) => {
                json::to_value("ListLockWaitersResponse", &queue.await?).to_string() + "\n"
            }
            (Format::Table, true) => table(&queue.await?.waiters),
            (Format::Table, false) if lock.queue_length == 0 => details,
            (Format::Table, false) => match queue.await {
                Ok(queue) => format!("{details}\n{}", table(&queue.waiters)),
                // The holders are still worth printing.
                Err(failure) => {
                    note(format_args!("cannot list the waiters: {failure}"));
                    details
                }
            },
        };
        output::write(text.as_bytes())?;
        Ok(ExitCode::SUCCESS)
    }
}

fn table(waiters: &[LockWaiter]) -> String {
    let row = |(position, waiter): (u32, &LockWaiter)| {
        let (mode, age) = (mode(waiter.mode()).into(), duration(waiter.waiting_for));
        vec![position.to_string(), mode, age, text(&waiter.holder)]
    };
    let rows = Vec::from_iter((1..).zip(waiters).map(row));
    Table::new(vec!["POSITION", "MODE", "WAITING FOR", "WAITER"]).page(&rows)
}
