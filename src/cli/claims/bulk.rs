//! `claimlock claims resolve --from`.

use std::collections::HashMap;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use claimlock_client::internal::proto::resolve_inspected_claim_request::Resolution;
use claimlock_client::internal::proto::{InspectedClaim, StoredResponse};
use claimlock_client::{Client, json};
use serde_json::{Deserializer, Map, Value};

use super::super::Error;
use super::super::confirm::{Confirm, not_applied};
use super::super::input::Input;
use super::super::output::{Format, printable};
use super::batch::{self, Change};
use super::{Claim, is_unresolved, state};
use crate::config::SettingsError;
use crate::domain::name::OperatorReason;
use crate::text_file;

const CONCURRENCY: usize = 16;
/// The fields of a line that belong to InspectedClaim. The others are ClaimInfo's.
const DETAILS: [&str; 4] = ["etag", "leaseEndedAt", "leaseEndedAgo", "lateChange"];

pub(super) fn usage(message: impl AsRef<str>) -> Error {
    SettingsError::new(printable(message.as_ref())).into()
}

/// Validates the whole input, so that a mistake in it changes nothing. Accepts the forms that jq
/// writes: one claim per line, indented, or in an array.
pub(super) fn read(
    input: &Input,
    resolution: &Resolution,
    reason: &str,
) -> Result<Vec<Change>, Error> {
    OperatorReason::parse(reason.to_owned()).map_err(|invalid| usage(invalid.why))?;
    let text = text_file::decode(&input.read()?);
    let mut values = Deserializer::from_slice(&text).into_iter::<Value>();
    let (mut changes, mut seen) = (Vec::<Change>::new(), HashMap::new());
    while let Some(value) = values.next() {
        let value = value.map_err(|error| {
            usage(format!(
                "--from: expected the output of claims ls -o json: {error}"
            ))
        })?;
        let invalid = |why: &str| {
            let line = text[..values.byte_offset()]
                .split(|byte| *byte == b'\n')
                .count();
            usage(format!("--from: line {line}: {why}; nothing was changed"))
        };
        let entries = match value {
            Value::Array(entries) => entries,
            entry => vec![entry],
        };
        for entry in entries {
            let change = parse(entry, resolution, reason).map_err(|why| invalid(&why))?;
            let Claim { info, details } = &change.claim;
            let name = [&info.tenant, &info.scope, &info.key, &details.etag].map(Clone::clone);
            // A listing can repeat a claim.
            match changes.get(*seen.entry(name).or_insert(changes.len())) {
                None => changes.push(change),
                Some(earlier) if earlier.resolution == change.resolution => {}
                Some(_) => return Err(invalid(&format!("key {:?} has two responses", info.key))),
            }
        }
    }
    Ok(changes)
}

fn parse(entry: Value, resolution: &Resolution, reason: &str) -> Result<Change, String> {
    let Value::Object(mut info) = entry else {
        return Err("expected a JSON object from claims ls -o json".to_owned());
    };
    let response = info.remove("response");
    let mut inspected = Map::from_iter(DETAILS.iter().filter_map(|name| info.remove_entry(*name)));
    inspected.insert("claim".to_owned(), info.into());
    let inspected = json::from_value::<InspectedClaim>("InspectedClaim", &inspected.into());
    let claim = Claim::from(inspected.map_err(|error| error.to_string())?);
    let key = &claim.info.key;
    if claim.info.state != 0 && !is_unresolved(&claim.info) {
        return Err(format!(
            "key {key:?} is {}, not uncertain",
            state(&claim.info)
        ));
    }
    if key.is_empty() || claim.details.etag.is_empty() {
        return Err(
            "expected a key and an etag, as in claims ls --state uncertain -o json".to_owned(),
        );
    }
    let resolution = match (resolution, response) {
        (Resolution::Complete(shared), Some(response)) => {
            let response = json::from_value::<StoredResponse>("StoredResponse", &response);
            let mut response = response.map_err(|error| format!("{error} (bytes are base64)"))?;
            if response.status == 0 {
                response.status = shared.status;
            }
            Resolution::Complete(response)
        }
        (Resolution::Complete(shared), None) if shared.status == 0 => {
            return Err(format!(
                "key {key:?} has no \"response\"; add one, or pass --status"
            ));
        }
        (_, Some(_)) => {
            return Err(format!(
                "key {key:?} has a \"response\", which needs --complete"
            ));
        }
        (resolution, None) => resolution.clone(),
    };
    Ok(Change {
        claim,
        resolution,
        reason: reason.to_owned(),
    })
}

/// Applies the changes after confirmation. Without `confirm`, this is a dry run.
pub(super) async fn run(
    client: &Client,
    changes: &[Change],
    confirm: Option<&Confirm>,
    format: Format,
) -> Result<ExitCode, Error> {
    if let Some((confirm, first)) = confirm.zip(changes.first()) {
        let is_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
        if !confirm.yes && !is_terminal {
            return Err(usage(
                "confirmation requires a terminal: pass --yes, or --dry-run",
            ));
        }
        let count = changes.len();
        let question = match first.resolution {
            Resolution::Forget(_) => {
                format!("Forget {count} claims and allow their work to run again?")
            }
            Resolution::Extend(_) => format!("Extend {count} claims?"),
            _ => format!("Complete {count} claims?"),
        };
        confirm.prompt("", &question)?;
    }
    let apply = async |change: &Change| change.apply(client, confirm.is_none()).await;
    let applied = batch::process(changes, |c| &c.claim.info, CONCURRENCY, format, apply).await?;
    match changes.len() - applied {
        0 => Ok(ExitCode::SUCCESS),
        left => Err(not_applied(format!(
            "{left} of {} claims were left as they are",
            changes.len()
        ))),
    }
}
