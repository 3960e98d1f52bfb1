//! The subcommands that call a server.

mod bench;
mod claims;
mod connection;
mod console;
mod environment;
mod input;
mod lead;
mod lock;
mod lock_lost;
mod locks;
mod once;
mod once_faults;
mod once_output;
mod scripting;
mod signals;
mod supervision;
mod terminal;

use crate::support::program::FILE;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::requests::{acquire, claim, complete, millis, release, share};
use crate::support::shell::{
    Process, RunOutput, Shell, assert_contains, run, run_with_stdin, wait_for_exit,
};
use crate::support::{Backend, Fixture, eventually};
use claimlock_client::proto::*;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::net::SocketAddr;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);
/// The subcommands that run a job.
const WRAPPERS: [&str; 2] = ["lock job", "once job --retry --ignore-arguments"];
/// Blocks until the file `go` exists.
const WAIT: &str = "echo $$ > pid; while [ ! -e go ]; do sleep 0.02; done";

async fn setup() -> (Fixture, Shell) {
    let f = Fixture::start(Backend::Redis).await;
    let sh = shell(f.service.grpc);
    (f, sh)
}

/// A shell with two jobs, `sh wait` and `sh attempt`.
fn shell(grpc: SocketAddr) -> Shell {
    let sh = Shell::new(grpc);
    sh.write("wait", format!("echo run >> runs; {WAIT}; echo done"));
    sh.write("attempt", "echo $CLAIMLOCK_ATTEMPT $CLAIMLOCK_TAKEN_OVER");
    sh
}

/// A shell that reaches the server through a proxy.
fn proxied(f: &Fixture) -> (Proxy, Shell) {
    let proxy = Proxy::start(Upstream::Tcp(f.service.grpc));
    let sh = shell(proxy.addr());
    (proxy, sh)
}

/// Starts a wrapper, and returns it with the PID that its job writes to `pid`.
async fn start_job(sh: &Shell, line: &str) -> (Process, Pid) {
    (sh.start(line, &[]), sh.pid("pid").await)
}

/// The number of lines that jobs have appended to `runs`.
fn runs(sh: &Shell) -> usize {
    sh.read("runs").lines().count()
}

/// A claim whose fingerprint matches `once KEY --ignore-arguments -- sh …`.
fn claim_as_sh(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        operation: "sh".to_owned(),
        ..claim(key, name)
    }
}

/// The sorted, distinct values of a field in a listing.
async fn listed(sh: &Shell, line: &str, field: &str) -> Vec<String> {
    let output = sh.exits(0, &format!("{line} -o json")).await;
    assert!(output.stdout.is_empty() || output.stderr.is_empty());
    let values = output.stdout.lines().map(|line| {
        let row: serde_json::Value = serde_json::from_str(line).unwrap();
        row[field].as_str().unwrap().to_owned()
    });
    let mut values: Vec<_> = values.collect();
    values.sort_unstable();
    values.dedup();
    values
}

/// The lines of a table, with `|` between the cells.
fn rows(table: &str) -> Vec<String> {
    let rows = table.lines().map(|line| {
        let cells = line.split("  ").map(str::trim);
        let cells: Vec<_> = cells.filter(|cell| !cell.is_empty()).collect();
        cells.join("|")
    });
    rows.collect()
}

#[track_caller]
fn assert_rows(table: &str, expected: &[&str]) {
    let rows = rows(table);
    for row in expected {
        assert!(rows.iter().any(|r| r == row), "no {row} in:\n{table}");
    }
}
