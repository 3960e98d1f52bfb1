//! Many clients, each key sent three times, while a part of all this is lost again and again: the work of each key is done once.

use super::world::{faults, flush, is_open, on_ledger};
use crate::support::claims::{Answer, ClaimCall, lasting};
use crate::support::postgres::{Database, Postgres, PostgresOptions};
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::{claim, complete, told_millis};
use crate::support::service::{Coordination, Service};
use claimlock::rpc::proto::ClaimRequest;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use std::cell::{Cell, RefCell};
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;
use tokio_postgres::Client;

const CLIENTS: usize = 64;
/// How many keys at least, unless `STORM_KEYS` says otherwise.
const KEYS: usize = 1000;
/// How many keys later each of the three requests of a key is sent: two come at once, one long after.
const SENT_AFTER: [usize; 3] = [0, 1, 300];
/// Longer than any test: no claim may be taken over, since work that was taken over may have been done twice.
const LEASE: Duration = Duration::from_secs(3600);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// Upper bound for any call.
const LONGEST_CALL: Duration = Duration::from_secs(10);
/// Between two things that go wrong.
const PEACE: Duration = Duration::from_secs(1);

#[expect(clippy::disallowed_methods, reason = "it is said to the tests alone")]
fn keys() -> usize {
    let keys = std::env::var("STORM_KEYS").ok();
    keys.map_or(KEYS, |keys| keys.parse().expect("a number of keys"))
}

/// What is sent next.
#[derive(Default)]
struct Jobs {
    sent: usize,
    /// How many there are, once that is known.
    keys: Option<usize>,
}

impl Jobs {
    /// The number of the request, and its key; none after the last.
    fn next(&mut self, is_enough: impl Fn() -> bool) -> Option<(usize, usize)> {
        loop {
            let (round, request) = (self.sent / SENT_AFTER.len(), self.sent % SENT_AFTER.len());
            if self.keys.is_none() && request == 0 && round >= keys() && is_enough() {
                self.keys = Some(round);
            }
            let keys = self.keys.unwrap_or(usize::MAX);
            if round >= keys.saturating_add(SENT_AFTER[2]) {
                return None;
            }
            self.sent += 1;
            let key = round.checked_sub(SENT_AFTER[request]);
            if let Some(key) = key.filter(|key| *key < keys) {
                return Some((self.sent, key));
            }
        }
    }
}

/// The clients, and where their work is recorded: nothing there refuses a double.
struct Storm {
    /// Connections to the services that there are now.
    services: RefCell<Vec<Coordination>>,
    records: Client,
    _database: Database<'static>,
}

impl Storm {
    async fn new(services: Vec<Coordination>) -> Self {
        let database = Database::empty().await;
        let records = database.connect().await;
        let table = "CREATE TABLE work (key bigint NOT NULL, token text NOT NULL)";
        records.batch_execute(table).await.expect("it is empty");
        Self {
            services: RefCell::new(services),
            records,
            _database: database,
        }
    }

    /// Sends all requests while `trouble` goes on, for as long as there has not been enough of it, and looks what was done.
    async fn rages(&self, trouble: impl Future<Output = ()>, is_enough: impl Fn() -> bool) {
        let jobs = RefCell::new(Jobs::default());
        let client = async |_| {
            loop {
                let next = jobs.borrow_mut().next(&is_enough);
                let Some((number, key)) = next else {
                    return;
                };
                self.send(key, number).await;
            }
        };
        tokio::select! {
            _ = join_all((0..CLIENTS).map(client)) => {}
            () = trouble => unreachable!("trouble does not end by itself"),
        }

        let count = "SELECT count(*), count(DISTINCT key) FROM work";
        let counted = self.records.query_one(count, &[]).await;
        let counted = counted.expect("the table is there");
        let (all, different): (i64, i64) = (counted.get(0), counted.get(1));
        let keys = jobs.borrow().keys.expect("the last was sent");
        let keys = i64::try_from(keys).expect("not that many");
        assert_eq!((all, different), (keys, keys), "done, and of how many keys");
    }

    /// One request, from its claim to an answer that its sender can use.
    async fn send(&self, key: usize, number: usize) {
        let (name, token) = (format!("storm-{key}"), format!("{key}-{number}"));
        let request = ClaimRequest {
            lease: lasting(LEASE),
            // Some wait for a claim in flight to end, others ask again.
            wait: number.is_multiple_of(2).then(|| lasting(PEACE)).flatten(),
            ..claim(&name, &token)
        };
        loop {
            match self.ask(&request).await {
                Answer::Claimed(claimed) => {
                    assert_eq!((claimed.attempt, claimed.taken_over), (1, false));
                    let key = i64::try_from(key).expect("not that many");
                    let done = "INSERT INTO work VALUES ($1, $2)";
                    let done = self.records.execute(done, &[&key, &token]).await;
                    done.expect("nobody hurts this server");
                    let completion = complete(&name, &token, name.as_bytes());
                    let completed = self.ask(&completion).await;
                    assert!(matches!(completed, Answer::Completed(_)), "{completed:?}");
                    return;
                }
                Answer::Replay(replay) => {
                    let response = replay.response.expect("it is kept as long as the key");
                    assert_eq!(response.body, name.as_bytes());
                    return;
                }
                Answer::InFlight(in_flight) => {
                    let pause = Duration::from_millis(told_millis(in_flight.retry_after));
                    tokio::time::sleep(pause.min(LONGEST_PAUSE)).await;
                }
                other => panic!("{name} by {token}: {other:?}"),
            }
        }
    }

    /// Asks any service, and any other with the same token until one of them knows.
    async fn ask<C: ClaimCall + Clone>(&self, call: &C) -> Answer {
        loop {
            let client = {
                let services = self.services.borrow();
                services[rand::random_range(0..services.len())].clone()
            };
            let answer = tokio::time::timeout(LONGEST_CALL, call.clone().send(client)).await;
            match answer.expect("each call is answered in time") {
                Ok(answer) => return answer,
                Err(status) => assert!(is_open(&status), "{status:?}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

async fn two_services(redis: &RedisServer, ledger_url: &str) -> ([Program; 2], Vec<Coordination>) {
    let (redis_url, flags) = (redis.url(), ["--ledger-url", ledger_url]);
    let (one, other) = tokio::join!(
        Program::serve(&redis_url, &flags),
        Program::serve(&redis_url, &flags)
    );
    let clients = vec![one.coordination().await, other.coordination().await];
    ([one, other], clients)
}

#[tokio::test]
async fn stress_no_work_is_done_twice_while_redis_is_flushed_killed_and_replaced_by_an_empty_one() {
    let mut redis = RedisServer::start().await;
    let ledger = Database::create().await;
    let (_programs, clients) = two_services(&redis, &ledger.url()).await;
    let storm = Storm::new(clients).await;
    let emptied = Cell::new(0);
    let trouble = async {
        loop {
            tokio::time::sleep(PEACE).await;
            flush(&redis).await;
            tokio::time::sleep(PEACE).await;
            redis.kill();
            tokio::time::sleep(PEACE / 4).await;
            // It keeps nothing on disk.
            redis.restart().await;
            emptied.set(emptied.get() + 1);
        }
    };
    storm.rages(trouble, || emptied.get() > 0).await;
}

#[tokio::test]
async fn stress_no_work_is_done_twice_while_services_end_between_the_ledger_and_redis() {
    const PLACES: [&str; 6] = [
        "claim.before-ledger",
        "claim.before-mirror",
        "claim.after-mirror",
        "complete.before-ledger",
        "complete.before-mirror",
        "complete.after-mirror",
    ];
    let redis = RedisServer::start().await;
    let ledger = Database::create().await;
    let steady = Service::with(&redis, on_ledger(&ledger.url())).await;
    let storm = Storm::new(vec![steady.coordination().await; 3]).await;
    let (begun, ended) = (Cell::new(0), RefCell::new(Vec::new()));
    let serve = async |slot: usize| {
        loop {
            let place = PLACES[begun.replace(begun.get() + 1) % PLACES.len()];
            let faults = faults(format!("{place}=end@15"));
            let flags = ["--ledger-url", &ledger.url()];
            let mut program = Program::serve_with(&faults, &redis.url(), &flags).await;
            let client = program.coordination().await;
            storm.services.borrow_mut()[slot] = client;
            let status = program.ends().await;
            assert_eq!(status.signal(), Some(Signal::SIGABRT as i32), "{place}");
            ended.borrow_mut().push(place);
        }
    };
    let trouble = async {
        tokio::join!(serve(0), serve(1));
    };
    let is_enough = || PLACES.iter().all(|place| ended.borrow().contains(place));
    storm.rages(trouble, is_enough).await;
}

#[tokio::test]
async fn stress_no_work_is_done_twice_while_postgresql_is_restarted_and_killed() {
    let redis = RedisServer::start().await;
    let mut postgres = Postgres::with(PostgresOptions {
        fsync: true,
        ..PostgresOptions::default()
    })
    .await;
    let url = postgres.new_url().await;
    let (_programs, clients) = two_services(&redis, &url).await;
    let storm = Storm::new(clients).await;
    let restarted = Cell::new(0);
    let trouble = async {
        loop {
            tokio::time::sleep(PEACE).await;
            postgres.restart().await;
            tokio::time::sleep(PEACE).await;
            postgres.kill();
            postgres.start_again().await;
            restarted.set(restarted.get() + 1);
        }
    };
    storm.rages(trouble, || restarted.get() > 0).await;
}
