//! `claimlock claims resolve --from`.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use claimlock_client::proto::InspectedClaim;
use claimlock_client::proto::resolve_inspected_claim_request::Resolution;
use claimlock_client::{Client, json};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::super::records::claim::{Claim, is_unresolved, state};
use super::super::records::response;
use super::batch::{self, Change};
use crate::Error;
use crate::terminal::confirm::{Confirm, not_applied};
use crate::terminal::input::{Input, usage};
use crate::terminal::output::{Format, note};
use claimlock_common::json_bytes;
use claimlock_domain::name::OperatorReason;

const CONCURRENCY: usize = 16;
/// The fields of a line that belong to InspectedClaim. The others are ClaimInfo's.
const DETAILS: [&str; 4] = ["etag", "leaseEndedAt", "leaseEndedAgo", "lateChange"];
/// The fields that `--call` and `claims match` add for the reader.
const ANNOTATIONS: [&str; 3] = ["reference", "downstreamKeys", "row"];

/// Validates the whole input, so that a mistake in it changes nothing.
pub(super) fn read(
    input: &Input,
    resolution: &Resolution,
    reason: &str,
    only_tenant: Option<&str>,
) -> Result<Vec<Change>, Error> {
    OperatorReason::parse(reason.to_owned()).map_err(|invalid| usage(invalid.why))?;
    let (mut changes, mut seen) = (Vec::<Change>::new(), HashMap::new());
    input.for_each_json("claims ls -o json", |entry| {
        let change = parse(entry, resolution, reason)?;
        let Claim { info, details } = &change.claim;
        if let Some(tenant) = only_tenant.filter(|tenant| is_outside(&change, tenant)) {
            return Err(format!(
                "key {:?} belongs to tenant {}, but --tenant is {tenant}",
                info.key, info.tenant
            ));
        }
        let name = [&info.tenant, &info.scope, &info.key, &details.etag].map(Clone::clone);
        // A listing can repeat a claim.
        match changes.get(*seen.entry(name).or_insert(changes.len())) {
            None => changes.push(change),
            Some(earlier) if earlier.resolution == change.resolution => {}
            Some(_) => return Err(format!("key {:?} has two responses", info.key)),
        }
        Ok(())
    })?;
    Ok(changes)
}

/// A line without a tenant gets the client's.
fn is_outside(change: &Change, tenant: &str) -> bool {
    !["", tenant].contains(&&*change.claim.info.tenant)
}

/// A tenant from the environment or the configuration file is only a default.
pub(super) fn note_other_tenant(changes: &[Change], configured: &str) {
    let count = changes.iter().filter(|c| is_outside(c, configured)).count();
    if count > 0 && !configured.is_empty() {
        note(format_args!(
            "warning: {count} claims are not in the configured tenant {configured}; pass --tenant to refuse them"
        ));
    }
}

fn parse(entry: &RawValue, resolution: &Resolution, reason: &str) -> Result<Change, String> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(entry.get())
        .map_err(|_| "expected a JSON object from claims ls -o json")?;
    if fields.contains_key("kind") {
        return Err("this is a step, not a claim; use claimlock steps".to_owned());
    }
    let response = fields.remove("response");
    if let Some(planned) = fields.remove("resolution")
        && !matches!(
            (planned.get(), resolution),
            (r#""complete""#, Resolution::Complete(_))
        )
    {
        return Err(
            r#"a plan can only complete: "resolution" must be "complete", and needs --complete"#
                .to_owned(),
        );
    }
    fields.retain(|name, _| !ANNOTATIONS.contains(&&**name));
    let info = serde_json::to_value(fields).and_then(serde_json::from_value);
    let mut info: Map<String, Value> = info.map_err(|error| error.to_string())?;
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
            let mut response = json_bytes::stored_response(response)?;
            if response.status == 0 {
                response.status = shared.status;
            }
            response::check(&response).map_err(|why| format!("key {key:?}: {why}"))?;
            Resolution::Complete(response)
        }
        (Resolution::Complete(shared), None) if shared.status == 0 && shared.body.is_empty() => {
            return Err(format!(
                "key {key:?} has no \"response\"; add one, or pass --status or --value null"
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
