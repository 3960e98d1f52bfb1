//! Turns facts into findings, each with a level and a fix.

pub(super) mod certificate;
pub(super) mod clock;
pub(super) mod data_loss;
pub(super) mod embedded;
pub(super) mod ledger;
pub(super) mod quorum;
pub(super) mod replication;
pub(super) mod server;
pub(super) mod steps;
pub(super) mod store;
pub(super) mod store_ids;
pub(super) mod stuck;
pub(super) mod topology;
pub(super) mod uncertain;

use std::time::Duration;

use claimlock_ctl::terminal::output;

/// Lower bound for store and ledger timeouts, so that a tight setting causes no false failures.
pub(super) const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Ok,
    Warn,
    Fail,
}

impl Level {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "FAIL",
        }
    }
}

/// The result of one check.
#[derive(Debug, PartialEq)]
pub(super) struct Check {
    pub(super) check: &'static str,
    pub(super) level: Level,
    pub(super) finding: String,
    /// The suggested fix; `None` if the check passed.
    pub(super) advice: Option<String>,
}

impl Check {
    pub(super) fn ok(check: &'static str, finding: impl Into<String>) -> Self {
        Self {
            check,
            level: Level::Ok,
            finding: finding.into(),
            advice: None,
        }
    }

    pub(super) fn warn(
        check: &'static str,
        finding: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self {
            level: Level::Warn,
            advice: Some(advice.into()),
            ..Self::ok(check, finding)
        }
    }

    pub(super) fn fail(
        check: &'static str,
        finding: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self {
            level: Level::Fail,
            ..Self::warn(check, finding, advice)
        }
    }

    pub(super) fn lines(&self) -> String {
        let Self { check, finding, .. } = self;
        // Findings can contain untrusted text from a server.
        let finding = output::printable(finding);
        let mut lines = format!("{:<4}  {check}: {finding}\n", self.level.word());
        if let Some(advice) = &self.advice {
            lines.push_str(&format!("      -> {}\n", output::printable(advice)));
        }
        lines
    }
}
