//! The checks that reuse the first key with another caller or body.

use std::collections::BTreeSet;

use http::HeaderMap;

use super::{NEEDS_COUNT, Session, new_key};
use crate::tools::verify::report::{Outcome, fail, inconclusive, not_proven};
use crate::tools::verify::response::{ID_PARTS, Response};

const RAN_ANYWAY: &str = "check the credentials, the key and the body before the work";
const LEAK: &str = "authenticate before the middleware and scope keys by user ID; check that \
    --other-user replaces every credential; if keys are shared on purpose, --skip this check";
const ANONYMOUS_LEAK: &str =
    "authenticate before the middleware, because a replay skips the handler";
const IGNORED: &str = "include the body in the fingerprint; if only known fields are compared, \
    prove it with --other-body";
const UNCOMPARED: &str = "include the body in the fingerprint, not in the key or scope";
const NEEDS_ID: &str = "return an ID that is unique across users, in the body or Location";
const REPEATED_ID: &str = "scope stored responses by user ID, and keep them out of errors; if each \
    user has their own sequence of IDs, run again so that their numbers differ";
const NEEDS_USER: &str = "give a second user's credential with --other-user";
const NEEDS_HEADER: &str = "send credentials only in headers, name them with --other-user, and \
    omit query parameters whose names look like credentials";
const NEEDS_BODY: &str = "give a valid body with a different value with --other-body";

impl Session<'_> {
    /// Sends the first request as another caller, and returns the response unless it is an evident leak.
    async fn send_as(
        &mut self,
        who: &str,
        headers: &HeaderMap,
        fix: &'static str,
    ) -> Outcome<Response> {
        let response = self.send(self.key, headers, &self.plan.body).await?;
        let changed = self.changes(&response, self.first);
        let has = |names: &BTreeSet<String>, part| names.iter().any(|it| it.starts_with(part));
        let has_same_id = ID_PARTS
            .into_iter()
            .any(|part| has(&self.seen.ids, part) && !has(&changed, part));
        let is_marked = response.is_marked && !self.first.is_marked;
        if is_marked || has_same_id && !self.seen.marks_replays {
            return Err(fail(format!("{who} received the stored response"), fix));
        }
        let is_other_user = Some(headers) == self.plan.other_user.as_ref();
        let may_be_login_page =
            !is_other_user && !changed.is_empty() && !response.repeats(self.first, &self.seen.ids);
        let may_be_replay = self.is_result(&response) && !self.has_own_ids(&response);
        self.seen.executions += usize::from(response.status.is_success());
        match self.count().await {
            Some((0, 1)) if may_be_replay && !may_be_login_page => {
                let text = format!(
                    "{who} got {}, but no work was counted for it",
                    response.status
                );
                return Err(fail(text, fix));
            }
            Some((0, 1)) if may_be_replay && response.repeats(self.first, &self.seen.fields) => {
                let text = format!("{who} received part of the first response, but no work ran");
                return Err(not_proven(text, NEEDS_ID));
            }
            Some((0, 1)) if is_other_user => {
                let text = format!("{who} got a different response, but no work was counted");
                return Err(inconclusive(
                    text,
                    "count both users' work; if you do, scope keys by user ID",
                ));
            }
            Some((added, expected)) if added > expected && !response.is_transient() => {
                let text = format!(
                    "{who} got {}, but the count rose by {added}",
                    response.status
                );
                return Err(fail(text, RAN_ANYWAY));
            }
            _ => {}
        }
        if has_same_id || changed.is_empty() && self.counter.is_none() {
            let text = format!("{who} received an equal response, which may be its own or a leak");
            let advice = if has_same_id { NEEDS_ID } else { NEEDS_COUNT };
            return Err(inconclusive(text, advice));
        }
        let words = response.id_words(&self.seen.volatile);
        let repeats_id = self.seen.id_words.iter().any(|it| words.contains(&**it));
        if repeats_id && !self.seen.marks_replays {
            let text = format!("{who} received an ID from the first response, which may be a leak");
            return Err(inconclusive(text, fix));
        }
        Ok(response)
    }

    fn has_own_ids(&self, response: &Response) -> bool {
        !self.seen.ids.is_empty() && self.seen.ids.is_subset(&self.changes(response, self.first))
    }

    /// A count shows that a caller's work ran or was refused, but not whose data it received.
    fn expect_separate(&self, who: &str, response: &Response) -> Outcome<()> {
        let text = format!("{who} received a response that may be partly the first user's");
        let words = response.id_words(&self.seen.volatile);
        let repeats_word = self.seen.id_words.iter().any(|it| words.contains(&**it));
        if repeats_word || response.repeats(self.first, &self.seen.ids) {
            return Err(not_proven(text, REPEATED_ID));
        }
        if response.status.is_success() && !self.has_own_ids(response) && self.counter.is_none() {
            return Err(not_proven(text, NEEDS_COUNT));
        }
        Ok(())
    }

    pub(super) async fn other_user(&mut self) -> Outcome {
        let missing = inconclusive("not run without a second user", NEEDS_USER);
        let headers = self.plan.other_user.as_ref().ok_or(missing)?;
        let response = self.send_as("the other user", headers, LEAK).await?;
        let text = match &response {
            own if own.status.is_success() => "the same key gave a separate result",
            other if other.problem == "mismatch" => "the same key was refused",
            // The request may not have reached the middleware.
            other => return Err(other.unexpected("the other user")),
        };
        self.expect_separate("the other user", &response)?;
        Ok(text.into())
    }

    pub(super) async fn anonymous(&mut self) -> Outcome {
        let missing = inconclusive("not run: cannot remove the credentials", NEEDS_HEADER);
        let headers = self.plan.anonymous.as_ref().ok_or(missing)?;
        let mut removed = Vec::from_iter(self.plan.user.keys().map(|name| name.as_str()));
        removed.retain(|name| !headers.contains_key(*name));
        let who = format!("a caller without {}", removed.join(", "));
        let response = self.send_as(&who, headers, ANONYMOUS_LEAK).await?;
        // The middleware reports a missing scope as `misconfigured`.
        if response.is_transient() && response.problem != "misconfigured" {
            return Err(response.unexpected(&who));
        }
        self.expect_separate(&who, &response)?;
        Ok(format!("{who} got {}, not the replay", response.status))
    }

    pub(super) async fn different_body(&mut self) -> Outcome {
        let missing = inconclusive("not run: cannot add a field to this body", NEEDS_BODY);
        let body = self.plan.other_body.as_ref().ok_or(missing)?;
        let response = self.send(self.key, &self.plan.user, body).await?;
        let status = response.status;
        if self.changes(&response, self.first).is_empty() {
            let fix = if self.plan.is_other_body_given {
                UNCOMPARED
            } else {
                IGNORED
            };
            return Err(fail("a different body received the first response", fix));
        } else if status.is_success() {
            return Err(fail(
                format!("a different body was accepted with {status}"),
                UNCOMPARED,
            ));
        } else if response.is_transient() || !status.is_client_error() {
            return Err(response.unexpected("a different body"));
        }
        self.expect_count("a refused body", RAN_ANYWAY).await?;
        if response.problem != "mismatch" {
            // A validator would refuse this body with any key.
            let control = self.send(&new_key(), &self.plan.user, body).await?.status;
            if !control.is_success() {
                let text = format!("refused with {status}, but a new key also got {control}");
                return Err(inconclusive(text, NEEDS_BODY));
            }
            self.seen.executions += 1;
        }
        Ok(format!("refused with {status}"))
    }
}
