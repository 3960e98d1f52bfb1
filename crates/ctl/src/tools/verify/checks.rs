//! The checks. Responses show what a caller receives; only a count proves how often the work ran.

mod concurrent;
mod count;
mod disconnect;
mod replay;
mod reuse;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use tokio::time::sleep;

use super::counter::Counter;
use super::report::{Finding, Outcome, Report, Verdict, fail, inconclusive};
use super::request::Plan;
use super::response::Response;
use super::transport::Transport;

pub(super) const OPTIONAL: [&str; 4] = ["other-user", "anonymous", "different-body", "disconnect"];
const DUPLICATES: usize = 4;
/// Shared by all checks.
const RETRIES: usize = 6;
/// Replay, different-body and disconnect send three each, and the other callers two each.
const MAX_REQUESTS: usize = 13 + DUPLICATES + RETRIES;
/// Lets a handler start after its key is claimed. Until then, a disconnect may safely free the key.
const HEAD_START: Duration = Duration::from_millis(50);

const DISTURBED: &str = "a retry now runs again or fails; another request must not delete or \
    overwrite the key's record";
const NEEDS_REPLAY: &str = "run again once the replay check passes";
const NEEDS_COUNT: &str = "give --count-command, a command that prints how often the work has run";

pub(super) fn announcement(plan: &Plan, skip: &[String], is_counted: bool) -> String {
    let runs = |check| usize::from(!skip.iter().any(|name| name == check));
    let count = 2 + runs("disconnect") + plan.other_user.as_ref().map_or(0, |_| runs("other-user"));
    let most = count + runs("anonymous") + runs("different-body") + usize::from(is_counted);
    let requests = MAX_REQUESTS + 2 * usize::from(is_counted);
    let host = plan.url.authority().map_or("", |it| it.as_str());
    // The query may contain a credential.
    let (method, path) = (&plan.method, plan.url.path());
    format!(
        "this sends up to {requests} real {method} requests to {host}{path}.\n\
        Expect {count} executions, and at most {most}, if the endpoint is protected.\n\
        If it is not, every request may execute."
    )
}

pub(super) async fn run(
    plan: &Plan,
    transport: &Transport<'_>,
    skip: &[String],
    counter: Option<Counter>,
) -> Report {
    let mut count_error = None;
    let mut report = Report::default();
    let key = new_key();
    let first = async { transport.connect(&key, &plan.user, &plan.body).await?.await }.await;
    report.is_unreachable = first.is_err();
    let outcomes = match first {
        Ok(first) if first.status.is_success() => {
            let mut session = Session {
                plan,
                transport,
                key: &key,
                first: &first,
                counter,
                seen: Observations::default(),
            };
            let outcomes = session.check_all(skip).await;
            report.executions = session.seen.executions;
            report.counted = session.counter.map(|it| it.total);
            count_error = session.seen.count_error;
            outcomes
        }
        Ok(first) => Err(first.unexpected("the first request")),
        Err(finding) => Err(finding),
    };
    let mut outcomes = outcomes.unwrap_or_else(|why| vec![Err(why)]).into_iter();
    for name in ["replay", "concurrent"].into_iter().chain(OPTIONAL) {
        let finding = match outcomes.next().unwrap_or_else(|| not_run("replay")) {
            Ok(text) => Finding(Verdict::Pass, text, None),
            Err(finding) => finding,
        };
        report.checks.push((name, finding));
    }
    report.checks.extend(count_error.map(|it| ("count", it)));
    report
}

fn new_key() -> String {
    uuid::Uuid::new_v4().to_string()
}

fn not_run(prerequisite: &str) -> Outcome {
    let text = format!("not run, because {prerequisite} did not pass");
    Err(Finding(Verdict::Inconclusive, text, None))
}

fn looks_right(outcome: &Outcome) -> bool {
    matches!(outcome, Ok(_) | Err(Finding(Verdict::NotProven, ..)))
}

struct Session<'a> {
    plan: &'a Plan,
    transport: &'a Transport<'a>,
    key: &'a str,
    first: &'a Response,
    /// Removed once it proves unreliable.
    counter: Option<Counter>,
    seen: Observations,
}

#[derive(Default)]
struct Observations {
    /// The names of the values that identify an execution.
    ids: BTreeSet<String>,
    /// The names of the values that the results of both keys had.
    fields: BTreeSet<String>,
    /// The names of the values that changed in a replay, which comparisons then ignore.
    volatile: BTreeSet<String>,
    /// The first inexact replay. It fails `replay`, whichever check received it.
    altered: Option<Finding>,
    replay_status: Option<http::StatusCode>,
    count_error: Option<Finding>,
    /// The words of the first response that look like IDs, and that a second key did not get.
    id_words: Vec<String>,
    marks_replays: bool,
    refuses_duplicates: bool,
    run_latency: Duration,
    replay_latency: Duration,
    executions: usize,
    /// How many of `executions` have been compared with the count.
    compared: usize,
    retries: usize,
}

impl Session<'_> {
    /// Stops if retries are not replayed, because every further request could be a charge.
    async fn check_all(&mut self, skip: &[String]) -> Outcome<Vec<Outcome>> {
        self.first_retry().await?;
        let concurrent = self.concurrent().await;
        self.resume_count(&concurrent).await;
        // The first retry may have matched only because a timestamp had not changed yet.
        if let Err(mut finding) = self.expect_replay(self.key, self.first, true).await {
            if finding.0 != Verdict::Fail {
                finding = self.seen.altered.take().unwrap_or(finding);
            }
            let concurrent = match concurrent {
                Ok(text) | Err(Finding(Verdict::NotProven, text, _)) => {
                    Err(inconclusive(text, NEEDS_REPLAY))
                }
                other => other,
            };
            return Ok(vec![Err(finding), concurrent]);
        }
        let replay = self.if_counted("a retry received the same response".into());
        let mut outcomes = vec![replay, concurrent.clone()];
        let mut disturbed_by = None;
        for name in OPTIONAL {
            let is_skipped = skip.iter().any(|skipped| skipped == name);
            let mut outcome = match (name, disturbed_by) {
                _ if is_skipped => Err(Finding(Verdict::Skipped, "named by --skip".into(), None)),
                ("disconnect", _) if !looks_right(&concurrent) => not_run("concurrent"),
                ("disconnect", _) => self.disconnect().await,
                (_, Some(check)) => not_run(check),
                ("other-user", _) => self.other_user().await,
                ("anonymous", _) => self.anonymous().await,
                _ => self.different_body().await,
            };
            self.resume_count(&outcome).await;
            if looks_right(&outcome)
                && name != "disconnect"
                && let Err(Finding(verdict, text, advice)) =
                    self.expect_replay(self.key, self.first, false).await
            {
                let text = format!("after this check's request, {text}");
                disturbed_by = Some(name);
                outcome = Err(match verdict {
                    Verdict::Fail => fail(text, DISTURBED),
                    _ => Finding(verdict, text, advice),
                });
            }
            outcomes.push(outcome);
        }
        if let Some(finding) = self.seen.altered.take() {
            outcomes[0] = Err(finding);
        }
        Ok(outcomes)
    }

    /// Sends a request, and retries it up to three times while the response allows that.
    async fn send(&mut self, key: &str, headers: &HeaderMap, body: &Bytes) -> Outcome<Response> {
        let is_duplicate = *headers == self.plan.user && *body == self.plan.body;
        let base = self.first.latency.max(Duration::from_millis(500));
        let limit = self.transport.timeout;
        let mut backoff = [1, 2, 4].map(|n| limit.min(base * n)).into_iter();
        loop {
            let response = self.transport.connect(key, headers, body).await?.await?;
            let may_retry = match response.retry_after {
                Some(delay) => response.is_transient() && delay <= limit,
                None => response.is_conflict() && is_duplicate,
            };
            let may_retry = may_retry && self.seen.retries < RETRIES;
            let Some(pause) = backoff.next().filter(|_| may_retry) else {
                return Ok(response);
            };
            self.seen.retries += 1;
            sleep(pause.max(response.retry_after.unwrap_or_default())).await;
        }
    }

    /// Whether the handler's duration stands out from that of a replay.
    fn is_slow(&self) -> bool {
        self.seen.run_latency > self.seen.replay_latency + 2 * HEAD_START
    }

    fn is_result(&self, response: &Response) -> bool {
        response.status == self.first.status || Some(response.status) == self.seen.replay_status
    }

    fn changes(&self, response: &Response, original: &Response) -> BTreeSet<String> {
        &response.changes(original) - &self.seen.volatile
    }
}
