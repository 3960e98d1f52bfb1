//! `claimlock bench wait`.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use claimlock_client::proto::acquire_lock_response::Outcome;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Response;
use claimlock_client::proto::{AcquireLockRequest, AcquireLockResponse};
use claimlock_client::wire;
use clap::Args;
use serde_json::json;

use super::held_locks::HeldLocks;
use super::load::{Load, MAX_CALLS_PER_CONNECTION};
use super::report::Report;
use super::runner::{Round, Workload};
use super::stats::RoundError;
use super::{Bench, CommonArgs, HELP};
use crate::Error;
use claimlock_common::settings::any_duration;

/// The server's limit on concurrent requests per Pipeline stream.
const MAX_CALLS_PER_STREAM: u32 = 10_000;
/// Extra lease time that covers acquiring the locks and enqueueing the waiters.
const LEASE_MARGIN: Duration = Duration::from_secs(300);

/// Benchmark idle lock waiters
///
/// Queues waiters for locks that stay held. Monitor the server's memory and CPU usage during the
/// run.
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct WaitBench {
    /// Number of locks
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    locks: u32,

    /// Number of waiters, spread evenly across the locks
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    waiters: u32,

    /// How long to wait, at most 1h
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    duration: Duration,

    /// Use Pipeline streams instead of unary RPCs
    #[arg(long)]
    pipeline: bool,

    #[command(flatten)]
    common: CommonArgs,
}

struct Waits {
    locks: Arc<HeldLocks>,
    wait: Duration,
}

impl WaitBench {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let at_a_time = match self.pipeline {
            true => MAX_CALLS_PER_STREAM,
            false => MAX_CALLS_PER_CONNECTION,
        };
        let connections = self.waiters.div_ceil(at_a_time);
        let mut bench = Bench::start(&self.common, connections).await?;
        let lease = self.duration + LEASE_MARGIN;
        let locks = HeldLocks::acquire(&mut bench, self.locks.into(), lease).await?;
        let workload = Arc::new(Waits {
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
        let measured = bench.run(&workload, &load, "waits").await;
        let code = Report {
            unit: "waits",
            calls: &["acquire"],
            extra: vec![("locks", json!(self.locks))],
            measured: &measured,
        }
        .print(bench.format)?;
        locks.release(&mut bench).await;
        Ok(code)
    }
}

impl Workload for Waits {
    fn begin(&self, round: &Round) -> Call {
        let locks = &self.locks;
        Call::AcquireLock(AcquireLockRequest {
            tenant: locks.tenant.clone(),
            resource: locks.resource(round.number % locks.count),
            // Lower numbers are the holders' tokens.
            lock_token: locks.token(locks.count + round.number),
            wait: Some(wire(self.wait)),
            ..Default::default()
        })
    }

    fn on_response(&self, _: &Round, response: Response) -> Result<Option<Call>, RoundError> {
        match response {
            Response::AcquireLock(AcquireLockResponse {
                outcome: Some(Outcome::Held(_)),
            }) => Ok(None),
            _ => Err(RoundError::Unexpected("something else than held")),
        }
    }
}
