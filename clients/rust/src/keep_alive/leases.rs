//! The registry of leases on the KeepAlive stream.

use crate::lease_events::{Disconnect, Mailbox, Renewal};
use crate::proto::LeaseRef;
use crate::proto::lease_ref::Kind;
use crate::time::later;
use prost_types::Duration as Wire;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How much later than the server the client may detect a broken connection. Both rely on pings.
const DETECTION_SKEW: Duration = Duration::from_secs(3);
/// A lease that has not moved to a new stream within this time is unlikely to make it.
const REATTACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Lease data shared with the stream task.
pub(super) struct Lease {
    pub(super) kind: Kind,
    pub(super) tenant: String,
    /// The duration requested by each renewal.
    pub(super) lease: Option<Wire>,
    pub(super) end_on_close: Option<EndOnClose>,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) renewal_requested: AtomicBool,
    pub(super) is_detached: AtomicBool,
    /// Set when the stream of an `end_on_close` lease breaks, until a new stream renews it.
    pub(super) is_disconnected: AtomicBool,
}

impl Lease {
    pub(super) fn reference(&self) -> LeaseRef {
        LeaseRef {
            tenant: self.tenant.clone(),
            kind: Some(self.kind.clone()),
        }
    }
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

/// Leases by name and token. An entry has several members if a token was used more than once.
#[derive(Default)]
pub(super) struct Leases {
    by_kind: HashMap<Kind, Vec<Member>>,
}

struct Member {
    lease: Arc<Lease>,
    /// The stream on which it was last renewed.
    stream_id: Option<u64>,
}

impl Leases {
    pub(super) fn is_empty(&self) -> bool {
        self.by_kind.is_empty()
    }

    /// Registers a lease and, if given, the stream on which it is being renewed.
    pub(super) fn insert(&mut self, lease: &Arc<Lease>, stream_id: Option<u64>) {
        let members = self.by_kind.entry(lease.kind.clone()).or_default();
        match members
            .iter_mut()
            .find(|member| Arc::ptr_eq(&member.lease, lease))
        {
            Some(member) => member.stream_id = stream_id.or(member.stream_id),
            None => members.push(Member {
                lease: lease.clone(),
                stream_id,
            }),
        }
    }

    /// Removes a lease. Returns `true` if it was the last member and must be detached from
    /// `stream`.
    pub(super) fn remove(&mut self, lease: &Arc<Lease>, stream: u64) -> bool {
        let Some(members) = self.by_kind.get_mut(&lease.kind) else {
            return false;
        };
        let was_on = members
            .iter()
            .any(|member| member.stream_id == Some(stream));
        members.retain(|member| !Arc::ptr_eq(&member.lease, lease));
        let is_last = members.is_empty();
        if is_last {
            self.by_kind.remove(&lease.kind);
        }
        was_on && is_last
    }

    /// Removes a lost lease and notifies its holders.
    pub(super) fn lost(&mut self, kind: &Kind, outcome: &Renewal) {
        for member in self.by_kind.remove(kind).unwrap_or_default() {
            member
                .lease
                .mailbox
                .publish(|events| events.ended = Some(outcome.clone()));
        }
    }

    /// Triggers an immediate renewal of every lease that is not on `stream` yet.
    pub(super) fn move_to(&self, stream: u64) {
        for member in self.by_kind.values().flatten() {
            if member.stream_id != Some(stream) {
                member.lease.mailbox.publish(|events| events.renew = true);
            }
        }
    }

    /// Notifies the `end_on_close` leases on `stream` that it broke.
    pub(super) fn disconnect(&self, stream: u64) {
        let now = Instant::now();
        for Member { lease, stream_id } in self.by_kind.values().flatten() {
            let Some(end_on_close) = lease.end_on_close.filter(|_| *stream_id == Some(stream))
            else {
                continue;
            };
            lease.is_disconnected.store(true, Ordering::Relaxed);
            lease.mailbox.publish(|events| {
                events.disconnected = Some(Disconnect {
                    at: now,
                    valid_until: later(now, end_on_close.grace_period()),
                });
            });
        }
    }
}
