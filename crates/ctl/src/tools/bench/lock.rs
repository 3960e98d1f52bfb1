//! `claimlock bench lock`.

use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use claimlock_client::proto::acquire_lock_response::Outcome;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Response;
use claimlock_client::proto::{
    AcquireLockRequest, LockAcquired, ReleaseLockRequest, release_lock_response,
};
use claimlock_client::wire;
use clap::Args;
use serde_json::json;

use super::fairness::{Grant, overtaken};
use super::load::LoadArgs;
use super::report::{self, Report};
use super::runner::{Round, Workload};
use super::stats::RoundError;
use super::{Bench, CommonArgs, HELP, numbered};
use crate::Error;

/// Longer than any queueing delay that one benchmark can cause.
const MAX_WAIT: Duration = Duration::from_secs(600);

/// Benchmark acquiring and releasing locks
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct LockBench {
    /// Have N callers contend for one lock instead of using one lock each
    #[arg(long, value_name = "N", conflicts_with_all = ["in_flight", "rate"], value_parser = clap::value_parser!(u32).range(2..=10_000))]
    contended: Option<u32>,

    /// Use a new lock in every round instead of one lock per caller
    #[arg(long, conflicts_with = "contended")]
    fresh: bool,

    #[command(flatten)]
    load: LoadArgs,

    #[command(flatten)]
    common: CommonArgs,
}

struct Locks {
    name: String,
    is_fresh: bool,
    acquire: AcquireLockRequest,
    release: ReleaseLockRequest,
    /// Recorded only with `--contended`.
    grants: Option<Mutex<Vec<Grant>>>,
}

impl LockBench {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let mut load = self.load.load();
        if let Some(callers) = self.contended {
            load = load.with_contenders(callers);
        }
        let mut bench = Bench::start(&self.common, load.connections).await?;
        let workload = Arc::new(Locks {
            name: bench.name.clone(),
            is_fresh: self.fresh,
            acquire: AcquireLockRequest {
                tenant: bench.tenant.clone(),
                wait: self.contended.map(|_| wire(MAX_WAIT)),
                ..Default::default()
            },
            release: ReleaseLockRequest {
                tenant: bench.tenant.clone(),
                ..Default::default()
            },
            grants: self.contended.map(|_| Mutex::default()),
        });
        let unit = match self.contended {
            Some(_) => "hand-overs",
            None => "pairs",
        };
        let measured = bench.run(&workload, &load, unit).await;
        let fairness = workload.grants.as_ref().map(|grants| {
            let mut grants = grants.lock().expect("the grants mutex is not poisoned");
            let spread = report::spread(&measured.stats.latencies[0]);
            [
                ("overtaken", json!(overtaken(&mut grants))),
                ("spread", spread),
            ]
        });
        Report {
            unit,
            calls: &["acquire", "release"],
            extra: fairness.into_iter().flatten().collect(),
            measured: &measured,
        }
        .print(bench.format)
    }
}

impl Locks {
    fn resource(&self, round: &Round) -> String {
        match self.grants {
            Some(_) => self.name.clone(),
            None if self.is_fresh => numbered(&self.name, round.number),
            None => numbered(&self.name, round.caller.into()),
        }
    }

    fn token(&self, round: &Round) -> String {
        numbered(&self.name, round.number)
    }

    fn record_grant(&self, sent: Instant, acquired: &LockAcquired) {
        if let Some(grants) = &self.grants {
            let grant = Grant::new(sent, acquired);
            let mut grants = grants.lock().expect("the grants mutex is not poisoned");
            grants.push(grant);
        }
    }
}

impl Workload for Locks {
    fn begin(&self, round: &Round) -> Call {
        Call::AcquireLock(AcquireLockRequest {
            resource: self.resource(round),
            lock_token: self.token(round),
            ..self.acquire.clone()
        })
    }

    fn on_response(&self, round: &Round, response: Response) -> Result<Option<Call>, RoundError> {
        let outcome = match response {
            Response::AcquireLock(response) => response.outcome,
            Response::ReleaseLock(response) => {
                return match response.outcome {
                    Some(release_lock_response::Outcome::Released(_)) => Ok(None),
                    _ => Err(RoundError::Unexpected("lost to ReleaseLock")),
                };
            }
            _ => None,
        };
        match outcome {
            Some(Outcome::Acquired(acquired)) => self.record_grant(round.start, &acquired),
            Some(Outcome::Held(_)) => return Err(RoundError::Unexpected("held")),
            _ => return Err(RoundError::Unexpected("lost to AcquireLock")),
        }
        Ok(Some(Call::ReleaseLock(ReleaseLockRequest {
            resource: self.resource(round),
            lock_token: self.token(round),
            ..self.release.clone()
        })))
    }
}
