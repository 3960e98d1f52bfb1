//! Writes stderr on its own thread, so that a slow or stalled reader blocks no request.
//!
//! `tracing-appender` drops either any line or none, and cannot report whether one was written.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd as _;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// About 20,000 lines.
const MAX_BYTES: usize = 4 * 1024 * 1024;
/// A reader that is further behind than this counts as stalled.
pub const MAX_LAG: Duration = Duration::from_secs(1);
/// The additional time that essential lines get at exit.
const ESSENTIAL_FLUSH_TIMEOUT: Duration = Duration::from_millis(250);
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Writes to stderr, through the queue if it has been started. Each write is one line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stderr {
    /// Dropped if the queue is full or the reader has closed the pipe.
    Droppable,
    /// Never dropped. Callers limit the number of these lines with [`is_writable`].
    Essential,
}

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match QUEUE.get() {
            Some(queue) => queue.push(*self, line),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Queues all further lines and panic messages. The process must call [`finish`] before it exits.
pub fn start() -> io::Result<()> {
    if QUEUE.get().is_some() {
        return Ok(());
    }
    thread::Builder::new().name("log".into()).spawn(|| {
        loop {
            QUEUE.wait().write_next(&mut io::stderr());
        }
    })?;
    let queue = QUEUE.get_or_init(Queue::default);
    std::panic::set_hook(Box::new(|panic| {
        let (thread, backtrace) = (thread::current(), Backtrace::capture());
        let name = thread.name().unwrap_or("<unnamed>");
        let mut text = format!("thread '{name}' {panic}\n");
        if backtrace.status() == BacktraceStatus::Captured {
            text += &backtrace.to_string();
        }
        // Only a panic on the main thread ends the process.
        if name == "main" {
            queue.push(Stderr::Essential, text.as_bytes());
            finish();
        } else {
            queue.push(Stderr::Droppable, text.as_bytes());
        }
    }));
    Ok(())
}

/// Blocks until the queue is empty, for at most [`MAX_LAG`].
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(MAX_LAG);
    }
}

/// Like [`flush`], but then gives up the droppable lines so that a slow reader gets the others.
pub fn finish() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(MAX_LAG);
        queue.state().is_exiting = true;
        queue.flush(ESSENTIAL_FLUSH_TIMEOUT);
    }
}

pub(crate) fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.state().dropped)
}

/// Waits until the lines queued so far have been written and stderr can take another. Returns
/// false at `limit`, or after [`MAX_LAG`].
pub async fn is_writable(limit: Instant) -> bool {
    let Some(queue) = QUEUE.get() else {
        return true;
    };
    let limit = limit.min(Instant::now() + MAX_LAG);
    let queued = queue.state().queued;
    while queue.state().finished < queued || !is_stderr_ready() {
        if Instant::now() >= limit {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Detects a full or closed pipe before any write has failed.
fn is_stderr_ready() -> bool {
    let stderr = io::stderr();
    let mut polled = [PollFd::new(stderr.as_fd(), PollFlags::POLLOUT)];
    // macOS cannot poll devices, and reports POLLNVAL for them.
    let ready = [Some(PollFlags::POLLOUT), Some(PollFlags::POLLNVAL)];
    poll(&mut polled, PollTimeout::ZERO).is_ok() && ready.contains(&polled[0].revents())
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<(Stderr, Vec<u8>)>,
    bytes: usize,
    /// Lines that have entered the queue.
    queued: u64,
    /// Those of them that have been written or dropped.
    finished: u64,
    dropped: u64,
    is_exiting: bool,
}

impl Queue {
    /// Ignores poisoning, because the panic hook must not panic.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, kind: Stderr, line: &[u8]) {
        let mut state = self.state();
        if kind == Stderr::Droppable && state.bytes + line.len() > MAX_BYTES {
            state.dropped += 1;
            return;
        }
        if state.finished == state.queued {
            self.filled.notify_one();
        }
        state.bytes += line.len();
        state.queued += 1;
        state.lines.push_back((kind, line.to_vec()));
    }

    /// Each line has its own write, so that it stays whole on a pipe that other processes share.
    fn write_next(&self, out: &mut impl Write) {
        let state = self.filled.wait_while(self.state(), |s| s.lines.is_empty());
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        let (kind, line) = state.lines.pop_front().expect("the queue is not empty");
        let is_skipped = state.is_exiting && kind == Stderr::Droppable;
        drop(state);
        let is_written = !is_skipped && write_line(out, kind, &line);
        let mut state = self.state();
        state.bytes -= line.len();
        state.finished += 1;
        state.dropped += u64::from(!is_written);
        if state.lines.is_empty() {
            self.emptied.notify_all();
        }
    }

    fn flush(&self, timeout: Duration) {
        let is_busy = |state: &mut State| state.finished < state.queued;
        drop(
            self.emptied
                .wait_timeout_while(self.state(), timeout, is_busy),
        );
    }
}

/// Retries after errors, such as a full disk or nonblocking pipe. Returns false if it gives up.
#[expect(clippy::disallowed_methods, reason = "not a worker thread")]
fn write_line(out: &mut impl Write, kind: Stderr, mut rest: &[u8]) -> bool {
    while !rest.is_empty() {
        match out.write(rest).map_err(|error| error.kind()) {
            Ok(written @ 1..) => rest = &rest[written..],
            Err(ErrorKind::BrokenPipe) if kind == Stderr::Droppable => return false,
            _ => thread::sleep(WRITE_RETRY_DELAY),
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_keeps_essential_lines() {
        for (is_exiting, kept, dropped) in [(false, MAX_BYTES, 2), (true, 0, 6)] {
            let (queue, mut out) = (Queue::default(), Vec::new());
            (0..6).for_each(|_| queue.push(Stderr::Droppable, &vec![b'x'; MAX_BYTES / 4]));
            queue.push(Stderr::Essential, b"audit");
            queue.state().is_exiting = is_exiting;
            (0..5).for_each(|_| queue.write_next(&mut out));
            assert_eq!(&out[kept..], b"audit");
            let state = queue.state();
            assert_eq!((state.dropped, state.bytes), (dropped, 0));
        }
    }
}
