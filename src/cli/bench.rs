//! `claimlock bench`: puts load on a service, and measures it.

mod claim;
mod held_locks;
mod keepalive;
mod load;
mod lock;
mod fairness;
mod pipeline;
mod report;
mod run;
mod stats;
mod wait;

use std::fmt::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use claimlock_client::Connection;
use clap::{ArgMatches, Args, Subcommand};

use self::load::Load;
use self::run::{Job, Measured};
use super::output::{Format, OutputForPeople};
use super::signals::{Received, Signals};
use super::{Error, connection, exit};
use crate::config::ClientArgs;

const HELP: &str = "\
Examples:
  How many keys a second are claimed and completed by 256 callers:
    claimlock bench claim --complete --in-flight 256

  How many where their calls share a Pipeline stream on each connection:
    claimlock bench claim --pipeline --in-flight 1000

  How long a duplicate waits for its replay where 2000 come a second:
    claimlock bench claim --replay --rate 2000

  How fast one lock goes round among 16 who want it, and whether in turn:
    claimlock bench lock --contended 16

  50,000 locks kept alive for a minute:
    claimlock bench keepalive --locks 50000 --duration 1m

  What 10,000 callers cost who wait for 1,000 locks while none is released:
    claimlock bench wait --waiters 10000 --locks 1000 --duration 1m

Measures a real service: do not point it at one that others depend on. What it leaves there is gone some minutes later. \
Ctrl-C ends it, and prints what there is. docs/performance.md says what the figures mean.

Exit codes:
   0  every call was answered as it should be
  83  some failed: the answer says how many, and why
   *  128 and the signal's number where one ended it, as 130 after Ctrl-C
  69  the service could not be reached
   1  this program failed
   2  a flag, a setting or a value is wrong";

/// Put load on a service, and measure it
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct BenchCommand {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    Claim(claim::ClaimBench),
    Lock(lock::LockBench),
    Keepalive(keepalive::KeepAliveBench),
    Wait(wait::WaitBench),
}

impl BenchCommand {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        match self.what {
            What::Claim(claim) => claim.run(matches).await,
            What::Lock(lock) => lock.run(matches).await,
            What::Keepalive(keepalive) => keepalive.run(matches).await,
            What::Wait(wait) => wait.run(matches).await,
        }
    }
}

/// The flags that each of them has.
#[derive(Args)]
struct CommonArgs {
    #[command(flatten)]
    output: OutputForPeople,

    #[command(flatten)]
    service: ClientArgs,
}

/// A service that is reached, and this run.
struct Bench {
    format: Format,
    /// What the run's names begin with, so that it meets no other.
    name: String,
    tenant: String,
    connections: Vec<Connection>,
    /// For how long an answer is waited for when the load is over.
    patience: Duration,
    signals: Signals,
}

impl Bench {
    async fn start(common: &CommonArgs, matches: &ArgMatches, count: u32) -> Result<Self, Error> {
        let settings = common.service.load(matches)?;
        let (tenant, patience) = (settings.tenant.clone(), settings.call_timeout);
        let client = connection::client(settings)?;
        let mut connections = Vec::new();
        for _ in 0..count {
            connections.push(client.new_connection().await?);
        }
        Ok(Self {
            format: common.output.format,
            name: format!("bench-{}", &claimlock_client::new_token()[..8]),
            tenant,
            connections,
            patience,
            signals: Signals::listen().map_err(Error::Signals)?,
        })
    }

    /// Runs a load, whose rounds are so called.
    async fn run<J: Job>(&mut self, job: &Arc<J>, load: &Load, what: &str) -> Measured {
        let signals = &mut self.signals;
        run::run(job, &self.connections, load, self.patience, what, signals).await
    }

    /// Does what has to be there before anything can be measured.
    async fn prepare<J: Job>(
        &mut self,
        job: &Arc<J>,
        load: &Load,
        count: u64,
        what: &str,
    ) -> Result<(), Error> {
        let prepared = self.run(job, &load.of_preparing(count), what).await;
        if let Some(signal) = prepared.signal {
            return Err(stopped(signal));
        }
        match prepared.tally.problems.iter().next() {
            None => Ok(()),
            Some((code, seen)) => Err(Error::Outcome {
                code: exit::FAULTY,
                text: format!(
                    "{} of {count} {what}, and then there was {code}: {}",
                    prepared.tally.done, seen.first
                ),
            }),
        }
    }
}

/// Names that are of one length, whatever their numbers, and long enough for tokens.
fn numbered(name: &str, number: u64) -> String {
    let mut text = String::with_capacity(name.len() + "-".len() + 15);
    write!(text, "{name}-{number:015}").expect("a string takes everything");
    text
}

fn stopped(signal: Received) -> Error {
    Error::Outcome {
        code: exit::after_signal(signal.signal),
        text: "stopped before anything was measured".to_owned(),
    }
}
