//! Finds claims in other scopes and tenants than the user named.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use claimlock_client::proto::{ClaimInfo, ListClaimsRequest};
use claimlock_client::{Client, Failure, FailureKind};

use super::super::data_loss::warn_of_lost_claims;
use super::claim::state;
use super::search;
use crate::terminal::humanize::{command, shell_word};
use crate::terminal::output::{Format, printable};
use crate::{Error, exit};

const PAGE_SIZE: i32 = 500;
const HINT_TIME_LIMIT: Duration = Duration::from_secs(1);
const MAX_HINTS: usize = 5;

/// Visits every claim with the prefix that the credential may read, possibly more than once. With
/// `stop_at`, no further page is read after that time. The client must have no tenant.
pub(crate) async fn scan(
    client: &Client,
    prefix: &str,
    stop_at: Option<Instant>,
    mut visit: impl FnMut(ClaimInfo),
) -> Result<(), Failure> {
    let mut request = ListClaimsRequest {
        all_tenants: true,
        key_prefix: prefix.to_owned(),
        page_size: PAGE_SIZE,
        ..Default::default()
    };
    loop {
        let page = client.list_claims(request.clone()).await?;
        page.claims.into_iter().for_each(&mut visit);
        if page.next_page_token.is_empty() || stop_at.is_some_and(|at| Instant::now() >= at) {
            return Ok(());
        }
        request.page_token = page.next_page_token;
    }
}

/// Adds where to find the key to the error for an unknown or invalid name. `connect` returns a
/// client without a tenant.
pub(crate) async fn explain(
    error: Error,
    key: &str,
    format: Format,
    connect: impl FnOnce() -> Result<Client, Error>,
) -> Error {
    let code = match &error {
        Error::Outcome { code, .. } if *code == exit::NO_RECORD => *code,
        Error::Service(failure) if failure.kind == FailureKind::Invalid => exit::USAGE,
        _ => return error,
    };
    let mut found = BTreeSet::new();
    // A script that polls for a key should not scan the store each time.
    if format == Format::Table
        && let Ok(client) = connect()
    {
        warn_of_lost_claims(&client).await;
        let stop_at = Some(Instant::now() + HINT_TIME_LIMIT);
        for form in search::key_forms(key) {
            let visit =
                |claim: ClaimInfo| found.extend((claim.key == form).then(|| hint(&claim, key)));
            // The search below is suggested in any case.
            let _ = scan(&client, &form, stop_at, visit).await;
        }
    }
    let found = String::from_iter(found.into_iter().take(MAX_HINTS));
    let search = command("claims ls --all-tenants", None, &[("key", key)]);
    let text = printable(&format!(
        "{error}{found}; to search every scope, run: {search}"
    ));
    Error::Outcome { code, text }
}

fn hint(claim: &ClaimInfo, typed: &str) -> String {
    let [tenant, scope, key] = [&*claim.tenant, &claim.scope, &claim.key].map(shell_word);
    let subject = if claim.key == typed { "it" } else { &key };
    format!(
        "; {subject} is {} with --tenant={tenant} --scope={scope}",
        state(claim)
    )
}
