//! What of a stream is in flight: each call from when it is read until its answer has been handed to the transport.

use crate::coordinator::{Counted, Grant, Listener};
use crate::rpc::extensions::HandOn;
use crate::rpc::proto::PipelineResponse;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc};
use tokio_stream::Stream;
use tonic::Status;

/// Calls in flight at most.
const MOST_CALLS: usize = 10_000;
/// Further ones, for those by which others can go on.
const IN_RESERVE: usize = 1_000;
/// Bytes of them, requests and answers, from which on no more are read.
const MOST_BYTES: usize = 64 * 1024 * 1024;

/// The room that a stream has, shared by whoever reads from it and whoever writes to it.
#[derive(Debug)]
pub(super) struct Room {
    calls: AtomicUsize,
    bytes: AtomicUsize,
    /// Somebody waits for room.
    is_full: AtomicBool,
    /// The client has gone away.
    is_left: AtomicBool,
    reader: AtomicWaker,
    /// Claims that wait, and may ask at a time whether they still have to: as many as there is room for where all are told a large
    /// response.
    asking: Semaphore,
    has_room_again: Notify,
    /// What the encoder took since the transport took its last frame.
    leaving: Mutex<Leaving>,
}

#[derive(Debug, Default)]
struct Leaving {
    calls: usize,
    bytes: usize,
    grants: Vec<Grant>,
}

impl Room {
    /// With responses of so many bytes at most.
    pub(super) fn for_answers_up_to(largest: usize) -> Self {
        let at_a_time = MOST_BYTES / largest.clamp(MOST_BYTES / MOST_CALLS, MOST_BYTES);
        Self {
            calls: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            is_full: AtomicBool::new(false),
            is_left: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            asking: Semaphore::new(at_a_time),
            has_room_again: Notify::new(),
            leaving: Mutex::default(),
        }
    }

    /// Whom to wake when there is room again, or the client has gone away.
    pub(super) fn wakes(&self, reader: &Waker) {
        self.reader.register(reader);
    }

    pub(super) fn is_left(&self) -> bool {
        self.is_left.load(Ordering::Acquire)
    }

    /// Whether another call may be read, while those that run are expected to be answered with so many bytes.
    pub(super) fn is_there(&self, expected: usize) -> bool {
        self.unless_full(|| self.has_calls(MOST_CALLS) && self.has_bytes(expected))
    }

    /// Whether there is some for a call by which others can go on, where there is none for another.
    pub(super) fn has_reserve(&self) -> bool {
        self.unless_full(|| self.has_calls(MOST_CALLS + IN_RESERVE) && self.has_bytes(0))
    }

    fn has_calls(&self, most: usize) -> bool {
        self.calls.load(Ordering::SeqCst) < most
    }

    fn has_bytes(&self, expected: usize) -> bool {
        self.bytes.load(Ordering::SeqCst) + expected < MOST_BYTES
    }

    fn unless_full(&self, is_there: impl Fn() -> bool) -> bool {
        if is_there() {
            return true;
        }
        // Whoever makes room looks at this afterwards, and this looks for room once more: one of them sees the other.
        self.is_full.store(true, Ordering::SeqCst);
        is_there()
    }

    /// A call was read.
    pub(super) fn enter(&self, bytes: usize) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// It has been answered: the answer takes room in place of the request.
    pub(super) fn is_answered(&self, request: usize, answer: usize) {
        self.bytes.fetch_add(answer, Ordering::Relaxed);
        self.bytes.fetch_sub(request, Ordering::Relaxed);
    }

    fn leaving(&self) -> MutexGuard<'_, Leaving> {
        self.leaving
            .lock()
            .expect("nothing panics while it holds what is leaving")
    }
}

impl HandOn for Room {
    fn is_handed_on(&self) {
        let gone = std::mem::take(&mut *self.leaving());
        if gone.calls == 0 {
            return;
        }
        gone.grants.into_iter().for_each(Grant::heard);
        self.calls.fetch_sub(gone.calls, Ordering::SeqCst);
        self.bytes.fetch_sub(gone.bytes, Ordering::SeqCst);
        if self.is_full.swap(false, Ordering::SeqCst) {
            self.reader.wake();
            self.has_room_again.notify_waiters();
        }
    }
}

impl Listener for Room {
    fn room(&self) -> Option<SemaphorePermit<'_>> {
        let asks = self.asking.try_acquire().ok()?;
        self.unless_full(|| self.has_bytes(0)).then_some(asks)
    }

    fn room_to_come(&self) -> BoxFuture<'_, SemaphorePermit<'_>> {
        Box::pin(async {
            let asks = self.asking.acquire().await;
            loop {
                let has_room_again = self.has_room_again.notified();
                if self.unless_full(|| self.has_bytes(0)) {
                    return asks.expect("it is never closed");
                }
                has_room_again.await;
            }
        })
    }
}

/// The answer to a call.
pub(super) struct Answer {
    pub(super) response: PipelineResponse,
    pub(super) bytes: usize,
    /// Stands once its caller has heard of it.
    pub(super) grant: Option<Grant>,
}

/// What a stream is told at a time: answers, or how it ends.
pub(super) type Bunch = Result<Vec<Answer>, Status>;

/// What is told on a stream. Whatever of it has not been handed on when it is dropped nobody has heard of.
pub(in crate::rpc) struct Told {
    pub(super) bunches: mpsc::UnboundedReceiver<Bunch>,
    pub(super) bunch: std::vec::IntoIter<Answer>,
    pub(super) room: Arc<Room>,
    /// Among the streams of its connection, until all is told.
    pub(super) counted: Option<Counted>,
}

impl Stream for Told {
    type Item = Result<PipelineResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(answer) = self.bunch.next() {
                let mut leaving = self.room.leaving();
                leaving.calls += 1;
                leaving.bytes += answer.bytes;
                leaving.grants.extend(answer.grant);
                return Poll::Ready(Some(Ok(answer.response)));
            }
            match ready!(self.bunches.poll_recv(cx)) {
                Some(Ok(bunch)) => self.bunch = bunch.into_iter(),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => {
                    self.counted = None;
                    return Poll::Ready(None);
                }
            }
        }
    }
}

impl Drop for Told {
    fn drop(&mut self) {
        let unheard = std::mem::take(&mut *self.room.leaving());
        drop(unheard);
        self.room.is_left.store(true, Ordering::Release);
        self.room.reader.wake();
    }
}
