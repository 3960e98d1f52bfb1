//! `claimlock bench lock`.

use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use claimlock_client::proto::acquire_lock_response::Outcome;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Answer;
use claimlock_client::proto::{
    AcquireLockRequest, LockAcquired, ReleaseLockRequest, release_lock_response,
};
use claimlock_client::wire;
use clap::{ArgMatches, Args};
use serde_json::json;

use super::load::LoadArgs;
use super::fairness::{Grant, overtaken};
use super::report::{self, Report};
use super::run::{Job, Round};
use super::stats::Problem;
use super::{Bench, CommonArgs, HELP, numbered};
use crate::cli::Error;

/// Longer than any queue takes that callers of one program make.
const IN_TURN: Duration = Duration::from_secs(600);

/// Acquire locks, and release them
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct LockBench {
    /// So many callers want the same lock, and wait for it in turn; else each has one of its own
    #[arg(long, value_name = "N", conflicts_with_all = ["in_flight", "rate"], value_parser = clap::value_parser!(u32).range(2..=10_000))]
    contended: Option<u32>,

    #[command(flatten)]
    load: LoadArgs,

    #[command(flatten)]
    common: CommonArgs,
}

struct Locks {
    name: String,
    acquire: AcquireLockRequest,
    release: ReleaseLockRequest,
    /// Of the one lock that all want, where it is one.
    grants: Option<Mutex<Vec<Grant>>>,
}

impl LockBench {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let mut load = self.load.load();
        if let Some(callers) = self.contended {
            load = load.of_those_who_wait(callers);
        }
        let mut bench = Bench::start(&self.common, matches, load.connections).await?;
        let job = Arc::new(Locks {
            name: bench.name.clone(),
            acquire: AcquireLockRequest {
                tenant: bench.tenant.clone(),
                wait: self.contended.map(|_| wire(IN_TURN)),
                ..Default::default()
            },
            release: ReleaseLockRequest {
                tenant: bench.tenant.clone(),
                ..Default::default()
            },
            grants: self.contended.map(|_| Mutex::default()),
        });
        let what = match self.contended {
            Some(_) => "hand-overs",
            None => "pairs",
        };
        let measured = bench.run(&job, &load, what).await;
        let in_turn = job.grants.as_ref().map(|grants| {
            let mut grants = grants.lock().expect("nothing panics while it adds one");
            let spread = report::spread(&measured.tally.times[0]);
            [
                ("overtaken", json!(overtaken(&mut grants))),
                ("spread", spread),
            ]
        });
        Report {
            what,
            calls: &["acquire", "release"],
            more: in_turn.into_iter().flatten().collect(),
            measured: &measured,
        }
        .print(bench.format)
    }
}

impl Locks {
    fn resource(&self, round: &Round) -> String {
        match self.grants {
            Some(_) => self.name.clone(),
            None => numbered(&self.name, round.caller.into()),
        }
    }

    fn token(&self, round: &Round) -> String {
        numbered(&self.name, round.number)
    }

    fn note(&self, asked: Instant, acquired: &LockAcquired) {
        if let Some(grants) = &self.grants {
            let grant = Grant::new(asked, acquired);
            let mut grants = grants.lock().expect("nothing panics while it adds one");
            grants.push(grant);
        }
    }
}

impl Job for Locks {
    fn begin(&self, round: &Round) -> Call {
        Call::AcquireLock(AcquireLockRequest {
            resource: self.resource(round),
            lock_token: self.token(round),
            ..self.acquire.clone()
        })
    }

    fn hear(&self, round: &Round, answer: Answer) -> Result<Option<Call>, Problem> {
        let outcome = match answer {
            Answer::AcquireLock(answer) => answer.outcome,
            Answer::ReleaseLock(answer) => {
                return match answer.outcome {
                    Some(release_lock_response::Outcome::Released(_)) => Ok(None),
                    _ => Err(Problem::Unexpected("lost to ReleaseLock")),
                };
            }
            _ => None,
        };
        match outcome {
            Some(Outcome::Acquired(acquired)) => self.note(round.start, &acquired),
            Some(Outcome::Held(_)) => return Err(Problem::Unexpected("held")),
            _ => return Err(Problem::Unexpected("lost to AcquireLock")),
        }
        Ok(Some(Call::ReleaseLock(ReleaseLockRequest {
            resource: self.resource(round),
            lock_token: self.token(round),
            ..self.release.clone()
        })))
    }
}
