//! Applies an action to calls or functions and explains the outcome, for the CLI and the console.

use std::collections::HashMap;
use std::mem::discriminant;

use claimlock_client::proto::ClaimState;
use nix::unistd::{User, geteuid};
use serde_json::Value;
use serde_json::value::RawValue;

use super::super::records::describe::{progress, timestamp};
use super::super::records::ids::is_in_tenant;
use super::claims::Finder;
use crate::connection::default_holder;
use claimlock_common::application::{
    Action, Change, Database, Entry, Error, Example, Found, History, OVERDUE_SECONDS, Outcome,
    Request, State,
};
use claimlock_domain::name::OperatorReason;

/// The schema's limit.
const MAX_RESULT_BYTES: usize = 65536;

pub(crate) fn parse_result(text: &str) -> Result<String, String> {
    let json = serde_json::from_str::<&RawValue>(text)
        .map_err(|error| format!("the result is not JSON, in which text needs quotes: {error}"))?;
    match json.get() {
        json if json.len() > MAX_RESULT_BYTES => Err("the result exceeds 64 KiB".to_owned()),
        json => Ok(json.to_owned()),
    }
}

pub(crate) fn request(action: Action, reason: &str) -> Result<Request, String> {
    let is_blank = reason.trim().is_empty() || reason.contains('\0');
    if is_blank || OperatorReason::parse(reason.to_owned()).is_err() {
        return Err("the reason must be text of at most 1 KiB, and not empty".to_owned());
    }
    let user = User::from_uid(geteuid()).ok().flatten();
    let user = user.map_or_else(|| geteuid().to_string(), |user| user.name);
    Ok(Request {
        action,
        operator: format!("{user}@{}", default_holder()),
        reason: reason.to_owned(),
        force: false,
        overwrite: false,
    })
}

/// What to know before confirming the action.
pub(crate) fn caution(action: Action) -> &'static str {
    match action {
        Action::Record => {
            "Only if the provider shows the call. A resumer acts on the result within a minute, so if the payment was refunded, end its function first."
        }
        Action::AllowRetry => {
            "Only if the worker has exited, and the provider confirms that this try did not happen. Absence from an export does not prove that. A mistake can charge twice."
        }
        Action::Resume => "A resumer runs the remaining steps, such as creating the order.",
        Action::End => {
            "No further step starts, and no alert reminds you of the payment. Refund it, or finish it by hand, only afterwards."
        }
    }
}

/// What happened, or would happen, to one call or function.
pub(crate) struct Report {
    /// `applied`, `would-apply`, `stale` or `refused`.
    pub(crate) outcome: &'static str,
    pub(crate) applies: bool,
    pub(crate) detail: String,
    /// Empty unless it applies.
    pub(crate) key: String,
    pub(crate) warnings: Vec<String>,
    /// A result that the application has recorded under the same name.
    pub(crate) example: Option<String>,
}

impl Report {
    fn new(outcome: &'static str, detail: String) -> Self {
        Self {
            outcome,
            applies: false,
            detail,
            key: String::new(),
            warnings: Vec::new(),
            example: None,
        }
    }
}

pub(crate) struct Operation<'a> {
    database: &'a Database,
    finder: Finder,
    request: Request,
    /// Refuses the steps of other tenants.
    pub(super) only_tenant: Option<&'a str>,
    /// Whether a list of references selects the calls. It does not say which try it is about.
    pub(crate) follows_list: bool,
    /// By name.
    examples: HashMap<String, Vec<Example>>,
}

impl<'a> Operation<'a> {
    pub(crate) fn new(database: &'a Database, finder: Finder, request: Request) -> Self {
        Self {
            database,
            finder,
            request,
            only_tenant: None,
            follows_list: false,
            examples: HashMap::new(),
        }
    }

    pub(crate) async fn apply(
        &mut self,
        change: &Change,
        is_dry_run: bool,
    ) -> Result<Report, Error> {
        let (database, action) = (self.database, self.request.action);
        if action == Action::Record && change.result == "null" {
            let why = "a call's result cannot be null".to_owned();
            return Ok(Report::new("refused", why));
        }
        // These reads come first, so that they hold no lock and cannot fail after the commit.
        let references = [change.reference.clone()];
        if let Some(Found { entry, history }) = database.find(&references).await?.pop() {
            if let Some(why) = self.refusal(&entry, &history).await {
                return Ok(Report::new("refused", why));
            }
            if action.takes_result() && !self.examples.contains_key(&entry.name) {
                let examples = database.examples(&entry).await?;
                self.examples.insert(entry.name, examples);
            }
        }
        let found = match database.apply(&self.request, change, is_dry_run).await? {
            Outcome::Applied(found) => found,
            Outcome::Changed(why) => return Ok(Report::new("stale", why)),
            Outcome::Refused(why) => return Ok(Report::new("refused", why)),
        };
        let outcome = if is_dry_run { "would-apply" } else { "applied" };
        let (detail, warning) = consequence(action, &found);
        let mut report = Report::new(outcome, detail);
        (report.applies, report.key) = (true, found.entry.key.clone());
        report.warnings.extend(warning.map(str::to_owned));
        if let Some(examples) = self.examples.get(&found.entry.name) {
            let (example, warning) = compare(&change.result, examples);
            report.example = example.map(|example| example.result.clone());
            // The result of an ended function is expected to differ from a successful one's.
            let warning = warning.filter(|_| action == Action::Record);
            report.warnings.extend(warning.map(str::to_owned));
        }
        Ok(report)
    }

    /// The checks that the database cannot make.
    async fn refusal(&mut self, entry: &Entry, history: &History) -> Option<String> {
        if let Some(tenant) = self.only_tenant.filter(|t| !is_in_tenant(entry, t)) {
            return Some(format!("it does not belong to tenant {tenant}"));
        }
        if self.request.action != Action::AllowRetry {
            return None;
        }
        let mut changes = history
            .audit
            .iter()
            .filter(|record| record.reference == entry.reference);
        let was_allowed = changes.any(|record| record.action == Action::AllowRetry.name());
        if self.follows_list && was_allowed && entry.state == State::Pending {
            return Some(format!(
                "an earlier try was closed, and the list may be about that one; ask the provider \
                 about try {}, and change this call on its own",
                entry.tries
            ));
        }
        if self.request.force {
            return None;
        }
        match self.finder.find(entry).await {
            Ok(Some(claim)) if claim.info.state() == ClaimState::InFlight => {
                Some("its claim is in flight, so the holder may still send it".to_owned())
            }
            Ok(_) => None,
            Err(why) => Some(format!(
                "cannot check whether its claim is in flight: {why}"
            )),
        }
    }
}

/// What follows from the change, and a warning if that needs the operator's attention.
fn consequence(action: Action, found: &Found) -> (String, Option<&'static str>) {
    let Found { entry, history } = found;
    let has_pending = history.first(State::Pending).is_some();
    let is_other_step =
        |step: &Entry| step.function == entry.function && step.reference != entry.reference;
    let (detail, warning) = match (action, found.function().map(|function| function.state)) {
        (Action::End, _) => {
            let warning = "a pending call may have happened, and keeps alerting until you record \
                           it or allow a retry";
            let detail = format!("the function ends here: {}", progress(history));
            return (detail, has_pending.then_some(warning));
        }
        (Action::Resume, _) => (
            "the function is due now",
            has_pending.then_some("it continues only if recover finds its pending call"),
        ),
        (Action::Record, Some(State::Ended)) => (
            "its function has ended",
            Some(
                "no further step runs; if this payment has neither an order nor a refund, refund it",
            ),
        ),
        (Action::Record, Some(_)) if entry.state == State::Unsent => (
            "its function is due now",
            Some("it was marked as unsent, so the customer may have paid again with a new key"),
        ),
        (Action::Record, Some(_)) => (
            "its function is due now",
            (entry.state == State::Pending && entry.try_age < OVERDUE_SECONDS)
                .then_some("the try is recent, so its worker may still get another result"),
        ),
        (Action::Record, None) => (
            "no function continues it",
            Some(
                "this creates no order, and ends the alert. The caller must retry with the same \
                 key and user; a retry under another user is a new payment. For a refunded \
                 payment, the result must be one that your code treats as declined",
            ),
        ),
        (Action::AllowRetry, Some(State::Ended)) => ("its function has ended", None),
        (Action::AllowRetry, Some(_)) if history.begun().any(is_other_step) => {
            ("a resumer sends it again", None)
        }
        (Action::AllowRetry, _) => ("only the caller's retry sends it again", None),
    };
    if action == Action::AllowRetry {
        let detail = format!("try {} of {}: {detail}", entry.tries, timestamp(entry.at));
        let warning = "this is not the first try; the provider's answer must be newer than it";
        return (detail, (entry.tries > 1).then_some(warning));
    }
    (detail.to_owned(), warning)
}

/// The example to show beside a result, and a warning if the application may not understand it.
fn compare<'a>(result: &str, all: &'a [Example]) -> (Option<&'a Example>, Option<&'static str>) {
    let parse = |json: &str| serde_json::from_str::<Value>(json).unwrap_or_default();
    let result = parse(result);
    let similar = all.iter().find(|e| is_alike(&result, &parse(&e.result)));
    let warning = match similar {
        None if all.is_empty() => Some("the application has no recent result to compare it with"),
        None => Some("its fields or types differ from those of the application's recent results"),
        Some(example) => example.has_types.then_some(
            "the application's result has types that JSON lacks, but yours is read as plain JSON",
        ),
    };
    (similar.or(all.first()), warning)
}

fn is_alike(a: &Value, b: &Value) -> bool {
    let (Value::Object(a), Value::Object(b)) = (a, b) else {
        return discriminant(a) == discriminant(b);
    };
    let is_in_b = |(name, own)| b.get(name).is_some_and(|other| is_alike(own, other));
    a.len() == b.len() && a.iter().all(is_in_b)
}
