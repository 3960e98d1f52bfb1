//! Decides which health check results are logged.

use std::time::{Duration, Instant};

/// The first causes of an outage are not throttled, because a timeout often precedes the error that
/// names the problem.
const UNTHROTTLED_CAUSES: u32 = 3;
const CAUSE_INTERVAL: Duration = Duration::from_secs(30);

/// The error is the cause.
pub type Health = Result<(), String>;

#[derive(Debug, Default)]
pub struct HealthLog {
    last: Option<(Health, Instant)>,
    /// Causes logged during the current outage.
    causes: u32,
}

impl HealthLog {
    /// Admits every change of availability and, at a limited rate, changes of the cause.
    pub fn admit(&mut self, health: &Health, now: Instant) -> bool {
        let is_due = self.last.as_ref().is_none_or(|(last, at)| {
            let is_throttled = self.causes >= UNTHROTTLED_CAUSES && now < *at + CAUSE_INTERVAL;
            last != health && (health.is_ok() || !is_throttled)
        });
        if is_due {
            self.causes = if health.is_ok() { 0 } else { self.causes + 1 };
            self.last = Some((health.clone(), now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_cause_is_throttled() {
        let (mut log, start) = (HealthLog::default(), Instant::now());
        for (second, health, is_logged) in [
            (0, Err("no response yet"), true),
            (1, Err("no response yet"), false),
            (2, Err("wrong password"), true),
            (3, Err("refused"), true),
            (4, Err("reset"), false),
            (33, Err("reset"), true),
            (70, Err("reset"), false),
            (71, Err("refused"), true),
            (72, Ok(()), true),
            (73, Ok(()), false),
            (74, Err("reset"), true),
            (75, Err("refused"), true),
        ] {
            let now = start + Duration::from_secs(second);
            let health = health.map_err(str::to_owned);
            assert_eq!(log.admit(&health, now), is_logged, "at {second} s");
        }
    }
}
