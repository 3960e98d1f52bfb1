//! Runs a workload until it reaches its duration or round count, or a signal arrives.

use std::sync::Arc;
use std::time::{Duration, Instant};

use claimlock_client::internal::Connection;
use tokio::task::JoinSet;

use super::load::Load;
use super::pipeline;
use super::runner::{Measurement, Runner, Workload};
use crate::signals::Signals;
use crate::terminal::progress::Progress;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a workload, then waits up to `grace` for outstanding responses. `unit` names the rounds in
/// the progress line.
pub(super) async fn run<W: Workload>(
    workload: &Arc<W>,
    connections: &[Connection],
    load: &Load,
    grace: Duration,
    unit: &str,
    signals: &mut Signals,
) -> Measurement {
    let runner = Arc::new(Runner::new(workload, load));
    let mut callers = JoinSet::new();
    if load.pipeline {
        let each = load.callers.div_ceil(connections.len() as u32);
        let firsts = (0..load.callers).step_by(each as usize);
        for (first, connection) in firsts.zip(connections) {
            let callers_on_it = first..load.callers.min(first + each);
            callers.spawn(pipeline::call(
                runner.clone(),
                callers_on_it,
                connection.clone(),
            ));
        }
    } else {
        for (caller, connection) in (0..load.callers).zip(connections.iter().cycle()) {
            callers.spawn(runner.clone().call(caller, connection.clone()));
        }
    }

    let progress = Progress::message_only();
    let mut progress_tick = tokio::time::interval(PROGRESS_INTERVAL);
    let mut signal = None;
    let mut deadline = runner.until + grace;
    loop {
        tokio::select! {
            ended = callers.join_next() => match ended {
                Some(ended) => ended.expect("no caller panics"),
                None => break,
            },
            received = signals.next() => {
                // A second signal skips the wait for outstanding responses.
                deadline = Instant::now() + if signal.is_none() { grace } else { Duration::ZERO };
                signal = Some(received);
                runner.stopping.cancel();
            }
            () = tokio::time::sleep_until(deadline.into()) => callers.shutdown().await,
            _ = progress_tick.tick() => progress.update(runner.progress_message(unit)),
        }
    }
    drop(progress);
    runner.measured(signal)
}
