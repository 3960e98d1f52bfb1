//! The results of the checks, as text or JSON.

use serde_json::json;

use crate::terminal::output::{Format, printable};

/// In order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Skipped,
    Pass,
    /// Nothing looked wrong, but a broken endpoint could look the same.
    NotProven,
    Inconclusive,
    Fail,
}

/// Why a check did not pass, and what to do about it.
#[derive(Clone)]
pub(super) struct Finding(
    pub(super) Verdict,
    pub(super) String,
    pub(super) Option<&'static str>,
);

/// A check that passes returns what it observed.
pub(super) type Outcome<T = String> = Result<T, Finding>;

pub(super) fn fail(text: impl Into<String>, advice: &'static str) -> Finding {
    Finding(Verdict::Fail, text.into(), Some(advice))
}

pub(super) fn inconclusive(text: impl Into<String>, advice: &'static str) -> Finding {
    Finding(Verdict::Inconclusive, text.into(), Some(advice))
}

pub(super) fn not_proven(text: impl Into<String>, advice: &'static str) -> Finding {
    Finding(Verdict::NotProven, text.into(), Some(advice))
}

#[derive(Default)]
pub(super) struct Report {
    pub(super) checks: Vec<(&'static str, Finding)>,
    /// How often a protected endpoint has run, given the requests that it accepted.
    pub(super) executions: usize,
    pub(super) counted: Option<usize>,
    pub(super) is_unreachable: bool,
}

impl Report {
    pub(super) fn verdict(&self) -> Verdict {
        let verdicts = self.checks.iter().map(|(_, finding)| finding.0);
        verdicts.max().unwrap_or(Verdict::Inconclusive)
    }

    pub(super) fn render(&self, format: Format) -> String {
        let word = |verdict| match verdict {
            Verdict::NotProven => "not proven".to_owned(),
            _ => format!("{verdict:?}").to_lowercase(),
        };
        let (mut lines, mut checks) = (String::new(), Vec::new());
        for (name, Finding(verdict, text, advice)) in &self.checks {
            // A TLS error can quote the server's certificate.
            let (word, text) = (word(*verdict), printable(text));
            lines += &format!("{:<12}  {name}: {text}\n", word.replace("fail", "FAIL"));
            lines.extend(advice.map(|advice| format!("{:14}-> {advice}\n", "")));
            checks.push(json!({"check": name, "result": word, "finding": text, "advice": advice}));
        }
        let (result, count) = (word(self.verdict()), self.executions);
        let mut json = json!({"result": result, "expected_executions": count, "checks": checks});
        json["counted_executions"] = self.counted.into();
        let counted = self.counted.map(|count| format!(" Counted: {count}."));
        let counted = counted.unwrap_or_default();
        match format {
            Format::Json => json.to_string(),
            Format::Table if count == 0 => format!("{lines}\nResult: {result}."),
            Format::Table => {
                format!("{lines}\nResult: {result}. Executions if protected: {count}.{counted}")
            }
        }
    }
}
