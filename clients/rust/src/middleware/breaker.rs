//! Remembers an outage, so that requests do not each wait for the call timeout.

use crate::proto;
use crate::{Client, Failure, FailureKind, new_token};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;

/// How long a request waits for a probe, so that it is protected if the server has recovered.
const PROBE_WAIT: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Breaker {
    is_open: AtomicBool,
    /// Locked by the one probe that outlives its request, and so can reach a slow server.
    probe: Arc<Mutex<()>>,
}

impl Breaker {
    /// Returns whether `result` shows an outage.
    pub(super) fn record<T>(&self, result: &Result<T, Failure>) -> bool {
        let failure = result
            .as_ref()
            .err()
            .filter(|failure| !failure.is_overload());
        let kind = failure.map(|failure| failure.kind);
        let is_outage = matches!(
            kind,
            Some(FailureKind::Unavailable | FailureKind::DeadlineExceeded)
        );
        self.is_open.store(is_outage, Ordering::Relaxed);
        is_outage
    }

    /// Whether the last call found the server unavailable, and a probe has not reached it since.
    /// Each request probes its own key, because an outage may affect only one shard.
    pub(super) async fn is_outage(
        self: &Arc<Self>,
        client: &Client,
        claim: &proto::ClaimRequest,
    ) -> bool {
        if !self.is_open.load(Ordering::Relaxed) {
            return false;
        }
        // Renewing with an unknown token reads the store and changes nothing.
        let request = proto::RenewClaimRequest {
            scope: claim.scope.clone(),
            key: claim.key.clone(),
            claim_token: new_token(),
            ..Default::default()
        };
        let (breaker, client) = (self.clone(), client.clone());
        let guard = self.probe.clone().try_lock_owned().ok();
        let outlives = guard.is_some();
        let mut probe = tokio::spawn(async move {
            let _guard = guard;
            breaker.record(&client.rpc().renew_claim(request).await)
        });
        let result = tokio::time::timeout(PROBE_WAIT, &mut probe).await;
        if !outlives {
            probe.abort();
        }
        !matches!(result, Ok(Ok(false))) && self.is_open.load(Ordering::Relaxed)
    }
}
