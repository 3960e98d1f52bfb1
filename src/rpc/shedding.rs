//! Selects the calls that may be rejected on arrival.

use super::backlog::Backlog;
use super::deadline::CallerDeadline;
use super::rotation::is_resumable;
use crate::coordinator::{Arrival, Coordinator, GrantName, Verdict};
use http::{Request, header::USER_AGENT};
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Whether a request may come from a client library. Those before 0.3.0 fail open on a rejected
/// Claim, and later ones limit their own load.
pub(super) fn is_exempt<B>(request: &Request<B>) -> bool {
    let agent = request.headers().get(USER_AGENT);
    let agent = agent.map_or(&[][..], |agent| agent.as_bytes());
    is_resumable(request.headers())
        || agent.starts_with(b"claimlock-")
        // The Python client of 0.1.0 looks like a generated stub.
        || (agent.starts_with(b"grpc-python/") && !request.uri().path().ends_with("/AcquireLock"))
}

/// Decides whether to run a call, given its connection's backlog.
pub(super) fn admit(
    backlog: &Backlog,
    coordinator: &Coordinator,
    name: GrantName,
    deadline: CallerDeadline,
) -> Verdict {
    let call = Arrival {
        timeout: deadline.0.saturating_duration_since(Instant::now()),
        read_delay: backlog.read_delay(),
    };
    let verdict = coordinator.admit(name, call);
    let is_shedding = verdict.is_shedding();
    backlog.is_shedding.store(is_shedding, Ordering::Relaxed);
    verdict
}
