//! Measures how long a connection's requests were unread, as a lower bound.
//!
//! A client's timeout is relative, and its cancellation arrives behind the request. A server that
//! reads late therefore sees neither that the deadline has passed nor that the caller has left.
//!
//! The kernel reports how many bytes a socket holds, but not when they arrived. A *mark* records
//! that count and the time just after it was taken: the stream up to that offset had arrived by
//! then. After each read, the first mark that covers the last byte read says by when *everything*
//! read so far had arrived. Without such a mark, that is the time of the read.
//!
//! A request is decoded from bytes that have been read, so the bound holds for it, whatever TLS and
//! HTTP/2 have buffered and whoever else uses the connection. Reading newer bytes or skipping a
//! mark only makes the bound later, which charges a request less.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// While a backlog lasts, its marks are at least this far apart.
pub(super) const MARK_INTERVAL: Duration = Duration::from_millis(5);
/// Beyond this, a mark is added only when another has been read past.
const MAX_MARKS: usize = 256;

/// The load on one connection.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Whether the tenant of the last new call was being shed.
    pub(super) is_shedding: AtomicBool,
    reads: Mutex<Reads>,
}

#[derive(Debug, Default)]
struct Reads {
    /// The number of bytes read from the socket.
    offset: u64,
    /// By when all of them had arrived.
    arrived_by: Option<Instant>,
    /// How long the first byte of the last read was unread.
    delay: Duration,
    /// Those beyond `offset`, in ascending order.
    marks: VecDeque<Mark>,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    offset: u64,
    at: Instant,
}

impl Backlog {
    /// Must be called for every read from the socket, before its bytes are decoded.
    pub(super) fn record_read(&self, bytes: u64) {
        let (reads, now) = (&mut *self.reads(), Instant::now());
        let offset = reads.offset + bytes;
        let covering = reads.marks.iter().find(|mark| mark.offset >= offset);
        reads.arrived_by = Some(covering.map_or(now, |mark| mark.at));
        reads.delay = now - reads.marks.front().map_or(now, |mark| mark.at);
        reads.offset = offset;
        reads.marks.retain(|mark| mark.offset > offset);
    }

    /// Adds a mark if one is due. `unread` counts the socket's bytes, which takes a system call.
    pub(super) fn mark(&self, unread: impl FnOnce() -> u64) {
        let reads = &mut *self.reads();
        let last = reads.marks.back().copied();
        let is_recent = last.is_some_and(|mark| mark.at.elapsed() < MARK_INTERVAL);
        if is_recent || reads.marks.len() == MAX_MARKS {
            return;
        }
        let offset = reads.offset + unread();
        if offset > last.map_or(reads.offset, |mark| mark.offset) {
            let at = Instant::now();
            reads.marks.push_back(Mark { offset, at });
        }
    }

    /// The least time since the arrival of any request that has been read.
    pub(super) fn unread_time(&self) -> Duration {
        let arrived_by = self.reads().arrived_by;
        arrived_by.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Estimates the socket's queue delay. It is not a bound for any particular request.
    pub(super) fn read_delay(&self) -> Duration {
        self.reads().delay
    }

    fn reads(&self) -> MutexGuard<'_, Reads> {
        self.reads.lock().expect("backlog mutex poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    /// Random arrivals, marks and reads, compared with each byte's true time of arrival.
    #[tokio::test(start_paused = true)]
    async fn never_charges_more_than_the_newest_byte_waited() {
        // With a mark at every arrival, the bound is exact.
        for mark_probability in [0.0, 0.3, 1.0] {
            let (backlog, mut socket) = (Backlog::default(), VecDeque::new());
            for _ in 0..MAX_MARKS {
                socket.extend(vec![Instant::now(); rand::random_range(0..10)]);
                if rand::random_bool(mark_probability) {
                    backlog.mark(|| socket.len() as u64);
                }
                advance(MARK_INTERVAL * rand::random_range(1..100)).await;
                let bytes = socket.len().min(rand::random_range(0..10));
                if let Some(arrived) = socket.drain(..bytes).next_back() {
                    backlog.record_read(bytes as u64);
                    let (charged, waited) = (backlog.unread_time(), arrived.elapsed());
                    assert!(charged <= waited, "{charged:?} for {waited:?}");
                    assert!(charged == waited || mark_probability < 1.0, "{charged:?}");
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn marks_are_bounded() {
        let backlog = Backlog::default();
        for unread in 1..=MAX_MARKS as u64 {
            backlog.mark(|| unread);
            backlog.mark(|| panic!("the last mark is recent"));
            advance(MARK_INTERVAL).await;
        }
        backlog.mark(|| panic!("there is no capacity"));
    }
}
