//! Rate limits the log lines of outages, overload and unauthenticated clients.

use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Lines allowed per [`WINDOW`]: enough to identify the source.
const MAX_LINES: u32 = 20;
const WINDOW: Duration = Duration::from_secs(10);

/// A fixed-window limiter for one kind of log line. Counts the lines it suppresses.
#[derive(Debug, Default)]
pub(in crate::rpc) struct LogRateLimiter(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Start of the current window.
    since: Option<Instant>,
    written: u32,
    left_out: u64,
}

/// Permission to write one line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::rpc) struct LogPermit {
    /// The number of lines suppressed since the previous one, if any.
    pub(in crate::rpc) left_out: Option<u64>,
}

impl LogRateLimiter {
    pub(in crate::rpc) const fn new() -> Self {
        Self(Mutex::new(State {
            since: None,
            written: 0,
            left_out: 0,
        }))
    }

    /// Returns `None` if the line must be suppressed.
    pub(in crate::rpc) fn line(&self) -> Option<LogPermit> {
        self.line_at(Instant::now())
    }

    fn line_at(&self, now: Instant) -> Option<LogPermit> {
        let mut state = self.0.lock().expect("log rate limiter mutex poisoned");
        if state.since.is_none_or(|since| now >= since + WINDOW) {
            state.since = Some(now);
            state.written = 0;
        }
        if state.written >= MAX_LINES {
            state.left_out += 1;
            return None;
        }
        state.written += 1;
        let left_out = std::mem::take(&mut state.left_out);
        Some(LogPermit {
            left_out: (left_out > 0).then_some(left_out),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_flood_some_lines_are_written_and_the_next_one_says_how_many_were_not() {
        let (limiter, began) = (LogRateLimiter::default(), Instant::now());
        let lines = |at| -> Vec<_> { (0..1000).filter_map(|_| limiter.line_at(at)).collect() };
        let max = usize::try_from(MAX_LINES).expect("it is small");
        assert_eq!(lines(began), vec![LogPermit { left_out: None }; max]);
        let later = lines(began + WINDOW);
        let left_out = later.iter().map(|line| line.left_out);
        assert_eq!(
            (later.len(), left_out.flatten().sum::<u64>()),
            (max, 1000 - u64::from(MAX_LINES))
        );
        assert!(later[0].left_out.is_some());
    }
}
