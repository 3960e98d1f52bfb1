//! The CLI command that is equivalent to a form.

use std::fmt::Write as _;

use claimlock_client::proto::resolve_inspected_claim_request::Resolution;

use super::action::{Action, Item};
use super::context::Context;
use crate::terminal::humanize::{command, shell_word};
use crate::terminal::output::printable;

pub(super) fn equivalent(
    context: &Context<'_>,
    action: Action,
    resolution: Option<&Resolution>,
    item: &Item,
) -> String {
    let (mut input, mut flags) = (String::new(), Vec::new());
    if let Some(Resolution::Complete(response)) = resolution {
        flags.push(("status", response.status.to_string()));
        for header in &response.headers {
            let value = String::from_utf8_lossy(&header.value);
            flags.push(("header", format!("{}: {value}", header.name)));
        }
        if !response.body.is_empty() {
            input = printf(&String::from_utf8_lossy(&response.body)) + " | ";
            flags.push(("body", "-".into()));
        }
    }
    let subcommand = match action {
        Action::Complete => "claims resolve --complete",
        Action::Forget => "claims resolve --forget",
        Action::Extend => {
            flags.push(("extend", context.get("time").trim().into()));
            "claims resolve"
        }
        Action::End => "claims end",
        Action::Release => "locks release",
    };
    let mut flags = Vec::from_iter(flags.iter().map(|(name, value)| (*name, &**value)));
    flags.extend([
        ("endpoint", &*context.console.endpoint),
        ("tenant", &item.tenant),
    ]);
    flags.retain(|(_, value)| !value.is_empty());
    flags.extend((action != Action::Release).then_some(("scope", &*item.scope)));
    flags.push(match resolution {
        Some(_) => ("etag", &item.version),
        None => ("fencing-token", item.fencing_token()),
    });
    flags.push(("reason", context.get("reason")));
    input + &command(subcommand, Some(&item.name), &flags)
}

/// A command that prints exactly `text`, and has no control character itself.
fn printf(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars().map(String::from) {
        match &*character {
            "\\" => escaped += r"\\",
            "\n" => escaped += r"\n",
            plain if printable(plain) == plain => escaped += plain,
            other => other.bytes().for_each(|byte| {
                write!(escaped, r"\0{byte:03o}").expect("a string is writable");
            }),
        }
    }
    format!("printf %b {}", shell_word(&escaped))
}
