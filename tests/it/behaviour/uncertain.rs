//! Finding and resolving uncertain claims with the CLI.

mod backlog;
mod bulk;
mod provider;
mod resolve;

use crate::support::builders::*;
use crate::support::claims::*;
use crate::support::expect::*;
use crate::support::program::FILE;
use crate::support::requests::*;
use crate::support::service::{Service, patient};
use crate::support::shell::{RunOutput, Shell};
use crate::support::{Backend, Fixture, Outcome, behaviour, eventually};
use claimlock_client::proto::{ClaimRequest, ClaimState};
use serde_json::Value;
use std::time::Duration;

const BRIEF: Duration = Duration::from_millis(1);

/// A claim that becomes uncertain immediately.
fn doomed(key: &str) -> ClaimRequest {
    strict_claim(key, "a").lease(BRIEF)
}

async fn make_uncertain(f: &Fixture, key: &str) {
    f.call(doomed(key)).await.claimed();
    wait_until_uncertain(f, key).await;
}

async fn wait_until_uncertain(f: &Fixture, key: &str) {
    eventually("the lease to expire", async || {
        (f.get_claim(key).await?.state() == ClaimState::Uncertain).then_some(())
    })
    .await;
}

async fn holder_completes(f: &Fixture, key: &str) {
    check(f, complete(key, "a", b"charged"), completed(RETENTION)).await;
}

/// What a retry gets: `claimed`, `uncertain`, or the status and body of a replay.
async fn retry(f: &Fixture, key: &str) -> String {
    match f.call(claim(key, "retry")).await {
        Outcome::Claimed(_) => "claimed".to_owned(),
        Outcome::Uncertain(_) => "uncertain".to_owned(),
        other => {
            let response = other.replay().response.unwrap_or_default();
            let body = String::from_utf8_lossy(&response.body);
            format!("{} {body}", response.status)
        }
    }
}

/// `claimlock claims`.
struct Cli(Shell);

impl Cli {
    fn of(service: &Service) -> Self {
        Self(Shell::new(service.grpc))
    }

    /// Runs a subcommand and asserts its exit code.
    async fn run(&self, code: i32, line: &str) -> RunOutput {
        let ran = self.0.run(&format!("claims {line}"), &[]).await;
        assert_eq!(ran.code, code, "{line}: {ran:?}");
        ran
    }

    async fn resolve(&self, code: i32, line: &str) -> RunOutput {
        self.run(code, &format!("resolve {line} --reason r")).await
    }

    async fn list(&self, flags: &str) -> RunOutput {
        self.run(0, &format!("ls -o json {flags}")).await
    }

    async fn get(&self, key: &str) -> Value {
        self.run(0, &format!("get {key} -o json")).await.json()
    }

    fn write(&self, file: &str, content: impl ToString) {
        std::fs::write(self.0.path(file), content.to_string()).unwrap();
    }
}

/// One field of every JSON line, sorted.
fn column(ran: &RunOutput, field: &str) -> Vec<String> {
    let parse = |line| serde_json::from_str::<Value>(line).unwrap();
    let value = |line| parse(line)[field].as_str().unwrap().to_owned();
    let mut values = Vec::from_iter(ran.stdout.lines().map(value));
    values.sort();
    values
}
