//! Schedules the rounds of a workload and collects their statistics.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use claimlock_client::internal::Connection;
use claimlock_client::proto::pipeline_request::Call;
use claimlock_client::proto::pipeline_response::Result as Outcome;
use tokio_util::sync::CancellationToken;

use super::load::Load;
use super::stats::{RoundError, RoundTimer, Stats};
use crate::signals::Received;

/// Statistics are sharded to reduce lock contention.
const STATS_SHARDS: usize = 16;
/// Prevents a busy loop while the server is unavailable.
pub(super) const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// The sequence of requests that each caller repeats.
pub(super) trait Workload: Send + Sync + 'static {
    /// Returns the first request of a round.
    fn begin(&self, round: &Round) -> Call;

    /// Checks a response and returns the next request, or `None` if the round is complete.
    fn on_response(&self, round: &Round, response: Outcome) -> Result<Option<Call>, RoundError>;
}

/// One iteration of a workload.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    /// Sequence number within the run, from 0.
    pub(super) number: u64,
    /// Caller index, from 0. A caller runs one round at a time.
    pub(super) caller: u32,
    /// Scheduled start. Time spent waiting for a free caller counts as latency.
    pub(super) start: Instant,
    is_measured: bool,
}

pub(super) struct ActiveRound {
    round: Round,
    timer: RoundTimer,
}

pub(super) enum RoundOutcome {
    Succeeded,
    Failed,
}

/// The result of a run.
#[derive(Debug)]
pub(super) struct Measurement {
    pub(super) stats: Stats,
    pub(super) elapsed: Duration,
    /// The signal that interrupted the run, if any.
    pub(super) signal: Option<Received>,
}

pub(super) struct Runner<W> {
    workload: Arc<W>,
    load: Load,
    began: Instant,
    /// End of the warm-up. Earlier rounds are not measured.
    measure_from: Instant,
    pub(super) until: Instant,
    pub(super) stopping: CancellationToken,
    started: Mutex<RoundCounts>,
    shards: Vec<Mutex<Stats>>,
}

#[derive(Default)]
struct RoundCounts {
    all: u64,
    counted: u64,
}

impl<W: Workload> Runner<W> {
    pub(super) fn new(workload: &Arc<W>, load: &Load) -> Self {
        let began = Instant::now();
        let measure_from = began + load.warm_up;
        Self {
            workload: workload.clone(),
            load: load.clone(),
            began,
            measure_from,
            until: measure_from + load.duration,
            stopping: CancellationToken::new(),
            started: Mutex::default(),
            shards: (0..STATS_SHARDS)
                .map(|_| Mutex::new(Stats::new()))
                .collect(),
        }
    }

    pub(super) async fn call(self: Arc<Self>, caller: u32, mut connection: Connection) {
        while let Some(round) = self.next_round(caller).await {
            let (mut active, mut call) = self.begin(round);
            loop {
                let response = connection.call(call).await.map_err(RoundError::Failed);
                match self.on_response(&mut active, response, Instant::now()) {
                    Continue(next) => call = next,
                    Break(RoundOutcome::Succeeded) => break,
                    Break(RoundOutcome::Failed) => {
                        tokio::time::sleep(FAILURE_BACKOFF).await;
                        break;
                    }
                }
            }
        }
    }

    /// Waits until the next round is due. Returns `None` at the end of the run.
    async fn next_round(&self, caller: u32) -> Option<Round> {
        let mut round = self.take_round(caller, Instant::now())?;
        if round.start > Instant::now() {
            tokio::select! {
                () = tokio::time::sleep_until(round.start.into()) => {}
                () = self.stopping.cancelled() => {
                    self.cancel_round(&round);
                    return None;
                }
            }
            // Do not count timer lag as server latency.
            round.start = Instant::now();
        }
        Some(round)
    }

    /// Reserves the next round, which may not be due yet. Returns `None` at the end of the run.
    pub(super) fn take_round(&self, caller: u32, now: Instant) -> Option<Round> {
        if self.stopping.is_cancelled() {
            return None;
        }
        let mut started = locked(&self.started);
        let start = match self.load.rate {
            Some(rate) => {
                self.began + Duration::from_secs_f64(started.all as f64 / f64::from(rate))
            }
            None => now,
        };
        let is_measured = start >= self.measure_from;
        let count_reached = is_measured
            && self
                .load
                .count
                .is_some_and(|count| started.counted >= count);
        if start >= self.until || count_reached {
            return None;
        }
        started.counted += u64::from(is_measured);
        started.all += 1;
        Some(Round {
            number: started.all - 1,
            caller,
            start,
            is_measured,
        })
    }

    pub(super) fn cancel_round(&self, round: &Round) {
        locked(&self.started).counted -= u64::from(round.is_measured);
    }

    pub(super) fn begin(&self, round: Round) -> (ActiveRound, Call) {
        let call = self.workload.begin(&round);
        let timer = RoundTimer::since(round.start);
        (ActiveRound { round, timer }, call)
    }

    /// Records a response, and continues with the next request or ends the round.
    pub(super) fn on_response(
        &self,
        active: &mut ActiveRound,
        response: Result<Outcome, RoundError>,
        now: Instant,
    ) -> ControlFlow<RoundOutcome, Call> {
        let ActiveRound { round, timer } = active;
        let next = response.and_then(|response| self.workload.on_response(round, response));
        if next.is_ok() {
            timer.record_response(now);
        }
        let (result, ended) = match next {
            Ok(Some(call)) => return Continue(call),
            Ok(None) => (Ok(()), RoundOutcome::Succeeded),
            Err(problem) => (Err(problem), RoundOutcome::Failed),
        };
        if round.is_measured {
            let stats = &self.shards[round.caller as usize % STATS_SHARDS];
            locked(stats).add(timer, result, now);
        }
        Break(ended)
    }

    pub(super) fn progress_message(&self, unit: &str) -> String {
        let now = Instant::now();
        if now < self.measure_from {
            return "warming up".to_owned();
        }
        let (done, failed) = self.shards.iter().fold((0, 0), |(done, failed), stats| {
            let stats = locked(stats);
            (done + stats.done, failed + stats.failed)
        });
        let per_second = done as f64 / (now - self.measure_from).as_secs_f64().max(0.001);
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
        format!("{done} {unit}, {per_second:.0}/s{failures}; {left}")
    }

    pub(super) fn measured(&self, signal: Option<Received>) -> Measurement {
        let mut stats = Stats::new();
        for one in &self.shards {
            stats.merge(&locked(one));
        }
        let counted = locked(&self.started).counted;
        let unanswered = counted - stats.done - stats.failed;
        if unanswered > 0 {
            stats.fail(&RoundError::Unanswered, unanswered);
        }
        let count_reached = self.load.count == Some(counted);
        let is_cut_short = count_reached || signal.is_some();
        let last = stats.last_response.unwrap_or(self.measure_from);
        let ended = if is_cut_short {
            last
        } else {
            last.max(self.until)
        };
        Measurement {
            stats,
            elapsed: ended.saturating_duration_since(self.measure_from),
            signal,
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the statistics mutex is not poisoned")
}
