//! Checks for uncertain claims, through the server.

use std::time::{Duration, Instant};

use claimlock_client::proto::ListUncertainClaimsRequest;
use claimlock_client::{Client, FailureKind};

use super::Check;
use claimlock_ctl::terminal::humanize::short;
use claimlock_domain::uncertain::Backlog;

const CHECK: &str = "uncertain claims";
const LIST: &str = "claimlock claims ls --state uncertain --all-tenants";

/// Stops reading further pages after `timeout`. The client must have no tenant.
pub(in crate::doctor) async fn run(client: &Client, timeout: Duration) -> Check {
    let deadline = Instant::now() + timeout;
    let mut backlog = Backlog::default();
    let mut request = ListUncertainClaimsRequest {
        all_tenants: true,
        ..Default::default()
    };
    let is_complete = loop {
        let page = match client.list_uncertain_claims(request.clone()).await {
            Ok(page) => page,
            // Not a warning: the other checks need no credential.
            Err(failure)
                if matches!(
                    failure.kind,
                    FailureKind::Unauthenticated | FailureKind::Forbidden
                ) =>
            {
                return Check::ok(CHECK, "not checked: needs a credential with the read role");
            }
            Err(failure) => {
                return Check::warn(
                    CHECK,
                    format!("cannot list them: {failure}"),
                    "check the server log",
                );
            }
        };
        for claim in page.claims {
            let left = claim.claim.and_then(|claim| claim.retention_left);
            let [age, left] =
                [claim.lease_ended_ago, left].map(|time| time.and_then(|t| t.try_into().ok()));
            backlog.add(age.unwrap_or_default(), left.unwrap_or_default());
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || Instant::now() >= deadline {
            break request.page_token.is_empty();
        }
    };
    let Some(next_expiry) = backlog.next_expiry else {
        return match is_complete {
            true => Check::ok(CHECK, "none in the store"),
            false => Check::warn(
                CHECK,
                "the search did not finish in time",
                format!("run {LIST}"),
            ),
        };
    };
    let finding = format!(
        "{}{}; the oldest for {}, and the first expires in {}",
        if is_complete { "" } else { "at least " },
        backlog.count,
        short(backlog.oldest),
        short(next_expiry),
    );
    let advice =
        format!("resolve or extend them, or their work can run again when they expire: {LIST}");
    Check::warn(CHECK, finding, advice)
}
