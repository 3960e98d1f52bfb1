//! Changes to calls and functions, in three pages: the form, its dry run, and the outcomes.

use maud::{Markup, html};

use super::super::records::describe::{seconds, status};
use super::super::steps::operation::{self, Operation, Report, caution};
use super::context::{Context, SUBMISSION, link};
use super::view;
use crate::Error;
use crate::terminal::humanize::text;
use claimlock_common::application::{
    self, Action, Change, Database, Entry, Found, History, Request, State,
};

pub(super) const MAX_ITEMS: usize = 100;
/// The field that names the action.
pub(super) const ACTION: &str = "step-action";

const FOR_CALLS: [Action; 2] = [Action::Record, Action::AllowRetry];
const FOR_FUNCTIONS: [Action; 2] = [Action::Resume, Action::End];

pub(super) fn actions(context: &Context<'_>, entry: &Entry, all: &History) -> &'static [Action] {
    match entry.state {
        _ if !context.has_role("resolve") => &[],
        State::Pending => &FOR_CALLS,
        State::Unsent => &[Action::Record],
        State::Recorded if all.is_correctable(entry) => &[Action::Record],
        State::Unfinished => &FOR_FUNCTIONS,
        _ => &[],
    }
}

/// In a list, a call also stands for its function, as it does for `steps end`.
pub(super) fn listed_actions(context: &Context<'_>, found: &Found) -> Vec<Action> {
    let entries = [Some(&found.entry), found.function()].into_iter().flatten();
    let all = entries.flat_map(|entry| actions(context, entry, &found.history));
    all.copied().collect()
}

/// Identifies the entry, and then its function, as they were displayed.
pub(super) fn item(entry: &Entry, history: &History) -> String {
    let is_function = |other: &&Entry| entry.function.as_ref() == Some(&other.reference);
    let entries = std::iter::once(entry).chain(history.entries.iter().find(is_function));
    let versions = entries.map(|entry| format!("{} {}", entry.reference, history.etag(entry)));
    Vec::from_iter(versions).join(" ")
}

fn label(action: Action) -> &'static str {
    match action {
        Action::Record => "Record result",
        Action::AllowRetry => "Allow retry",
        Action::Resume => "Resume now",
        Action::End => "End",
    }
}

fn is_dangerous(action: Action) -> bool {
    matches!(action, Action::AllowRetry | Action::End)
}

pub(super) fn buttons(actions: &[Action]) -> Markup {
    let all = FOR_CALLS.into_iter().chain(FOR_FUNCTIONS);
    html! { @for action in all.filter(|action| actions.contains(action)) { button.danger[is_dangerous(action)] name=(ACTION) value=(action.name()) { (label(action)) "…" } } }
}

struct Form<'a> {
    context: &'a Context<'a>,
    database: &'a Database,
    action: Action,
    /// With the results as typed.
    changes: Vec<Change>,
}

pub(super) async fn page(context: &Context<'_>) -> Markup {
    let Some(form) = Form::parse(context) else {
        let body = html! { p.notice.bad role="alert" { "Go back and select 1 to " (MAX_ITEMS) " items. This needs the resolve role." } };
        return view::layout(context, "Nothing was changed", None, &body);
    };
    let (action, count) = (form.action, form.changes.len());
    let plural = if count == 1 { "" } else { "s" };
    let title = format!("{}: {count} {}{plural}", label(action), action.kind());
    let body = form.body().await.unwrap_or_else(|error| {
        html! { p.notice.bad role="alert" { "Nothing was changed: " (error) } }
    });
    view::layout(context, &title, None, &body)
}

impl<'a> Form<'a> {
    fn parse(context: &'a Context<'a>) -> Option<Self> {
        let mut actions = FOR_CALLS.into_iter().chain(FOR_FUNCTIONS);
        let action = actions.find(|action| action.name() == context.get(ACTION))?;
        let mut results = context.all("result").filter(|_| action.takes_result());
        let mut changes = Vec::<Change>::new();
        for item in context.all(if context.has("all") { "shown" } else { "item" }) {
            let (reference, etag) = match Vec::from_iter(item.split(' '))[..] {
                [_, _, reference, etag] if FOR_FUNCTIONS.contains(&action) => (reference, etag),
                [reference, etag, ..] => (reference, etag),
                _ => return None,
            };
            let result = results.next().unwrap_or_default().trim().to_owned();
            // Several calls can have one function.
            if changes.iter().all(|change| change.reference != reference) {
                changes.push(Change {
                    reference: reference.to_owned(),
                    etag: etag.to_owned(),
                    result,
                });
            }
        }
        let is_valid = (1..=MAX_ITEMS).contains(&changes.len()) && context.has_role("resolve");
        is_valid.then_some(Self {
            context,
            database: context.console.database.as_ref()?,
            action,
            changes,
        })
    }

    async fn body(&self) -> Result<Markup, Error> {
        self.database.check().await?;
        match self.request() {
            Ok(_) if self.context.has("edit") => self.ask(None).await,
            Ok(request) => Ok(self.run(request).await),
            Err(problem) => {
                let was_submitted = self.context.all("reason").next().is_some();
                self.ask(was_submitted.then_some(&problem)).await
            }
        }
    }

    fn request(&self) -> Result<Request, String> {
        for change in self.changes.iter().filter(|_| self.action.takes_result()) {
            operation::parse_result(&change.result)
                .map_err(|why| format!("{}: {why}", change.reference))?;
        }
        Ok(Request {
            force: self.context.has("force"),
            // The form shows the result that it replaces.
            overwrite: self.action == Action::Record,
            ..operation::request(self.action, self.context.get("reason"))?
        })
    }

    async fn ask(&self, problem: Option<&str>) -> Result<Markup, Error> {
        let (context, action) = (self.context, self.action);
        let references = Vec::from_iter(self.changes.iter().map(|c| c.reference.clone()));
        let found = self.database.find(&references).await?;
        let examples = match found.first().filter(|_| action.takes_result()) {
            Some(first) => self.database.examples(&first.entry).await?,
            None => Vec::new(),
        };
        let rows = html! {
            @for change in &self.changes {
                tr {
                    @match found.iter().find(|found| found.entry.reference == change.reference) {
                        Some(found) => {
                            @let entry = &found.entry;
                            td { (view::step_name(entry)) }
                            td { (text(&entry.name)) ", " (entry.state_name()) " for " (seconds(entry.age)) "; " (text(&status(found))) small { (text(&entry.reference)) }
                                @if let Some(result) = &entry.result { small { "Current result: " (text(result)) } }
                            }
                        },
                        None => td colspan="2" { (text(&change.reference)) " is no longer listed." },
                    }
                    @if action.takes_result() { td { input.json placeholder="Result, as JSON" name="result" value=(change.result) required autocomplete="off" aria-label={ "Result of " (change.reference) }; } }
                }
            }
        };
        let headings =
            &["Key", "State", "Result, as JSON"][..2 + usize::from(action.takes_result())];
        Ok(html! {
            @if let Some(problem) = problem { p.notice.bad role="alert" { "Nothing was changed: " (text(problem)) "." } }
            p.notice.warn[is_dangerous(action)] { (caution(action)) }
            form.card.fields.stacked method="post" action="confirm" {
                (self.hidden(&Vec::from_iter(&self.changes)))
                @if let Some(example) = examples.first() { div { small { "The application's result for another " (text(&found[0].entry.name)) } code { (text(&example.result)) } } }
                (view::table(headings, &rows))
                @if action == Action::AllowRetry {
                    label.cell { input type="checkbox" name="force" checked[context.has("force")]; "Force: the worker has exited, so do not check the try's age or its claim" }
                }
                label { "Reason, which is kept in the database" input name="reason" value=(context.get("reason")) required autocomplete="off"; }
                .bar { button.primary { "Preview" } a href=(context.back()) { "Cancel" } }
            }
        })
    }

    fn hidden(&self, changes: &[&Change]) -> Markup {
        html! {
            input type="hidden" name=(ACTION) value=(self.action.name());
            (view::origin(self.context))
            @for change in changes { input type="hidden" name="item" value={ (change.reference) " " (change.etag) }; }
        }
    }

    async fn run(&self, request: Request) -> Markup {
        let (context, action) = (self.context, self.action);
        let is_dry_run = context.page != "apply";
        let mut operation = Operation::new(self.database, context.finder(), request);
        operation.follows_list = self.changes.len() > 1;
        let (mut reports, mut failure, mut unknown) = (Vec::new(), None, 0);
        for change in &self.changes {
            match operation.apply(change, is_dry_run).await {
                Ok(report) => reports.push((change, report)),
                Err(error) => {
                    unknown = usize::from(matches!(error, application::Error::CommitFailed(_)));
                    failure = Some(format!("Stopped at {}: {error}.", change.reference));
                    break;
                }
            }
        }
        reports.sort_by_key(|(_, report)| (report.applies, report.warnings.is_empty()));
        let ready = Vec::from_iter(reports.iter().filter(|r| r.1.applies).map(|r| r.0));
        let (count, all) = (ready.len(), self.changes.len());
        html! {
            @if let Some(failure) = failure { p.notice.bad role="alert" { (text(&failure)) } }
            @if is_dry_run {
                p.notice.warn[count < all] role="status" {
                    strong { "Preview: applies to " (count) " of " (all) ". " } (caution(action)) " "
                    a href=(link("form", &[(SUBMISSION, context.get(SUBMISSION)), ("edit", "1")])) { "Edit" }
                }
            } @else {
                (view::summary(context, count, unknown, all))
            }
            .card.stacked { (view::table(&["Reference", "Status"], &html! { @for (change, report) in &reports { (outcome(change, report)) } })) }
            @if is_dry_run && count > 0 {
                form.bar method="post" action="apply" {
                    (self.hidden(&ready))
                    @for change in &ready { input type="hidden" name="result" value=(change.result); }
                    @for name in ["reason", "force"] { input type="hidden" name=(name) value=(context.get(name)); }
                    // Distinguishes a new attempt from a double click.
                    input type="hidden" name="attempt" value=(rand::random::<u64>());
                    button.primary.danger[is_dangerous(action)] { "Confirm: " (label(action)) }
                    a href=(context.back()) { "Cancel" }
                }
            }
        }
    }
}

fn outcome(change: &Change, report: &Report) -> Markup {
    let is_plain = report.applies && report.warnings.is_empty();
    html! {
        tr {
            td { span.name {
                a href=(link("claim", &[("reference", &change.reference)])) { (text(&change.reference)) }
                small { (text(&report.key)) }
            } }
            td {
                span.badge.good[is_plain].warn[!is_plain] { (report.outcome) } " " (text(&report.detail))
                @if report.applies && !change.result.is_empty() { small { "Your result" } code { (text(&change.result)) } }
                @if let Some(example) = &report.example { small { "The application's result for another claim" } code { (text(example)) } }
                @for warning in &report.warnings { p.notice.warn { "Warning: " (warning) "." } }
            }
        }
    }
}
