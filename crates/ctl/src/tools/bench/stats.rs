//! Benchmark statistics: latency histograms and error counts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use claimlock_client::{Failure, FailureKind};
use hdrhistogram::Histogram;

/// Significant digits of the histograms.
const DIGITS: u8 = 3;
const MAX_CALLS_PER_ROUND: usize = 2;

/// The reason a round failed.
#[derive(Clone, Debug)]
pub(super) enum RoundError {
    /// A call failed.
    Failed(Failure),
    /// The response had the wrong outcome. The text is part of `code` in the JSON report.
    Unexpected(&'static str),
    /// No response arrived before the run ended.
    Unanswered,
}

impl From<Failure> for RoundError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl RoundError {
    /// The key that errors are grouped by: the code, followed by the reason if there is one.
    pub(super) fn code(&self) -> String {
        let (code, reason) = match self {
            Self::Failed(failure) => (code(failure.kind), failure.reason.as_str()),
            Self::Unexpected(response) => ("UNEXPECTED", *response),
            Self::Unanswered => ("UNANSWERED", ""),
        };
        match reason {
            "" => code.to_owned(),
            reason if reason == code => code.to_owned(),
            reason => format!("{code} {reason}"),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Failed(failure) => failure.to_string(),
            Self::Unexpected(response) => format!("the server responded {response}"),
            Self::Unanswered => "timed out waiting for a response".to_owned(),
        }
    }
}

/// Returns the gRPC status name. A broken connection counts as `UNAVAILABLE`.
fn code(kind: FailureKind) -> &'static str {
    match kind {
        FailureKind::Invalid => "INVALID_ARGUMENT",
        FailureKind::Unauthenticated => "UNAUTHENTICATED",
        FailureKind::Forbidden => "PERMISSION_DENIED",
        FailureKind::Quota => "RESOURCE_EXHAUSTED",
        FailureKind::Unavailable | FailureKind::ResponseLost | FailureKind::SealingKeyGone => {
            "UNAVAILABLE"
        }
        FailureKind::DeadlineExceeded => "DEADLINE_EXCEEDED",
        FailureKind::Unimplemented => "UNIMPLEMENTED",
        FailureKind::NotGrpc => "NOT_GRPC",
        FailureKind::Defect => "INTERNAL",
    }
}

/// Latencies of the requests in one round, each measured from the previous response.
#[derive(Debug)]
pub(super) struct RoundTimer {
    last: Instant,
    taken: [Duration; MAX_CALLS_PER_ROUND],
    calls: usize,
}

impl RoundTimer {
    pub(super) fn since(start: Instant) -> Self {
        Self {
            last: start,
            taken: [Duration::ZERO; MAX_CALLS_PER_ROUND],
            calls: 0,
        }
    }

    /// Records a successful response.
    pub(super) fn record_response(&mut self, now: Instant) {
        self.taken[self.calls] = now - self.last;
        self.calls += 1;
        self.last = now;
    }
}

/// The count and first message of one error code.
#[derive(Clone, Debug)]
pub(super) struct ErrorCount {
    pub(super) count: u64,
    pub(super) first: String,
}

#[derive(Debug)]
pub(super) struct Stats {
    /// Rounds in which every request succeeded.
    pub(super) done: u64,
    pub(super) failed: u64,
    /// Latencies in microseconds, indexed by the request's position in its round.
    pub(super) latencies: [Histogram<u64>; MAX_CALLS_PER_ROUND],
    pub(super) errors: BTreeMap<String, ErrorCount>,
    pub(super) last_response: Option<Instant>,
}

impl Stats {
    pub(super) fn new() -> Self {
        Self {
            done: 0,
            failed: 0,
            latencies: std::array::from_fn(|_| histogram()),
            errors: BTreeMap::new(),
            last_response: None,
        }
    }

    pub(super) fn add(&mut self, timer: &RoundTimer, result: Result<(), RoundError>, now: Instant) {
        self.last_response = self.last_response.max(Some(now));
        for (latencies, taken) in self.latencies.iter_mut().zip(&timer.taken[..timer.calls]) {
            record_latency(latencies, *taken);
        }
        match result {
            Ok(()) => self.done += 1,
            Err(problem) => self.fail(&problem, 1),
        }
    }

    pub(super) fn fail(&mut self, problem: &RoundError, count: u64) {
        self.failed += count;
        self.errors
            .entry(problem.code())
            .or_insert_with(|| ErrorCount {
                count: 0,
                first: problem.text(),
            })
            .count += count;
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.done += other.done;
        self.failed += other.failed;
        for (mine, theirs) in self.latencies.iter_mut().zip(&other.latencies) {
            mine.add(theirs)
                .expect("the histogram resizes automatically");
        }
        for (code, seen) in &other.errors {
            match self.errors.get_mut(code) {
                Some(mine) => mine.count += seen.count,
                None => {
                    self.errors.insert(code.clone(), seen.clone());
                }
            }
        }
        self.last_response = self.last_response.max(other.last_response);
    }
}

pub(super) fn histogram() -> Histogram<u64> {
    Histogram::new(DIGITS).expect("the precision is supported")
}

pub(super) fn record_latency(latencies: &mut Histogram<u64>, taken: Duration) {
    let micros = u64::try_from(taken.as_micros()).unwrap_or(u64::MAX);
    latencies
        .record(micros)
        .expect("the histogram resizes automatically");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_merged_adds_up() {
        let mut all = Stats::new();
        for (done, response) in [(3, "held"), (2, "lost")] {
            let mut stats = Stats::new();
            let now = Instant::now();
            let start = now - Duration::from_secs(60);
            for _ in 0..done {
                let mut timer = RoundTimer::since(start);
                timer.record_response(now);
                stats.add(&timer, Ok(()), now);
            }
            for response in [response, "held"] {
                let problem = RoundError::Unexpected(response);
                stats.add(&RoundTimer::since(start), Err(problem), now);
            }
            all.merge(&stats);
        }
        assert_eq!((all.done, all.failed, all.latencies[0].len()), (5, 4, 5));
        let longest = all.latencies[0].max();
        assert!((60_000_000..61_000_000).contains(&longest), "{longest}");
        let counts = all.errors.iter();
        let counts: Vec<_> = counts
            .map(|(code, seen)| (code.as_str(), seen.count))
            .collect();
        assert_eq!(counts, [("UNEXPECTED held", 3), ("UNEXPECTED lost", 1)]);
    }
}
