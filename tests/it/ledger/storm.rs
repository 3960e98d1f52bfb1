//! Many clients send each key three times while faults are injected. No work is done twice.

use super::common::*;
use crate::support::client_ext::is_retryable;
use crate::support::requests::proto_duration;
use Fault::*;
use nix::sys::signal::Signal;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;
use tokio::time::sleep;

/// How many keys later each request for a key is sent: two concurrently, and one much later.
const REQUEST_LAGS: [usize; 3] = [0, 1, 200];
const MAX_CALL_DURATION: Duration = Duration::from_secs(10);
const FAULT_POINTS: [&str; 6] = [
    "claim.before-ledger",
    "claim.before-mirror",
    "claim.after-mirror",
    "complete.before-ledger",
    "complete.before-mirror",
    "complete.after-mirror",
];

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// Redis is flushed, and replaced by an empty one.
    RedisLoss,
    /// PostgreSQL is restarted, and killed.
    LedgerOutage,
    /// Two of the three instances crash at each fault point in turn.
    Crash,
}

cases! { no_work_is_done_twice:
    all_faults(&[RedisLoss, LedgerOutage, Crash], 12, 200),
    stress_redis_loss(&[RedisLoss], 64, stress_keys()),
    stress_ledger_outage(&[LedgerOutage], 64, stress_keys()),
    stress_crashes(&[Crash], 64, stress_keys()),
}

#[expect(clippy::disallowed_methods, reason = "a test option, not a setting")]
fn stress_keys() -> usize {
    std::env::var("STORM_KEYS").map_or(1000, |keys| keys.parse().unwrap())
}

/// Runs until at least `min_keys` keys were sent and every fault has occurred.
async fn no_work_is_done_twice(kinds: &[Fault], clients: usize, min_keys: usize) {
    let mut redis = RedisServer::start().await;
    let options = PostgresOptions {
        fsync: true,
        ..PostgresOptions::default()
    };
    let mut postgres = Postgres::with(options).await.migrated().await;
    let (redis_url, ledger_url) = (redis.url(), postgres.url("postgres"));
    let serve = async |points: &str| {
        Program::serve_with(&faults(points), &redis_url, &["--ledger-url", &ledger_url]).await
    };
    let steady = serve("").await;
    steady.wait_until_ready().await;
    let load = Load {
        instances: RefCell::new(vec![steady.coordination().await; 3]),
        ..Load::default()
    };

    let outage_rounds = Cell::new(0);
    let outages = async {
        loop {
            load.wait_for_progress().await;
            if kinds.contains(&RedisLoss) {
                flush(&redis).await;
                load.wait_for_progress().await;
                redis.kill();
                sleep(SECOND / 4).await;
                redis.restart().await;
                load.wait_for_progress().await;
            }
            if kinds.contains(&LedgerOutage) {
                postgres.restart().await;
                load.wait_for_progress().await;
                postgres.kill();
                postgres.start_again().await;
            }
            outage_rounds.set(outage_rounds.get() + 1);
        }
    };
    let crashed = RefCell::new(BTreeSet::new());
    let run_instance = async |slot: usize| {
        for point in FAULT_POINTS.into_iter().skip(slot).step_by(2).cycle() {
            let hit = if kinds.contains(&Crash) {
                15
            } else {
                usize::MAX
            };
            let mut program = serve(&format!("{point}=end@{hit}")).await;
            let client = program.coordination().await;
            load.instances.borrow_mut()[slot] = client;
            if !kinds.contains(&Crash) {
                return std::future::pending().await;
            }
            let signal = program.wait().await.signal();
            assert_eq!(signal, Some(Signal::SIGABRT as i32), "{point}");
            crashed.borrow_mut().insert(point);
        }
    };
    let is_enough = |keys| {
        let has_crashed = !kinds.contains(&Crash) || crashed.borrow().len() == FAULT_POINTS.len();
        keys >= min_keys && outage_rounds.get() > 0 && has_crashed
    };
    tokio::select! {
        _ = join_all((0..clients).map(|_| load.run_client(&is_enough))) => {}
        _ = async { tokio::join!(outages, run_instance(0), run_instance(1)) } => unreachable!(),
    }
    assert_eq!(Some(load.done.borrow().len()), load.keys.get());
}

#[derive(Default)]
struct Load {
    instances: RefCell<Vec<Coordination>>,
    sent: Cell<usize>,
    /// The number of keys, once it is decided.
    keys: Cell<Option<usize>>,
    /// The keys whose work was done.
    done: RefCell<BTreeSet<usize>>,
}

impl Load {
    /// Spaces faults by progress, so that each hits live traffic however slow the machine is.
    async fn wait_for_progress(&self) {
        let target = self.sent.get() + 120;
        eventually("progress", async || {
            (self.sent.get() > target).then_some(())
        })
        .await;
    }

    async fn run_client(&self, is_enough: impl Fn(usize) -> bool) {
        loop {
            let number = self.sent.replace(self.sent.get() + 1);
            let (round, lag) = (number / 3, REQUEST_LAGS[number % 3]);
            if self.keys.get().is_none() && lag == 0 && is_enough(round) {
                self.keys.set(Some(round));
            }
            let keys = self.keys.get().unwrap_or(usize::MAX);
            if round >= keys.saturating_add(REQUEST_LAGS[2]) {
                return;
            }
            if let Some(key) = round.checked_sub(lag).filter(|key| *key < keys) {
                self.handle_request(key, number).await;
            }
        }
    }

    async fn handle_request(&self, key: usize, number: usize) {
        let (name, token) = (format!("storm-{key}"), format!("{key}-{number}"));
        // No lease may expire, because a takeover can repeat the work.
        let mut request = leased(claim(&name, &token), HOUR);
        if number.is_multiple_of(2) {
            request.wait = proto_duration(SECOND);
        }
        loop {
            match self.call_any(&request).await {
                Outcome::Claimed(claimed) => {
                    assert!(self.done.borrow_mut().insert(key), "{name} was done twice");
                    assert_eq!((claimed.attempt, claimed.taken_over), (1, false));
                    let outcome = self
                        .call_any(&complete(&name, &token, name.as_bytes()))
                        .await;
                    return assert!(matches!(outcome, Outcome::Completed(_)), "{outcome:?}");
                }
                Outcome::Replay(replay) => {
                    return assert_eq!(replay.response.unwrap().body, name.as_bytes());
                }
                Outcome::InFlight(_) => sleep(50 * MILLISECOND).await,
                other => panic!("{name} by {token}: {other:?}"),
            }
        }
    }

    /// Tries random instances with the same token until the outcome is known.
    async fn call_any(&self, request: &(impl Request + Clone)) -> Outcome {
        loop {
            let client = self.instances.borrow()[rand::random_range(0..3)].clone();
            let call = tokio::time::timeout(MAX_CALL_DURATION, request.clone().send(client));
            match call.await.expect("a call hangs") {
                Ok(outcome) => return outcome,
                Err(status) => assert!(is_retryable(&status), "{status:?}"),
            }
            sleep(10 * MILLISECOND).await;
        }
    }
}
