//! Clears away what is over, in small batches, with pauses in which claims have the disk to themselves. Of all services one at a
//! time does, and all of them pause.

use super::Ledger;
use super::query::into_failure;
use super::row::internal_error;
use super::statement::{Parameter, Statement, StatementKind};
use crate::domain::failure::Failure;
use crate::metrics::Swept;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio_postgres::types::Type;

const SWEEP: Statement = Statement {
    kind: StatementKind::Sweep,
    text: "SELECT deleted, erased, postponed FROM claimlock.sweep($1, $2, $3)",
    idempotent: true,
    batchable: false,
};

const SWEPT_AT: Statement = Statement {
    kind: StatementKind::Service,
    text: "SELECT (extract(epoch FROM swept_at) * 1000000)::bigint FROM claimlock.service WHERE is_only",
    idempotent: true,
    batchable: false,
};

/// Rows in a batch.
const BATCH_SIZE: i32 = 500;
/// Pause after a batch that was not full, or could not be made.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a full one, the multiple of the time that it took.
const PAUSE_FACTOR: u32 = 2;
/// More than a clock is slewed by between two batches, in microseconds.
const JUMP_THRESHOLD_US: u64 = 60_000_000;
/// For so long somebody may set back a clock that was set on.
const JUMP_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// PostgreSQL's clock without what it was set on by a moment ago: what is cleared away too early does not come back. Goes on from
/// the last sweep, whichever service made it. So the time for which nobody swept is doubted as well, for a while.
#[derive(Debug)]
struct SteadyClock {
    last: Option<(Instant, i64)>,
    jumped_at: Option<Instant>,
}

impl SteadyClock {
    /// `swept_at` is the time of the last sweep, if there was one.
    fn since(at: Instant, swept_at: Option<i64>) -> Self {
        Self {
            last: swept_at.map(|time| (at, time)),
            jumped_at: None,
        }
    }

    /// Microseconds; `told` is what the clock says at that moment, 0 where nothing is known of it.
    fn now(&mut self, at: Instant, reported: i64) -> i64 {
        if reported == 0 {
            return 0;
        }
        let expected = self.last.map_or(reported, |(then, time)| {
            let since = at.saturating_duration_since(then).as_micros();
            time + i64::try_from(since).unwrap_or(0)
        });
        let has_jumped = reported > expected && reported.abs_diff(expected) > JUMP_THRESHOLD_US;
        let jumped_at = has_jumped.then(|| self.jumped_at.unwrap_or(at));
        let in_grace_period =
            jumped_at.is_some_and(|since| at.saturating_duration_since(since) < JUMP_GRACE_PERIOD);
        self.jumped_at = jumped_at.filter(|_| in_grace_period);
        let now = if in_grace_period { expected } else { reported };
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
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        };
        let mut clock = SteadyClock::since(Instant::now(), swept_at);
        loop {
            let began = Instant::now();
            let now = clock.now(began, self.0.clock.not_after(began));
            let pause = match self.sweep_batch(now).await {
                Ok(Some(swept)) if swept >= i64::from(BATCH_SIZE) => began.elapsed() * PAUSE_FACTOR,
                Ok(Some(_)) => {
                    self.0.metrics.ledger_is_clean();
                    POLL_INTERVAL
                }
                Ok(None) => POLL_INTERVAL,
                Err(failure) => {
                    tracing::debug!(?failure, "could not sweep the ledger");
                    POLL_INTERVAL
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn swept_at(&self) -> Result<Option<i64>, Failure> {
        let deadline = Instant::now() + self.timeout();
        let rows = self.query_background(SWEPT_AT, &[], deadline).await;
        match rows.map_err(into_failure)?.first() {
            Some(row) => row.try_get(0).map_err(internal_error),
            None => Ok(None),
        }
    }

    /// Returns how many rows were looked at; none where another service is at it, or all of them rest.
    async fn sweep_batch(&self, now: i64) -> Result<Option<i64>, Failure> {
        let token_retention = i64::try_from(self.settings().memory.get()).unwrap_or(i64::MAX);
        let parameters: [Parameter<'_>; 3] = [
            (&BATCH_SIZE, Type::INT4),
            (&token_retention, Type::INT8),
            (&now, Type::INT8),
        ];
        let deadline = Instant::now() + self.timeout();
        let rows = self.query_background(SWEEP, &parameters, deadline).await;
        let rows = rows.map_err(into_failure)?;
        let row = rows
            .first()
            .ok_or_else(|| internal_error("the sweep says nothing"))?;
        let mut all = None;
        for (column, what) in [Swept::Deleted, Swept::Erased, Swept::Postponed]
            .into_iter()
            .enumerate()
        {
            let rows: Option<i64> = row.try_get(column).map_err(internal_error)?;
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
        for (seconds, reported, now) in [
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
            assert_eq!(
                clock.now(after(seconds), reported),
                now,
                "after {seconds} s"
            );
        }

        // The same from the start, where somebody swept before.
        let mut clock = SteadyClock::since(start, Some(5 * DAY));
        for (seconds, reported, now) in [
            (0, 0, 0),
            (1, 6 * DAY, 5 * DAY + SECOND),
            (3601, 6 * DAY, 6 * DAY),
        ] {
            assert_eq!(
                clock.now(after(seconds), reported),
                now,
                "after {seconds} s"
            );
        }
    }
}
