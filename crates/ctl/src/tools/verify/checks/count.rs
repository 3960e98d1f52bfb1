//! Compares the counted executions with the expected ones.

use super::{NEEDS_COUNT, Session};
use crate::tools::verify::report::{Finding, Outcome, Verdict, fail, inconclusive, not_proven};

const BAD_COUNT: &str = "the count must rise by one for each execution, for both users, within \
    --timeout; the checks continued without it";

impl Session<'_> {
    /// Returns the counted and the expected executions since the last call.
    pub(super) async fn count(&mut self) -> Option<(usize, usize)> {
        let expected = self.seen.executions - self.seen.compared;
        self.seen.compared = self.seen.executions;
        let added = self.counter.as_mut()?.added(expected).await;
        let added = added.map_err(|why| self.discard_counter(why)).ok()?;
        Some((added, expected))
    }

    /// Fails if the work ran too often. If the counter remains afterwards, the count was exact.
    pub(super) async fn expect_count(&mut self, step: &str, fix: &'static str) -> Outcome<()> {
        let (added, expected) = self.count().await.unwrap_or_default();
        let text = format!("rose by {added} instead of {expected}");
        if added > expected {
            return Err(fail(format!("{step} ran the work: the count {text}"), fix));
        } else if added < expected {
            self.discard_counter(text);
        }
        Ok(())
    }

    /// Keeps the executions of a check that ended early from being blamed on the next one.
    pub(super) async fn resume_count(&mut self, outcome: &Outcome) {
        if let Err(Finding(Verdict::Fail | Verdict::Inconclusive, ..)) = outcome {
            self.count().await;
        }
    }

    pub(super) fn discard_counter(&mut self, why: String) {
        self.counter = None;
        self.seen.count_error = Some(inconclusive(format!("--count-command {why}"), BAD_COUNT));
    }

    pub(super) fn if_counted(&self, observed: String) -> Outcome {
        if self.counter.is_some() {
            Ok(observed + "; the work ran once")
        } else if self.seen.ids.is_empty() {
            let text = observed + ", but the responses to different keys could not be told apart";
            Err(inconclusive(text, NEEDS_COUNT))
        } else {
            Err(not_proven(
                observed + ", but executions were not counted",
                NEEDS_COUNT,
            ))
        }
    }
}
