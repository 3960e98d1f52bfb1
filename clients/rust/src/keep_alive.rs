//! Lease renewal over the KeepAlive stream shared by a client and its clones.
//!
//! Each lease schedules its own renewals (see [`crate::lease`]). A background task ([`stream`])
//! sends them and routes responses and server notifications back. If the stream is down or
//! unresponsive, renewals fall back to unary RPCs.

mod leases;
pub(crate) mod stream;

use crate::Client;
use crate::backoff::{Backoff, MAX_BACKOFF};
use crate::failure::{Failure, FailureKind};
use crate::lease_events::Mailbox;
use crate::proto::lease_ref::Kind;
use crate::time::later;
pub(crate) use leases::EndOnClose;
use leases::Lease;
use prost_types::Duration as Wire;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use stream::{Command, RenewalResult};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// A lease that is renewed over its client's stream.
pub(crate) struct StreamLease {
    client: Client,
    lease: Arc<Lease>,
}

impl StreamLease {
    pub(crate) fn new(
        client: &Client,
        tenant: &str,
        kind: Kind,
        lease: Option<Wire>,
        end_on_close: Option<EndOnClose>,
    ) -> Self {
        let tenant = match tenant {
            "" => &client.shared.tenant,
            named => named,
        };
        Self {
            client: client.clone(),
            lease: Arc::new(Lease {
                kind,
                tenant: tenant.to_owned(),
                lease,
                end_on_close,
                mailbox: Arc::default(),
                renewal_requested: AtomicBool::new(false),
                is_detached: AtomicBool::new(false),
                is_disconnected: AtomicBool::new(false),
            }),
        }
    }

    pub(crate) fn mailbox(&self) -> &Arc<Mailbox> {
        &self.lease.mailbox
    }

    /// Renews over the stream. Falls back to `unary` if the stream is down or does not respond
    /// within half of the time until `deadline`.
    pub(crate) async fn renew<R>(
        &self,
        deadline: Instant,
        unary: impl Fn(Instant) -> R,
    ) -> RenewalResult
    where
        R: Future<Output = RenewalResult>,
    {
        let mut backoff = Backoff::default();
        loop {
            let half = deadline.saturating_duration_since(Instant::now()) / 2;
            let timeout = half.min(self.client.call_timeout);
            let mut pending = pin!(self.renew_on_stream());
            match tokio::time::timeout(timeout, &mut pending).await {
                Ok(Some(Err(failure))) if failure.kind == FailureKind::Unavailable => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    let Some(pause) = backoff.next(failure.retry_after, left, MAX_BACKOFF) else {
                        return Err(failure);
                    };
                    tokio::time::sleep(pause).await;
                }
                Ok(Some(reply)) => return reply,
                // A unary renewal would not stop the server from ending the lease with the old
                // stream.
                _ if self.lease.is_disconnected.load(Ordering::Relaxed) => {
                    return Err(Failure::stream_is_down());
                }
                Ok(None) => return unary(deadline).await,
                // A busy server responds to the earlier request first.
                Err(_) => {
                    return tokio::select! {
                        Some(Ok(late)) = pending => Ok(late),
                        result = unary(deadline) => result,
                    };
                }
            }
        }
    }

    async fn renew_on_stream(&self) -> Option<RenewalResult> {
        self.lease.renewal_requested.store(true, Ordering::Relaxed);
        let commands = self.client.shared.keep_alive.running_or_started();
        let (reply, response) = oneshot::channel();
        let command = Command::Renew(self.lease.clone(), reply);
        commands.send(command).await.ok()?;
        response.await.ok()
    }

    /// Removes the lease from the stream for good.
    pub(crate) fn detach(&self) {
        let was_detached = self.lease.is_detached.swap(true, Ordering::Relaxed);
        if was_detached || !self.lease.renewal_requested.load(Ordering::Relaxed) {
            return;
        }
        let Some(commands) = self.client.shared.keep_alive.running() else {
            return;
        };
        let (done, is_done) = oneshot::channel();
        // Wait for confirmation, or closing the stream could still end an `end_on_close` lease.
        let waits = self.lease.end_on_close.is_some();
        let command = Command::Detach(self.lease.clone(), waits.then_some(done));
        let command = match commands.try_send(command) {
            Ok(()) if !waits => return,
            Ok(()) => None,
            Err(mpsc::error::TrySendError::Full(command)) => Some(command),
            Err(mpsc::error::TrySendError::Closed(_)) => return,
        };
        let client = self.client.clone();
        let deadline = later(Instant::now(), client.call_timeout);
        self.client.in_background(async move {
            let detached = async {
                if let Some(command) = command {
                    let _ = commands.send(command).await;
                }
                let _ = is_done.await;
            };
            // On timeout, the lease is left to expire.
            let _ = tokio::time::timeout_at(deadline, detached).await;
            drop(client);
        });
    }
}
