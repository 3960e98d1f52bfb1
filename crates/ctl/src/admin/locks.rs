//! `claimlock locks`: administrative commands for locks.

mod get;
mod ls;
pub(super) mod release;
mod watch;

use std::process::ExitCode;

use claimlock_client::internal::resource_name;
use claimlock_client::proto::{GetLockRequest, LockHolder, LockInfo, LockMode};
use claimlock_client::{Client, json};
use clap::{Args, Subcommand};
use serde_json::Value;

use crate::terminal::humanize::{duration, text};
use crate::terminal::table;
use crate::terminal::table::Table;
use crate::{Error, exit};

const HELP: &str = "\
Examples:
  List locks, then inspect and force-release one:
    claimlock locks ls
    claimlock locks get nightly-report
    claimlock locks release nightly-report \\
      --reason 'node-a hangs in the kernel, rebooted'";

/// List, inspect, watch and force-release locks
#[derive(Args)]
#[command(after_help = HELP)]
pub struct LocksCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Ls(ls::Ls),
    Get(get::Get),
    Watch(watch::Watch),
    Release(release::Release),
}

impl LocksCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        match self.command {
            Command::Ls(ls) => ls.run().await,
            Command::Get(get) => get.run().await,
            Command::Watch(watch) => watch.run().await,
            Command::Release(release) => release.run().await,
        }
    }
}

/// Reads the lock with the name that the user typed.
async fn fetch(client: &Client, name: &str) -> Result<LockInfo, Error> {
    let response = client
        .get_lock(GetLockRequest {
            resource: resource_name(name),
            ..Default::default()
        })
        .await?;
    response.lock.ok_or_else(|| Error::Outcome {
        code: exit::NO_RECORD,
        text: format!("the lock {name:?} is free"),
    })
}

fn to_json(lock: &LockInfo) -> Value {
    json::to_value("LockInfo", lock)
}

pub(crate) fn mode(mode: LockMode) -> &'static str {
    match mode {
        LockMode::Unspecified => "unknown",
        LockMode::Exclusive => "exclusive",
        LockMode::Shared => "shared",
    }
}

/// The lock's name on the server, and the typed name if that is its hash.
fn name(resource: &str, typed: &str) -> String {
    match resource != typed && resource == resource_name(typed) {
        true => format!("{} ({})", text(resource), text(typed)),
        false => text(resource),
    }
}

/// The time until the lock is free, unless it is renewed or released. While it has holders, the
/// server does not report their lock delay or minimum hold, so the time is a lower bound.
fn free_in(lock: &LockInfo) -> String {
    let leases = lock.holders.iter().filter_map(|holder| holder.lease_left);
    match leases.max_by_key(|left| left.seconds) {
        Some(longest) => format!("{}+", duration(Some(longest))),
        None => duration(lock.free_in),
    }
}

/// Formats all fields of a lock, followed by a table of its holders.
fn details(lock: &LockInfo, typed_name: &str) -> String {
    // Destructured so that a new protobuf field causes a compile error.
    let LockInfo {
        tenant,
        resource,
        holders,
        queue_length,
        fencing_token,
        free_in: _,
    } = lock;
    let mut details = table::pairs(&[
        ("tenant", text(tenant)),
        ("resource", name(resource, typed_name)),
        ("fencing token", fencing_token.to_string()),
        ("waiting", queue_length.to_string()),
        ("free in", free_in(lock)),
        ("holders", holders.len().to_string()),
    ]);
    if !holders.is_empty() {
        let rows: Vec<_> = holders.iter().map(row).collect();
        let mut table = Table::new(vec!["FENCING TOKEN", "MODE", "HELD FOR", "LEASE", "HOLDER"]);
        details.push('\n');
        details.push_str(&table.page(&rows));
    }
    // A table of its own, because the holder's name, which may contain spaces, ends each row above.
    let traced = |it: &LockHolder| {
        Some(vec![
            it.fencing_token.to_string(),
            text(it.trace_id.as_ref()?),
        ])
    };
    let traces = Vec::from_iter(holders.iter().filter_map(traced));
    if !traces.is_empty() {
        details.push('\n');
        details.push_str(&Table::new(vec!["FENCING TOKEN", "TRACE ID"]).page(&traces));
    }
    details
}

fn row(one: &LockHolder) -> Vec<String> {
    let LockHolder {
        holder,
        fencing_token,
        mode: _,
        held_for,
        lease_left,
        trace_id: _,
    } = one;
    vec![
        fencing_token.to_string(),
        mode(one.mode()).to_owned(),
        duration(*held_for),
        duration(*lease_left),
        text(holder),
    ]
}
