//! Runs a load: callers that go round and round, until the time is up, enough is done, or a signal comes.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use claimlock_client::Connection;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Outcome;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::load::Load;
use super::pipeline;
use super::stats::{Laps, Problem, Tally};
use crate::cli::progress::Progress;
use crate::cli::signals::{Received, Signals};

/// The callers share this many tallies, so that they seldom meet at one.
const TALLIES: usize = 16;
/// A caller whose call failed waits this long, or a service that is away would be asked as fast as it can be.
pub(super) const AFTER_A_FAILURE: Duration = Duration::from_millis(10);
const SHOWN_EVERY: Duration = Duration::from_millis(200);

/// What callers do, over and over.
pub(super) trait Job: Send + Sync + 'static {
    /// The first call of a round.
    fn begin(&self, round: &Round) -> Call;

    /// What follows an answer: the next call of the round, or nothing where that was the last.
    fn hear(&self, round: &Round, answer: Outcome) -> Result<Option<Call>, Problem>;
}

/// Which one it is.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    /// No other round of the run has it: they count from 0.
    pub(super) number: u64,
    /// Who does it: from 0, and one round at a time.
    pub(super) caller: u32,
    /// When it was to begin: the time that it waited for a caller to be free is part of what it took.
    pub(super) start: Instant,
    counts: bool,
}

/// A round that has begun.
pub(super) struct UnderWay {
    round: Round,
    laps: Laps,
}

/// How a round did.
pub(super) enum Ended {
    Well,
    Failed,
}

/// What came of a load.
#[derive(Debug)]
pub(super) struct Measured {
    pub(super) tally: Tally,
    pub(super) lasted: Duration,
    /// What ended it before its time.
    pub(super) signal: Option<Received>,
}

pub(super) struct Running<J> {
    job: Arc<J>,
    load: Load,
    began: Instant,
    /// Rounds that begin from here on count.
    counts_from: Instant,
    until: Instant,
    pub(super) is_over: CancellationToken,
    begun: Mutex<Begun>,
    tallies: Vec<Mutex<Tally>>,
}

#[derive(Default)]
struct Begun {
    all: u64,
    counted: u64,
}

/// Runs a load to its end. `patience` is for calls that are not answered by then. `what` are its rounds.
pub(super) async fn run<J: Job>(
    job: &Arc<J>,
    connections: &[Connection],
    load: &Load,
    patience: Duration,
    what: &str,
    signals: &mut Signals,
) -> Measured {
    let began = Instant::now();
    let counts_from = began + load.warm_up;
    let running = Arc::new(Running {
        job: job.clone(),
        load: load.clone(),
        began,
        counts_from,
        until: counts_from + load.duration,
        is_over: CancellationToken::new(),
        begun: Mutex::default(),
        tallies: (0..TALLIES).map(|_| Mutex::new(Tally::new())).collect(),
    });
    let mut callers = JoinSet::new();
    if load.pipeline {
        let each = load.callers.div_ceil(connections.len() as u32);
        let firsts = (0..load.callers).step_by(each as usize);
        for (first, connection) in firsts.zip(connections) {
            let callers_on_it = first..load.callers.min(first + each);
            callers.spawn(pipeline::call(
                running.clone(),
                callers_on_it,
                connection.clone(),
            ));
        }
    } else {
        for (caller, connection) in (0..load.callers).zip(connections.iter().cycle()) {
            callers.spawn(running.clone().call(caller, connection.clone()));
        }
    }

    let progress = Progress::of_words();
    let mut shown = tokio::time::interval(SHOWN_EVERY);
    let mut signal = None;
    let mut give_up_at = running.until + patience;
    loop {
        tokio::select! {
            ended = callers.join_next() => match ended {
                Some(ended) => ended.expect("no caller panics"),
                None => break,
            },
            received = signals.next() => {
                // Whoever insists does not want to wait for what is in flight.
                give_up_at = Instant::now() + if signal.is_none() { patience } else { Duration::ZERO };
                signal = Some(received);
                running.is_over.cancel();
            }
            () = tokio::time::sleep_until(give_up_at.into()) => callers.shutdown().await,
            _ = shown.tick() => progress.has_come(running.how_far(what)),
        }
    }
    drop(progress);
    running.measured(signal)
}

impl<J: Job> Running<J> {
    async fn call(self: Arc<Self>, caller: u32, mut connection: Connection) {
        while let Some(round) = self.next_round(caller).await {
            let (mut under_way, mut call) = self.begin(round);
            loop {
                let answer = connection.ask(call).await.map_err(Problem::Failed);
                match self.hear(&mut under_way, answer, Instant::now()) {
                    Continue(next) => call = next,
                    Break(Ended::Well) => break,
                    Break(Ended::Failed) => {
                        tokio::time::sleep(AFTER_A_FAILURE).await;
                        break;
                    }
                }
            }
        }
    }

    /// The next round, when its time has come; none where there is to be no other.
    async fn next_round(&self, caller: u32) -> Option<Round> {
        let mut round = self.take_round(caller, Instant::now())?;
        if round.start > Instant::now() {
            tokio::select! {
                () = tokio::time::sleep_until(round.start.into()) => {}
                () = self.is_over.cancelled() => {
                    self.give_back(&round);
                    return None;
                }
            }
            // The timer's lateness is not the service's.
            round.start = Instant::now();
        }
        Some(round)
    }

    /// The next round, which may not be due yet; none where there is to be no other.
    pub(super) fn take_round(&self, caller: u32, now: Instant) -> Option<Round> {
        if self.is_over.is_cancelled() {
            return None;
        }
        let mut begun = locked(&self.begun);
        let start = match self.load.rate {
            Some(rate) => self.began + Duration::from_secs_f64(begun.all as f64 / f64::from(rate)),
            None => now,
        };
        let counts = start >= self.counts_from;
        let is_enough = counts && self.load.count.is_some_and(|count| begun.counted >= count);
        if start >= self.until || is_enough {
            return None;
        }
        begun.counted += u64::from(counts);
        begun.all += 1;
        Some(Round {
            number: begun.all - 1,
            caller,
            start,
            counts,
        })
    }

    pub(super) fn give_back(&self, round: &Round) {
        locked(&self.begun).counted -= u64::from(round.counts);
    }

    pub(super) fn begin(&self, round: Round) -> (UnderWay, Call) {
        let call = self.job.begin(&round);
        let laps = Laps::since(round.start);
        (UnderWay { round, laps }, call)
    }

    /// Takes an answer in. The round goes on with another call, or is over.
    pub(super) fn hear(
        &self,
        under_way: &mut UnderWay,
        answer: Result<Outcome, Problem>,
        now: Instant,
    ) -> ControlFlow<Ended, Call> {
        let UnderWay { round, laps } = under_way;
        let next = answer.and_then(|answer| self.job.hear(round, answer));
        if next.is_ok() {
            laps.answered(now);
        }
        let (result, ended) = match next {
            Ok(Some(call)) => return Continue(call),
            Ok(None) => (Ok(()), Ended::Well),
            Err(problem) => (Err(problem), Ended::Failed),
        };
        if round.counts {
            let tally = &self.tallies[round.caller as usize % TALLIES];
            locked(tally).add(laps, result, now);
        }
        Break(ended)
    }

    fn how_far(&self, what: &str) -> String {
        let now = Instant::now();
        if now < self.counts_from {
            return "warming up".to_owned();
        }
        let (done, failed) = self.tallies.iter().fold((0, 0), |(done, failed), tally| {
            let tally = locked(tally);
            (done + tally.done, failed + tally.failed)
        });
        let per_second = done as f64 / (now - self.counts_from).as_secs_f64().max(0.001);
        let left = match self.load.count {
            Some(count) => format!("{} to go", count.saturating_sub(done + failed)),
            None => format!(
                "{} s left",
                self.until.saturating_duration_since(now).as_secs()
            ),
        };
        let failures = match failed {
            0 => String::new(),
            failed => format!(", {failed} failed"),
        };
        format!("{done} {what}, {per_second:.0}/s{failures}; {left}")
    }

    fn measured(&self, signal: Option<Received>) -> Measured {
        let mut tally = Tally::new();
        for one in &self.tallies {
            tally.merge(&locked(one));
        }
        let counted = locked(&self.begun).counted;
        let unanswered = counted - tally.done - tally.failed;
        if unanswered > 0 {
            tally.fail(&Problem::Unanswered, unanswered);
        }
        let is_enough = self.load.count == Some(counted);
        let is_cut_short = is_enough || signal.is_some();
        let last = tally.last_answer.unwrap_or(self.counts_from);
        let ended = if is_cut_short {
            last
        } else {
            last.max(self.until)
        };
        Measured {
            tally,
            lasted: ended.saturating_duration_since(self.counts_from),
            signal,
        }
    }
}

fn locked<T>(of_all: &Mutex<T>) -> MutexGuard<'_, T> {
    of_all.lock().expect("nothing panics while it counts")
}
