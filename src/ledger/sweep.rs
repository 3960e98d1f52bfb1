//! Removes expired data in small batches, with pauses that leave disk bandwidth for requests. One
//! instance sweeps at a time, and the pauses apply to all instances.

use super::Ledger;
use super::error::into_failure;
use super::row::internal_error;
use super::statement::{Parameter, Statement, StatementKind};
use crate::metrics::SweepAction;
use claimlock_domain::failure::Failure;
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

const BATCH_SIZE: i32 = 500;
/// Delay after a partial, skipped or failed batch.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a full batch, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 2;
/// Larger than any clock slew between two batches.
const JUMP_THRESHOLD_US: u64 = 60_000_000;
/// Time allowed for correcting a forward clock jump before the sweep accepts it.
const JUMP_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// The PostgreSQL clock with recent forward jumps ignored, because early deletion is irreversible.
/// Starts from the last sweep by any instance, so downtime is also treated as a jump.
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

    /// The time to sweep up to, in microseconds. `reported` is the database time at `at`, or 0 if
    /// unknown.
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
    /// Runs the sweep loop forever.
    pub(crate) async fn sweep(&self) -> Infallible {
        let swept_at = loop {
            match self.swept_at().await {
                Ok(swept_at) => break swept_at,
                Err(failure) => {
                    tracing::debug!(?failure, "cannot read the time of the last ledger sweep");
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
                    tracing::debug!(?failure, "ledger sweep failed");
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

    /// Returns the number of rows processed, or `None` during another instance's sweep or a pause.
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
            .ok_or_else(|| internal_error("ledger sweep returned no rows"))?;
        let mut all = None;
        for (column, what) in [
            SweepAction::Deleted,
            SweepAction::Erased,
            SweepAction::Postponed,
        ]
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
    fn forward_jump_is_trusted_after_an_hour() {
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
            // The jump is corrected, and another one follows.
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

        // A jump since the previous sweep is also ignored at startup.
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
