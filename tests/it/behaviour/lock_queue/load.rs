//! Many clients increment a counter that only the lock and its fencing tokens protect, while
//! clients, server instances and Redis stall or restart.

use super::process;
use crate::support::builders::*;
use crate::support::outcome::Request;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::redis::RedisOptions;
use crate::support::requests::{acquire, release};
use crate::support::service::{Coordination, coordination, patient};
use crate::support::{Backend, Fixture, Outcome, Stores, behaviour};
use nix::sys::signal::Signal;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

const DURATION: Duration = secs(20);
const LEASE: Duration = ms(500);

/// A resource that rejects stale fencing tokens.
#[derive(Debug, Default)]
struct Counter {
    value: u64,
    fence: i64,
    /// Until then the reader with `fence` certainly holds the lock, unless it has written.
    held_until: Option<Instant>,
    writes: u64,
    rejected: u64,
}

impl Counter {
    fn accepts(&mut self, fence: i64) -> bool {
        self.rejected += u64::from(fence < self.fence);
        fence >= self.fence
    }

    fn read(&mut self, fence: i64, held_until: Instant) -> Option<u64> {
        self.accepts(fence).then(|| {
            let is_held = self.held_until.is_some_and(|end| Instant::now() < end);
            assert!(!is_held, "two holders: {} and {fence}", self.fence);
            (self.fence, self.held_until) = (fence, Some(held_until));
            self.value
        })
    }

    fn write(&mut self, fence: i64, value: u64) {
        if self.accepts(fence) {
            (self.value, self.held_until) = (value, None);
            self.writes += 1;
        }
    }
}

async fn increment(client: Coordination, counter: Arc<Mutex<Counter>>, id: usize, end: Instant) {
    let mut round = 0;
    while Instant::now() < end {
        let name = format!("{id}-{round}");
        let request = acquire("r", &name).lease(LEASE).wait(secs(3));
        let held_until = Instant::now() + LEASE;
        let fence = match request.send(client.clone()).await {
            Ok(Outcome::Acquired(grant)) => grant.fencing_token,
            Ok(Outcome::Lost(_)) => {
                round += 1;
                continue;
            }
            // Retries with the same token, as client libraries do.
            _ => {
                sleep(ms(50)).await;
                continue;
            }
        };
        let value = counter.lock().unwrap().read(fence, held_until);
        if let Some(value) = value {
            // At least one holder outlives its lease, however few turns there are.
            let stalls = name == "0-0" || rand::random_ratio(1, 60);
            sleep(match stalls {
                true => LEASE.mul_f64(rand::random_range(1.3..1.8)),
                false => Duration::from_micros(rand::random_range(500..6000)),
            })
            .await;
            counter.lock().unwrap().write(fence, value + 1);
        }
        let _ = release("r", &name).send(client.clone()).await;
        round += 1;
    }
}

#[behaviour(locks, single_node, multi_thread)]
async fn stress_no_lost_update(backend: Backend) {
    let options = RedisOptions {
        appendonly: true,
        args: vec!["--appendfsync".to_owned(), "always".to_owned()],
        ..RedisOptions::default()
    };
    let mut f = Fixture::on(Stores::with(backend, options).await, patient()).await;
    let programs = [process(&f, &[]).await, process(&f, &[]).await];
    // The clients behind a proxy receive their grants late, like a paused process.
    let proxies = [0, 1].map(|i| Proxy::start(Upstream::Tcp(programs[i].grpc)));
    let (counter, end) = (Arc::default(), Instant::now() + DURATION);
    let mut clients = JoinSet::new();
    for id in 0..32 {
        let client = match id {
            0..24 => programs[id % 2].coordination().await,
            _ => coordination(proxies[id % 2].addr()).await,
        };
        clients.spawn(increment(client, Arc::clone(&counter), id, end));
    }
    for round in 0..4 {
        sleep(DURATION / 8).await;
        proxies[round % 2].set(Mode::HoldReplies).await;
        sleep(LEASE * 2).await;
        proxies[round % 2].set(Mode::Pass).await;
        if round % 2 == 0 {
            programs[round / 2].signal(Signal::SIGSTOP);
            sleep(LEASE * 2).await;
            programs[round / 2].signal(Signal::SIGCONT);
        } else if backend == Backend::Quorum {
            f.members[0].restart().await;
        } else {
            f.redis.restart().await;
        }
    }
    clients.join_all().await;
    f.finish().await;
    let counter = counter.lock().unwrap();
    assert_eq!(counter.value, counter.writes, "an update was lost");
    assert!(counter.writes > 100 && counter.rejected > 0, "{counter:?}");
}
