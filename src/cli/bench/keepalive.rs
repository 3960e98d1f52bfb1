//! `claimlock bench keepalive`.

use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use claimlock_client::Failure;
use claimlock_client::proto::keep_alive_response::Outcome;
use claimlock_client::proto::lease_ref::Kind;
use claimlock_client::proto::{KeepAliveRequest, KeepAliveResponse, LeaseRef, LockRef};
use clap::{ArgMatches, Args};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio_stream::StreamExt as _;

use super::held_locks::{self, Held};
use super::report::Report;
use super::run::Measured;
use super::stats::{Problem, Tally, took};
use super::{Bench, CommonArgs, HELP};
use crate::cli::Error;
use crate::cli::progress::Progress;
use crate::config::any_duration;

/// As often as the clients renew a lease while it lasts.
const RENEWALS_PER_LEASE: u32 = 3;
/// Renewals that are on their way to the stream.
const ON_THEIR_WAY: usize = 1024;
/// When the stream does not take as many as are due, it is tried again after this.
const FULL_FOR: Duration = Duration::from_millis(1);
const SHOWN_EVERY: Duration = Duration::from_millis(200);

/// Keep locks alive over one stream
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct KeepAliveBench {
    /// How many
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    locks: u32,

    /// The lease on each, which is renewed three times while it lasts
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    lease: Duration,

    /// For how long they are kept alive
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    duration: Duration,

    #[command(flatten)]
    common: CommonArgs,
}

impl KeepAliveBench {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let mut bench = Bench::start(&self.common, matches, held_locks::CONNECTIONS).await?;
        let count = u64::from(self.locks);
        let locks = Held::acquire(&mut bench, count, self.lease).await?;
        let measured = keep_alive(&mut bench, &locks, self.lease, self.duration).await?;
        let code = Report {
            what: "renewals",
            calls: &["renewal"],
            more: vec![("locks", json!(count))],
            measured: &measured,
        }
        .print(bench.format)?;
        locks.release(&mut bench).await;
        Ok(code)
    }
}

/// Renews each lock in turn, evenly over the time that there is between two renewals of one.
async fn keep_alive(
    bench: &mut Bench,
    locks: &Held,
    lease: Duration,
    duration: Duration,
) -> Result<Measured, Error> {
    let between = lease / RENEWALS_PER_LEASE;
    let count = locks.count;
    let (outgoing, messages) = mpsc::channel(ON_THEIR_WAY);
    let mut stream = Renewals {
        locks,
        each: between.as_secs_f64() / count as f64,
        began: Instant::now(),
        sent: 0,
        sent_at: vec![None; usize::try_from(count).unwrap_or(usize::MAX)],
        outgoing,
        tally: Tally::new(),
    };
    // The service may wait for the first message before it takes the stream.
    stream.send_what_is_due(Instant::now());
    let answers = bench.connections[0].keep_alive(messages).await?;
    let mut answers = pin!(answers);

    let until = stream.began + duration;
    let mut give_up_at = until + bench.patience;
    let progress = Progress::of_words();
    let mut shown = tokio::time::interval(SHOWN_EVERY);
    let mut signal = None;
    let mut has_room_at = stream.began;
    loop {
        let is_over = signal.is_some() || Instant::now() >= until;
        if is_over && stream.unanswered() == 0 {
            break;
        }
        let wake_at = if is_over {
            give_up_at
        } else {
            stream.next_due().max(has_room_at).min(until)
        };
        tokio::select! {
            answer = answers.next() => if !stream.hear(answer) {
                break;
            },
            () = tokio::time::sleep_until(wake_at.into()) => {
                let now = Instant::now();
                if now >= give_up_at {
                    break;
                }
                if !is_over && now < until && !stream.send_what_is_due(now) {
                    has_room_at = now + FULL_FOR;
                }
            }
            received = bench.signals.next() => {
                give_up_at = Instant::now() + if signal.is_none() { bench.patience } else { Duration::ZERO };
                signal = Some(received);
            }
            _ = shown.tick() => {
                let left = until.saturating_duration_since(Instant::now()).as_secs();
                progress.has_come(format!("{count} locks kept alive; {left} s left"));
            }
        }
    }
    let unanswered = stream.unanswered();
    if unanswered > 0 {
        stream.tally.fail(&Problem::Unanswered, unanswered);
    }
    let ended = stream.tally.last_answer.unwrap_or(stream.began);
    Ok(Measured {
        lasted: ended - stream.began,
        tally: stream.tally,
        signal,
    })
}

/// What goes over the stream.
struct Renewals<'a> {
    locks: &'a Held,
    /// The seconds between one renewal and the next.
    each: f64,
    began: Instant,
    sent: u64,
    /// When the renewal of each lock was sent that is not answered yet.
    sent_at: Vec<Option<Instant>>,
    outgoing: mpsc::Sender<KeepAliveRequest>,
    tally: Tally,
}

impl Renewals<'_> {
    fn next_due(&self) -> Instant {
        self.began + Duration::from_secs_f64(self.sent as f64 * self.each)
    }

    fn unanswered(&self) -> u64 {
        self.sent - self.tally.done - self.tally.failed
    }

    /// Returns whether all of it was sent.
    fn send_what_is_due(&mut self, now: Instant) -> bool {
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
                // Why it ended is the next thing heard.
                Err(TrySendError::Closed(_)) => return true,
            }
            self.sent_at[place(number)] = Some(now);
            self.sent += 1;
        }
        true
    }

    /// Nothing more comes: what was not answered failed, and so did the rest of the time.
    fn end(&mut self, problem: &Problem) -> bool {
        self.tally.fail(problem, self.unanswered().max(1));
        self.sent = self.tally.done + self.tally.failed;
        false
    }

    /// Returns whether there may be more to hear.
    fn hear(&mut self, answer: Option<Result<KeepAliveResponse, Failure>>) -> bool {
        let answer = match answer {
            Some(Ok(answer)) => answer,
            Some(Err(failure)) => return self.end(&failure.into()),
            None => return self.end(&Problem::Unexpected("with the end of the stream")),
        };
        let problem = match answer.outcome {
            Some(Outcome::Renewed(_)) => None,
            Some(Outcome::Lost(_)) => Some("lost"),
            Some(Outcome::Unavailable(_)) => Some("unavailable"),
            Some(Outcome::Error(_)) => Some("an error"),
            Some(Outcome::Draining(_)) => return self.end(&Problem::Unexpected("that it drains")),
            None => Some("an outcome that is not known here"),
        };
        let Some(number) = u64::try_from(answer.request_id - 1).ok() else {
            // Said of its own accord; the next renewal is told it too.
            return true;
        };
        let now = Instant::now();
        self.tally.last_answer = Some(now);
        match problem {
            None => {
                self.tally.done += 1;
                if let Some(sent) = self.sent_at[place(number % self.locks.count)].take() {
                    took(&mut self.tally.times[0], now - sent);
                }
            }
            Some(problem) => self.tally.fail(&Problem::Unexpected(problem), 1),
        }
        true
    }
}

fn place(number: u64) -> usize {
    usize::try_from(number).expect("there is a place for each lock")
}
