//! `claimlock bench claim`.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use claimlock_client::proto::claim_response::Outcome;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Response;
use claimlock_client::proto::{
    ClaimRequest, CompleteRequest, Header, LeaseOverPolicy, StoredResponse, complete_response,
};
use claimlock_client::wire;
use clap::Args;
use siphasher::sip128::SipHasher13;

use super::load::LoadArgs;
use super::report::Report;
use super::runner::{Round, Workload};
use super::stats::RoundError;
use super::{Bench, CommonArgs, HELP, numbered};
use crate::Error;
use claimlock_common::settings::any_duration;

const SCOPE: &str = "bench";

/// Benchmark claims, completions or replays
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct ClaimBench {
    /// Complete each claim with a response
    #[arg(long, conflicts_with = "replay")]
    complete: bool,

    /// Complete a set of keys first, then measure replays
    #[arg(long)]
    replay: bool,

    /// Use the MARK_UNCERTAIN policy instead of TAKE_OVER; without --complete, this leaves uncertain claims
    #[arg(long)]
    uncertain: bool,

    /// Response body size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 200)]
    response: u32,

    /// Number of distinct keys to replay
    #[arg(long, value_name = "N", default_value_t = 10_000, requires = "replay", value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,

    /// Skip setup and reuse the keys of an earlier --complete run with the same --name
    #[arg(long, requires_all = ["replay", "name"])]
    prepared: bool,

    /// Key prefix, at most 40 characters of [A-Za-z0-9_-] [default: random]
    #[arg(long, value_name = "NAME", value_parser = name)]
    name: Option<String>,

    /// Spread the keys over the key space, like UUIDs, instead of numbering them
    #[arg(long)]
    random_keys: bool,

    /// How long to retain the keys
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = any_duration)]
    retention: Duration,

    #[command(flatten)]
    load: LoadArgs,

    #[command(flatten)]
    common: CommonArgs,
}

/// The prefix is also used in tokens, so the same character rules apply.
fn name(text: &str) -> Result<String, String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if text.is_empty() || text.len() > 40 || !text.chars().all(is_valid) {
        return Err("expected 1 to 40 characters of [A-Za-z0-9_-]".to_owned());
    }
    Ok(text.to_owned())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Claim,
    Complete,
    /// Cycles through this many keys.
    Replay(u64),
}

struct Claims {
    name: String,
    mode: Mode,
    random_keys: bool,
    claim: ClaimRequest,
    complete: CompleteRequest,
    replay_token: String,
}

impl ClaimBench {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let load = self.load.load();
        let mut bench = Bench::start(&self.common, load.connections).await?;
        let name = self.name.clone().unwrap_or_else(|| bench.name.clone());
        let claims = |mode| {
            Arc::new(Claims {
                name: name.clone(),
                mode,
                random_keys: self.random_keys,
                claim: ClaimRequest {
                    tenant: bench.tenant.clone(),
                    scope: SCOPE.to_owned(),
                    operation: "POST /v1/charges".to_owned(),
                    retention: Some(wire(self.retention)),
                    on_lease_over: match self.uncertain {
                        true => LeaseOverPolicy::MarkUncertain.into(),
                        false => LeaseOverPolicy::TakeOver.into(),
                    },
                    ..Default::default()
                },
                complete: CompleteRequest {
                    tenant: bench.tenant.clone(),
                    scope: SCOPE.to_owned(),
                    response: Some(response(self.response)),
                    ..Default::default()
                },
                replay_token: format!("late-{}", bench.name),
            })
        };
        let (mode, unit, calls): (_, _, &[_]) = match (self.complete, self.replay) {
            (true, _) => (Mode::Complete, "pairs", &["claim", "complete"]),
            (_, true) => (Mode::Replay(self.keys), "replays", &["claim"]),
            _ => (Mode::Claim, "claims", &["claim"]),
        };
        let (workload, completing) = (claims(mode), claims(Mode::Complete));
        if self.replay && !self.prepared {
            bench
                .prepare(&completing, &load, self.keys, "keys completed")
                .await?;
        }
        let measured = bench.run(&workload, &load, unit).await;
        Report {
            unit,
            calls,
            extra: Vec::new(),
            measured: &measured,
        }
        .print(bench.format)
    }
}

/// The body is incompressible, because most real bodies are already compressed.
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
        let key = match self.mode {
            Mode::Replay(keys) => numbered(&self.name, round.number % keys),
            _ => numbered(&self.name, round.number),
        };
        if self.random_keys {
            return format!("{:032x}", SipHasher13::new().hash(key.as_bytes()).as_u128());
        }
        key
    }
}

impl Workload for Claims {
    fn begin(&self, round: &Round) -> Call {
        let key = self.key(round);
        let claim_token = match self.mode {
            Mode::Replay(_) => self.replay_token.clone(),
            _ => key.clone(),
        };
        Call::Claim(ClaimRequest {
            key,
            claim_token,
            ..self.claim.clone()
        })
    }

    fn on_response(&self, round: &Round, response: Response) -> Result<Option<Call>, RoundError> {
        let outcome = match response {
            Response::Claim(response) => response.outcome,
            Response::Complete(response) => {
                return match response.outcome {
                    Some(complete_response::Outcome::Completed(_)) => Ok(None),
                    _ => Err(RoundError::Unexpected("lost to Complete")),
                };
            }
            _ => None,
        };
        match (self.mode, &outcome) {
            (Mode::Replay(_), Some(Outcome::Replay(_))) => Ok(None),
            (Mode::Claim, Some(Outcome::Claimed(_))) => Ok(None),
            (Mode::Complete, Some(Outcome::Claimed(_))) => {
                let key = self.key(round);
                Ok(Some(Call::Complete(CompleteRequest {
                    claim_token: key.clone(),
                    key,
                    ..self.complete.clone()
                })))
            }
            _ => Err(RoundError::Unexpected(name_of(outcome.as_ref()))),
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
