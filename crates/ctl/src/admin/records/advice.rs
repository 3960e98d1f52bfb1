//! What an operator must know before completing or forgetting claims.

use claimlock_client::proto::ClaimInfo;

use super::describe::progress;
use super::ids::identity;
use crate::terminal::humanize::command;
use crate::terminal::output::{note, printable};
use claimlock_common::application::{Database, History, State};

pub(crate) const MAY_BE_RUNNING: &str = "the holder, or a gateway's upstream, may still \
    be running; forget a claim only once its work has stopped";

const RULE: &str = "do not create its order by hand, and end it before a refund";

/// One warning for each claim that has steps, and one for all the others.
pub(crate) async fn warnings(
    database: Option<&Database>,
    claims: &[ClaimInfo],
    completes: bool,
) -> Vec<String> {
    let skipped = match completes {
        true => {
            "; completing a claim skips its handler's remaining steps, such as saving the order"
        }
        false => "",
    };
    let unchecked = |why: &str| {
        vec![format!(
            "steps were not checked ({why}){skipped}. A resumable function continues whatever \
             happens to its claim: {RULE}"
        )]
    };
    let Some(database) = database else {
        return unchecked("that needs one --steps-database-url");
    };
    if claims.iter().any(|claim| claim.tenant.is_empty()) {
        return unchecked("a line has no tenant");
    }
    let identities = Vec::from_iter(claims.iter().map(identity));
    let histories = match database.histories(&identities).await {
        Ok(histories) => histories,
        Err(error) => return unchecked(&error.to_string()),
    };
    let mut warnings = Vec::new();
    for (claim, identity) in claims.iter().zip(&identities) {
        if let Some(history) = histories.get(identity) {
            let (key, steps) = (&claim.key, progress(history));
            warnings.push(format!("key {key:?} ({steps}): {}", about(history)));
        }
    }
    let others = claims.len() - warnings.len();
    if completes && others > 0 {
        let name = &database.name;
        warnings.push(format!(
            "{others} claims have no steps in database {name}{skipped}"
        ));
    }
    warnings
}

pub(crate) fn about(history: &History) -> String {
    if let Some(function) = history.first(State::Unfinished) {
        let name = &function.name;
        let end = command("steps end", Some(&function.reference), &[]);
        format!(
            "function {name} is unfinished, and continues whatever happens to the claim: {RULE} \
             ({end})"
        )
    } else if let Some(function) = history.first(State::Ended) {
        let (name, state) = (&function.name, function.state_name());
        format!("function {name} has {state}; do not repeat its steps by hand")
    } else {
        "only a retry with the same key and user runs any remaining steps, and not while the \
         claim is completed; it would repeat a step that was done by hand"
            .to_owned()
    }
}

/// Prints the [`warnings`].
pub(crate) async fn warn(database: Option<&Database>, claims: &[ClaimInfo], completes: bool) {
    if !claims.is_empty() {
        for warning in warnings(database, claims, completes).await {
            note(format_args!("warning: {}", printable(&warning)));
        }
    }
}
