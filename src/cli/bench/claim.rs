//! `claimlock bench claim`.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use claimlock_client::proto::claim_response::Outcome;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Answer;
use claimlock_client::proto::{
    ClaimRequest, CompleteRequest, Header, StoredResponse, complete_response,
};
use claimlock_client::wire;
use clap::{ArgMatches, Args};

use super::load::LoadArgs;
use super::report::Report;
use super::run::{Job, Round};
use super::stats::Problem;
use super::{Bench, CommonArgs, HELP, numbered};
use crate::cli::Error;
use crate::config::any_duration;

const SCOPE: &str = "bench";

/// Claim keys
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct ClaimBench {
    /// Complete each claim, with a response
    #[arg(long, conflicts_with = "replay")]
    complete: bool,

    /// Claim keys that are completed, which are made first
    #[arg(long)]
    replay: bool,

    /// The size of a response's body in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 200)]
    response: u32,

    /// How many keys to replay, over and over
    #[arg(long, value_name = "N", default_value_t = 10_000, requires = "replay", value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,

    /// The keys are there, from an earlier run with this --name and --complete
    #[arg(long, requires_all = ["replay", "name"])]
    prepared: bool,

    /// What the keys' names begin with: at most 40 of [A-Za-z0-9_-] [default: a random one]
    #[arg(long, value_name = "NAME", value_parser = name)]
    name: Option<String>,

    /// How long the keys are remembered
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = any_duration)]
    retention: Duration,

    #[command(flatten)]
    load: LoadArgs,

    #[command(flatten)]
    common: CommonArgs,
}

/// It is part of tokens, too.
fn name(text: &str) -> Result<String, String> {
    let is_good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if text.is_empty() || text.len() > 40 || !text.chars().all(is_good) {
        return Err("it is not 1 to 40 of [A-Za-z0-9_-]".to_owned());
    }
    Ok(text.to_owned())
}

/// What callers do with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Doing {
    Claim,
    Complete,
    /// Of so many keys.
    Replay(u64),
}

struct Claims {
    name: String,
    doing: Doing,
    claim: ClaimRequest,
    complete: CompleteRequest,
    /// Of those who claim what is completed.
    late_token: String,
}

impl ClaimBench {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let load = self.load.load();
        let mut bench = Bench::start(&self.common, matches, load.connections).await?;
        let name = self.name.clone().unwrap_or_else(|| bench.name.clone());
        let claims = |doing| {
            Arc::new(Claims {
                name: name.clone(),
                doing,
                claim: ClaimRequest {
                    tenant: bench.tenant.clone(),
                    scope: SCOPE.to_owned(),
                    operation: "POST /v1/charges".to_owned(),
                    retention: Some(wire(self.retention)),
                    ..Default::default()
                },
                complete: CompleteRequest {
                    tenant: bench.tenant.clone(),
                    scope: SCOPE.to_owned(),
                    response: Some(response(self.response)),
                    ..Default::default()
                },
                late_token: format!("late-{}", bench.name),
            })
        };
        let (doing, what, calls): (_, _, &[_]) = match (self.complete, self.replay) {
            (true, _) => (Doing::Complete, "pairs", &["claim", "complete"]),
            (_, true) => (Doing::Replay(self.keys), "replays", &["claim"]),
            _ => (Doing::Claim, "claims", &["claim"]),
        };
        let (job, completing) = (claims(doing), claims(Doing::Complete));
        if self.replay && !self.prepared {
            bench
                .prepare(&completing, &load, self.keys, "keys completed")
                .await?;
        }
        let measured = bench.run(&job, &load, what).await;
        Report {
            what,
            calls,
            more: Vec::new(),
            measured: &measured,
        }
        .print(bench.format)
    }
}

/// Bytes that nothing can compress, as most bodies are sent compressed.
fn response(bytes: u32) -> StoredResponse {
    StoredResponse {
        status: 201,
        headers: vec![Header {
            name: "content-type".to_owned(),
            value: "application/json".into(),
        }],
        body: (0..bytes).map(|_| rand::random::<u8>()).collect(),
    }
}

impl Claims {
    /// Long enough to be a token.
    fn key(&self, round: &Round) -> String {
        match self.doing {
            Doing::Replay(keys) => numbered(&self.name, round.number % keys),
            _ => numbered(&self.name, round.number),
        }
    }
}

impl Job for Claims {
    fn begin(&self, round: &Round) -> Call {
        let key = self.key(round);
        let claim_token = match self.doing {
            Doing::Replay(_) => self.late_token.clone(),
            _ => key.clone(),
        };
        Call::Claim(ClaimRequest {
            key,
            claim_token,
            ..self.claim.clone()
        })
    }

    fn hear(&self, round: &Round, answer: Answer) -> Result<Option<Call>, Problem> {
        let outcome = match answer {
            Answer::Claim(answer) => answer.outcome,
            Answer::Complete(answer) => {
                return match answer.outcome {
                    Some(complete_response::Outcome::Completed(_)) => Ok(None),
                    _ => Err(Problem::Unexpected("lost to Complete")),
                };
            }
            _ => None,
        };
        match (self.doing, &outcome) {
            (Doing::Replay(_), Some(Outcome::Replay(_))) => Ok(None),
            (Doing::Claim, Some(Outcome::Claimed(_))) => Ok(None),
            (Doing::Complete, Some(Outcome::Claimed(_))) => {
                let key = self.key(round);
                Ok(Some(Call::Complete(CompleteRequest {
                    claim_token: key.clone(),
                    key,
                    ..self.complete.clone()
                })))
            }
            _ => Err(Problem::Unexpected(name_of(outcome.as_ref()))),
        }
    }
}

fn name_of(outcome: Option<&Outcome>) -> &'static str {
    match outcome {
        Some(Outcome::Claimed(_)) => "claimed",
        Some(Outcome::InFlight(_)) => "in_flight",
        Some(Outcome::Replay(_)) => "replay",
        Some(Outcome::Mismatch(_)) => "mismatch",
        Some(Outcome::Uncertain(_)) => "uncertain",
        Some(Outcome::Lost(_)) => "lost",
        None => "an outcome that is not known here",
    }
}
