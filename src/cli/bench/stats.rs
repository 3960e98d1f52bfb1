//! What is counted while a load runs: times by a histogram, failures by their code.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use claimlock_client::{Failure, FailureKind};
use hdrhistogram::Histogram;

/// Times are told to three digits, whatever they are.
const DIGITS: u8 = 3;
/// No round has more calls.
const MOST_CALLS: usize = 2;

/// Why a round did not come to what it was for.
#[derive(Clone, Debug)]
pub(super) enum Problem {
    /// A call failed.
    Failed(Failure),
    /// It was answered otherwise than it should be.
    Unexpected(&'static str),
    /// The load was over before it was answered.
    Unanswered,
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl Problem {
    /// The code, and the reason where there is one: what is told apart.
    pub(super) fn code(&self) -> String {
        let (code, reason) = match self {
            Self::Failed(failure) => (code(failure.kind), failure.reason.as_str()),
            Self::Unexpected(answer) => ("UNEXPECTED", *answer),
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
            Self::Unexpected(answer) => format!("the service answered {answer}"),
            Self::Unanswered => "no answer came while it was waited for".to_owned(),
        }
    }
}

/// The name of the gRPC code. A connection that broke under a call has none of the service's: it is as if it were away.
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

/// The calls of one round, each timed from the answer before it.
#[derive(Debug)]
pub(super) struct Laps {
    last: Instant,
    taken: [Duration; MOST_CALLS],
    calls: usize,
}

impl Laps {
    pub(super) fn since(start: Instant) -> Self {
        Self {
            last: start,
            taken: [Duration::ZERO; MOST_CALLS],
            calls: 0,
        }
    }

    /// The call that was sent last has been answered as it should be.
    pub(super) fn answered(&mut self, now: Instant) {
        self.taken[self.calls] = now - self.last;
        self.calls += 1;
        self.last = now;
    }
}

/// How many of one problem there were, and the first of them.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub(super) count: u64,
    pub(super) first: String,
}

/// What came of some rounds.
#[derive(Debug)]
pub(super) struct Tally {
    /// Rounds of which every call was answered as it should be.
    pub(super) done: u64,
    pub(super) failed: u64,
    /// By the place of the call in its round, in microseconds.
    pub(super) times: [Histogram<u64>; MOST_CALLS],
    pub(super) problems: BTreeMap<String, Seen>,
    pub(super) last_answer: Option<Instant>,
}

impl Tally {
    pub(super) fn new() -> Self {
        Self {
            done: 0,
            failed: 0,
            times: std::array::from_fn(|_| histogram()),
            problems: BTreeMap::new(),
            last_answer: None,
        }
    }

    pub(super) fn add(&mut self, laps: &Laps, result: Result<(), Problem>, now: Instant) {
        self.last_answer = self.last_answer.max(Some(now));
        for (times, taken) in self.times.iter_mut().zip(&laps.taken[..laps.calls]) {
            took(times, *taken);
        }
        match result {
            Ok(()) => self.done += 1,
            Err(problem) => self.fail(&problem, 1),
        }
    }

    pub(super) fn fail(&mut self, problem: &Problem, count: u64) {
        self.failed += count;
        self.problems
            .entry(problem.code())
            .or_insert_with(|| Seen {
                count: 0,
                first: problem.text(),
            })
            .count += count;
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.done += other.done;
        self.failed += other.failed;
        for (mine, theirs) in self.times.iter_mut().zip(&other.times) {
            mine.add(theirs).expect("it grows as it has to");
        }
        for (code, seen) in &other.problems {
            match self.problems.get_mut(code) {
                Some(mine) => mine.count += seen.count,
                None => {
                    self.problems.insert(code.clone(), seen.clone());
                }
            }
        }
        self.last_answer = self.last_answer.max(other.last_answer);
    }
}

pub(super) fn histogram() -> Histogram<u64> {
    Histogram::new(DIGITS).expect("three digits are as many as it can have")
}

pub(super) fn took(times: &mut Histogram<u64>, taken: Duration) {
    let micros = u64::try_from(taken.as_micros()).unwrap_or(u64::MAX);
    times.record(micros).expect("it grows as it has to");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_merged_adds_up() {
        let mut all = Tally::new();
        for (done, answer) in [(3, "held"), (2, "lost")] {
            let mut tally = Tally::new();
            let now = Instant::now();
            let start = now - Duration::from_secs(60);
            for _ in 0..done {
                let mut laps = Laps::since(start);
                laps.answered(now);
                tally.add(&laps, Ok(()), now);
            }
            for answer in [answer, "held"] {
                let problem = Problem::Unexpected(answer);
                tally.add(&Laps::since(start), Err(problem), now);
            }
            all.merge(&tally);
        }
        assert_eq!((all.done, all.failed, all.times[0].len()), (5, 4, 5));
        let longest = all.times[0].max();
        assert!((60_000_000..61_000_000).contains(&longest), "{longest}");
        let counts = all.problems.iter();
        let counts: Vec<_> = counts
            .map(|(code, seen)| (code.as_str(), seen.count))
            .collect();
        assert_eq!(counts, [("UNEXPECTED held", 3), ("UNEXPECTED lost", 1)]);
    }
}
