//! The layout, and the parts that pages share. `html!` escapes every value; text from end users
//! also goes through [`text`], which makes control and bidirectional characters visible.

use std::time::{Duration, SystemTime};

use claimlock_client::proto::ClaimInfo;
use claimlock_client::{Failure, FailureKind};
use maud::{DOCTYPE, Markup, html};

use super::super::records::claim::state;
use super::action::{Action, Item};
use super::context::{Context, PREVIOUS, SUBMISSION, link};
use super::losses;
use super::scan::PAGE_SIZE;
use crate::Error;
use crate::connection::hint;
use crate::terminal::humanize::text;
use crate::terminal::listing::Page;
use claimlock_common::application::Entry;

pub(super) const REFRESH_SECONDS: u64 = 5;

/// `refresh` reloads the page after that many seconds.
pub(super) fn layout(
    context: &Context<'_>,
    title: &str,
    refresh: Option<u64>,
    body: &Markup,
) -> Markup {
    let section = context.page.trim_end_matches('s');
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                @if let Some(seconds) = refresh { meta http-equiv="refresh" content=(seconds); }
                title { (title) " · Claimlock" }
                link rel="stylesheet" href="style.css";
            }
            body {
                header {
                    strong { "Claimlock" }
                    nav aria-label="Sections" {
                        @for (page, name) in [("", "Overview"), ("claims", "Claims"), ("steps", "Steps"), ("locks", "Locks")] {
                            (tab(&format!("./{page}"), name, page.trim_end_matches('s') == section))
                        }
                    }
                    span { (context.console.endpoint) @if !context.tenant().is_empty() { " · tenant " (text(context.tenant())) } }
                    @if context.has_role("read") && !context.has_role("resolve") { span.badge { "Read-only" } }
                }
                main { (losses::notice(context)) h1 { (title) } (body) }
            }
        }
    }
}

pub(super) fn tab(target: &str, name: &str, is_current: bool) -> Markup {
    html! { a href=(target) aria-current=[is_current.then_some("page")] { (name) } }
}

pub(super) fn failure(failure: &Failure) -> Markup {
    let summary = match failure.kind {
        FailureKind::Unauthenticated => "The server needs a valid credential.",
        FailureKind::Forbidden => "Your credential does not allow this.",
        FailureKind::Invalid => "The request is invalid.",
        FailureKind::Unimplemented => "This is not a Claimlock server. Check --endpoint.",
        _ if failure.endpoint.is_some() => {
            "The server is unreachable. Check --endpoint, and run claimlock doctor."
        }
        _ => "The server could not serve the request. Run claimlock doctor.",
    };
    html! { p.notice.bad role="alert" { strong { (summary) } br; (text(&failure.to_string().replace("; retry with the same token", ""))) (hint(failure)) } }
}

pub(super) fn failure_page(context: &Context<'_>, cause: &Failure) -> Markup {
    let is_live = context.page.starts_with("lock") && !context.has("paused");
    let body = html! { (failure(cause)) p { @if context.page == "apply" { "Nothing was changed. Go back to try again." } @else { "Reload the page to try again." } } };
    layout(
        context,
        "Cannot load this page",
        is_live.then_some(REFRESH_SECONDS),
        &body,
    )
}

/// A part that needs the application's database, or why it is missing.
pub(super) fn or_unchecked(part: Result<Markup, Error>) -> Markup {
    part.unwrap_or_else(|error| {
        html! { p.notice.warn { strong { "Steps were not checked" } ", so unfinished payments may be missing here: " (text(&error.to_string())) "." } }
    })
}

pub(super) fn table(headings: &[&str], rows: &Markup) -> Markup {
    html! { .scroll { table { thead { tr { @for name in headings { th { (name) } } } } tbody { (rows) } } } }
}

/// A search form. `kept` names the fields that it passes on unchanged.
pub(super) fn search(
    context: &Context<'_>,
    inputs: &[(&'static str, &str)],
    kept: &[&'static str],
) -> Markup {
    html! {
        form.search role="search" action=(context.page) {
            @for (name, label) in inputs { label { (label) input name=(name) value=(context.get(name)); } }
            @for name in kept { input type="hidden" name=(name) value=(context.get(name)); }
            button { "Search" }
        }
    }
}

/// Links to other pages, and distinguishes an empty listing from an unfinished one.
pub(super) fn pager<T>(context: &Context<'_>, page: &Page<T>, noun: &str) -> Markup {
    let (count, next) = (page.items.len(), context.link_with(&[("from", &page.next)]));
    let is_unfinished = !page.next.is_empty() && count < PAGE_SIZE.into();
    html! {
        @if is_unfinished {
            p.notice.warn { "The scan is not finished, so more " (noun) " may match. " a rel="next" href=(next) { "Continue the scan" } }
        } @else if count == 0 {
            p.empty { "No " @if context.has("from") { "more " } (noun) " match." }
        }
        nav.bar aria-label="Pages" {
            @if count > 0 { span.muted { (count) " on this page" } }
            @if context.has("from") { a href=(context.link_with(&[("from", "")])) { "First page" } }
            @if !page.next.is_empty() && !is_unfinished { a rel="next" href=(next) { "Next page" } }
        }
    }
}

pub(super) fn checkbox(item: &Item) -> Markup {
    checkbox_for(&item.encode(), &item.name)
}

/// "Select all" submits the hidden copies, so it covers exactly what was displayed.
pub(super) fn checkbox_for(value: &str, name: &str) -> Markup {
    html! {
        input type="checkbox" name="item" value=(value) aria-label={ "Select " (name) };
        input type="hidden" name="shown" value=(value);
    }
}

pub(super) fn button(action: Action) -> Markup {
    html! { button.danger[action.is_dangerous()] name="action" value=(action.name()) { (action.name()) "…" } }
}

/// Lets an action return to this page, with its filters.
pub(super) fn origin(context: &Context<'_>) -> Markup {
    html! {
        input type="hidden" name="back" value=(context.back());
        input type="hidden" name="tenant" value=(context.tenant());
        input type="hidden" name=(PREVIOUS) value=(context.get(SUBMISSION));
    }
}

/// The headline of an action's results.
pub(super) fn summary(context: &Context<'_>, applied: usize, unknown: usize, all: usize) -> Markup {
    html! {
        p.notice.good[applied == all].warn[applied < all] role="status" {
            strong {
                @if applied > 0 || unknown == 0 { "Applied to " (applied) " of " (all) ". " }
                @if unknown > 0 { "The result is unknown for " (unknown) " of " (all) ". " }
            }
            @if unknown > 0 { "Check those before you repeat the action. " }
            a href=(context.back()) { "Return to where you were" }
        }
    }
}

/// Wraps a table whose rows have checkboxes.
pub(super) fn selection(context: &Context<'_>, actions: &[Action], table: &Markup) -> Markup {
    let buttons = html! { @for action in actions { (button(*action)) } };
    selection_with(context, &buttons, table)
}

pub(super) fn selection_with(context: &Context<'_>, buttons: &Markup, table: &Markup) -> Markup {
    html! {
        form.card method="post" action="confirm" autocomplete="off" {
            (origin(context))
            @if !buttons.0.is_empty() {
                .bar.actions {
                    label.cell { input type="checkbox" name="all"; "Select all on this page" }
                    span.muted { "With the selection:" }
                    (buttons)
                }
            }
            (table)
        }
    }
}

/// A claim or lock, with what distinguishes it from others of the same name.
pub(super) fn name(page: &str, item: &Item) -> Markup {
    let Item {
        tenant,
        scope,
        name,
        ..
    } = item;
    html! {
        span.name {
            a href=(link(page, &[("tenant", tenant), ("scope", scope), ("name", name)])) { (text(name)) }
            small { (text(tenant)) @if !scope.is_empty() { " / " (text(scope)) } }
        }
    }
}

/// Goes beside a name that is stored as a hash.
pub(super) fn hash_of(typed: &str) -> Markup {
    html! { small { "the hash of " (text(typed)) } }
}

/// The claim of a step, whose tenant is not stored.
pub(super) fn step_name(entry: &Entry) -> Markup {
    html! {
        span.name {
            a href=(link("claim", &[("reference", &entry.reference)])) { (text(&entry.key)) }
            small { (text(&entry.scope)) }
        }
    }
}

pub(super) fn badge(claim: &ClaimInfo) -> Markup {
    html! { span class={ "badge " (state(claim)) } { (state(claim)) } @if claim.ended_by_operator() { " " span.badge.warn { "ended by operator" } } }
}

/// Formats seconds since the Unix epoch.
pub(super) fn utc(seconds: i64) -> String {
    let time =
        SystemTime::UNIX_EPOCH + Duration::from_secs(u32::try_from(seconds).unwrap_or(0).into());
    let text = humantime::format_rfc3339_seconds(time).to_string();
    text.replace('T', " ").replace('Z', " UTC")
}

/// A trace ID, linked to `--trace-url` if that is set.
pub(super) fn trace_id(context: &Context<'_>, id: &str) -> Markup {
    let is_valid = u128::from_str_radix(id, 16).is_ok();
    match context.console.trace_url.as_ref().filter(|_| is_valid) {
        Some(url) => html! { a href=(url.replace("{trace_id}", id)) rel="noreferrer" { (id) } },
        None => html! { (id) },
    }
}
