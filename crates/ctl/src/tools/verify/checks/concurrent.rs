//! The `concurrent` check: duplicates that overlap run once.

use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

use super::{DUPLICATES, HEAD_START, NEEDS_COUNT, Plan, Session, new_key};
use crate::tools::verify::report::{Finding, Outcome, fail, inconclusive, not_proven};
use crate::tools::verify::response::{Response, is_id_part};

const RACE: &str = "claim the key atomically before the work, in a store that all replicas share";
const NEEDS_OVERLAP: &str = "add a temporary delay of 1 s to the handler, and serve five requests \
    at once: use that many workers or threads, and no lock that all keys share";

impl Session<'_> {
    /// Retries the first key while the duplicates are in flight, and returns when it was replayed.
    /// Waiting duplicates look like a single worker's queue, but that worker would delay this too.
    async fn probe(&self) -> Option<Duration> {
        self.counter.as_ref()?;
        let (start, Plan { user, body, .. }) = (Instant::now(), self.plan);
        sleep(HEAD_START.min(self.first.latency / 4)).await;
        let request = self.transport.connect(self.key, user, body).await.ok()?;
        let response = request.await.ok()?;
        self.is_result(&response).then(|| start.elapsed())
    }

    pub(super) async fn concurrent(&mut self) -> Outcome {
        let (key, Plan { user, body, .. }) = (new_key(), self.plan);
        let connecting = (0..DUPLICATES).map(|_| self.transport.connect(&key, user, body));
        let duplicates = join_all(try_join_all(connecting).await?);
        let (probe, responses) = tokio::join!(self.probe(), duplicates);
        let received = responses.iter().flatten();
        let (results, refusals): (Vec<_>, Vec<_>) = received.partition(|it| self.is_result(it));
        let Some(result) = results.iter().min_by_key(|it| it.latency) else {
            let refusal = responses[0].as_ref().map_err(Finding::clone)?;
            return Err(refusal.unexpected("a second key"));
        };
        self.seen.executions += 1;
        // The fastest result may be a placeholder.
        let fullest = results.iter().max_by_key(|it| it.fields().len());
        let second = fullest.unwrap_or(result);
        self.seen.fields = &self.first.fields() & &second.fields();
        self.seen.ids = self.changes(second, self.first);
        self.seen.ids.retain(|name| is_id_part(name));
        let unique =
            &self.first.id_words(&self.seen.volatile) - &second.id_words(&self.seen.volatile);
        self.seen.id_words = unique.into_iter().map(str::to_owned).collect();
        self.seen.run_latency = result.latency.min(self.first.latency);
        self.seen.refuses_duplicates = !refusals.is_empty();
        self.expect_count("duplicates", RACE).await?;
        let is_counted = self.counter.is_some();
        for other in &results {
            let is_time = |name: &str| other.is_timestamp(name) && result.is_timestamp(name);
            let is_distinct = |name: &String| !is_counted || is_id_part(name) && !is_time(name);
            if self.changes(other, result).iter().any(is_distinct) {
                return Err(fail("duplicates received different results", RACE));
            }
            self.accept_replay(other, result);
        }
        for response in &responses {
            let response = response.as_ref().map_err(Finding::clone)?;
            if !self.is_result(response) && !response.is_conflict() {
                return Err(response.unexpected("a duplicate"));
            }
        }
        // A unique constraint also refuses duplicates, but only after their work.
        let is_late =
            |it: &&Response| it.problem != "in-flight" && it.latency > result.latency * 3 / 4;
        if !is_counted && self.is_slow() && !refusals.is_empty() && refusals.iter().all(is_late) {
            let text = "duplicates were refused only after as long as the work takes, so they may have run";
            return Err(inconclusive(text, NEEDS_COUNT));
        }
        let originals = results.iter().filter(|it| !it.is_marked).count();
        if !is_counted && self.seen.marks_replays && originals != 1 {
            let text = format!("{originals} results had no replay marker, instead of one");
            return Err(inconclusive(text, NEEDS_COUNT));
        }
        let refused = refusals.len();
        let text = format!("{DUPLICATES} duplicates had one result, with {refused} refused");
        let text = self.if_counted(text)?;
        if refused == 0 && probe.is_none_or(|replayed| replayed + HEAD_START > result.latency) {
            let text = text + ", but they may have been handled one at a time";
            return Err(not_proven(text, NEEDS_OVERLAP));
        }
        Ok(text)
    }
}
