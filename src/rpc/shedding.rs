//! Selects the calls that may be rejected on arrival.

use super::backlog::Backlog;
use super::deadline::CallerDeadline;
use super::rotation::is_resumable;
use crate::coordinator::{Arrival, Coordinator, GrantName, Verdict};
use http::Request;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Whether a request comes from a client library, which limits its own load.
pub(super) fn is_exempt<B>(request: &Request<B>) -> bool {
    is_resumable(request.headers())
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
