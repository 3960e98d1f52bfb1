//! `claimlock bench keepalive`.

use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use claimlock_client::Failure;
use claimlock_client::proto::keep_alive_response::Outcome;
use claimlock_client::proto::lease_ref::Kind;
use claimlock_client::proto::{KeepAliveRequest, KeepAliveResponse, LeaseRef, LockRef};
use clap::Args;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use super::held_locks::{self, HeldLocks};
use super::report::Report;
use super::runner::Measurement;
use super::stats::{RoundError, Stats, record_latency};
use super::{Bench, CommonArgs, HELP};
use crate::Error;
use crate::terminal::progress::Progress;
use claimlock_common::settings::any_duration;

/// Matches the client libraries.
const RENEWALS_PER_LEASE: u32 = 3;
const SEND_BUFFER: usize = 1024;
/// Retry delay when the send buffer is full.
const SEND_RETRY_DELAY: Duration = Duration::from_millis(1);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Benchmark lock renewals on one KeepAlive stream
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct KeepAliveBench {
    /// Number of locks
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    locks: u32,

    /// Lease duration; each lock is renewed three times per lease
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    lease: Duration,

    /// How long to keep renewing
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    duration: Duration,

    #[command(flatten)]
    common: CommonArgs,
}

impl KeepAliveBench {
    pub(super) async fn run(self) -> Result<ExitCode, Error> {
        let mut bench = Bench::start(&self.common, held_locks::CONNECTIONS).await?;
        let count = u64::from(self.locks);
        let locks = HeldLocks::acquire(&mut bench, count, self.lease).await?;
        let measured = keep_alive(&mut bench, &locks, self.lease, self.duration).await?;
        let code = Report {
            unit: "renewals",
            calls: &["renewal"],
            extra: vec![("locks", json!(count))],
            measured: &measured,
        }
        .print(bench.format)?;
        locks.release(&mut bench).await;
        Ok(code)
    }
}

/// Renews the locks round-robin, spread evenly over the renewal interval.
async fn keep_alive(
    bench: &mut Bench,
    locks: &HeldLocks,
    lease: Duration,
    duration: Duration,
) -> Result<Measurement, Error> {
    let between = lease / RENEWALS_PER_LEASE;
    let count = locks.count;
    let (outgoing, messages) = mpsc::channel(SEND_BUFFER);
    let mut stream = Renewals {
        locks,
        each: between.as_secs_f64() / count as f64,
        began: Instant::now(),
        sent: 0,
        sent_at: vec![None; usize::try_from(count).unwrap_or(usize::MAX)],
        outgoing,
        stats: Stats::new(),
    };
    // The server may wait for the first message before it accepts the stream.
    stream.send_due(Instant::now());
    let responses = bench.connections[0]
        .keep_alive(ReceiverStream::new(messages))
        .await?;
    let mut responses = pin!(responses);

    let until = stream.began + duration;
    let mut deadline = until + bench.grace;
    let progress = Progress::message_only();
    let mut progress_tick = tokio::time::interval(PROGRESS_INTERVAL);
    let mut signal = None;
    let mut retry_at = stream.began;
    loop {
        let stopping = signal.is_some() || Instant::now() >= until;
        if stopping && stream.unanswered() == 0 {
            break;
        }
        let wake_at = if stopping {
            deadline
        } else {
            stream.next_due().max(retry_at).min(until)
        };
        tokio::select! {
            response = responses.next() => if !stream.on_response(response) {
                break;
            },
            () = tokio::time::sleep_until(wake_at.into()) => {
                let now = Instant::now();
                if now >= deadline {
                    break;
                }
                if !stopping && now < until && !stream.send_due(now) {
                    retry_at = now + SEND_RETRY_DELAY;
                }
            }
            received = bench.signals.next() => {
                deadline = Instant::now() + if signal.is_none() { bench.grace } else { Duration::ZERO };
                signal = Some(received);
            }
            _ = progress_tick.tick() => {
                let left = until.saturating_duration_since(Instant::now()).as_secs();
                progress.update(format!("{count} locks kept alive; {left} s left"));
            }
        }
    }
    let unanswered = stream.unanswered();
    if unanswered > 0 {
        stream.stats.fail(&RoundError::Unanswered, unanswered);
    }
    let ended = stream.stats.last_response.unwrap_or(stream.began);
    Ok(Measurement {
        elapsed: ended - stream.began,
        stats: stream.stats,
        signal,
    })
}

/// State of the renewal stream.
struct Renewals<'a> {
    locks: &'a HeldLocks,
    /// Seconds between consecutive renewals.
    each: f64,
    began: Instant,
    sent: u64,
    /// Send time of each lock's outstanding renewal.
    sent_at: Vec<Option<Instant>>,
    outgoing: mpsc::Sender<KeepAliveRequest>,
    stats: Stats,
}

impl Renewals<'_> {
    fn next_due(&self) -> Instant {
        self.began + Duration::from_secs_f64(self.sent as f64 * self.each)
    }

    fn unanswered(&self) -> u64 {
        self.sent - self.stats.done - self.stats.failed
    }

    /// Returns false if the send buffer is full.
    fn send_due(&mut self, now: Instant) -> bool {
        while self.next_due() <= now {
            let number = self.sent % self.locks.count;
            let message = KeepAliveRequest {
                request_id: i64::try_from(self.sent + 1).unwrap_or(i64::MAX),
                lease_ref: Some(LeaseRef {
                    tenant: self.locks.tenant.clone(),
                    kind: Some(Kind::Lock(LockRef {
                        resource: self.locks.resource(number),
                        lock_token: self.locks.token(number),
                    })),
                }),
                ..Default::default()
            };
            match self.outgoing.try_send(message) {
                Ok(()) => {}
                Err(TrySendError::Full(_)) => return false,
                // The response stream reports the cause.
                Err(TrySendError::Closed(_)) => return true,
            }
            self.sent_at[index(number)] = Some(now);
            self.sent += 1;
        }
        true
    }

    /// Fails all outstanding renewals. A stream that ends early counts as at least one failure.
    fn end(&mut self, problem: &RoundError) -> bool {
        self.stats.fail(problem, self.unanswered().max(1));
        self.sent = self.stats.done + self.stats.failed;
        false
    }

    /// Returns whether the stream is still usable.
    fn on_response(&mut self, response: Option<Result<KeepAliveResponse, Failure>>) -> bool {
        let response = match response {
            Some(Ok(response)) => response,
            Some(Err(failure)) => return self.end(&failure.into()),
            None => return self.end(&RoundError::Unexpected("with the end of the stream")),
        };
        let problem = match response.outcome {
            Some(Outcome::Renewed(_)) => None,
            Some(Outcome::Lost(_)) => Some("lost"),
            Some(Outcome::Unavailable(_)) => Some("unavailable"),
            Some(Outcome::Error(_)) => Some("an error"),
            Some(Outcome::Draining(_)) => {
                return self.end(&RoundError::Unexpected("that it drains"));
            }
            None => Some("an outcome that is not known here"),
        };
        let Some(number) = u64::try_from(response.request_id - 1).ok() else {
            // Server-initiated notification; the next renewal gets the same result.
            return true;
        };
        let now = Instant::now();
        self.stats.last_response = Some(now);
        match problem {
            None => {
                self.stats.done += 1;
                if let Some(sent) = self.sent_at[index(number % self.locks.count)].take() {
                    record_latency(&mut self.stats.latencies[0], now - sent);
                }
            }
            Some(problem) => self.stats.fail(&RoundError::Unexpected(problem), 1),
        }
        true
    }
}

fn index(number: u64) -> usize {
    usize::try_from(number).expect("the lock count fits in usize")
}
