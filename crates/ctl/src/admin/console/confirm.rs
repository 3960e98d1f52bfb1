//! The confirmation of an action, and its results.

use std::sync::Arc;

use claimlock_client::FailureKind;
use claimlock_client::proto::resolve_inspected_claim_request::Resolution;
use claimlock_client::proto::{Forget, LockInfo};
use futures_util::future::join_all;
use maud::{Markup, html};

use super::super::change::ChangeError;
use super::super::records::advice;
use super::action::{Action, Item, LATE_HOLDER};
use super::context::Context;
use super::{command, completion, view};
use crate::terminal::humanize::text;
use claimlock_common::settings::any_duration;

/// The most that a page shows: the holders of one shared lock.
const MAX_ITEMS: usize = 1000;

type ItemResult = Result<String, ChangeError>;

struct Form<'a> {
    context: &'a Context<'a>,
    action: Action,
    items: Vec<Item>,
}

pub(super) async fn page(context: &Context<'_>) -> Markup {
    let action = Action::ALL
        .into_iter()
        .find(|action| action.name() == context.get("action"));
    let selected = context.all(if context.has("all") { "shown" } else { "item" });
    let items: Result<Vec<Item>, _> = selected.map(serde_json::from_str).collect();
    let items = items.ok().filter(|i| (1..=MAX_ITEMS).contains(&i.len()));
    let Some((action, items)) = action.zip(items) else {
        let body = html! { p.notice.bad role="alert" { "Go back and select 1 to " (MAX_ITEMS) " items." } };
        return view::layout(context, "Nothing was changed", None, &body);
    };
    let form = Form {
        context,
        action,
        items,
    };
    let body = match (context.page, form.resolution()) {
        ("apply", Ok(resolution)) => form.apply(resolution.as_ref()).await,
        (_, Err(problem)) if context.all("reason").next().is_some() => {
            form.ask(Some(&problem)).await
        }
        _ => form.ask(None).await,
    };
    view::layout(context, &form.title(), None, &body)
}

impl Form<'_> {
    /// The name of an item's page.
    fn noun(&self) -> &'static str {
        match self.action {
            Action::Release => "lock",
            _ => "claim",
        }
    }

    fn title(&self) -> String {
        let (action, count) = (self.action.name(), self.items.len());
        let plural = if count == 1 { "" } else { "s" };
        match self.action {
            Action::Release => format!("{action} {count} lock holder{plural}"),
            _ => format!("{action} {count} claim{plural}"),
        }
    }

    /// Validates the form. Ending a claim and releasing a lock have no resolution.
    fn resolution(&self) -> Result<Option<Resolution>, String> {
        let field = |name| self.context.get(name).trim();
        if field("reason").is_empty() {
            return Err("enter a reason for the audit log".into());
        }
        Ok(Some(match self.action {
            Action::End | Action::Release => return Ok(None),
            Action::Forget => Resolution::Forget(Forget {}),
            Action::Extend => {
                let time = any_duration(field("time")).map_err(|_| "enter a time such as 7d")?;
                Resolution::Extend(claimlock_client::wire(time))
            }
            Action::Complete => {
                Resolution::Complete(completion::parse(self.context, self.items.len())?)
            }
        }))
    }

    /// Each item's lock, which is read once for all its holders.
    async fn locks(&self) -> Vec<Result<Arc<LockInfo>, ChangeError>> {
        let mut reads = Vec::new();
        for group in self
            .items
            .chunk_by(|a, b| (&a.tenant, &a.name) == (&b.tenant, &b.name))
        {
            reads.push(async move {
                let lock = group[0].read_lock(&self.context.console.client).await;
                let lock = lock.map(|lock| Arc::new(lock.unwrap_or_default()));
                vec![lock.map_err(ChangeError::from); group.len()]
            });
        }
        join_all(reads).await.concat()
    }

    async fn ask(&self, problem: Option<&str>) -> Markup {
        let (context, action, client) = (self.context, self.action, &self.context.console.client);
        let previews: Vec<ItemResult> = match action {
            Action::Release => {
                let locks = self.locks().await.into_iter().zip(&self.items);
                locks
                    .map(|(lock, item)| Ok(item.grant(&*lock?)?.1))
                    .collect()
            }
            _ => join_all(self.items.iter().map(|item| item.preview(client))).await,
        };
        let mut warnings = Vec::new();
        if matches!(action, Action::Complete | Action::Forget) {
            let claims = Vec::from_iter(self.items.iter().map(Item::claim_name));
            let database = context.console.database.as_ref();
            warnings = advice::warnings(database, &claims, action == Action::Complete).await;
        }
        let completion = match action {
            Action::Complete => completion::fields(context, &self.items).await,
            _ => html! {},
        };
        let input = |name, label: &str| html! { label { (label) input name=(name) value=(context.get(name)) required autocomplete="off"; } };
        html! {
            @if let Some(problem) = problem { p.notice.bad role="alert" { "Nothing was changed: " (text(problem)) "." } }
            p.notice.warn[action.is_dangerous()] { (action.effect()) }
            @for warning in warnings { p.notice.warn { "Warning: " (text(&warning)) "." } }
            (self.outcomes(&previews, "Ready"))
            @if previews.iter().any(Result::is_ok) {
                form.card.fields method="post" action="apply" {
                    input type="hidden" name="action" value=(action.name());
                    // Distinguishes a new attempt from a double click.
                    input type="hidden" name="attempt" value=(rand::random::<u64>());
                    (view::origin(context))
                    @for (item, preview) in self.items.iter().zip(&previews) {
                        @if preview.is_ok() { input type="hidden" name="item" value=(item.encode()); }
                    }
                    (completion)
                    @if action == Action::Extend { (input("time", "Keep for at least this long from now, such as 7d")) }
                    (input("reason", "Reason, for the audit log"))
                    .bar { button.primary.danger[action.is_dangerous()] { "Confirm: " (action.name()) } button formaction="confirm#command" { "Show the CLI command" } a href=(context.back()) { "Cancel" } }
                }
                (self.commands(&previews))
            }
        }
    }

    async fn apply(&self, resolution: Option<&Resolution>) -> Markup {
        let (client, reason) = (&self.context.console.client, self.context.get("reason"));
        let results = match (self.action, resolution) {
            (Action::Release, _) => {
                let mut releases = Vec::new();
                for (lock, item) in self.locks().await.into_iter().zip(&self.items) {
                    releases.push(async move { item.release(client, &*lock?, reason).await });
                }
                join_all(releases).await
            }
            (_, Some(resolution)) => {
                let items = self.items.iter();
                join_all(items.map(|item| item.resolve(client, resolution.clone(), reason))).await
            }
            (_, None) => join_all(self.items.iter().map(|item| item.end(client, reason))).await,
        };
        let errors = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err()));
        let (applied, all) = (results.len() - errors.len(), results.len());
        let is_invalid = |e: &&ChangeError| matches!(e, ChangeError::Failed(f) if f.kind == FailureKind::Invalid);
        if applied == 0 && errors.iter().all(is_invalid) {
            return self.ask(Some(&errors[0].to_string())).await;
        }
        let unknown = errors.iter().filter(|error| error.is_unknown()).count();
        html! {
            (view::summary(self.context, applied, unknown, all))
            (self.outcomes(&results, "Applied"))
            @if applied > 0 { (self.commands(&results)) }
        }
    }

    /// Lists the exceptions first.
    fn outcomes(&self, results: &[ItemResult], success: &str) -> Markup {
        let mut sorted = Vec::from_iter(self.items.iter().zip(results));
        sorted
            .sort_by_key(|(_, result)| result.as_ref().is_ok_and(|d| !d.starts_with(LATE_HOLDER)));
        let rows = html! {
            @for (item, result) in sorted {
                @let (class, label, detail) = match result {
                    Ok(detail) if detail.starts_with(LATE_HOLDER) => ("bad", "Check first", detail.clone()),
                    Ok(detail) => ("good", success, detail.clone()),
                    Err(ChangeError::Changed(why)) => ("warn", "Skipped", why.clone()),
                    Err(error) => ("bad", if error.is_unknown() { "Unknown" } else { "Failed" }, error.to_string()),
                };
                tr { td { (view::name(self.noun(), item)) } td { span class={ "badge " (class) } { (label) } " " (text(&detail)) } }
            }
        };
        html! { .card.stacked { (view::table(&["Name", "Status"], &rows)) } }
    }

    /// Empty until the form is complete, so that no command lacks what the operator types.
    fn commands(&self, results: &[ItemResult]) -> Markup {
        html! {
            @if let Ok(resolution) = self.resolution() {
                details.card id="command" open[self.items.len() == 1 || self.context.page == "confirm"] {
                    summary { "Equivalent CLI command" }
                    @for (item, result) in self.items.iter().zip(results) {
                        @if result.is_ok() { pre { (command::equivalent(self.context, self.action, resolution.as_ref(), item)) } }
                    }
                    p.muted { "Add your credential and TLS flags, unless they come from the environment." }
                }
            }
        }
    }
}
