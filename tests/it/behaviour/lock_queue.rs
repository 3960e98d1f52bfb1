//! Waiting for a lock, with waiters on two server instances.

mod cancelled;
mod load;
mod order;
mod outages;
mod retries;
mod rollback;
mod sharing;
mod timing;

use crate::support::builders::*;
use crate::support::leases::wait_for_queue;
use crate::support::metrics::Scrape;
use crate::support::outcome::Request;
use crate::support::program::Program;
use crate::support::requests::{acquire, release};
use crate::support::service::{Coordination, Service, assert_absent, patient};
use crate::support::{Backend, Fixture, Outcome, Stores, eventually};
use claimlock::testing::Config;
use claimlock_client::proto::AcquireLockRequest;
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tonic::Status;

/// Longer than any test.
const LONG: Duration = secs(180);

fn wait(resource: &str, name: &str) -> AcquireLockRequest {
    acquire(resource, name).wait(LONG).lease(LONG)
}

/// A call in the background.
type Pending = JoinHandle<Result<Outcome, Status>>;

async fn outcome(call: Pending) -> Outcome {
    call.await.unwrap().unwrap()
}

/// One waiter's time as the holder.
#[derive(Clone, Copy, Debug)]
struct Turn {
    number: usize,
    fence: i64,
    acquired_at: Instant,
}

type Waiter = JoinHandle<Result<Turn, Status>>;

/// Waits for the lock, and releases it immediately.
async fn take_turn(client: Coordination, resource: &str, number: usize) -> Result<Turn, Status> {
    let name = number.to_string();
    let grant = wait(resource, &name).send(client.clone()).await?.acquired();
    let turn = Turn {
        number,
        fence: grant.fencing_token,
        acquired_at: Instant::now(),
    };
    // Fails if the test has injected a fault.
    let _ = release(resource, &name).send(client).await;
    Ok(turn)
}

/// Every waiter's turn, in the order of the grants.
async fn turns(waiters: impl IntoIterator<Item = Waiter>) -> Vec<Turn> {
    let mut turns = Vec::new();
    for waiter in waiters {
        turns.push(waiter.await.unwrap().unwrap());
    }
    turns.sort_unstable_by_key(|turn| turn.fence);
    assert!(turns.is_sorted_by(|a, b| a.acquired_at <= b.acquired_at));
    turns
}

fn numbers(turns: &[Turn]) -> Vec<usize> {
    turns.iter().map(|turn| turn.number).collect()
}

async fn queue_length(f: &Fixture, resource: &str) -> usize {
    let lock = f.get_lock(resource).await.unwrap_or_default();
    lock.queue_length.try_into().unwrap()
}

/// A server instance that can be killed or paused.
async fn process(stores: &Stores, flags: &[&str]) -> Program {
    let members = stores.members.iter();
    let mut quorum = Vec::from_iter(members.map(|m| format!("--lock-quorum-url={}", m.url())));
    if stores.backend == Backend::Quorum {
        quorum.push("--lock-quorum-max-lease=24h".to_owned());
    }
    let flags = Vec::from_iter(
        quorum
            .iter()
            .map(String::as_str)
            .chain(flags.iter().copied()),
    );
    let program = Program::serve(&stores.redis.url(), &flags).await;
    program.wait_until_ready().await;
    program
}

/// A fixture with a second instance. The token "holder" holds the lock "r".
struct TwoInstances {
    fixture: Fixture,
    second: Service,
    clients: [Coordination; 2],
}

impl TwoInstances {
    async fn start(backend: Backend) -> Self {
        Self::on(Stores::start(backend).await, patient()).await
    }

    async fn on(stores: Stores, settings: Config) -> Self {
        let fixture = Fixture::on(stores, settings.clone()).await;
        let second = fixture.serve(settings).await;
        // On a cluster, the first call waits for a connection to the shard, which can outlast a short store timeout.
        for service in [&fixture.service, &second] {
            assert_absent(&mut service.admin().await, "r").await;
        }
        fixture.call(wait("r", "holder")).await.acquired();
        Self {
            clients: [fixture.client(), second.coordination().await],
            fixture,
            second,
        }
    }

    /// Even numbers use the first instance, odd ones the second.
    fn client(&self, number: usize) -> Coordination {
        self.clients[number % 2].clone()
    }

    fn spawn(&self, instance: usize, request: AcquireLockRequest) -> Pending {
        tokio::spawn(request.send(self.client(instance)))
    }

    /// Returns once the request is queued.
    async fn join(&self, instance: usize, request: AcquireLockRequest) -> Pending {
        let resource = request.resource.clone();
        let before = queue_length(self, &resource).await;
        let call = self.spawn(instance, request);
        wait_for_queue(self, &resource, before + 1).await;
        call
    }

    /// Queues waiters in this order, on alternating instances.
    async fn enqueue(
        &self,
        resource: &'static str,
        numbers: std::ops::Range<usize>,
    ) -> Vec<Waiter> {
        let before = queue_length(self, resource).await;
        let mut waiters = Vec::new();
        for number in numbers {
            let mut waiter = tokio::spawn(take_turn(self.client(number), resource, number));
            tokio::select! {
                () = wait_for_queue(self, resource, before + waiters.len() + 1) => {}
                result = &mut waiter => panic!("waiter {number} did not wait: {result:?}"),
            }
            waiters.push(waiter);
        }
        waiters
    }

    async fn release(&self, name: &str) {
        self.call(release("r", name)).await.released();
    }

    /// A quorum serves the same waiters, but not in strict order.
    #[track_caller]
    fn assert_order(&self, turns: &[Turn], expected: impl Iterator<Item = usize>) {
        let mut actual = numbers(turns);
        if self.backend == Backend::Quorum {
            actual.sort_unstable();
        }
        assert_eq!(actual, Vec::from_iter(expected));
    }

    /// Stops scripts from publishing wake-ups, and instances from receiving them.
    async fn block_wake_ups(&self) {
        for server in self.lock_servers() {
            server.run("ACL SETUSER claimlock resetchannels").await;
        }
    }

    /// Asserts that no trace of a waiter remains.
    async fn finish(self) {
        for server in self.lock_servers() {
            eventually("the queue's keys to be deleted", async || {
                let keys = server.list("KEYS cl:l:*:[qwdoi]").await;
                keys.is_empty().then_some(())
            })
            .await;
        }
        for service in [&self.service, &self.second] {
            Scrape::wait_for(service, "claimlock_waiters", 0).await;
        }
        self.fixture.finish().await;
    }
}

impl Deref for TwoInstances {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.fixture
    }
}

impl DerefMut for TwoInstances {
    fn deref_mut(&mut self) -> &mut Fixture {
        &mut self.fixture
    }
}
