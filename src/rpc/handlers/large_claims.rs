//! Parses claims with large bodies on blocking threads, so that fingerprinting them does not delay
//! other requests.

use super::convert;
use crate::rpc::deadline::CallerDeadline;
use claimlock_client::proto::ClaimRequest;
use claimlock_client::proto::claim_request::Request;
use claimlock_domain::claim::Claim;
use claimlock_domain::failure::{Cause, Failure};
use claimlock_domain::limits::Limits;
use prost::Message as _;
use std::sync::LazyLock;
use tokio::sync::Semaphore;

/// Bodies up to these sizes take about a millisecond or less and are not worth a thread switch.
const MAX_INLINE_JSON: usize = 16 * 1024;
const MAX_INLINE_RAW: usize = 128 * 1024;
/// Bounds the memory used for canonicalization, which the memory limit does not count.
const MAX_THREADS: usize = 4;

/// Leaves half of the cores to other requests.
static THREADS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new((cores / 2).clamp(1, MAX_THREADS))
});

/// The size of the request, if its body is too large to fingerprint on an async thread.
pub(super) fn large_body_bytes(request: &ClaimRequest) -> Option<usize> {
    match request.request.as_ref()? {
        Request::JsonBody(body) if body.len() > MAX_INLINE_JSON => Some(request.encoded_len()),
        Request::Body(body) if body.len() > MAX_INLINE_RAW => Some(request.encoded_len()),
        _ => None,
    }
}

/// Waits for a thread in FIFO order and parses the request. `memory` is the body's reservation.
pub(super) async fn parse(
    request: ClaimRequest,
    limits: &Limits,
    memory: Box<dyn Send>,
    deadline: Option<CallerDeadline>,
) -> Result<Claim, Failure> {
    let limits = limits.clone();
    let parsed = async move {
        let permit = THREADS.acquire().await;
        // Cancelling the request does not stop the thread, so the thread owns both guards.
        let task = tokio::task::spawn_blocking(move || {
            let _guards = (permit, memory);
            convert::claims::claim(request, &limits)
        });
        let joined = task.await;
        joined.map_err(|error| Failure::Defect(Cause::new(error)))?
    };
    match deadline {
        Some(CallerDeadline(at)) => tokio::time::timeout_at(at.into(), parsed)
            .await
            .unwrap_or(Err(Failure::DeadlineExceeded)),
        None => parsed.await,
    }
}
