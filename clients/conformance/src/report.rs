//! Prints one line per case, and a summary.

use crate::failed::{Context as _, Failed, Result};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// The case needs an optional feature that the client lacks.
    NotSupported(String),
    Failed(Failed),
}

/// A client's known failures: the reason, by case name.
#[derive(Debug, Default)]
pub struct Gaps(BTreeMap<String, String>);

impl Gaps {
    /// A missing file lists no gaps.
    pub fn read(path: &Path) -> Result<Self> {
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(error).context(path.display()),
        };
        // A file with only comments parses as null.
        let gaps: Option<BTreeMap<String, String>> =
            serde_saphyr::from_str(&text).context(path.display())?;
        Ok(Self(gaps.unwrap_or_default()))
    }
}

#[derive(Debug)]
pub struct Report {
    suite: String,
    gaps: Gaps,
    passed: usize,
    failed: usize,
    known: usize,
    not_supported: usize,
}

impl Report {
    pub fn new(suite: &str, gaps: Gaps) -> Self {
        Self {
            suite: suite.to_owned(),
            gaps,
            passed: 0,
            failed: 0,
            known: 0,
            not_supported: 0,
        }
    }

    /// Counts each gap that names no existing case as a failure.
    pub fn check_gaps(&mut self, names: &[&str]) -> io::Result<()> {
        let unknown: Vec<_> = self.gaps.0.keys().cloned().collect();
        for name in unknown
            .iter()
            .filter(|name| !names.contains(&name.as_str()))
        {
            self.failed += 1;
            line(&format!("FAIL  {name}"))?;
            line("      listed as a known gap, but there is no such case")?;
        }
        Ok(())
    }

    pub fn record(&mut self, name: &str, elapsed: Duration, verdict: Verdict) -> io::Result<()> {
        let gap = self.gaps.0.get(name).cloned();
        let elapsed = elapsed.as_secs_f64();
        match (verdict, gap) {
            (Verdict::Passed, None) => {
                self.passed += 1;
                line(&format!("ok    {name} ({elapsed:.1} s)"))
            }
            (Verdict::NotSupported(reason), None) => {
                self.not_supported += 1;
                line(&format!("skip  {name}: {reason}"))
            }
            (Verdict::Failed(reason), None) => {
                self.failed += 1;
                line(&format!("FAIL  {name} ({elapsed:.1} s)"))?;
                indented(&reason.to_string())
            }
            (Verdict::Failed(_), Some(reason)) => {
                self.known += 1;
                line(&format!("gap   {name}: {reason}"))
            }
            (Verdict::Passed | Verdict::NotSupported(_), Some(reason)) => {
                self.failed += 1;
                line(&format!("FAIL  {name} ({elapsed:.1} s)"))?;
                indented(&format!(
                    "listed as a known gap ({reason}), but does not fail: remove it from the list"
                ))
            }
        }
    }

    /// Prints the summary. Returns true if some cases passed and none failed.
    pub fn finish(self) -> io::Result<bool> {
        let Self {
            suite,
            passed,
            failed,
            known,
            not_supported,
            ..
        } = self;
        let gaps = if known == 1 { "gap" } else { "gaps" };
        let mut summary =
            format!("{suite}: {passed} passed, {failed} failed, {known} known {gaps}");
        if not_supported > 0 {
            summary.push_str(&format!(", {not_supported} not supported"));
        }
        line(&summary)?;
        line(&format!("{passed} passed, {failed} failed"))?;
        Ok(failed == 0 && passed > 0)
    }
}

fn indented(text: &str) -> io::Result<()> {
    text.lines()
        .try_for_each(|text| line(&format!("      {text}")))
}

pub fn line(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}")?;
    stdout.flush()
}
