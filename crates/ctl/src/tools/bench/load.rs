//! Load parameters: concurrency, rate and duration.

use std::time::Duration;

use clap::Args;

use claimlock_common::settings::any_duration;

/// The server's limit on concurrent unary RPCs per connection.
pub(super) const MAX_CALLS_PER_CONNECTION: u32 = 1000;

/// Flags shared by the claim and lock benchmarks.
#[derive(Args)]
pub(super) struct LoadArgs {
    /// Number of concurrent callers, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    in_flight: u32,

    /// Start N rounds per second regardless of latency; --in-flight limits concurrency
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,

    /// Use one Pipeline stream per connection instead of unary RPCs
    #[arg(long)]
    pipeline: bool,

    #[command(flatten)]
    time: TimeArgs,
}

/// Load flags that are independent of the number of callers.
#[derive(Args)]
pub(super) struct TimeArgs {
    /// Measurement duration
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = any_duration)]
    duration: Duration,

    /// Warm-up time before measuring
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = any_duration)]
    warm_up: Duration,

    /// Stop early after N measured rounds
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    connections: u32,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Load {
    pub(super) callers: u32,
    /// Rounds per second, or `None` for a closed loop.
    pub(super) rate: Option<u32>,
    pub(super) duration: Duration,
    pub(super) warm_up: Duration,
    pub(super) count: Option<u64>,
    pub(super) connections: u32,
    /// Use Pipeline streams instead of unary RPCs.
    pub(super) pipeline: bool,
}

impl LoadArgs {
    pub(super) fn load(&self) -> Load {
        Load {
            rate: self.rate,
            pipeline: self.pipeline,
            ..self.time.load(self.in_flight)
        }
    }
}

impl TimeArgs {
    pub(super) fn load(&self, callers: u32) -> Load {
        Load {
            callers,
            rate: None,
            duration: self.duration,
            warm_up: self.warm_up,
            count: self.count,
            connections: self.connections.min(callers),
            pipeline: false,
        }
    }
}

impl Load {
    /// Sets the number of callers that contend for one lock.
    pub(super) fn with_contenders(mut self, callers: u32) -> Self {
        self.callers = callers;
        self.connections = self.connections.min(callers);
        if !self.pipeline {
            // A connection filled with waiters could not carry the release that they wait for.
            let least = callers.div_ceil(MAX_CALLS_PER_CONNECTION);
            self.connections = self.connections.max(least);
        }
        self
    }

    /// The load for setup: exactly `count` rounds at full speed.
    pub(super) fn for_setup(&self, count: u64) -> Self {
        Self {
            rate: None,
            duration: Duration::from_secs(24 * 3600),
            warm_up: Duration::ZERO,
            count: Some(count),
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_leave_a_slot_for_release() {
        for (callers, pipeline, connections) in [
            (2, false, 2),
            (4000, false, 4),
            (4001, false, 5),
            (10_000, false, 10),
            (10_000, true, 4),
        ] {
            let load = Load {
                connections: 4,
                pipeline,
                ..Load::default()
            };
            let load = load.with_contenders(callers);
            assert_eq!((load.callers, load.connections), (callers, connections));
        }
    }
}
