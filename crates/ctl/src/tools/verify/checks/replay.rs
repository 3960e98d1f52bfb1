//! The `replay` check: a retry receives the first response.

use super::{Session, new_key};
use crate::tools::verify::report::{Outcome, fail};
use crate::tools::verify::response::Response;

const UNPROTECTED: &str = "check that the middleware covers this route and method, that it looks \
    up the key before the work, and that it receives the header named by --key-header";
const MAY_HAVE_RUN: &str = "the handler may have run twice, which --count-command would show; \
    check that the middleware covers this route and receives the header named by --key-header";
const ALTERED: &str = "store and replay the exact status, headers and body bytes; check the order \
    of the middleware, its stored statuses and its size limit";

impl Session<'_> {
    /// Retries before counting, because a pause would hide a response that is stored too late.
    pub(super) async fn first_retry(&mut self) -> Outcome<()> {
        self.seen.executions += 1;
        let outcome = self.expect_replay(self.key, self.first, true).await;
        // One request with a new key shows whether the command counts each execution several times.
        if self.counter.as_ref().is_some_and(|it| it.total > 1)
            && let Ok(control) = self
                .send(&new_key(), &self.plan.user, &self.plan.body)
                .await
        {
            self.seen.executions += usize::from(control.status.is_success());
            if let Some((added @ 2.., _)) = self.count().await {
                self.discard_counter(format!("rose by {added} for one request"));
                return self.expect_replay(self.key, self.first, true).await;
            }
        }
        outcome
    }

    /// Records how a replay differs, so that the other checks still recognize replays.
    pub(super) fn accept_replay(&mut self, replay: &Response, original: &Response) {
        if let Some(text) = replay.difference(original) {
            self.seen.altered.get_or_insert(fail(text, ALTERED));
            self.seen.volatile.extend(replay.changes(original));
            self.seen.ids = &self.seen.ids - &self.seen.volatile;
        }
    }

    /// `is_untouched` means that no other caller or body can have overwritten the key's record.
    pub(super) async fn expect_replay(
        &mut self,
        key: &str,
        original: &Response,
        is_untouched: bool,
    ) -> Outcome<()> {
        let retry = self.send(key, &self.plan.user, &self.plan.body).await?;
        (self.seen.marks_replays, self.seen.replay_latency) = (retry.is_marked, retry.latency);
        self.expect_count("a retry", UNPROTECTED).await?;
        let Some(text) = retry.difference(original) else {
            return Ok(());
        };
        let changed = self.changes(&retry, original);
        let has_new_id = changed.iter().any(|name| retry.is_new_id(original, name));
        match retry.status.as_u16() {
            code if retry.is_transient() || code == 401 => Err(retry.unexpected("a retry")),
            200..300 if !has_new_id || is_untouched && self.counter.is_some() => {
                self.seen.replay_status = Some(retry.status);
                self.accept_replay(&retry, original);
                Ok(())
            }
            200..300 => Err(fail(text, MAY_HAVE_RUN)),
            _ => Err(fail(text, ALTERED)),
        }
    }
}
