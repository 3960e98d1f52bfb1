//! Lines in the log that anybody can cause who reaches the port, and so could fill it with.

use std::sync::Mutex;
use std::time::{Duration, Instant};

/// So many of a kind are written down in so long a time, which is enough to see who it is.
const MOST: u32 = 20;
const IN: Duration = Duration::from_secs(10);

/// Writes down some lines of one kind, and counts the others.
#[derive(Debug, Default)]
pub(in crate::rpc) struct Sparing(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When the first of those was written that count now.
    since: Option<Instant>,
    written: u32,
    left_out: u64,
}

/// A line may be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::rpc) struct Line {
    /// How many were left out before it, if any.
    pub(in crate::rpc) left_out: Option<u64>,
}

impl Sparing {
    /// Another line; none where there were enough.
    pub(in crate::rpc) fn line(&self) -> Option<Line> {
        self.line_at(Instant::now())
    }

    fn line_at(&self, now: Instant) -> Option<Line> {
        let mut state = self.0.lock().expect("nothing panics while it counts lines");
        if state.since.is_none_or(|since| now >= since + IN) {
            state.since = Some(now);
            state.written = 0;
        }
        if state.written >= MOST {
            state.left_out += 1;
            return None;
        }
        state.written += 1;
        let left_out = std::mem::take(&mut state.left_out);
        Some(Line {
            left_out: (left_out > 0).then_some(left_out),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_flood_some_lines_are_written_and_the_next_one_says_how_many_were_not() {
        let (sparing, began) = (Sparing::default(), Instant::now());
        let lines = |at| -> Vec<_> { (0..1000).filter_map(|_| sparing.line_at(at)).collect() };
        let most = usize::try_from(MOST).expect("it is small");
        assert_eq!(lines(began), vec![Line { left_out: None }; most]);
        let later = lines(began + IN);
        let left_out = later.iter().map(|line| line.left_out);
        assert_eq!(
            (later.len(), left_out.flatten().sum::<u64>()),
            (most, 1000 - u64::from(MOST))
        );
        assert!(later[0].left_out.is_some());
    }
}
