//! The HTTP suite: requests to an order service that stands on a client's middleware.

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

use crate::failed::{Doing as _, Failed, Result};
use crate::options::Options;
use crate::report::Verdict;
use crate::suite;
use case::{Case, Step};
use fixture::{Start, World};
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// As `format!`, for what is wrong.
macro_rules! failed {
    ($($text:tt)*) => {
        $crate::failed::Failed::new(format_args!($($text)*))
    };
}
use failed;

/// How long a case may take: several leases, on a machine that is busy.
const LIMIT: Duration = Duration::from_secs(180);
/// What a case is given that is not about calls that fail: no machine is as slow as that.
const PATIENT: Duration = Duration::from_secs(10);

/// Runs the suite. Whether none failed, and any ran.
///
/// # Errors
///
/// Where it could not be run.
pub async fn run(options: &Options, is_gateway: bool) -> Result<bool> {
    let plan = options.plan("http")?;
    let start = Start {
        claimlock: options.service()?,
        command: options.command.clone(),
    };
    let shared = Shared::default();
    let mut cases: Vec<_> = (1..).zip(read(&options.cases("http"))?).collect();
    // Those that take longest, as they start processes and wait for leases, are not to be left alone at the end.
    cases.sort_by_key(|(_, case)| !case.alone);
    let cases = cases.into_iter().map(|(id, case)| {
        let (start, shared) = (start.clone(), shared.clone());
        suite::Case {
            name: case.name.clone(),
            limit: LIMIT,
            run: Box::pin(async move {
                if let Some(feature) = case.in_process.as_ref().filter(|_| is_gateway) {
                    return Verdict::NotSupported(format!("a gateway has no {feature}"));
                }
                match run_case(&case, id, &start, &shared).await {
                    Ok(()) => Verdict::Passed,
                    Err(failed) => Verdict::Failed(failed),
                }
            }),
        }
    });
    suite::run(plan, cases.collect())
        .await
        .doing("nothing can be printed")
}

/// The world of all cases that need none of their own, made by the first of them.
type Shared = Arc<OnceCell<Result<World>>>;

async fn run_case(case: &Case, id: u64, start: &Start, shared: &Shared) -> Result<()> {
    if case.alone {
        let call_timeout = case.call_timeout.map_or(PATIENT, |limit| limit.0);
        let world = World::start(start, call_timeout).await?;
        return run::run(case, id, &world).await;
    }
    let made = shared.get_or_init(|| World::start(start, PATIENT)).await;
    let world = made.as_ref().map_err(Failed::clone)?;
    run::run(case, id, world).await
}

fn read(folder: &Path) -> Result<Vec<Case>> {
    let reading = || format!("cannot read {}", folder.display());
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(folder).doing(reading())? {
        let path = entry.doing(reading())?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "yaml")
        {
            paths.push(path);
        }
    }
    paths.sort();
    let mut cases = Vec::new();
    for path in paths {
        let text = std::fs::read_to_string(&path).doing(path.display())?;
        let of_file: Vec<Case> = serde_saphyr::from_str(&text).doing(path.display())?;
        cases.extend(of_file);
    }
    let mut names = HashSet::new();
    for case in &cases {
        check(case).map_err(|wrong| wrong.of(&case.name))?;
        if !names.insert(case.name.as_str()) {
            return Err(failed!("two cases are called {:?}", case.name));
        }
    }
    Ok(cases)
}

/// A case that shares its order service must not hurt it, nor count what others do.
fn check(case: &Case) -> Result<()> {
    if case.alone {
        return Ok(());
    }
    if case.call_timeout.is_some() {
        return Err(failed!("it sets call_timeout, and is not alone"));
    }
    for step in &case.steps {
        let needs_its_own = match step {
            Step::Network(_) | Step::Orders(_) => true,
            Step::Check(look) | Step::Until(look) => {
                look.waiters.is_some() || !look.hooks.is_empty()
            }
            _ => false,
        };
        if needs_its_own {
            return Err(failed!("it has {step:?}, and is not alone"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_case_can_be_read() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("cases/http");
        let cases = read(&folder).expect("the cases of this crate");
        assert!(cases.len() > 100, "{} cases", cases.len());
    }

    #[test]
    fn a_case_that_hurts_others_cannot_be_read() {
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
