//! Reads the cases of a suite, and runs them concurrently with a timeout.

use crate::failed::{Context as _, Failed, Result};
use crate::report::{Gaps, Report, Verdict};
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::task::{Id, JoinError, JoinSet};

pub struct Case {
    pub name: String,
    pub limit: Duration,
    /// Dropping it must stop whatever it started.
    pub run: Pin<Box<dyn Future<Output = Verdict> + Send>>,
}

#[derive(Debug)]
pub struct Plan {
    /// Such as `calls typescript`.
    pub title: String,
    pub gaps: Gaps,
    /// Selects the cases whose names contain this.
    pub only: Option<String>,
    pub jobs: usize,
}

/// Reads the cases of a directory's YAML files, in the order of the file names.
pub fn read<T: DeserializeOwned>(directory: &Path) -> Result<Vec<T>> {
    let paths = fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> =
        paths.context(format_args!("cannot read {}", directory.display()))?;
    paths.retain(|path| path.extension() == Some("yaml".as_ref()));
    paths.sort();
    let mut cases = Vec::new();
    for path in paths {
        let text = fs::read_to_string(&path).context(path.display())?;
        cases.extend(serde_saphyr::from_str::<Vec<T>>(&text).context(path.display())?);
    }
    Ok(cases)
}

/// Runs the cases and reports them. Returns true if some passed and none failed.
pub async fn run(plan: Plan, cases: Vec<Case>) -> io::Result<bool> {
    let mut report = Report::new(&plan.title, plan.gaps);
    let names: Vec<_> = cases.iter().map(|case| case.name.as_str()).collect();
    report.check_gaps(&names)?;
    let is_wanted = |case: &Case| match &plan.only {
        Some(part) => case.name.contains(part),
        None => true,
    };
    let mut waiting = cases.into_iter().filter(is_wanted);
    let mut running = JoinSet::new();
    let mut started: Vec<(Id, String, Instant)> = Vec::new();
    loop {
        while running.len() < plan.jobs.max(1)
            && let Some(case) = waiting.next()
        {
            let Case { name, limit, run } = case;
            let handle = running.spawn(async move {
                let timed_out = || {
                    let limit = limit.as_secs_f64();
                    Verdict::Failed(Failed::new(format!("timed out after {limit:.0} s")))
                };
                tokio::time::timeout(limit, run)
                    .await
                    .unwrap_or_else(|_| timed_out())
            });
            started.push((handle.id(), name, Instant::now()));
        }
        let Some(result) = running.join_next_with_id().await else {
            return report.finish();
        };
        let (id, verdict) = match result {
            Ok(result) => result,
            Err(error) => (error.id(), Verdict::Failed(panicked(error))),
        };
        let index = started.iter().position(|(index, ..)| *index == id);
        let (_, name, since) = started.swap_remove(index.expect("every task is registered"));
        report.record(&name, since.elapsed(), verdict)?;
    }
}

fn panicked(error: JoinError) -> Failed {
    let Ok(panic) = error.try_into_panic() else {
        return Failed::new("cancelled");
    };
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    Failed::new(format!(
        "the runner panicked: {}",
        text.unwrap_or("a panic")
    ))
}
