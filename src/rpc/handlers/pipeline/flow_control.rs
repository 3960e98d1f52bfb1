//! Flow control for a Pipeline stream. A request is in flight from when it is read until its
//! response has been passed to the encoder.

use crate::coordinator::{Grant, QuotaGuard, ResponseCapacity};
use crate::rpc::delivery::PendingGrants;
use claimlock_client::proto::PipelineResponse;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc};
use tokio_stream::Stream;
use tonic::Status;

/// Maximum requests in flight.
const MAX_CALLS: usize = 10_000;
/// Extra capacity for requests that renew or finish granted work.
const PRIORITY_CALLS: usize = 1_000;
/// Reading stops when in-flight requests and responses reach this size.
const MAX_BYTES: usize = 64 * 1024 * 1024;

/// A stream's capacity, shared by its reader task and its response stream.
#[derive(Debug)]
pub(super) struct FlowControl {
    calls: AtomicUsize,
    bytes: AtomicUsize,
    /// A task is waiting for capacity.
    is_full: AtomicBool,
    is_disconnected: AtomicBool,
    reader: AtomicWaker,
    /// Limits concurrent attempts by waiting claims to the number of maximum-size responses that
    /// fit.
    attempts: Semaphore,
    capacity_freed: Notify,
}

impl FlowControl {
    /// `largest` is the maximum response size in bytes.
    pub(super) fn new(largest: usize) -> Self {
        let max_attempts = MAX_BYTES / largest.clamp(MAX_BYTES / MAX_CALLS, MAX_BYTES);
        Self {
            calls: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            is_full: AtomicBool::new(false),
            is_disconnected: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            attempts: Semaphore::new(max_attempts),
            capacity_freed: Notify::new(),
        }
    }

    /// Registers the task to wake when capacity is freed or the client disconnects.
    pub(super) fn register_reader(&self, reader: &Waker) {
        self.reader.register(reader);
    }

    pub(super) fn is_disconnected(&self) -> bool {
        self.is_disconnected.load(Ordering::Acquire)
    }

    /// Whether another request may be read, given the `expected` bytes of pending responses.
    pub(super) fn has_capacity(&self, expected: usize) -> bool {
        self.check_or_mark_full(|| self.has_calls(MAX_CALLS) && self.has_bytes(expected))
    }

    /// Whether a priority request may be read.
    pub(super) fn has_reserve(&self) -> bool {
        self.check_or_mark_full(|| self.has_calls(MAX_CALLS + PRIORITY_CALLS) && self.has_bytes(0))
    }

    fn has_calls(&self, max: usize) -> bool {
        self.calls.load(Ordering::SeqCst) < max
    }

    fn has_bytes(&self, expected: usize) -> bool {
        self.bytes.load(Ordering::SeqCst) + expected < MAX_BYTES
    }

    fn check_or_mark_full(&self, has_capacity: impl Fn() -> bool) -> bool {
        if has_capacity() {
            return true;
        }
        // Set the flag, then check again. `release` frees capacity before it reads the flag, so no
        // wakeup is lost.
        self.is_full.store(true, Ordering::SeqCst);
        has_capacity()
    }

    /// Charges a request that has been read.
    pub(super) fn record_request(&self, bytes: usize) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Replaces a request's size with the size of its response.
    pub(super) fn record_response(&self, request: usize, response: usize) {
        self.bytes.fetch_add(response, Ordering::Relaxed);
        self.bytes.fetch_sub(request, Ordering::Relaxed);
    }

    /// Frees the capacity of a response.
    fn release(&self, bytes: usize) {
        self.calls.fetch_sub(1, Ordering::SeqCst);
        self.bytes.fetch_sub(bytes, Ordering::SeqCst);
        if self.is_full.swap(false, Ordering::SeqCst) {
            self.reader.wake();
            self.capacity_freed.notify_waiters();
        }
    }
}

impl ResponseCapacity for FlowControl {
    fn room(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.attempts.try_acquire().ok()?;
        self.check_or_mark_full(|| self.has_bytes(0))
            .then_some(permit)
    }

    fn room_to_come(&self) -> BoxFuture<'_, SemaphorePermit<'_>> {
        Box::pin(async {
            let permit = self.attempts.acquire().await;
            loop {
                let capacity_freed = self.capacity_freed.notified();
                if self.check_or_mark_full(|| self.has_bytes(0)) {
                    return permit.expect("the semaphore is never closed");
                }
                capacity_freed.await;
            }
        })
    }
}

pub(super) struct PendingResponse {
    pub(super) response: PipelineResponse,
    pub(super) bytes: usize,
    /// Rolled back unless the response is delivered.
    pub(super) grant: Option<Grant>,
}

/// A batch of responses, or the status that ends the stream.
pub(super) type Batch = Result<Vec<PendingResponse>, Status>;

/// The stream of responses. Dropping it rolls back the grants that it has not yielded.
pub(in crate::rpc) struct ResponseStream {
    pub(super) batches: mpsc::UnboundedReceiver<Batch>,
    pub(super) batch: std::vec::IntoIter<PendingResponse>,
    pub(super) flow: Arc<FlowControl>,
    pub(super) grants: PendingGrants,
    /// Counts toward the connection's stream quota until the last response is sent.
    pub(super) quota_guard: Option<QuotaGuard>,
}

impl Stream for ResponseStream {
    type Item = Result<PipelineResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(response) = self.batch.next() {
                self.flow.release(response.bytes);
                if let Some(grant) = response.grant {
                    self.grants.push(grant);
                }
                return Poll::Ready(Some(Ok(response.response)));
            }
            match ready!(self.batches.poll_recv(cx)) {
                Some(Ok(batch)) => self.batch = batch.into_iter(),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => {
                    self.quota_guard = None;
                    return Poll::Ready(None);
                }
            }
        }
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        self.flow.is_disconnected.store(true, Ordering::Release);
        self.flow.reader.wake();
    }
}
