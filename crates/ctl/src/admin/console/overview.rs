//! The overview: health, steps, uncertain claims and contended locks. Each part fails separately.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use claimlock_client::Failure;
use claimlock_client::proto::LockInfo;
use maud::{Markup, html};

use super::super::records::claim::Claim;
use super::super::records::search::route;
use super::action::Item;
use super::claims::{is_expiring, lease_end};
use super::context::{Context, link};
use super::scan::{self, TIME_LIMIT};
use super::view::{self, utc};
use super::{losses, steps};
use crate::terminal::humanize::{duration, text};
use crate::terminal::listing::Page;

const ROWS: usize = 5;
/// The operations that get a colour of their own.
const SERIES: usize = 4;
const BARS: i64 = 60;
/// The possible widths of a bar, in seconds.
const STEPS: [i64; 9] = [1, 5, 15, 60, 300, 1800, 3600, 3 * 3600, 12 * 3600];

pub(super) async fn page(context: &Context<'_>) -> Markup {
    let if_none = match context.may_have_lost_claims() {
        true => "None is stored, but uncertain claims may have been lost.",
        false => "No claim is uncertain.",
    };
    let patience: u16 = context.get("patience").parse().unwrap_or(1);
    let limit = (usize::MAX, TIME_LIMIT * patience.into());
    let (health, (step_tiles, step_notice), claims, locks) = tokio::join!(
        context.console.client.health(),
        steps::tiles(context),
        scan::collect("", limit, |from| scan::uncertain(context, u8::MAX, from)),
        scan::collect("", limit, |from| scan::locks(context, u8::MAX, from)),
    );
    let longer = context.link_with(&[("patience", &patience.max(1).saturating_mul(8).to_string())]);
    let health = health.ok();
    let (tone, status) = match health.as_ref().is_some_and(|health| health.serving) {
        false => ("bad", "Not ready"),
        true if losses::stop_claims(context) => ("bad", "Data loss"),
        true => ("good", "Ready"),
    };
    let version = health.and_then(|health| health.version).unwrap_or_default();
    let body = html! {
        (step_notice)
        .tiles {
            .card { "Server " (version) strong class=(tone) { (status) } }
            (step_tiles)
            a.card href="claims" { "Uncertain claims" (count(&claims, |_| true)) }
            a.card href="claims?expiring=1" { "Expiring within 3 days" (count(&claims, is_expiring)) }
            a.card href="locks" { "Contended locks" (count(&locks, is_contended)) }
        }
        section.card {
            h2 { "When claims became uncertain" }
            (part(&claims, |_| true, if_none, &longer, |claims| operations(context, &claims)))
        }
        .columns {
            section.card {
                h2 { "About to expire" }
                (part(&claims, is_expiring, "No uncertain claim expires within 3 days.", &longer, expiring))
            }
            section.card {
                h2 { "Most contended locks" }
                (part(&locks, is_contended, "No lock has waiters.", &longer, contended))
            }
        }
    };
    view::layout(context, "Overview", None, &body)
}

fn is_contended(lock: &LockInfo) -> bool {
    lock.queue_length > 0
}

fn count<T>(listing: &Result<Page<T>, Failure>, matches: fn(&T) -> bool) -> Markup {
    let Ok(page) = listing else {
        return html! { strong.bad { "Unknown" } };
    };
    let count = page.items.iter().filter(|item| matches(item)).count();
    html! { strong.warn[count > 0] { (count) @if !page.next.is_empty() { " so far" } } }
}

fn part<T>(
    listing: &Result<Page<T>, Failure>,
    matches: fn(&T) -> bool,
    if_none: &str,
    longer: &str,
    render: impl Fn(Vec<&T>) -> Markup,
) -> Markup {
    let page = match listing {
        Ok(page) => page,
        Err(failure) => return view::failure(failure),
    };
    let items = Vec::from_iter(page.items.iter().filter(|item| matches(item)));
    html! {
        @if !page.next.is_empty() {
            p.notice.warn { "The scan is not finished, so this may be incomplete. " a href=(longer) { "Scan for longer" } }
        } @else if items.is_empty() {
            p.empty { (if_none) }
        }
        @if !items.is_empty() { (render(items)) }
    }
}

fn operations(context: &Context<'_>, claims: &[&Claim]) -> Markup {
    let mut groups = BTreeMap::<String, Vec<&Claim>>::new();
    for claim in claims {
        groups.entry(route(claim)).or_default().push(claim);
    }
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|group| Reverse(group.len()));
    for group in &mut groups {
        group.sort_by_key(|claim| lease_end(claim));
    }
    let rows = html! {
        @for (index, group) in groups.iter().enumerate().take(2 * ROWS) {
            @let operation = route(group[0]);
            tr {
                td { .cell { i class={ "swatch s" (index.min(SERIES)) } {} a href=(link("claims", &[("operation", &operation)])) { (operation) } } }
                td { (group.len()) }
                @for claim in [group[0], group[group.len() - 1]] { td { (duration(claim.details.lease_ended_ago)) " ago" } }
            }
        }
        @if groups.len() > 2 * ROWS { tr { td.muted colspan="4" { "and " (groups.len() - 2 * ROWS) " more operations" } } }
    };
    html! { (chart(context, &groups)) (view::table(&["Operation", "Uncertain", "Oldest", "Newest"], &rows)) }
}

/// A histogram of lease ends, on the store's clock. Each group is one operation, oldest first.
fn chart(context: &Context<'_>, groups: &[Vec<&Claim>]) -> Markup {
    let age = |claim: &Claim| claim.details.lease_ended_ago.unwrap_or_default().seconds;
    let all = || groups.iter().flatten();
    let now = all().map(|c| lease_end(c) + age(c)).max().unwrap_or(0);
    let oldest = all().map(|claim| lease_end(claim)).min().unwrap_or(0);
    let needed = match context.get("range").parse::<u32>() {
        Ok(range) => i64::from(range) / BARS,
        Err(_) => (now - oldest) / (BARS - 1) + 1,
    };
    let step = STEPS.into_iter().find(|s| *s >= needed).unwrap_or(needed);
    let start = (now / step + 1 - BARS) * step;
    // The top of each series in each bar.
    let mut bars = BTreeMap::<i64, [u32; SERIES + 1]>::new();
    for (index, group) in groups.iter().enumerate() {
        for claim in group.iter().filter(|claim| lease_end(claim) >= start) {
            let bar = bars.entry((lease_end(claim) - start) / step).or_default();
            bar[index.min(SERIES)..]
                .iter_mut()
                .for_each(|top| *top += 1);
        }
    }
    let peak = bars.iter().map(|(x, tops)| (tops[SERIES], *x)).max();
    let height = peak.map_or(1, |peak| peak.0);
    let width = duration(Some(std::time::Duration::from_secs(step.unsigned_abs())));
    html! {
        .bar {
            span.muted { @match peak {
                Some((count, x)) => { "Peak: " (count) " within " (width) " at " (utc(start + x * step)) ". Select a bar to list its claims." },
                None => "None in this period.",
            } }
            nav.tabs aria-label="Period" {
                @for (range, name) in [("3600", "Hour"), ("86400", "Day"), ("604800", "Week"), ("", "All")] {
                    (view::tab(&context.link_with(&[("range", range)]), name, context.get("range") == range))
                }
            }
        }
        svg viewBox={ "0 0 " (BARS) " " (height) } preserveAspectRatio="none" {
            @for (x, tops) in &bars {
                @let since = start + x * step;
                a href=(link("claims", &[("since", &since.to_string()), ("until", &(since + step).to_string())])) {
                    title { (tops[SERIES]) " at " (utc(since)) }
                    rect.target x=(x) width="0.8" height=(height) {}
                    @for (series, top) in tops.iter().enumerate().rev() {
                        @if series == 0 || *top > tops[series - 1] { rect class={ "s" (series) } x=(x) y=(height - top) width="0.8" height=(top) {} }
                    }
                }
            }
        }
        .axis { @for x in [0, BARS / 2] { small { (utc(start + x * step)) } } small { "now" } }
    }
}

fn expiring(mut claims: Vec<&Claim>) -> Markup {
    claims.sort_by_key(|claim| claim.info.retention_left.map(|left| left.seconds));
    let rows = html! {
        @for claim in claims.iter().take(ROWS) {
            tr { td { (view::name("claim", &Item::claim(claim))) } td { (text(&claim.info.operation)) } td { (duration(claim.info.retention_left)) } }
        }
    };
    html! { (view::table(&["Key", "Operation", "Expires in"], &rows)) p.muted { "Once a claim expires, a retry runs its work again." } }
}

fn contended(mut locks: Vec<&LockInfo>) -> Markup {
    locks.sort_by_key(|lock| Reverse(lock.queue_length));
    let rows = html! {
        @for lock in locks.iter().take(ROWS) {
            @let holder = lock.holders.first().cloned().unwrap_or_default();
            tr { td { (view::name("lock", &Item::lock(lock, &holder))) } td { (text(&holder.holder)) } td { (duration(holder.held_for)) } td { (lock.queue_length) } }
        }
    };
    view::table(&["Resource", "Holder", "Held for", "Waiters"], &rows)
}
