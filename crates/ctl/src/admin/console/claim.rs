//! One claim and its steps. The admin API returns only the sizes of its response and checkpoint.

use claimlock_client::Failure;
use claimlock_client::proto::{ClaimState, LateChange};
use maud::{Markup, html};

use super::super::claims::ids;
use super::super::records::advice;
use super::super::records::claim::{Claim, fields, is_unresolved};
use super::super::records::describe::{WHY_UNKNOWN, events};
use super::super::records::ids::identity;
use super::action::{Action, Item, LATE_HOLDER};
use super::context::{Context, link};
use super::step_form;
use super::view::{self, utc};
use crate::Error;
use crate::terminal::humanize::{age, command, duration, text};
use claimlock_common::application::{Found, History, State};

/// In a second.
const MICROS: i64 = 1_000_000;

pub(super) async fn page(context: &Context<'_>) -> Result<Markup, Failure> {
    if context.has("reference") {
        let unchecked = |e| view::layout(context, "Claim", None, &view::or_unchecked(Err(e)));
        return Ok(by_reference(context).await.unwrap_or_else(unchecked));
    }
    let item = Item::requested(context);
    let claim = item.read_claim(&context.console.client).await?;
    let identity = identity(claim.as_ref().map_or(&item.claim_name(), |c| &c.info));
    let history = async { Ok(context.database()?.history(identity).await?) }.await;
    let body = match (&claim, history.as_ref().ok().and_then(Option::as_deref)) {
        (Some(claim), history) => details(context, claim, history),
        (None, Some(history)) => only_steps(context, absent(context), history),
        (None, None) => {
            let search = link("claims", &[("state", "All"), ("key", &item.name)]);
            html! { p.empty { "This key is unknown in this scope and tenant. " (absent(context)) " " a href=(search) { "Search every scope" } } }
        }
    };
    let body = html! { (view::or_unchecked(history.map(|_| html! {}))) (body) };
    Ok(view::layout(context, &text(&item.name), None, &body))
}

fn absent(context: &Context<'_>) -> &'static str {
    match context.may_have_lost_claims() {
        true => "The claim may have been lost, so its work may have been done.",
        // A loss is no longer listed once it is acknowledged.
        false => "The claim may have expired, or been forgotten or lost.",
    }
}

async fn by_reference(context: &Context<'_>) -> Result<Markup, Error> {
    let references = [context.get("reference").to_owned()];
    let Some(Found { entry, history }) = context.database()?.find(&references).await?.pop() else {
        let body =
            html! { p.empty { "This reference is not listed. Note that " (WHY_UNKNOWN) "." } };
        return Ok(view::layout(context, &text(&references[0]), None, &body));
    };
    let body = match context.finder().find(&entry).await {
        Ok(Some(claim)) => details(context, &claim, Some(&history)),
        Ok(None) => only_steps(context, absent(context), &history),
        Err(why) => only_steps(context, &format!("Cannot read the claim: {why}."), &history),
    };
    Ok(view::layout(context, &text(&entry.key), None, &body))
}

fn only_steps(context: &Context<'_>, why: &str, history: &History) -> Markup {
    html! {
        p.notice { (text(why)) " Its scope is " code { (text(&history.entries[0].scope)) } "." }
        .columns {
            section.card { h2 { "Timeline" } (timeline(None, Some(history))) }
            div { (step_actions(context, history)) }
        }
    }
}

fn step_actions(context: &Context<'_>, history: &History) -> Markup {
    html! {
        @if history.first(State::Unfinished).is_some() { p.notice.warn { "The " (text(&advice::about(history))) "." } }
        @for entry in &history.entries {
            @let actions = step_form::actions(context, entry, history);
            @if !actions.is_empty() {
                form.card method="post" action="confirm" {
                    h2 { "The " (entry.state.name()) " " (entry.state.kind()) " " (text(&entry.name)) }
                    (view::origin(context))
                    input type="hidden" name="item" value=(step_form::item(entry, history));
                    .bar { (step_form::buttons(actions)) }
                }
            }
        }
    }
}

fn details(context: &Context<'_>, claim: &Claim, history: Option<&History>) -> Markup {
    let (info, actions) = (&claim.info, Action::for_claim(context, claim));
    let is_in_timeline = |name: &str| name.ends_with(" at") || name.ends_with(" left");
    let is_unset = |name: &str| name.starts_with("response") && info.completed_at.is_none();
    html! {
        p { (view::badge(info)) " " @match info.state() {
            ClaimState::Uncertain => "The holder stopped without a result, so retries are blocked. Check in the downstream system whether the work was done.",
            ClaimState::LeaseOver => "The holder stopped without a result. The next retry takes over and runs the work.",
            ClaimState::InFlight if info.ended_by_operator() => "An operator ended this claim. Its holder cannot renew the lease, but can still complete it.",
            ClaimState::InFlight => "The lease is valid. The holder can complete or abandon this claim.",
            ClaimState::Completed => { "The work is done, and retries replay its result. To correct it, add an action and --reason to " code { (command("claims resolve", Some(&info.key), &[("tenant", &info.tenant), ("scope", &info.scope)])) } }
            _ => "The next retry runs the work.",
        } }
        @match claim.details.late_change() {
            LateChange::ByHolder => p.notice.warn { (LATE_HOLDER) },
            LateChange::ByOperator => p.notice { "An operator completed this claim." },
            LateChange::Unspecified => {},
        }
        .columns {
            section.card {
                h2 { "Details" }
                dl {
                    @for (name, value) in fields(info).iter().filter(|field| !is_in_timeline(field.0) && !is_unset(field.0)) {
                        dt { (name) }
                        dd { @if *name == "trace id" { (view::trace_id(context, value)) } @else { (value) } }
                    }
                }
                (provider_ids(context, claim))
            }
            div {
                section.card { h2 { "Timeline" } (timeline(Some(claim), history)) }
                @if let Some(history) = history { (step_actions(context, history)) }
                @if !actions.is_empty() {
                    form.card method="post" action="confirm" {
                        h2 { "Actions" }
                        (view::origin(context))
                        input type="hidden" name="item" value=(Item::claim(claim).encode());
                        dl { @for action in actions { dt { (view::button(*action)) } dd { (action.effect()) } } }
                    }
                } @else if is_unresolved(info) {
                    p.notice { "Resolving this claim needs the resolve role." }
                }
            }
        }
    }
}

fn provider_ids(context: &Context<'_>, claim: &Claim) -> Markup {
    html! {
        form.search action="claim" {
            label {
                "For the IDs sent to a provider, enter the call's name, as passed to reference or downstream_key"
                input name="call" value=(context.get("call"));
            }
            @for name in ["tenant", "scope", "name", "reference"] { input type="hidden" name=(name) value=(context.get(name)); }
            button { "Show IDs" }
        }
        @if let Ok(call) = ids::call_name(context.get("call")) {
            @for (label, id) in ids::LABELS.iter().zip(ids::derive(&claim.info, &call)) {
                p { span.muted { (label) } br; (id) }
            }
        }
    }
}

/// Merges events from the store's clock and the database's.
fn timeline(claim: Option<&Claim>, history: Option<&History>) -> Markup {
    let mut past = Vec::new();
    if let Some(Claim { info, details }) = claim {
        let renewed_at = info.renewed_at.filter(|at| Some(*at) != info.claimed_at);
        for (time, event) in [
            (info.claimed_at, "Claimed"),
            (renewed_at, "Last renewed"),
            (details.lease_ended_at, "Lease ended without a result"),
            (info.completed_at, "Completed"),
        ] {
            let Some(at) = time else { continue };
            let item = html! { (event) small { (utc(at.seconds)) ", " (age(time)) " ago" } };
            past.push((at.seconds * MICROS + i64::from(at.nanos / 1000), item));
        }
    }
    for event in history.into_iter().flat_map(events) {
        let item = html! { (text(&event.title)) small { (utc(event.at / MICROS)) " · " (text(event.reference)) } code { (text(&event.detail)) } };
        past.push((event.at, item));
    }
    past.sort_by_key(|event| event.0);
    html! {
        ol.timeline {
            @for (_, item) in past { li { (item) } }
            @if let Some(Claim { info, .. }) = claim {
                @if info.state() == ClaimState::InFlight { li.future { "Lease ends in " (duration(info.lease_left)) @if !info.ended_by_operator() { small { "unless it is renewed" } } } }
                li.future { "Expires in " (duration(info.retention_left)) small { "A retry then runs the work as a new request" @if history.is_some() { ", but replays these steps" } } }
            }
        }
    }
}
