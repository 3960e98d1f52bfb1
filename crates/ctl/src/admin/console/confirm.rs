//! The confirmation of an action, and its results.

use claimlock_client::FailureKind;
use claimlock_client::proto::resolve_inspected_claim_request::Resolution;
use claimlock_client::proto::{Forget, Header, StoredResponse};
use futures_util::future::join_all;
use maud::{Markup, html};

use super::super::records::advice;
use super::action::{Action, Item, LATE_HOLDER, NotApplied};
use super::context::Context;
use super::view;
use crate::terminal::humanize::{command, text};
use claimlock_common::settings::any_duration;

const MAX_ITEMS: usize = 100;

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
        ("apply", Err(problem)) => form.ask(Some(problem)).await,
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

    /// Validates the form. A release has no resolution.
    fn resolution(&self) -> Result<Option<Resolution>, &'static str> {
        let field = |name| self.context.get(name);
        if field("reason").trim().is_empty() {
            return Err("Enter a reason for the audit log.");
        }
        Ok(Some(match self.action {
            Action::Release => return Ok(None),
            Action::Forget => Resolution::Forget(Forget {}),
            Action::Extend => {
                let time = any_duration(field("time")).map_err(|_| "Enter a time such as 7d.")?;
                Resolution::Extend(claimlock_client::wire(time))
            }
            Action::Complete if self.items.len() > 1 && self.context.has("body") => {
                return Err(
                    "A selection takes only a status, or one user's response would be replayed to others.",
                );
            }
            Action::Complete => {
                let status = field("status").parse().ok();
                let status = status.filter(|status| matches!(status, 200..600));
                let header = |value: &str| Header {
                    name: "content-type".into(),
                    value: value.to_owned().into(),
                };
                Resolution::Complete(StoredResponse {
                    status: status.ok_or("Enter a status from 200 to 599.")?,
                    headers: Vec::from_iter(self.content_type().map(header)),
                    // Browsers send every line break as CRLF.
                    body: field("body").replace("\r\n", "\n").into(),
                })
            }
        }))
    }

    fn content_type(&self) -> Option<&str> {
        Some(self.context.get("type")).filter(|name| !name.is_empty() && self.context.has("body"))
    }

    async fn ask(&self, problem: Option<&str>) -> Markup {
        let (context, action, client) = (self.context, self.action, &self.context.console.client);
        let previews = join_all(self.items.iter().map(|item| item.preview(client, action))).await;
        let mut warnings = Vec::new();
        if matches!(action, Action::Complete | Action::Forget) {
            let claims = Vec::from_iter(self.items.iter().map(Item::claim_name));
            let database = context.console.database.as_ref();
            warnings = advice::warnings(database, &claims, action == Action::Complete).await;
        }
        let input = |name, label: &str| html! { label { (label) input name=(name) value=(context.get(name)) required autocomplete="off"; } };
        html! {
            @if let Some(problem) = problem { p.notice.bad role="alert" { "Nothing was changed. " (problem) } }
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
                    @if action == Action::Complete {
                        (input("status", "HTTP status to replay, such as 201; use 200 for other work"))
                        @if self.items.len() == 1 {
                            label { "Response body (optional)" textarea name="body" rows="4" { (context.get("body")) } }
                            label { "Content type of the body" input name="type" value=(context.all("type").next().unwrap_or("application/json")); }
                        }
                    }
                    @if action == Action::Extend { (input("time", "Keep for at least this long from now, such as 7d")) }
                    (input("reason", "Reason, for the audit log"))
                    .bar { button.primary.danger[action.is_dangerous()] { "Confirm: " (action.name()) } a href=(context.back()) { "Cancel" } }
                }
                (self.commands(&previews))
            }
        }
    }

    async fn apply(&self, resolution: Option<&Resolution>) -> Markup {
        let (client, reason) = (&self.context.console.client, self.context.get("reason"));
        let results = self.items.iter().map(|item| async move {
            match resolution {
                Some(resolution) => item.resolve(client, resolution.clone(), reason).await,
                None => item.release(client, reason).await,
            }
        });
        let results = join_all(results).await;
        let (applied, all) = (results.iter().flatten().count(), results.len());
        if let (0, Err(NotApplied::WriteFailed(first))) = (applied, &results[0])
            && results.iter().all(
                |r| matches!(r, Err(NotApplied::WriteFailed(f)) if f.kind == FailureKind::Invalid),
            )
        {
            return self.ask(Some(&first.message)).await;
        }
        html! {
            p.notice.good[applied == all].warn[applied < all] role="status" {
                strong { "Applied to " (applied) " of " (all) ". " } a href=(self.context.back()) { "Return to where you were" }
            }
            (self.outcomes(&results, "Applied"))
            @if applied > 0 { (self.commands(&results)) }
        }
    }

    /// Lists the exceptions first.
    fn outcomes(&self, results: &[Result<String, NotApplied>], success: &str) -> Markup {
        let mut sorted = Vec::from_iter(self.items.iter().zip(results));
        sorted
            .sort_by_key(|(_, result)| result.as_ref().is_ok_and(|d| !d.starts_with(LATE_HOLDER)));
        let rows = html! {
            @for (item, result) in sorted {
                @let (class, label, detail) = match result {
                    Ok(detail) if detail.starts_with(LATE_HOLDER) => ("bad", "Check first", detail.clone()),
                    Ok(detail) => ("good", success, detail.clone()),
                    Err(NotApplied::Changed(why)) => ("warn", "Skipped", why.clone()),
                    Err(NotApplied::WriteFailed(f)) if !f.nothing_happened() => ("bad", "Unknown", format!("It may have been applied; open it to check. {f}")),
                    Err(NotApplied::WriteFailed(f) | NotApplied::ReadFailed(f)) => ("bad", "Failed", f.to_string()),
                };
                tr { td { (view::name(self.noun(), item)) } td { span class={ "badge " (class) } { (label) } " " (text(&detail)) } }
            }
        };
        html! { .card { (view::table(&["Name", "Status"], &rows)) } }
    }

    fn commands(&self, results: &[Result<String, NotApplied>]) -> Markup {
        html! {
            details.card open[self.items.len() == 1] {
                summary { "Equivalent CLI command" }
                @for (item, result) in self.items.iter().zip(results) { @if result.is_ok() { pre { (self.command(item)) } } }
                p.muted { "Add your credential and TLS flags, unless they come from the environment." }
            }
        }
    }

    fn command(&self, item: &Item) -> String {
        let field = |name, placeholder| match self.context.get(name) {
            "" => placeholder,
            value => value,
        };
        let (subcommand, mut flags) = match self.action {
            Action::Complete => (
                "claims resolve --complete",
                vec![("status", field("status", "STATUS"))],
            ),
            Action::Forget => ("claims resolve --forget", vec![]),
            Action::Extend => ("claims resolve", vec![("extend", field("time", "TIME"))]),
            Action::Release => ("locks release", vec![]),
        };
        let header = self.content_type().map(|t| format!("content-type: {t}"));
        flags.extend(self.context.has("body").then_some(("body", "FILE")));
        flags.extend(header.as_deref().map(|header| ("header", header)));
        flags.extend([
            ("endpoint", &*self.context.console.endpoint),
            ("tenant", &item.tenant),
        ]);
        match self.action {
            Action::Release => flags.push(("fencing-token", &item.version)),
            _ => flags.extend([("scope", &*item.scope), ("etag", &item.version)]),
        }
        flags.retain(|(flag, value)| *flag == "scope" || !value.is_empty());
        flags.push(("reason", field("reason", "REASON")));
        command(subcommand, Some(&item.name), &flags)
    }
}
