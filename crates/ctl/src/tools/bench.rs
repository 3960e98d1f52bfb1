//! `claimlock bench`: a load generator.

mod claim;
mod fairness;
mod held_locks;
mod keepalive;
mod load;
mod lock;
mod pipeline;
mod report;
mod run;
mod runner;
mod stats;
mod wait;

use std::fmt::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use claimlock_client::internal::Connection;
use clap::{Args, Subcommand};

use self::load::Load;
use self::runner::{Measurement, Workload};
use crate::signals::{Received, Signals};
use crate::terminal::output::{Format, TableOutput};
use crate::{Error, exit};
use claimlock_common::settings::ClientArgs;

const HELP: &str = "\
Examples:
  Claim-and-complete throughput with 256 concurrent callers:
    claimlock bench claim --complete --in-flight 256

  Claim throughput with one Pipeline stream per connection:
    claimlock bench claim --pipeline --in-flight 1000

  Replay latency at 2,000 requests per second:
    claimlock bench claim --replay --rate 2000

  Handover rate and fairness of one lock with 16 contenders:
    claimlock bench lock --contended 16

  50,000 locks kept alive for a minute:
    claimlock bench keepalive --locks 50000 --duration 1m

  Server cost of 10,000 idle waiters on 1,000 locks:
    claimlock bench wait --waiters 10000 --locks 1000 --duration 1m

Do not run this against a production server. Benchmark data expires within minutes by default. \
Ctrl-C stops the run and prints the results so far. See docs/performance.md for how to read them.

Exit codes:
   0  all requests succeeded
  83  some requests failed; the report lists counts and causes
   *  128 + N if interrupted by signal N (130 after Ctrl-C)
  69  server unreachable
   1  local error
   2  invalid flag, setting or value";

/// Measure a server's throughput and latency
#[derive(Args)]
#[command(after_help = HELP)]
pub struct BenchCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Claim(claim::ClaimBench),
    Lock(lock::LockBench),
    Keepalive(keepalive::KeepAliveBench),
    Wait(wait::WaitBench),
}

impl BenchCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        match self.command {
            Command::Claim(claim) => claim.run().await,
            Command::Lock(lock) => lock.run().await,
            Command::Keepalive(keepalive) => keepalive.run().await,
            Command::Wait(wait) => wait.run().await,
        }
    }
}

/// Flags shared by all benchmarks.
#[derive(Args)]
struct CommonArgs {
    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    service: ClientArgs,
}

/// The connections and settings of one benchmark run.
struct Bench {
    format: Format,
    /// Unique prefix for keys and resources, so that runs do not collide.
    name: String,
    tenant: String,
    connections: Vec<Connection>,
    /// Time to wait for outstanding responses after the run ends.
    grace: Duration,
    signals: Signals,
}

impl Bench {
    async fn start(common: &CommonArgs, count: u32) -> Result<Self, Error> {
        let settings = common.service.load()?;
        let (tenant, grace) = (settings.tenant.clone(), settings.call_timeout);
        let client = settings.client()?;
        let mut connections = Vec::new();
        for _ in 0..count {
            connections.push(Connection::open(&client).await?);
        }
        Ok(Self {
            format: common.output.format,
            name: format!("bench-{}", &claimlock_client::new_token()[..8]),
            tenant,
            connections,
            grace,
            signals: Signals::listen().map_err(Error::Signals)?,
        })
    }

    /// Runs a workload. `unit` names its rounds in the progress line.
    async fn run<W: Workload>(
        &mut self,
        workload: &Arc<W>,
        load: &Load,
        unit: &str,
    ) -> Measurement {
        let signals = &mut self.signals;
        run::run(workload, &self.connections, load, self.grace, unit, signals).await
    }

    /// Runs `count` unmeasured setup rounds. Fails if any of them fails.
    async fn prepare<W: Workload>(
        &mut self,
        workload: &Arc<W>,
        load: &Load,
        count: u64,
        unit: &str,
    ) -> Result<(), Error> {
        let prepared = self.run(workload, &load.for_setup(count), unit).await;
        if let Some(signal) = prepared.signal {
            return Err(stopped(signal));
        }
        match prepared.stats.errors.iter().next() {
            None => Ok(()),
            Some((code, seen)) => Err(Error::Outcome {
                code: exit::CHECK_FAILED,
                text: format!(
                    "setup failed after {} of {count} {unit}: {code}: {}",
                    prepared.stats.done, seen.first
                ),
            }),
        }
    }
}

/// Returns a fixed-width name that is long enough to be a token.
fn numbered(name: &str, number: u64) -> String {
    let mut text = String::with_capacity(name.len() + "-".len() + 15);
    write!(text, "{name}-{number:015}").expect("writing to a String cannot fail");
    text
}

fn stopped(signal: Received) -> Error {
    Error::Outcome {
        code: exit::signal_code(signal.signal),
        text: "interrupted during benchmark setup".to_owned(),
    }
}
