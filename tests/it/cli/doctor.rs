//! `claimlock doctor` against real servers with injected faults.

mod acl;
mod embedded;
mod ledger;
mod server;
mod store;
mod topology;

use crate::support::calls::{Clients, each_call};
use crate::support::certificates::certificates;
use crate::support::redis::{RedisOptions, RedisServer};
use crate::support::service::{Service, patient};
use crate::support::shell::{ClosedPort, RunOutput, Shell, assert_contains, run};
use crate::support::{Backend, Fixture, Stores, eventually};
use futures_util::future::join_all;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Its label is too long for DNS, so the lookup fails without a query.
const UNRESOLVABLE: &str =
    "no-such-host-no-such-host-no-such-host-no-such-host-no-such-host-x.invalid";

/// Options for a Redis that passes every check, unless `args` break it.
fn options(args: &[&str]) -> RedisOptions {
    RedisOptions {
        appendonly: true,
        args: args.iter().map(ToString::to_string).collect(),
        ..RedisOptions::default()
    }
}

/// A healthy server, and a shell whose endpoint it is.
async fn setup() -> (Fixture, Shell) {
    let stores = Stores::with(Backend::Redis, options(&[])).await;
    let f = Fixture::on(stores, patient()).await;
    let sh = Shell::new(f.service.grpc);
    (f, sh)
}

/// Asserts that no RPC fails for lack of a permission in a store.
async fn assert_serves_every_rpc(service: &Service) {
    for (method, result) in each_call(&Clients::of(service).await, None).await {
        let code = result.err().map(|status| status.code());
        assert_ne!(code, Some(tonic::Code::Unavailable), "{method}");
    }
}

#[derive(Debug)]
struct Report {
    output: RunOutput,
    checks: Vec<Value>,
}

async fn diagnose(sh: &Shell, redis_url: &str) -> Report {
    doctor(sh, &format!("--redis-url {redis_url}")).await
}

async fn doctor(sh: &Shell, flags: &str) -> Report {
    let mut command = sh.command(&format!("doctor -o json {flags}"), &[]);
    // The defaults are too short for a loaded machine. Flags override these.
    command.env("CLAIMLOCK_STORE_TIMEOUT", "10s");
    command.env("CLAIMLOCK_LEDGER_TIMEOUT", "10s");
    Report::new(run(command).await)
}

impl Report {
    fn new(output: RunOutput) -> Self {
        let json = output.json();
        let code = if json["healthy"] == true { 0 } else { 83 };
        assert_eq!((output.code, &*output.stderr), (code, ""), "{output:?}");
        let checks = json["checks"].as_array().unwrap().clone();
        Self { output, checks }
    }

    /// The names of the checks, in order.
    fn names(&self) -> Vec<&str> {
        self.checks.iter().map(|c| field(c, "check")).collect()
    }

    /// Each check that is not ok, as `LEVEL NAME`.
    fn faults(&self) -> Vec<String> {
        let faults = self.checks.iter().filter(|check| check["level"] != "ok");
        let faults = faults.inspect(|check| assert!(check["advice"].is_string(), "{check}"));
        faults.map(verdict).collect()
    }

    #[track_caller]
    fn assert_faults(&self, expected: &[&str]) {
        assert_eq!(self.faults(), expected, "{:#?}", self.checks);
    }

    /// The `finding` or `advice` of a check.
    #[track_caller]
    fn text(&self, name: &str, key: &str) -> &str {
        let check = self.checks.iter().find(|check| check["check"] == name);
        field(check.expect(name), key)
    }

    /// Asserts a check, given as `LEVEL NAME`, whose finding and advice contain these texts.
    #[track_caller]
    fn has(&self, expected: &str, finding: &str, advice: &str) {
        let is_match = |check: &Value| {
            verdict(check) == expected
                && field(check, "finding").contains(finding)
                && field(check, "advice").contains(advice)
        };
        assert!(
            self.checks.iter().any(is_match),
            "no {expected:?} with {finding:?} and {advice:?}: {:#?}",
            self.checks
        );
    }

    /// Like [`Self::has`], and asserts that there is no other fault.
    #[track_caller]
    fn has_only(&self, expected: &str, finding: &str, advice: &str) {
        self.has(expected, finding, advice);
        self.assert_faults(&[expected]);
    }
}

fn field<'a>(check: &'a Value, key: &str) -> &'a str {
    check[key].as_str().unwrap_or("")
}

fn verdict(check: &Value) -> String {
    format!("{} {}", field(check, "level"), field(check, "check"))
}
