//! Clears away what is over, in small batches, with pauses in which claims have the disk to themselves. Of all services one at a
//! time does, and all of them pause.

use super::Ledger;
use super::query::not_busy;
use super::row::defect;
use super::statement::{Asked, Parameter, Statement};
use crate::domain::failure::Failure;
use crate::metrics::Swept;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio_postgres::types::Type;

const SWEEP: Statement = Statement {
    asked: Asked::Sweep,
    text: "SELECT deleted, erased, postponed FROM claimlock.sweep($1, $2, $3)",
    may_be_repeated: true,
    in_groups: false,
};

const SWEPT_AT: Statement = Statement {
    asked: Asked::Service,
    text: "SELECT (extract(epoch FROM swept_at) * 1000000)::bigint FROM claimlock.service WHERE is_only",
    may_be_repeated: true,
    in_groups: false,
};

/// Rows in a batch.
const BATCH: i32 = 500;
/// Pause after a batch that was not full, or could not be made.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After a full one, the multiple of the time that it took.
const REST: u32 = 2;
/// More than a clock is slewed by between two batches, in microseconds.
const JUMP: u64 = 60_000_000;
/// For so long somebody may set back a clock that was set on.
const DOUBTED_FOR: Duration = Duration::from_secs(3600);

/// PostgreSQL's clock without what it was set on by a moment ago: what is cleared away too early does not come back. Goes on from
/// the last sweep, whichever service made it. So the time for which nobody swept is doubted as well, for a while.
#[derive(Debug)]
struct SteadyClock {
    last: Option<(Instant, i64)>,
    doubted_since: Option<Instant>,
}

impl SteadyClock {
    /// `swept_at` is the time of the last sweep, if there was one.
    fn since(at: Instant, swept_at: Option<i64>) -> Self {
        Self {
            last: swept_at.map(|time| (at, time)),
            doubted_since: None,
        }
    }

    /// Microseconds; `told` is what the clock says at that moment, 0 where nothing is known of it.
    fn now(&mut self, at: Instant, told: i64) -> i64 {
        if told == 0 {
            return 0;
        }
        let expected = self.last.map_or(told, |(then, time)| {
            let since = at.saturating_duration_since(then).as_micros();
            time + i64::try_from(since).unwrap_or(0)
        });
        let has_jumped = told > expected && told.abs_diff(expected) > JUMP;
        let doubted_since = has_jumped.then(|| self.doubted_since.unwrap_or(at));
        let is_doubted =
            doubted_since.is_some_and(|since| at.saturating_duration_since(since) < DOUBTED_FOR);
        self.doubted_since = doubted_since.filter(|_| is_doubted);
        let now = if is_doubted { expected } else { told };
        self.last = Some((at, now));
        now
    }
}

impl Ledger {
    /// Does so for ever.
    pub async fn sweep(&self) -> Infallible {
        let swept_at = loop {
            match self.swept_at().await {
                Ok(swept_at) => break swept_at,
                Err(failure) => {
                    tracing::debug!(?failure, "could not ask when the ledger was swept last");
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            }
        };
        let mut clock = SteadyClock::since(Instant::now(), swept_at);
        loop {
            let began = Instant::now();
            let now = clock.now(began, self.0.clock.not_after(began));
            let pause = match self.sweep_a_batch(now).await {
                Ok(Some(swept)) if swept >= i64::from(BATCH) => began.elapsed() * REST,
                Ok(Some(_)) => {
                    self.0.metrics.ledger_is_clean();
                    LOOK_EVERY
                }
                Ok(None) => LOOK_EVERY,
                Err(failure) => {
                    tracing::debug!(?failure, "could not sweep the ledger");
                    LOOK_EVERY
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn swept_at(&self) -> Result<Option<i64>, Failure> {
        let limit = Instant::now() + self.timeout();
        let rows = self.ask_apart(SWEPT_AT, &[], limit).await;
        match rows.map_err(not_busy)?.first() {
            Some(row) => row.try_get(0).map_err(defect),
            None => Ok(None),
        }
    }

    /// Returns how many rows were looked at; none where another service is at it, or all of them rest.
    async fn sweep_a_batch(&self, now: i64) -> Result<Option<i64>, Failure> {
        let memory = i64::try_from(self.settings().memory.get()).unwrap_or(i64::MAX);
        let parameters: [Parameter<'_>; 3] = [
            (&BATCH, Type::INT4),
            (&memory, Type::INT8),
            (&now, Type::INT8),
        ];
        let limit = Instant::now() + self.timeout();
        let rows = self.ask_apart(SWEEP, &parameters, limit).await;
        let rows = rows.map_err(not_busy)?;
        let row = rows
            .first()
            .ok_or_else(|| defect("the sweep says nothing"))?;
        let mut all = None;
        for (column, what) in [Swept::Deleted, Swept::Erased, Swept::Postponed]
            .into_iter()
            .enumerate()
        {
            let rows: Option<i64> = row.try_get(column).map_err(defect)?;
            if let Some(rows) = rows {
                self.0.metrics.swept(what, rows.unsigned_abs());
                all = Some(all.unwrap_or(0) + rows);
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_was_set_on_is_believed_after_an_hour_and_one_that_was_set_back_at_once() {
        const SECOND: i64 = 1_000_000;
        const DAY: i64 = 86_400 * SECOND;
        let start = Instant::now();
        let after = |seconds: u64| start + Duration::from_secs(seconds);
        let mut clock = SteadyClock::since(start, None);
        for (seconds, told, now) in [
            (0, 0, 0),
            (1, 5 * DAY, 5 * DAY),
            (2, 5 * DAY + SECOND, 5 * DAY + SECOND),
            (3, 6 * DAY, 5 * DAY + 2 * SECOND),
            (4, 6 * DAY + SECOND, 5 * DAY + 3 * SECOND),
            // It was a mistake, and soon another one is made.
            (5, 5 * DAY + 4 * SECOND, 5 * DAY + 4 * SECOND),
            (6, 7 * DAY, 5 * DAY + 5 * SECOND),
            (3605, 7 * DAY, 5 * DAY + 3604 * SECOND),
            (3606, 7 * DAY, 7 * DAY),
            (3607, 4 * DAY, 4 * DAY),
        ] {
            assert_eq!(clock.now(after(seconds), told), now, "after {seconds} s");
        }

        // The same from the start, where somebody swept before.
        let mut clock = SteadyClock::since(start, Some(5 * DAY));
        for (seconds, told, now) in [
            (0, 0, 0),
            (1, 6 * DAY, 5 * DAY + SECOND),
            (3601, 6 * DAY, 6 * DAY),
        ] {
            assert_eq!(clock.now(after(seconds), told), now, "after {seconds} s");
        }
    }
}
