//! The HTTP suite: sends requests to an order service that uses a client's middleware.

mod case;
mod conditions;
mod direct;
mod expect;
mod fixture;
mod orders;
mod request;
mod run;
mod storm;
mod text;
mod wire;

pub use orders::Orders;

use crate::failed::{Context as _, Failed, Result};
use crate::options::Options;
use crate::report::Verdict;
use crate::suite;
use case::{Case, Step};
use fixture::{Config, Fixture};
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// Formats a [`Failed`].
macro_rules! failed {
    ($($text:tt)*) => {
        $crate::failed::Failed::new(format_args!($($text)*))
    };
}
use failed;

/// Allows for several leases on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);
/// For cases that do not test timeouts.
const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if some cases passed and none failed.
pub async fn run(options: &Options, is_gateway: bool) -> Result<bool> {
    let plan = options.plan("http")?;
    let config = Config {
        claimlock: options.server_binary()?,
        command: options.command.clone(),
    };
    let shared = Shared::default();
    let mut cases: Vec<_> = (1..).zip(read(&options.cases("http"))?).collect();
    // The cases with their own fixture take longest, so they start first.
    cases.sort_by_key(|(_, case)| !case.alone);
    let cases = cases.into_iter().map(|(id, case)| {
        let (config, shared) = (config.clone(), shared.clone());
        suite::Case {
            name: case.name.clone(),
            limit: LIMIT,
            run: Box::pin(async move {
                if let Some(feature) = case.in_process.as_ref().filter(|_| is_gateway) {
                    return Verdict::NotSupported(format!("a gateway has no {feature}"));
                }
                let verdict = run_case(&case, id, &config, &shared).await;
                verdict.unwrap_or_else(Verdict::Failed)
            }),
        }
    });
    suite::run(plan, cases.collect())
        .await
        .context("cannot print the report")
}

/// The fixture of the cases that are not `alone`. The first of them starts it.
type Shared = Arc<OnceCell<Result<Fixture>>>;

async fn run_case(case: &Case, id: u64, config: &Config, shared: &Shared) -> Result<Verdict> {
    if case.alone {
        let call_timeout = case
            .call_timeout
            .map_or(DEFAULT_CALL_TIMEOUT, |limit| limit.0);
        let fixture = Fixture::start(config, call_timeout, &case.server_flags).await?;
        return run::run(case, id, &fixture).await;
    }
    let started = shared
        .get_or_init(|| Fixture::start(config, DEFAULT_CALL_TIMEOUT, &[]))
        .await;
    let fixture = started.as_ref().map_err(Failed::clone)?;
    run::run(case, id, fixture).await
}

fn read(directory: &Path) -> Result<Vec<Case>> {
    let cases: Vec<Case> = suite::read(directory)?;
    let mut names = HashSet::new();
    for case in &cases {
        check(case).map_err(|error| error.prefix(&case.name))?;
        if !names.insert(case.name.as_str()) {
            return Err(failed!("two cases are named {:?}", case.name));
        }
    }
    Ok(cases)
}

/// A case that shares its fixture must not inject faults or read global counters.
fn check(case: &Case) -> Result<()> {
    if case.alone {
        return Ok(());
    }
    if case.call_timeout.is_some() || !case.server_flags.is_empty() {
        return Err(failed!("call_timeout and server_flags require alone"));
    }
    for step in &case.steps {
        let needs_isolation = match step {
            Step::Network(_) | Step::Orders(_) => true,
            Step::Check(conditions) | Step::Until(conditions) => {
                conditions.waiters.is_some() || !conditions.hooks.is_empty()
            }
            _ => false,
        };
        if needs_isolation {
            return Err(failed!("{step:?} requires alone"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_parse() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("cases/http");
        let cases = read(&directory).expect("the cases of this crate");
        assert!(cases.len() > 100, "{} cases", cases.len());
    }

    #[test]
    fn faults_require_alone() {
        for steps in [
            "[network: cut]",
            "[orders: kill]",
            "[check: {hooks: {claimed: 1}}]",
            "[until: {waiters: 1}]",
        ] {
            let case = |alone| {
                let text = format!("{{case: it, alone: {alone}, steps: {steps}}}");
                serde_saphyr::from_str::<Case>(&text).expect("a case")
            };
            check(&case(true)).expect(steps);
            check(&case(false)).expect_err(steps);
        }
    }
}
