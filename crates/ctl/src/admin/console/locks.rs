//! The list of locks, and one lock with its queue.

use std::cmp::Reverse;
use std::time::Instant;

use claimlock_client::Failure;
use claimlock_client::internal::resource_name;
use claimlock_client::proto::{ListLockWaitersRequest, LockInfo};
use maud::{Markup, html};

use super::super::locks::mode;
use super::action::{Action, Item};
use super::context::Context;
use super::scan::{self, PAGE_SIZE, TIME_LIMIT};
use super::view::{self, REFRESH_SECONDS};
use crate::terminal::humanize::{duration, text};

pub(super) async fn list(context: &Context<'_>) -> Result<Markup, Failure> {
    let (started, read) = (Instant::now(), |from| scan::locks(context, PAGE_SIZE, from));
    let mut page = scan::collect(context.get("from"), (PAGE_SIZE.into(), TIME_LIMIT), read).await?;
    page.items
        .sort_by_key(|lock| (Reverse(lock.queue_length), lock.resource.clone()));
    let typed = context.get("prefix");
    let body = html! {
        @if context.has("paused") {
            (view::search(context, &[("prefix", "Resource starts with"), ("tenant", "Tenant")], &["paused"]))
        }
        @if !typed.is_empty() {
            p.notice {
                @if resource_name(typed) == typed { "Only resources that start with " code { (text(typed)) } } @else { "Only the resource " code { (text(typed)) } }
                ". A name that is not ASCII, or is over 255 bytes, is hashed and matches only in full. "
                a href=(context.link_with(&[("prefix", "utf8-sha256:"), ("from", "")])) { "List the hashed names" }
            }
        }
        @if !page.items.is_empty() { (holders(context, &page.items, typed)) }
        @if page.items.iter().any(|lock| lock.holders.len() >= 10) { p.muted { "Open a shared lock to see more than 10 holders." } }
        (view::pager(context, &page, "locks"))
    };
    // A listing scans every key, so an open tab may keep Redis busy for at most 5% of the time.
    let interval = REFRESH_SECONDS.max((started.elapsed() * 20).as_secs());
    Ok(live(context, "Locks", interval, &body))
}

pub(super) async fn one(context: &Context<'_>) -> Result<Markup, Failure> {
    let (client, mut item) = (&context.console.client, Item::requested(context));
    item.name = resource_name(&item.name);
    let (tenant, resource) = (item.tenant.clone(), item.name.clone());
    let queue = client.list_lock_waiters(ListLockWaitersRequest { tenant, resource });
    let (lock, queue) = tokio::try_join!(item.read_lock(client), queue)?;
    let rows = html! {
        @for (index, waiter) in queue.waiters.iter().enumerate() {
            tr { td { (index + 1) } td { (text(&waiter.holder)) } td { (mode(waiter.mode())) } td { (duration(waiter.waiting_for)) } }
        }
    };
    let body = html! {
        @if let Some(lock) = lock { (holders(context, &[lock], context.get("name"))) } @else { p.empty { "This lock is free." } }
        @if !queue.waiters.is_empty() {
            section.card { h2 { "Front of the queue" } (view::table(&["Position", "Waiter", "Mode", "Waiting for"], &rows)) }
        }
    };
    Ok(live(
        context,
        &text(context.get("name")),
        REFRESH_SECONDS,
        &body,
    ))
}

/// A reload would clear what the user has typed or selected, so those inputs need a paused page.
fn live(context: &Context<'_>, title: &str, interval: u64, body: &Markup) -> Markup {
    let refresh = (!context.has("paused")).then_some(interval);
    let body = html! {
        p.muted {
            @if refresh.is_some() {
                span.badge.completed { "Live" } " Refreshes every " (interval) " s. "
                a href=(context.link_with(&[("paused", "1")])) { "Pause to search or select" }
            } @else {
                span.badge { "Paused" } " " a href=(context.link_with(&[("paused", "")])) { "Resume" }
            }
            @if !context.has_role("admin") { " · Releasing a lock needs the admin role." }
        }
        (body)
    };
    view::layout(context, title, refresh, &body)
}

/// `typed` is the name or prefix that the operator has entered.
fn holders(context: &Context<'_>, locks: &[LockInfo], typed: &str) -> Markup {
    let selects = context.has_role("admin") && context.has("paused");
    let has_buttons = context.has_role("admin") && !selects;
    let name = |item: &Item| {
        html! {
            td {
                .cell { @if selects { (view::checkbox(item)) } (view::name("lock", item)) }
                @if !item.name.starts_with(typed) { (view::hash_of(typed)) }
            }
        }
    };
    let button = |item: &Item| {
        html! {
            @if has_buttons { td { button.danger name="item" value=(item.encode()) { "Force-release…" } } }
        }
    };
    let rows = html! {
        @for lock in locks {
            @for holder in &lock.holders {
                @let item = Item::lock(lock, holder);
                tr {
                    (name(&item))
                    td { (text(&holder.holder)) small { (mode(holder.mode())) ", token " (holder.fencing_token) }
                        @if let Some(id) = &holder.trace_id { small { "trace " (view::trace_id(context, id)) } }
                    }
                    td { (duration(holder.held_for)) }
                    td { (duration(holder.lease_left)) }
                    td { (lock.queue_length) }
                    (button(&item))
                }
            }
            @if lock.holders.is_empty() {
                @let item = Item::vacant_lock(lock);
                tr {
                    (name(&item))
                    td.muted colspan="3" { "No holder. Free in " (duration(lock.free_in)) ", after its lock delay or minimum hold time." }
                    td { (lock.queue_length) }
                    (button(&item))
                }
            }
        }
    };
    let table = html! {
        @let headings = ["Resource", "Holder", "Held for", "Lease left", "Waiters", "Action"];
        @if has_buttons { input type="hidden" name="action" value=(Action::Release.name()); }
        (view::table(&headings[..5 + usize::from(has_buttons)], &rows))
    };
    view::selection(
        context,
        selects.then_some(Action::Release).as_slice(),
        &table,
    )
}
