//! The list of claims.

use claimlock_client::Failure;
use claimlock_client::proto::{ClaimState, ListClaimsRequest};
use maud::{Markup, html};

use super::super::records::claim::Claim;
use super::super::records::search;
use super::action::{Action, Item};
use super::context::Context;
use super::scan::{self, PAGE_SIZE, TIME_LIMIT};
use super::view::{self, utc};
use crate::terminal::humanize::{age, duration, text};
use crate::terminal::listing::Page;

const TABS: [(&str, ClaimState); 6] = [
    ("Uncertain", ClaimState::Uncertain),
    ("In flight", ClaimState::InFlight),
    ("Lease over", ClaimState::LeaseOver),
    ("Completed", ClaimState::Completed),
    ("Abandoned", ClaimState::Abandoned),
    ("All", ClaimState::Unspecified),
];
/// Starts a page token of "All" once the uncertain claims have been listed.
const OTHERS: &str = "others:";
/// As in the alert `ClaimlockUncertainExpiring`.
const EXPIRING_SECONDS: i64 = 3 * 24 * 3600;

/// In seconds since the Unix epoch.
pub(super) fn lease_end(claim: &Claim) -> i64 {
    claim.details.lease_ended_at.unwrap_or_default().seconds
}

pub(super) fn is_expiring(claim: &Claim) -> bool {
    claim.info.retention_left.unwrap_or_default().seconds < EXPIRING_SECONDS
}

fn period(context: &Context<'_>) -> Option<std::ops::Range<i64>> {
    Some(context.get("since").parse().ok()?..context.get("until").parse().ok()?)
}

fn matches(context: &Context<'_>, claim: &Claim) -> bool {
    let (info, typed) = (&claim.info, |name| {
        context.has(name).then(|| context.get(name))
    });
    typed("operation").is_none_or(|route| search::is_route(route, &info.operation))
        && typed("scope").is_none_or(|user| search::is_user(user, &info.scope))
        && typed("key").is_none_or(|key| search::key_forms(key).contains(&info.key))
        && (!context.has("expiring") || is_expiring(claim))
        && period(context).is_none_or(|period| period.contains(&lease_end(claim)))
}

pub(super) async fn read(
    context: &Context<'_>,
    state: ClaimState,
    from: String,
) -> Result<Page<Claim>, Failure> {
    let is_all = state == ClaimState::Unspecified;
    let mut page;
    if state == ClaimState::Uncertain || (is_all && !from.starts_with(OTHERS)) {
        page = scan::uncertain(context, PAGE_SIZE, from).await?;
        if is_all && page.next.is_empty() {
            page.next = OTHERS.into();
        }
    } else {
        let request = ListClaimsRequest {
            tenant: context.tenant().to_owned(),
            all_tenants: context.tenant().is_empty(),
            key_prefix: search::key_prefix(context.get("prefix"), context.get("key")),
            state: state.into(),
            page_size: PAGE_SIZE.into(),
            page_token: from.trim_start_matches(OTHERS).to_owned(),
        };
        let mut found = context.console.client.list_claims(request).await?;
        found.claims.retain(|c| c.state() != ClaimState::Uncertain);
        page = Page {
            items: found.claims.into_iter().map(Claim::from).collect(),
            next: found.next_page_token,
        };
        if !page.next.is_empty() {
            page.next.insert_str(0, OTHERS);
        }
    }
    page.items.retain(|claim| matches(context, claim));
    Ok(page)
}

pub(super) async fn page(context: &Context<'_>) -> Result<Markup, Failure> {
    let tab = TABS.into_iter().find(|tab| tab.0 == context.get("state"));
    let (tab, state) = tab.unwrap_or(TABS[0]);
    let limit = (PAGE_SIZE.into(), TIME_LIMIT);
    let page = scan::collect(context.get("from"), limit, |from| {
        read(context, state, from)
    })
    .await?;
    let actions = |claim: &Claim| Action::for_claim(context, claim);
    // A selection takes one action, so it cannot mix running claims with others.
    let offered = page.items.iter().map(actions).find(|all| !all.is_empty());
    let typed = context.get("key").trim();
    let rows = html! {
        @for claim in &page.items {
            @let (info, item) = (&claim.info, Item::claim(claim));
            tr {
                td {
                    .cell { @if Some(actions(claim)) == offered { (view::checkbox(&item)) } (view::name("claim", &item)) }
                    @if !typed.is_empty() && info.key.contains("sha256:") && !typed.contains(&info.key) { (view::hash_of(typed)) }
                }
                td { (view::badge(info)) }
                td { (text(&info.operation)) }
                td { (text(&info.holder)) }
                td { (age(info.claimed_at)) " ago" }
                td { (duration(info.retention_left)) }
            }
        }
    };
    let table = view::table(
        &[
            "Key",
            "State",
            "Operation",
            "Holder",
            "Claimed",
            "Expires in",
        ],
        &rows,
    );
    let body = html! {
        @let restart = |state| context.link_with(&[("state", state), ("from", ""), ("since", ""), ("until", ""), ("expiring", "")]);
        nav.tabs aria-label="State" { @for (name, _) in TABS { (view::tab(&restart(name), name, name == tab)) } }
        @let inputs = [("key", "Key or event ID"), ("prefix", "Key starts with"), ("operation", "Operation or route"), ("scope", "Scope or user ID"), ("tenant", "Tenant")];
        (view::search(context, &inputs, &["state", "since", "until", "expiring"]))
        @if let Some(period) = period(context) {
            p.notice { "Only claims that became uncertain between " (utc(period.start)) " and " (utc(period.end)) ". " a href=(restart(tab)) { "Show all" } }
        } @else if context.has("expiring") {
            p.notice { "Only claims that expire within 3 days. " a href=(restart(tab)) { "Show all" } }
        }
        @if context.has("prefix") { p.notice { "A key that a client has hashed matches only in full, as Key or event ID." } }
        @if !page.items.is_empty() { (view::selection(context, offered.unwrap_or_default(), &table)) }
        (view::pager(context, &page, if tab == "All" { "claims" } else { "claims in this state" }))
        @if page.items.is_empty() && tab != "All" { p { a href=(restart("All")) { "Search every state" } } }
    };
    Ok(view::layout(context, "Claims", None, &body))
}
