//! Applies changes by etag, and reports the results for many claims.

use std::cell::Cell;
use std::future::ready;
use std::pin::pin;

use claimlock_client::proto::resolve_inspected_claim_request::Resolution;
use claimlock_client::proto::{ClaimInfo, ClaimState, ResolveInspectedClaimRequest};
use claimlock_client::{Client, FailureKind};
use futures_util::{StreamExt as _, stream};
use serde_json::json;

use super::super::change::{self, ChangeError};
use super::super::records::claim::{Claim, state};
use crate::Error;
use crate::terminal::humanize::text;
use crate::terminal::output;
use crate::terminal::output::{Format, note};
use crate::terminal::progress::Progress;
use crate::terminal::table::Table;
use claimlock_domain::uncertain::split_etag;

/// After this many failed requests in a row, the remaining claims are not attempted.
const MAX_CONSECUTIVE_FAILURES: u32 = 16;
/// Progress is also printed as a line after this many claims, for logs.
const PROGRESS_INTERVAL: usize = 1000;

/// A resolution of one inspected claim.
pub(crate) struct Change {
    pub(crate) claim: Claim,
    pub(crate) resolution: Resolution,
    pub(crate) reason: String,
}

/// What happened to one claim.
pub(super) enum Outcome {
    /// The result's name, and its details.
    Applied(&'static str, String),
    /// The claim is no longer as it was inspected.
    Changed(String),
    Skipped(String),
}

impl Change {
    /// Returns whether the change was applied, and the claim afterwards.
    pub(crate) async fn send(
        &self,
        client: &Client,
    ) -> Result<(bool, Option<ClaimInfo>), ChangeError> {
        let request = &ResolveInspectedClaimRequest {
            tenant: self.claim.info.tenant.clone(),
            scope: self.claim.info.scope.clone(),
            key: self.claim.info.key.clone(),
            etag: self.claim.details.etag.clone(),
            reason: self.reason.clone(),
            resolution: Some(self.resolution.clone()),
        };
        let result = change::send(
            client,
            |client| async move { client.resolve_inspected_claim(request.clone()).await },
            |response| (!response.resolved).then(|| describe_change(response.claim.as_ref())),
        )
        .await;
        result.map(|response| (response.resolved, response.claim))
    }

    pub(super) async fn apply(
        &self,
        client: &Client,
        dry_run: bool,
    ) -> Result<Outcome, ChangeError> {
        let (applies, now) = if dry_run {
            let now = Claim::inspect(client, &self.claim.info, false).await?;
            let is_same = |now: &Claim| match self.resolution {
                Resolution::Forget(_) => now.details.etag == self.claim.details.etag,
                _ => split_etag(&now.details.etag).0 == split_etag(&self.claim.details.etag).0,
            };
            let now = now.map(|(now, _)| now);
            (now.as_ref().is_some_and(is_same), now.map(|now| now.info))
        } else {
            self.send(client).await?
        };
        let (done, planned) = match self.resolution {
            Resolution::Complete(_) => ("completed", "would-complete"),
            Resolution::Forget(_) => ("forgotten", "would-forget"),
            Resolution::EraseResponse(_) => ("erased", "would-erase"),
            Resolution::Extend(_) => ("extended", "would-extend"),
        };
        Ok(match applies {
            true => Outcome::Applied(if dry_run { planned } else { done }, self.reason.clone()),
            false => Outcome::Changed(describe_change(now.as_ref())),
        })
    }
}

/// Explains that a claim no longer matches what was inspected.
pub(crate) fn describe_change(now: Option<&ClaimInfo>) -> String {
    match now {
        Some(now) if now.state() == ClaimState::Uncertain => format!(
            "it has changed, or was read before a data loss, and is now uncertain with fencing token {}",
            now.fencing_token
        ),
        Some(now) => format!(
            "it has changed and is now {} with fencing token {}",
            state(now),
            now.fencing_token
        ),
        None => "the key was not found; it was forgotten or lost, or has expired".to_owned(),
    }
}

/// Processes up to `jobs` claims at a time, and prints each result and a summary. Returns how many
/// changes were applied. After a failure or an unknown result, returns that error at the end.
pub(super) async fn process<T>(
    items: &[T],
    claim: fn(&T) -> &ClaimInfo,
    jobs: usize,
    format: Format,
    handle: impl AsyncFn(&T) -> Result<Outcome, ChangeError>,
) -> Result<usize, Error> {
    let failures_in_a_row = Cell::new(0);
    let results = stream::iter(items)
        .take_while(|_| ready(failures_in_a_row.get() < MAX_CONSECUTIVE_FAILURES))
        .map(async |item| (claim(item), handle(item).await))
        .buffer_unordered(jobs);
    let mut results = pin!(results);
    let progress = Progress::message_only();
    let mut table = Table::new(vec!["KEY", "SCOPE", "TENANT", "RESULT", "DETAIL"]);
    let mut counts = std::collections::BTreeMap::<&str, usize>::new();
    let (mut done, mut applied, mut error) = (0, 0, None);
    while let Some((claim, result)) = results.next().await {
        let failures = failures_in_a_row.take();
        let (result, detail) = match result {
            Ok(Outcome::Applied(name, reason)) => {
                applied += 1;
                (name, reason)
            }
            Ok(Outcome::Changed(why)) => ("changed", why),
            Ok(Outcome::Skipped(why)) => ("skipped", why),
            Err(ChangeError::Failed(failure)) if failure.kind == FailureKind::Invalid => {
                ("invalid", failure.to_string())
            }
            Err(failure) => {
                if !matches!(failure, ChangeError::ChangedBeforeRetry(_)) {
                    failures_in_a_row.set(failures + 1);
                }
                let name = if failure.is_unknown() {
                    "unknown"
                } else {
                    "failed"
                };
                (name, error.insert(failure).to_string())
            }
        };
        let ClaimInfo {
            tenant, scope, key, ..
        } = claim;
        let line = match format {
            Format::Json => {
                let line = json!({"tenant": tenant, "scope": scope, "key": key, "result": result, "detail": detail});
                format!("{line}\n")
            }
            Format::Table => table.page(&[[key, scope, tenant, result, &detail].map(text).into()]),
        };
        progress.suspend(|| output::write(line.as_bytes()))?;
        *counts.entry(result).or_default() += 1;
        done += 1;
        let message = format!("{done} of {} claims", items.len());
        if done % PROGRESS_INTERVAL == 0 {
            progress.suspend(|| note(&message));
        }
        progress.update(message);
    }
    drop(progress);
    counts.insert("not attempted", items.len() - done);
    counts.retain(|_, count| *count > 0);
    let counts = Vec::from_iter(counts.iter().map(|(name, count)| format!("{count} {name}")));
    note(if items.is_empty() {
        "no claims".to_owned()
    } else {
        counts.join(", ")
    });
    error.map_or(Ok(applied), |failure| Err(failure.into()))
}
