//! Callers at two instances race for one key or lock.

use crate::support::builders::*;
use crate::support::claim_states::NONE;
use crate::support::claims::*;
use crate::support::expect::*;
use crate::support::outcome::FIRST;
use crate::support::outcome::Request;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::redis::RedisOptions;
use crate::support::requests::*;
use crate::support::service::{Coordination, Service, patient, unbatched};
use crate::support::{Backend, Fixture, Outcome, Stores, behaviour, eventually};
use claimlock_client::proto::{Claimed, LockMode};
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::sleep;

/// Four connections to each of two instances.
struct Racers {
    clients: Vec<Coordination>,
    _second: Service,
}

impl Racers {
    async fn connect(f: &Fixture) -> Self {
        let second = f.serve(patient()).await;
        let services = [&f.service, &second].repeat(4);
        Self {
            clients: join_all(services.iter().map(|service| service.coordination())).await,
            _second: second,
        }
    }

    async fn call(&self, racer: usize, request: impl Request) -> Outcome {
        let client = self.clients[racer % self.clients.len()].clone();
        request.send(client).await.unwrap()
    }

    /// Sends concurrent claims of a new key, and asserts that one is granted. Returns its name and grant.
    async fn claim(&self, count: usize, key: &str) -> (String, Claimed) {
        let calls = (0..count).map(|n| self.call(n, claim(key, &n.to_string())));
        let mut outcomes = join_all(calls).await;
        let winner = outcomes
            .iter()
            .position(|o| matches!(o, Outcome::Claimed(_)));
        let granted = outcomes.swap_remove(winner.unwrap()).expect_grant(FIRST);
        let name = winner.unwrap().to_string();
        for other in outcomes {
            let other = other.in_flight();
            assert_eq!((other.attempt, other.holder), (1, format!("holder {name}")));
        }
        (name, granted)
    }
}

async fn start(backend: Backend) -> (Fixture, Racers) {
    let f = on_real_clock(backend, patient()).await;
    let racers = Racers::connect(&f).await;
    (f, racers)
}

#[behaviour(claims, multi_thread)]
async fn one_claim_is_granted(backend: Backend) {
    let (f, racers) = start(backend).await;
    for key in ["first", "second"] {
        racers.claim(200, key).await;
    }
    f.finish().await;
}

#[behaviour(claims, single_node, multi_thread)]
async fn one_claim_despite_redis_crash(backend: Backend) {
    crash_during_claims(backend, 100, [0, 15, 50]).await;
}

#[behaviour(claims, single_node, multi_thread)]
async fn stress_redis_crashes(backend: Backend) {
    crash_during_claims(backend, 200, (0..8).map(|round| round * 8)).await;
}

async fn crash_during_claims(
    backend: Backend,
    count: usize,
    delays: impl IntoIterator<Item = u64>,
) {
    let options = RedisOptions {
        appendonly: true,
        args: vec!["--appendfsync".to_owned(), "always".to_owned()],
        ..RedisOptions::default()
    };
    let mut f = Fixture::on(Stores::with(backend, options).await, patient()).await;
    let racers = Racers::connect(&f).await;
    for millis in delays {
        let key = &format!("key-{millis}");
        let crash = async {
            sleep(Duration::from_millis(millis)).await;
            f.redis.restart().await;
        };
        let ((name, granted), ()) = tokio::join!(racers.claim(count, key), crash);
        let retry = check(&f, claim(key, &name), FIRST.held()).await.claimed();
        assert_eq!(retry.fencing_token, granted.fencing_token);
        check(&f, complete(key, &name, b"done"), completed(RETENTION)).await;
        let mut late = claim(key, "late");
        if backend == Backend::Ledger {
            // If the completion was not cached during the outage, `in_flight` is served for 2 s.
            late = late.wait(Duration::from_secs(10));
        }
        replay(b"done", 1, RETENTION).verify(racers.call(1, late).await);
    }
    f.finish().await;
}

/// The server resends a command whose reply was lost. The caller must not see `already_held`.
#[behaviour(claims, locks, redis_locks, single_node, multi_thread)]
async fn resent_command_is_a_new_grant(f: &mut Fixture) {
    let proxy = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let service = f.serve_at(&proxy.redis_url(), unbatched(patient())).await;
    let client = service.coordination().await;
    proxy.set(Mode::HoldReplies).await;
    let cut = async {
        eventually("the lock", async || f.holders("r").await.pop()).await;
        eventually("the claim", async || f.get_claim("k").await).await;
        proxy.set(Mode::Cut).await;
        proxy.set(Mode::Pass).await;
    };
    let claim = claim("k", "a").send(client.clone());
    let (claim, lock, ()) = tokio::join!(claim, acquire("r", "a").send(client), cut);
    claim.unwrap().expect_grant(FIRST);
    assert!(!lock.unwrap().acquired().already_held);
}

#[behaviour(claims, locks, redis_locks, multi_thread)]
async fn script_flush_is_transparent(backend: Backend) {
    let (f, racers) = start(backend).await;
    let (is_done, mut connection) = (Cell::new(false), f.connection());
    let flush = async {
        while !is_done.get() {
            let mut command = redis::cmd("SCRIPT");
            command
                .arg("FLUSH")
                .exec_async(&mut connection)
                .await
                .unwrap();
        }
    };
    let calls = async {
        for key in ["first", "second"] {
            let (name, _) = racers.claim(50, key).await;
            check(&f, complete(key, &name, b"done"), completed(RETENTION)).await;
            racers.call(1, claim(key, "late")).await.replay();
            let lock_and_release = async |n: usize| {
                let resource = format!("{key}-{n}");
                racers.call(n, acquire(&resource, "a")).await.acquired();
                racers.call(n, release(&resource, "a")).await.released();
            };
            join_all((0..50).map(lock_and_release)).await;
        }
        is_done.set(true);
    };
    tokio::join!(flush, calls);
    f.finish().await;
}

#[behaviour(claims, multi_thread)]
async fn completion_races_takeover(backend: Backend) {
    race_at_lease_end(backend, 10, 10).await;
}

#[behaviour(claims, multi_thread)]
async fn stress_completion_races_takeover(backend: Backend) {
    race_at_lease_end(backend, 100, 20).await;
}

/// Either the holder completes in time or exactly one racer takes over, and everyone gets the winner's response.
async fn race_at_lease_end(backend: Backend, count: usize, rounds: usize) {
    const LEASE: Duration = Duration::from_millis(60);
    let (f, racers) = start(backend).await;
    // Converges on the delay at which both results occur.
    let (mut delay, step) = (LEASE * 4 / 5, LEASE / 12);
    for round in 0..rounds {
        let key = &format!("key-{round}");
        let first = grant(&f, claim(key, "first").lease(LEASE)).await;
        let takeovers = RefCell::new(Vec::new());
        let racer = async |n: usize| loop {
            let name = n.to_string();
            match racers.call(n, claim(key, &name)).await {
                Outcome::InFlight(_) => {}
                Outcome::Claimed(granted) => {
                    takeovers.borrow_mut().push((name.clone(), granted));
                    let completion = complete(key, &name, name.as_bytes());
                    completed(RETENTION).verify(racers.call(n, completion).await);
                }
                other => return other.replay().response.unwrap().body,
            }
        };
        let holder = async {
            sleep(delay).await;
            racers.call(1, complete(key, "first", b"first")).await
        };
        let (outcome, bodies) = tokio::join!(holder, join_all((0..count).map(racer)));

        let winner = match (&outcome, &takeovers.borrow()[..]) {
            (Outcome::Completed(_), []) => {
                delay += step;
                "first".to_owned()
            }
            (lost, [(name, granted)]) if [LOST_TAKEN_OVER, LOST_COMPLETED].contains(lost) => {
                TAKEOVER.verify(Outcome::Claimed(granted.clone()));
                assert!(granted.fencing_token > first.fencing_token);
                delay = delay.saturating_sub(step);
                name.clone()
            }
            other => panic!("{other:?}"),
        };
        assert!(bodies.iter().all(|body| *body == winner), "{bodies:?}");
    }
    f.finish().await;
}

#[behaviour(locks, redis_locks, multi_thread)]
async fn one_lock_is_granted(backend: Backend) {
    let (f, racers) = start(backend).await;
    for resource in ["first", "second"] {
        let calls = (0..200).map(|n| racers.call(n, acquire(resource, &n.to_string())));
        let mut outcomes = join_all(calls).await;
        let winner = outcomes
            .iter()
            .position(|o| matches!(o, Outcome::Acquired(_)));
        let granted = outcomes.swap_remove(winner.unwrap()).acquired();
        assert!(!granted.already_held);
        for other in outcomes {
            let [holder] = other.held().holders.try_into().unwrap();
            assert_eq!(holder.holder, format!("holder {}", winner.unwrap()));
            assert_eq!(holder.fencing_token, granted.fencing_token);
            assert_eq!(holder.mode(), LockMode::Exclusive);
        }
    }
    f.finish().await;
}

#[behaviour(locks, shared, multi_thread)]
async fn smallest_holder_limit_applies(backend: Backend) {
    let (f, racers) = start(backend).await;
    // A limit is `max_holders` in SHARED mode, or `None` for EXCLUSIVE. Shared holders starve exclusive ones unless they are few.
    let mixed = [None, None, None, None, Some(0), Some(3)];
    for (resource, count, limits) in [
        ("same", 20, &[Some(5)][..]),
        ("own", 20, &[Some(2), Some(4), Some(9)]),
        ("mixed", 6, &mixed),
    ] {
        // Between the response to Acquire and the call to Release, a racer certainly holds the lock.
        let holders = RefCell::new(Vec::new());
        let granted = RefCell::new(Vec::new());
        let racer = async |n: usize| {
            // Each racer has at least eight turns, and they go on until both modes were granted.
            for turn in 0.. {
                let has = |shared| granted.borrow().contains(&shared);
                if turn >= 8 && limits.iter().all(|limit| has(limit.is_some())) {
                    break;
                }
                let name = &format!("{n}-{turn}");
                let limit = limits[rand::random_range(0..limits.len())];
                let request =
                    limit.map_or(acquire(resource, name), |max| share(resource, name, max));
                match racers.call(n, request).await {
                    Outcome::Held(_) => continue,
                    other => other.acquired(),
                };
                granted.borrow_mut().push(limit.is_some());
                holders.borrow_mut().push((n, limit.unwrap_or(1) as usize));
                let all = holders.borrow().clone();
                assert!(
                    all.iter().all(|&(_, max)| max == 0 || all.len() <= max),
                    "{all:?}"
                );
                sleep(Duration::from_millis(rand::random_range(0..4))).await;
                holders.borrow_mut().retain(|&(holder, _)| holder != n);
                racers.call(n, release(resource, name)).await.released();
            }
        };
        join_all((0..count).map(racer)).await;
        f.call(acquire(resource, "last")).await.acquired();
    }
    f.finish().await;
}

#[behaviour(claims, locks, multi_thread)]
async fn fencing_tokens_follow_grant_order(backend: Backend) {
    let (f, racers) = start(backend).await;
    // Only the current holder appends.
    let (of_lock, of_key) = (RefCell::new(Vec::new()), RefCell::new(Vec::new()));
    let racer = async |n: usize| {
        for turn in 0.. {
            if of_lock.borrow().len().min(of_key.borrow().len()) > 15 {
                break;
            }
            let name = &format!("{n}-{turn}");
            match racers.call(n, acquire("r", name)).await {
                Outcome::Held(_) => {}
                other => {
                    of_lock.borrow_mut().push(other.acquired().fencing_token);
                    racers.call(n, release("r", name)).await.released();
                }
            }
            match racers.call(n, claim("k", name)).await {
                Outcome::InFlight(_) => {}
                other => {
                    of_key.borrow_mut().push(other.claimed().fencing_token);
                    assert_eq!(racers.call(n, abandon("k", name, NONE)).await, ABANDONED);
                }
            }
        }
    };
    join_all((0..8).map(racer)).await;
    for tokens in [of_lock.take(), of_key.take()] {
        assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
        assert!(tokens.iter().all(|token| *token < 1 << 53));
    }
    f.finish().await;
}
