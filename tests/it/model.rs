//! Random calls, compared with in-memory models that were written from the documented state tables.
//!
//! The models count time in ticks. Every duration in a request is a whole number of ticks. The stores' clocks are frozen and
//! advance only between rounds of calls, so a slow machine cannot change an outcome.

mod claims;
mod locks;
mod queue;

use crate::support::outcome::{Request, micros};
use crate::support::pipeline::{Pipeline, Pipelined};
use crate::support::service::patient;
use crate::support::{Backend, Fixture, Outcome, Stores};
use claimlock::testing::Config;
use claimlock_client::proto::LockHolder;
use futures_util::future::join_all;
use prost_types::Timestamp;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;
use tonic::{Code, Status};

type Tick = i64;
type ProtoDuration = Option<prost_types::Duration>;
/// An outcome, or the name of the invalid field.
type Reply = Result<Outcome, String>;

/// The longest lock delay.
const TICK_SECONDS: i64 = 60;
const SPENT_TOKEN_RETENTION: Tick = 7;
const MAX_RETENTION: Tick = 8;
/// The keys or resources that are tested concurrently.
const NAMES: usize = 16;

/// No duration is negative.
fn duration(ticks: Tick) -> ProtoDuration {
    let seconds = ticks.max(0) * TICK_SECONDS;
    Some(prost_types::Duration { seconds, nanos: 0 })
}

fn std_duration(ticks: Tick) -> Duration {
    duration(ticks).unwrap().try_into().unwrap()
}

/// Rounds up.
fn ticks(duration: ProtoDuration) -> Tick {
    let duration = Duration::try_from(duration.unwrap_or_default()).unwrap();
    assert_eq!(duration.subsec_nanos() % 1_000_000, 0, "not whole ms");
    duration.div_duration_f64(std_duration(1)).ceil() as Tick
}

fn timestamp(seconds: Tick) -> Option<Timestamp> {
    Some(Timestamp { seconds, nanos: 0 })
}

fn round_up(time_left: &mut ProtoDuration) {
    *time_left = duration(ticks(*time_left));
}

fn round_holders(holders: &mut [LockHolder]) {
    holders.sort_by_key(|holder| holder.fencing_token);
    for holder in holders {
        round_up(&mut holder.lease_left);
        holder.held_for = duration(holder.held_for.unwrap().seconds / TICK_SECONDS);
    }
}

fn to_reply(result: Result<Outcome, Status>) -> Reply {
    result.map_err(|status| {
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
        status.message().split(' ').next().unwrap().to_owned()
    })
}

/// Random calls on one key or resource.
trait Workload {
    fn new(name: String) -> Self;
    async fn step(&mut self, run: &Run, random: &mut SmallRng, history: &mut History);
}

struct Run {
    fixture: Fixture,
    pipeline: Pipeline,
    /// The stores' time at tick 0, in microseconds.
    start: i64,
    now: Tick,
    /// The kinds of outcome so far.
    covered: RefCell<BTreeSet<String>>,
}

impl Run {
    /// Sends a unary or a Pipeline request, and converts the outcome's times to ticks.
    async fn call<R>(&self, request: R, random: &mut SmallRng) -> Reply
    where
        R: Request + Pipelined,
    {
        let result = if random.random() {
            Request::send(request, self.fixture.client()).await
        } else {
            self.pipeline.try_call(request).await
        };
        let mut outcome = to_reply(result)?;
        self.round(&mut outcome);
        self.covered.borrow_mut().insert(kind(&outcome));
        Ok(outcome)
    }

    fn round(&self, outcome: &mut Outcome) {
        let check_retry_after = |delay: &mut ProtoDuration| {
            let delay = Duration::try_from(delay.take().unwrap()).unwrap();
            assert!((1..=1000).contains(&delay.as_millis()), "{delay:?}");
        };
        match outcome {
            Outcome::Claimed(claimed) => round_up(&mut claimed.lease_left),
            Outcome::InFlight(in_flight) => {
                check_retry_after(&mut in_flight.retry_after);
                round_up(&mut in_flight.lease_left);
                self.round_down(&mut in_flight.claimed_at);
            }
            Outcome::Replay(replay) => {
                round_up(&mut replay.retention_left);
                self.round_down(&mut replay.completed_at);
            }
            Outcome::Uncertain(uncertain) => self.round_down(&mut uncertain.since),
            Outcome::Renewed(renewed) => round_up(&mut renewed.lease_left),
            Outcome::Completed(left) => *left = left.div_ceil(1000 * TICK_SECONDS as u64),
            Outcome::Acquired(acquired) => {
                round_up(&mut acquired.lease_left);
                assert_eq!(ticks(acquired.waited.take()), 0);
            }
            Outcome::Held(held) => {
                check_retry_after(&mut held.retry_after);
                round_holders(&mut held.holders);
            }
            Outcome::Released(released) => round_up(&mut released.free_in),
            Outcome::Mismatch { .. } | Outcome::Abandoned | Outcome::Lost(_) => {}
            Outcome::RolledBack => unreachable!("the model has no transfers"),
        }
    }

    fn round_down(&self, time: &mut Option<Timestamp>) {
        if time.is_some() {
            *time = timestamp((micros(*time) - self.start) / 1_000_000 / TICK_SECONDS);
        }
    }
}

/// An outcome's name, with the reason of a loss.
fn kind(outcome: &Outcome) -> String {
    let text = format!("{outcome:?}");
    match outcome {
        Outcome::Lost(_) => text,
        _ => text.split(['(', ' ']).next().unwrap().to_owned(),
    }
}

/// The calls on one name, for the failure message.
#[derive(Default)]
struct History(Vec<String>);

impl History {
    fn record(&mut self, now: Tick, call: &impl Debug) {
        self.0.push(format!("tick {now}: {call:?}"));
    }

    #[track_caller]
    fn check<T: PartialEq + Debug>(&mut self, actual: &T, expected: &T) {
        let calls = || self.0[self.0.len().saturating_sub(60)..].join("\n");
        assert_eq!(actual, expected, "server and model differ:\n{}", calls());
        self.0.push(format!("  -> {actual:?}"));
    }
}

/// Random unless `SEED` is set.
fn seeded() -> SmallRng {
    let seed = std::env::var_os("SEED").filter(|seed| !seed.is_empty());
    let seed = seed.map_or_else(rand::random, |seed| seed.to_str().unwrap().parse().unwrap());
    eprintln!("SEED={seed}");
    SmallRng::seed_from_u64(seed)
}

/// Runs for this many ticks, and then until each of these kinds of outcome has occurred.
async fn run<W: Workload>(backend: Backend, length: Tick, kinds: &[&str]) {
    let settings = Config {
        memory: std_duration(SPENT_TOKEN_RETENTION),
        max_retention: std_duration(MAX_RETENTION),
        ..patient()
    };
    let mut stores = Stores::start(backend).await;
    stores.freeze();
    let fixture = Fixture::on(stores, settings).await;
    let mut run = Run {
        pipeline: Pipeline::open(&fixture.client()).await,
        start: fixture.now().await - 1_000_000,
        now: 0,
        covered: RefCell::default(),
        fixture,
    };
    let mut random = seeded();
    let start = |name| {
        let workload = W::new(format!("name-{name}"));
        let random = SmallRng::from_rng(&mut random);
        (workload, random, History::default(), 0)
    };
    let mut workloads: Vec<_> = (0..NAMES).map(start).collect();
    let missing = |run: &Run| {
        kinds
            .iter()
            .find(|kind| !run.covered.borrow().contains(**kind))
    };
    while run.now < length || missing(&run).is_some() {
        assert!(
            run.now < length + 500,
            "never occurred: {:?}",
            missing(&run)
        );
        let due = workloads.iter_mut().filter(|(.., next)| *next <= run.now);
        join_all(due.map(async |(workload, random, history, next)| {
            for _ in 0..random.random_range(1..=5) {
                workload.step(&run, random, history).await;
            }
            // The long pauses let records and spent tokens expire.
            let longest = if random.random_ratio(1, 4) { 12 } else { 1 };
            *next = run.now + random.random_range(1..=longest);
        }))
        .await;
        // Redis removes a key only after the millisecond of its expiry.
        let margin = Duration::from_millis(10);
        run.fixture.elapse(std_duration(1) + margin).await;
        run.now += 1;
    }
    run.fixture.finish().await;
}

/// One of four tokens; often the latest holder's, which chance alone would rarely choose.
fn some_token(random: &mut SmallRng, latest: &str) -> String {
    if !latest.is_empty() && random.random() {
        return latest.to_owned();
    }
    random.random_range(0..4).to_string()
}

fn sometimes<T>(random: &mut SmallRng, value: impl FnOnce(&mut SmallRng) -> T) -> Option<T> {
    random.random_ratio(2, 5).then(|| value(random))
}
