//! Lease renewal over the KeepAlive stream shared by a client and its clones.
//!
//! Each lease schedules its own renewals (see [`crate::lease`]). A background task ([`stream`])
//! sends them and routes responses and server notifications back. If the stream is down or
//! unresponsive, renewals fall back to unary RPCs.

mod leases;
mod stream;

use crate::Client;
use crate::backoff::{Backoff, MAX_BACKOFF};
use crate::failure::{Failure, FailureKind};
use crate::lease::{Mailbox, Renewal};
use crate::proto::LeaseRef;
use crate::proto::lease_ref::Kind;
use crate::time::later;
use prost_types::Duration as Wire;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use stream::StreamTask;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// How much later than the server the client may detect a broken connection. Both rely on pings.
const DETECTION_SKEW: Duration = Duration::from_secs(3);
/// A lease that has not moved to a new stream within this time is unlikely to make it.
const REATTACH_TIMEOUT: Duration = Duration::from_secs(2);

type RenewalResult = Result<Renewal, Failure>;

/// A command for the stream task. It drops a renewal's sender if the stream is down.
enum Command {
    Renew(Arc<Lease>, oneshot::Sender<RenewalResult>),
    /// Detaches a lease. The sender is dropped once that is done or no longer needed.
    Detach(Arc<Lease>, Option<oneshot::Sender<()>>),
}

/// A handle to the stream task, which starts with the first renewal.
#[derive(Default)]
pub(crate) struct KeepAlive {
    commands: Mutex<Option<mpsc::Sender<Command>>>,
}

impl KeepAlive {
    /// Returns `None` if the task was never started or its runtime has shut down.
    fn running(&self) -> Option<mpsc::Sender<Command>> {
        let commands = self.commands.lock().expect("mutex poisoned");
        commands.clone().filter(|commands| !commands.is_closed())
    }

    fn running_or(&self, start: impl FnOnce() -> mpsc::Sender<Command>) -> mpsc::Sender<Command> {
        let mut commands = self.commands.lock().expect("mutex poisoned");
        match &*commands {
            Some(running) if !running.is_closed() => running.clone(),
            _ => commands.insert(start()).clone(),
        }
    }
}

/// Lease data shared with the stream task.
pub(crate) struct Lease {
    kind: Kind,
    tenant: String,
    /// The duration requested by each renewal.
    lease: Option<Wire>,
    end_on_close: Option<EndOnClose>,
    mailbox: Arc<Mailbox>,
    renewal_requested: AtomicBool,
    is_detached: AtomicBool,
    /// Set when the stream of an `end_on_close` lease breaks, until a new stream renews it.
    is_disconnected: AtomicBool,
}

impl Lease {
    fn reference(&self) -> LeaseRef {
        LeaseRef {
            tenant: self.tenant.clone(),
            kind: Some(self.kind.clone()),
        }
    }
}

/// A lease that is renewed over its client's stream.
pub(crate) struct StreamLease {
    client: Client,
    lease: Arc<Lease>,
}

/// Marks a lease that ends with the stream that last renewed it, unless it is detached first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndOnClose {
    /// The lock delay that follows; zero for claims.
    pub(crate) delay: Duration,
}

impl EndOnClose {
    /// How long the lease is still considered held after the client detects a broken stream. No
    /// other caller can be granted it in this period. The rest of the delay is for stopping the
    /// work.
    fn grace_period(self) -> Duration {
        let safe_for = self.delay.saturating_sub(DETECTION_SKEW);
        safe_for.min(REATTACH_TIMEOUT)
    }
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
            let reply = tokio::time::timeout(timeout, self.renew_on_stream()).await;
            match reply {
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
                Ok(None) | Err(_) => return unary(deadline).await,
            }
        }
    }

    async fn renew_on_stream(&self) -> Option<RenewalResult> {
        let shared = &self.client.shared;
        self.lease.renewal_requested.store(true, Ordering::Relaxed);
        let commands = shared.keep_alive.running_or(|| StreamTask::start(shared));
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
