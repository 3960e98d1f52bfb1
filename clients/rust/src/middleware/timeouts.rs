//! Prevents a takeover after a timeout, because the work may be done or still running.

use crate::proto::{LeaseOverPolicy, claim_response::Outcome};
use crate::{Claim, Client, Failure, FailureKind};
use axum::BoxError;
use std::any::Any;
use std::time::Duration;
use tower::timeout::error::Elapsed;

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) fn is_timeout(error: &dyn Any) -> bool {
    error
        .downcast_ref::<BoxError>()
        .is_some_and(|error| error.is::<Elapsed>())
}

/// Changes the stored policy to MARK_UNCERTAIN. Returns `false` if that shows the claim to be lost.
pub(super) async fn forbid_takeover(client: &Client, claim: &Claim) -> Result<bool, Failure> {
    if claim.request().on_lease_over() == LeaseOverPolicy::MarkUncertain {
        return Ok(true);
    }
    let mut again = claim.request().clone();
    again.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
    again.wait = None;
    let response = client.with_load_shedding(false).rpc().claim(again).await?;
    Ok(matches!(response.outcome, Some(Outcome::Claimed(_))))
}

/// Retries [`forbid_takeover`] through an overload or an outage.
pub(super) async fn retry_forbid_takeover(client: &Client, claim: &Claim) {
    while let Err(failure) = forbid_takeover(client, claim).await {
        if !failure.is_retryable() && failure.kind != FailureKind::DeadlineExceeded {
            tracing::warn!(%failure, "failed to block a key after a timeout; a retry may run again");
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
