//! The `disconnect` check: an interrupted request runs once and keeps its result.

use futures_util::future::select;
use tokio::time::timeout;

use super::{HEAD_START, NEEDS_COUNT, Plan, RETRIES, Session, new_key};
use crate::tools::verify::report::{Outcome, fail, inconclusive, not_proven};

const CANCELLED: &str = "let the handler finish and store its response after a disconnect";
const NEEDS_DELAY: &str = "add a temporary delay of 1 s to the handler, after the counted work";

impl Session<'_> {
    pub(super) async fn disconnect(&mut self) -> Outcome {
        let (key, Plan { user, body, .. }) = (new_key(), self.plan);
        let caller = self.transport.connect(&key, user, body).await?;
        let (run, replay) = (self.seen.run_latency, self.seen.replay_latency);
        // A refused duplicate shows that the key is claimed. If duplicates wait, only timing can.
        let is_timed = !self.seen.refuses_duplicates && self.is_slow();
        let finished = if is_timed {
            timeout((run + replay) / 2, caller).await.ok()
        } else {
            let duplicate = self.transport.connect(&key, user, body).await?;
            match select(caller, duplicate).await.factor_first() {
                (Ok(it), holder) if it.is_conflict() => timeout(HEAD_START, holder).await.ok(),
                (response, _) => Some(response),
            }
        };
        self.seen.executions += 1;
        if let Some(response) = finished.transpose()? {
            if !self.is_result(&response) {
                return Err(response.unexpected("a new key"));
            }
            self.expect_replay(&key, &response, true).await?;
            let millis = response.latency.as_millis();
            let text =
                format!("the handler finished in {millis} ms, before it could be interrupted");
            return Err(not_proven(text, NEEDS_DELAY));
        }
        let retry = self.send(&key, user, body).await?;
        let text = format!("the retry of an interrupted request got {}", retry.status);
        if !self.is_result(&retry) {
            let may_recover = retry.is_conflict() && self.seen.retries == RETRIES;
            if !retry.is_marked && (retry.is_transient() || may_recover) {
                return Err(retry.unexpected("the retry of an interrupted request"));
            }
            return Err(fail(text, CANCELLED));
        }
        self.expect_count("the retry of an interrupted request", CANCELLED)
            .await?;
        let missing = &(&self.seen.fields - &self.seen.volatile) - &retry.fields();
        let ids = &self.seen.ids & &self.seen.fields;
        if !ids.is_empty() && ids.is_subset(&missing) {
            Err(fail(text + " without the result's ID", CANCELLED))
        } else if retry.is_marked || self.counter.is_some() && !self.seen.marks_replays {
            if !missing.is_empty() && self.counter.is_some() {
                return Err(not_proven(text + " with fields missing", CANCELLED));
            }
            self.if_counted(text)
        } else if self.seen.marks_replays && !is_timed {
            Err(fail(text + " from a second execution", CANCELLED))
        } else {
            let advice = self.counter.as_ref().map_or(NEEDS_COUNT, |_| NEEDS_DELAY);
            Err(inconclusive(text + ", but may have run again", advice))
        }
    }
}
