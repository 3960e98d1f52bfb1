//! Keeps outages and floods from flooding the log.

pub mod health;

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// A fixed-window limit on one kind of log line. Counts the lines that it suppresses.
#[derive(Debug)]
pub struct LogThrottle {
    max_lines: u32,
    window: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    window_end: Option<Instant>,
    written: u32,
    suppressed: u64,
}

impl LogThrottle {
    /// Admits `max_lines` per `window`. A window starts with its first line.
    pub const fn new(max_lines: u32, window: Duration) -> Self {
        Self {
            max_lines,
            window,
            state: Mutex::new(State {
                window_end: None,
                written: 0,
                suppressed: 0,
            }),
        }
    }

    /// Returns `None` if the line must be suppressed, or else the number of lines suppressed since
    /// the previous one.
    pub fn admit(&self) -> Option<u64> {
        let (mut state, now) = (self.state(), Instant::now());
        if state.window_end.is_none_or(|end| now >= end) {
            state.window_end = Some(now + self.window);
            state.written = 0;
        }
        if state.written >= self.max_lines {
            state.suppressed += 1;
            return None;
        }
        state.written += 1;
        Some(std::mem::take(&mut state.suppressed))
    }

    /// Whether no window is open, so that dropping the throttle cannot raise the rate of lines.
    pub fn is_idle(&self) -> bool {
        let window_end = self.state().window_end;
        window_end.is_none_or(|end| Instant::now() >= end)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("log throttle mutex poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_limited_and_counted() {
        const WINDOW: Duration = Duration::from_secs(10);
        let throttle = LogThrottle::new(3, WINDOW);
        let flood = || Vec::from_iter((0..1000).filter_map(|_| throttle.admit()));
        assert!(throttle.is_idle());
        assert_eq!(flood(), [0, 0, 0]);
        tokio::time::advance(WINDOW / 2).await;
        assert_eq!((throttle.admit(), throttle.is_idle()), (None, false));
        tokio::time::advance(WINDOW / 2).await;
        assert!(throttle.is_idle());
        assert_eq!(flood(), [998, 0, 0]);
    }
}
