//! The notice of a data loss. Every page has it, because any lookup can lack what was lost.

use maud::{Markup, html};

use super::super::data_loss::describe;
use super::context::Context;
use crate::terminal::humanize::{command, text};
use claimlock_domain::data_loss::{FAILOVER, LEDGER, REDIS};

/// Assumes the server's default setting, which the API does not report.
pub(super) fn stop_claims(context: &Context<'_>) -> bool {
    let mut losses = context.losses.iter().flatten();
    losses.any(|loss| [REDIS, LEDGER, FAILOVER].contains(&loss.store()))
}

pub(super) fn notice(context: &Context<'_>) -> Markup {
    html! {
        @match context.losses.as_deref() {
            Ok([]) => {},
            Ok(losses) => .notice.bad.losses role="alert" {
                @if stop_claims(context) {
                    p { strong { "New claims are refused" } " until this is acknowledged, unless the server runs with --refuse-claims-after-data-loss=false." }
                }
                @for loss in losses { p { strong { "Data loss " } (describe(loss)) "." } }
                p {
                    "This page cannot show what was lost, and acknowledging restores nothing. "
                    @if context.may_have_lost_claims() {
                        "A retry of a lost key then runs its work again. " strong { "Before you acknowledge" }
                        ", pause the application, restore what you can, and compare your records with your provider's. Resume it once you have blocked the keys that were paid, as docs/backup.md describes."
                    } @else {
                        "Check whether work under a lost lock ran twice."
                    }
                }
                @for loss in losses { pre { (command("data-loss acknowledge", Some(loss.id()), &[("reason", "TEXT")])) } }
            },
            Err(failure) => p.notice.warn { "Cannot check for data loss: " (text(&failure.message)) },
        }
    }
}
