//! The lists of pending calls, unfinished functions and interrupted claims.

use std::time::Duration;

use claimlock_client::proto::ClaimState;
use maud::{Markup, html};

use super::super::records::describe::{WHY_UNKNOWN, progress, seconds, status};
use super::super::records::ids::parse_reference;
use super::super::steps::claims::{INTERRUPTED_LIMITS, is_interrupted, with_steps};
use super::action::Item;
use super::context::{Context, link};
use super::scan::{self, TIME_LIMIT};
use super::step_form::{self, MAX_ITEMS};
use super::{claims, view};
use crate::Error;
use crate::terminal::humanize::text;
use claimlock_common::application::{Database, Entry, Found, OVERDUE_SECONDS, State};

/// For one page. Most interrupted claims may turn out to have a finished function, or no steps.
const SCANNED_CLAIMS: usize = 1000;

const TABS: [(&str, &str); 3] = [
    ("", "Pending calls"),
    ("function", "Unfinished functions"),
    ("interrupted", "Interrupted claims"),
];

/// The overview's tiles, and a notice if they are unknown.
pub(super) async fn tiles(context: &Context<'_>) -> (Markup, Markup) {
    let backlog = async { Ok(context.database()?.backlog().await?) }.await;
    let counts = backlog.as_ref().ok();
    let counts = counts.map(|b| [(b.calls, b.call_age), (b.functions, b.function_age)]);
    let tiles = html! {
        @for (index, (kind, name)) in TABS[..2].iter().enumerate() {
            a.card href=(link("steps", &[("kind", kind)])) {
                (name)
                @if let Some((count, age)) = counts.map(|counts| counts[index]) {
                    strong.bad[age > OVERDUE_SECONDS] { (count) }
                    @if count > 0 { small { "the oldest for " (seconds(age)) } }
                } @else {
                    strong.warn { "Unknown" }
                }
            }
        }
    };
    (tiles, view::or_unchecked(backlog.map(|_| html! {})))
}

pub(super) async fn page(context: &Context<'_>) -> Markup {
    let is_current = |kind| context.get("kind") == kind && !context.has("references");
    let listing = view::or_unchecked(listing(context).await);
    let body = html! {
        nav.tabs aria-label="Kind" {
            @for (kind, name) in TABS { (view::tab(&link("steps", &[("kind", kind)]), name, is_current(kind))) }
        }
        (view::search(context, &[("references", "The reference on a charge, or a list of references")], &[]))
        (listing)
    };
    view::layout(context, "Steps", None, &body)
}

async fn listing(context: &Context<'_>) -> Result<Markup, Error> {
    let database = context.database()?;
    database.check().await?;
    match context.get("kind") {
        _ if context.has("references") => search(context, database).await,
        "interrupted" => interrupted(context, database).await,
        "function" => unfinished(context, database, State::Unfinished).await,
        _ => unfinished(context, database, State::Pending).await,
    }
}

async fn unfinished(
    context: &Context<'_>,
    database: &Database,
    state: State,
) -> Result<Markup, Error> {
    let references = database.list(state, Duration::ZERO).await?;
    let pages = Vec::from_iter(references.chunks(MAX_ITEMS));
    // The list shrinks as the operator works through it.
    let number = context.get("page").parse().unwrap_or(0);
    let number = number.min(pages.len().saturating_sub(1));
    let mut found = database.find(pages.get(number).unwrap_or(&&[][..])).await?;
    found.retain(|found| found.entry.state == state);
    let to = |number: usize| context.link_with(&[("page", &number.to_string())]);
    Ok(html! {
        @if references.is_empty() { p.empty { "No " (state.kind()) " is " (state.name()) "." } }
        (table(context, &found))
        nav.bar aria-label="Pages" {
            span.muted { (found.len()) " of " (references.len()) " in database " (database.name) ", for all its tenants. A recent one may still be running." }
            @if number > 0 { a href=(to(0)) { "First page" } }
            @if number + 1 < pages.len() { a rel="next" href=(to(number + 1)) { "Next page" } }
        }
    })
}

async fn search(context: &Context<'_>, database: &Database) -> Result<Markup, Error> {
    let is_separator = |c: char| c.is_whitespace() || c == ',' || c == ';';
    let words = context.get("references").split(is_separator);
    let mut references = Vec::new();
    for word in words.filter(|word| !word.is_empty()) {
        // Another word may be a status, such as "charged".
        match parse_reference(word) {
            Ok(reference) if references.contains(&reference) => {}
            Ok(reference) => references.push(reference),
            Err(why) => {
                return Ok(html! { p.notice.bad role="alert" { (text(word)) ": " (why) "." } });
            }
        }
    }
    let found = database.find(&references).await?;
    references.retain(|reference| found.iter().all(|f| f.entry.reference != *reference));
    Ok(html! {
        @if !references.is_empty() {
            p.notice.warn { "Not found in database " (database.name) ": " (references.join(", ")) ". Note that " (WHY_UNKNOWN) "." }
        }
        (table(context, &found))
    })
}

fn table(context: &Context<'_>, found: &[Found]) -> Markup {
    let actions = |found: &Found| step_form::listed_actions(context, found);
    let buttons = step_form::buttons(&Vec::from_iter(found.iter().flat_map(actions)));
    let rows = html! {
        @for found in found {
            @let entry = &found.entry;
            tr {
                td { .cell {
                    @if !actions(found).is_empty() { (view::checkbox_for(&step_form::item(entry, &found.history), &entry.key)) }
                    (view::step_name(entry))
                } }
                td { (text(&entry.name)) small { (text(&entry.reference)) } }
                td { span class={ "badge " (entry.state_name()) } { (entry.state_name()) } }
                td { (seconds(entry.age)) }
                td { (entry.tries) }
                td { (text(&status(found))) (trace_link(context, entry)) }
            }
        }
    };
    let table = view::table(&["Key", "Name", "State", "Age", "Tries", "Detail"], &rows);
    html! { @if !found.is_empty() { (view::selection_with(context, &buttons, &table)) } }
}

fn trace_link(context: &Context<'_>, function: &Entry) -> Markup {
    let id = (function.trace_id.as_ref()).filter(|id| u128::from_str_radix(id, 16).is_ok());
    html! {
        @if let Some((url, id)) = context.console.trace_url.as_ref().zip(id) {
            " " a href=(url.replace("{trace_id}", id)) rel="noreferrer" { "Open the trace" }
        }
    }
}

async fn interrupted(context: &Context<'_>, database: &Database) -> Result<Markup, Error> {
    let read = |from| async {
        let mut page = claims::read(context, ClaimState::Unspecified, from).await?;
        page.items.retain(|claim| is_interrupted(&claim.info));
        Ok(page)
    };
    let page = scan::collect(context.get("from"), (SCANNED_CLAIMS, TIME_LIMIT), read).await?;
    let claims = page.items.into_iter().map(|claim| claim.info).collect();
    let page = crate::terminal::listing::Page {
        items: with_steps(database, claims).await?,
        next: page.next,
    };
    let rows = html! {
        @for (claim, history) in &page.items {
            tr {
                td { (view::name("claim", &Item::claim(&claim.clone().into()))) }
                td { (view::badge(claim)) }
                td { (text(&progress(history))) }
            }
        }
    };
    Ok(html! {
        p.notice { "These take-over claims stopped after beginning a step. Without a resumable function, only the caller's retry finishes them. Note that " (INTERRUPTED_LIMITS) "." }
        @if !page.items.is_empty() { .card { (view::table(&["Key", "State", "Steps"], &rows)) } }
        (view::pager(context, &page, "interrupted claims"))
    })
}
