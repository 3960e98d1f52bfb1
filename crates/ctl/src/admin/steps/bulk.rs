//! Reads `--from` and `--only`. The whole input is validated, so a mistake in it changes nothing.

use std::collections::{BTreeSet, HashMap};

use serde::Deserialize;
use serde_json::value::RawValue;

use super::super::records::ids::{clean, parse_reference};
use super::operation::parse_result;
use crate::Error;
use crate::terminal::input::{Input, MAX_LIST, usage};
use crate::terminal::output::note;
use claimlock_common::application::{Action, Change};
use claimlock_common::text_file;

const SOURCE: &str = "steps ls -o json or claims match --steps-plan";

pub(super) struct Planned {
    pub(super) change: Change,
    pub(super) other_rows: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Line {
    kind: String,
    reference: String,
    etag: String,
    result: Option<Box<RawValue>>,
    other_rows: Option<String>,
}

pub(super) fn read(
    input: &Input,
    only: Option<&Input>,
    action: Action,
    shared_result: Option<&str>,
) -> Result<Vec<Planned>, Error> {
    let only = only.map(read_references).transpose()?;
    let (mut plan, mut seen) = (Vec::<Planned>::new(), HashMap::new());
    input.for_each_json(SOURCE, |json| {
        let line: Line = serde_json::from_str(json.get())
            .map_err(|_| format!("expected a kind, a reference and an etag, as in {SOURCE}"))?;
        let reference = parse_reference(&line.reference)?;
        if only.as_ref().is_some_and(|only| !only.contains(&reference)) {
            return Ok(());
        }
        let change = Change {
            result: result(&line, action, shared_result)?,
            reference: reference.clone(),
            etag: line.etag,
        };
        let other_rows = line.other_rows;
        match plan.get(*seen.entry(reference).or_insert(plan.len())) {
            None => plan.push(Planned { change, other_rows }),
            Some(earlier) if earlier.change == change => {}
            Some(_) => return Err(format!("{} has two different lines", change.reference)),
        }
        Ok(())
    })?;
    for unknown in only.iter().flatten().filter(|r| !seen.contains_key(*r)) {
        note(format_args!(
            "warning: {unknown} is in --only but not in --from, so it is left as it is"
        ));
    }
    Ok(plan)
}

fn result(line: &Line, action: Action, shared: Option<&str>) -> Result<String, String> {
    let (reference, name, kind) = (&line.reference, action.name(), action.kind());
    if line.kind != kind {
        return Err(format!(
            "{reference} is not a {kind}; list with --kind {kind}"
        ));
    }
    let own = line.result.as_deref().map(RawValue::get);
    match (own.or(shared), action.takes_result()) {
        (Some(result), true) => parse_result(result),
        (None, false) => Ok(String::new()),
        (None, true) => Err(format!("{reference} has no \"result\"")),
        (Some(_), false) => Err(format!(
            "{reference} has a \"result\", so it has happened and {name} does not apply"
        )),
    }
}

/// Refuses a second column, because it may say that some of the references were charged.
fn read_references(input: &Input) -> Result<BTreeSet<String>, Error> {
    let text = text_file::decode(&input.read_at_most(MAX_LIST)?)
        .map_err(|error| usage(format!("--only: {error}")))?;
    let text = text.replace("\r\n", "\n");
    let lines = text.split(['\n', '\r']);
    let cells = lines.map(|line| clean(line.trim().trim_end_matches([',', ';'])));
    let filled = cells.zip(1..).filter(|(cell, _)| !cell.is_empty());
    let mut references = BTreeSet::new();
    for (index, (cell, number)) in filled.enumerate() {
        let is_heading = index == 0 && !cell.contains(|c: char| c.is_ascii_digit());
        match parse_reference(cell) {
            Ok(reference) => references.extend([reference]),
            Err(_) if is_heading => {}
            Err(why) => {
                return Err(usage(format!(
                    "--only: line {number}: {why}, and nothing else; nothing was changed"
                )));
            }
        }
    }
    match references.is_empty() {
        true => Err(usage("--only: the file has no references")),
        false => Ok(references),
    }
}
