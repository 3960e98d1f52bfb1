//! `claimlock bench wait`.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use claimlock_client::proto::acquire_lock_response::Outcome;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Answer;
use claimlock_client::proto::{AcquireLockRequest, AcquireLockResponse};
use claimlock_client::wire;
use clap::{ArgMatches, Args};
use serde_json::json;

use super::held_locks::Held;
use super::load::{CALLS_OF_A_CONNECTION, Load};
use super::report::Report;
use super::run::{Job, Round};
use super::stats::Problem;
use super::{Bench, CommonArgs, HELP};
use crate::cli::Error;
use crate::config::any_duration;

/// As many calls at a time as a service takes over one Pipeline stream.
const CALLS_OF_A_STREAM: u32 = 10_000;
/// Longer than it takes to acquire the locks, and to have everybody wait for them.
const LONGER: Duration = Duration::from_secs(300);

/// Wait for locks that nobody releases
///
/// Shows what a queue that stands still costs the service: look at its memory and processor time meanwhile.
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct WaitBench {
    /// How many locks there are
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    locks: u32,

    /// How many callers wait for them, spread evenly
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    waiters: u32,

    /// For how long they wait: an hour at most
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    duration: Duration,

    /// Wait on Pipeline streams, instead of in a call each
    #[arg(long)]
    pipeline: bool,

    #[command(flatten)]
    common: CommonArgs,
}

struct Waits {
    locks: Arc<Held>,
    wait: Duration,
}

impl WaitBench {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let at_a_time = match self.pipeline {
            true => CALLS_OF_A_STREAM,
            false => CALLS_OF_A_CONNECTION,
        };
        let connections = self.waiters.div_ceil(at_a_time);
        let mut bench = Bench::start(&self.common, matches, connections).await?;
        let lease = self.duration + LONGER;
        let locks = Held::acquire(&mut bench, self.locks.into(), lease).await?;
        let job = Arc::new(Waits {
            locks: locks.clone(),
            wait: self.duration,
        });
        let load = Load {
            callers: self.waiters,
            duration: self.duration,
            count: Some(self.waiters.into()),
            pipeline: self.pipeline,
            ..Load::default()
        };
        let measured = bench.run(&job, &load, "waits").await;
        let code = Report {
            what: "waits",
            calls: &["acquire"],
            more: vec![("locks", json!(self.locks))],
            measured: &measured,
        }
        .print(bench.format)?;
        locks.release(&mut bench).await;
        Ok(code)
    }
}

impl Job for Waits {
    fn begin(&self, round: &Round) -> Call {
        let locks = &self.locks;
        Call::AcquireLock(AcquireLockRequest {
            tenant: locks.tenant.clone(),
            resource: locks.resource(round.number % locks.count),
            // Those before it are the holders'.
            lock_token: locks.token(locks.count + round.number),
            wait: Some(wire(self.wait)),
            ..Default::default()
        })
    }

    fn hear(&self, _: &Round, answer: Answer) -> Result<Option<Call>, Problem> {
        match answer {
            Answer::AcquireLock(AcquireLockResponse {
                outcome: Some(Outcome::Held(_)),
            }) => Ok(None),
            _ => Err(Problem::Unexpected("something else than held")),
        }
    }
}
