//! Pipeline: many calls over one stream, each answered as it would be by itself.

mod backpressure;
mod cancellation;
mod drain;
mod malformed;
mod parity;
mod store_faults;

use crate::support::answers::{acquired, claimed, held, replay};
use crate::support::eventually;
use crate::support::pipeline::Pipeline;
use crate::support::redis::{RedisServer, name_of_claim};
use crate::support::requests::{acquire, claim, complete, proto_duration, release};
use crate::support::service::{Coordination, Service, patient};
use claimlock::config::Settings;
use claimlock::rpc::proto::{AcquireLockRequest, ClaimRequest};
use futures_util::future::join_all;
use std::time::Duration;
use tonic::Code;

/// Longer than any test waits: whatever ends before was ended.
const LONG: Duration = Duration::from_secs(120);

struct World {
    redis: RedisServer,
    service: Service,
    /// For calls by themselves.
    client: Coordination,
    stream: Pipeline,
}

impl World {
    async fn start() -> Self {
        Self::with(patient()).await
    }

    async fn with(settings: Settings) -> Self {
        let redis = RedisServer::start().await;
        let service = Service::with(&redis, settings).await;
        let client = service.coordination().await;
        Self {
            stream: Pipeline::open(&service.coordination().await).await,
            redis,
            service,
            client,
        }
    }

    /// Ends the test: the stream ends well, and nothing stays in Redis for ever.
    async fn finish(self) {
        self.stream.finish().await.expect("the stream ends well");
        assert_eq!(self.redis.keys_without_expiry().await, [""; 0]);
        self.service.stop().await.expect("the service drains");
    }
}

fn long_claim(key: &str, name: &str) -> ClaimRequest {
    ClaimRequest {
        lease: proto_duration(LONG),
        ..claim(key, name)
    }
}

fn waits_for(resource: &str, name: &str) -> AcquireLockRequest {
    AcquireLockRequest {
        wait: proto_duration(LONG),
        lease: proto_duration(LONG),
        ..acquire(resource, name)
    }
}

#[tokio::test]
async fn stress_ten_thousand_calls_in_flight_are_answered_each_once() {
    const CALLS: usize = 10_000;
    let world = World::start().await;
    let sent: Vec<_> = (0..CALLS)
        .map(|number| world.stream.send(claim(&format!("k{number}"), "a")))
        .collect();
    // An answer to what was not asked, or was answered before, ends the test.
    let answers = join_all(sent.into_iter().map(|sent| sent.comes())).await;
    for answer in answers {
        assert!(!claimed(answer).already_held);
    }
    // What came at once was run as one.
    assert!(world.redis.calls("evalsha").await < CALLS as u64 / 2);
    world.finish().await;
}

#[tokio::test]
async fn a_call_that_fails_in_redis_leaves_those_that_were_run_with_it_alone() {
    const CALLS: usize = 500;
    let world = World::start().await;
    let strange = redis::cmd("LPUSH")
        .arg(name_of_claim("k250"))
        .arg("a list")
        .exec_async(&mut world.redis.connect().await)
        .await;
    strange.expect("it is answered");
    let sent: Vec<_> = (0..CALLS)
        .map(|number| world.stream.send(claim(&format!("k{number}"), "a")))
        .collect();
    for (number, sent) in sent.into_iter().enumerate() {
        let answer = sent.comes().await;
        if number == 250 {
            let status = answer.expect_err("what is there is no claim");
            assert_eq!(status.code(), Code::Internal, "{status}");
        } else {
            claimed(answer);
        }
    }
    assert!(world.redis.calls("evalsha").await < CALLS as u64 / 2);
    world.service.stop().await.expect("the service drains");
}

#[tokio::test]
async fn stress_large_answers_are_not_all_made_while_redis_serves_nobody_else() {
    const CALLS: u64 = 32;
    let world = World::start().await;
    claimed(world.stream.ask(claim("k", "a")).await);
    let body = vec![7; 512 * 1024];
    let completed = world.stream.ask(complete("k", "a", &body)).await;
    completed.expect("it is completed");
    let before = world.redis.calls("evalsha").await;
    let sent: Vec<_> = (0..CALLS)
        .map(|_| world.stream.send(claim("k", "b")))
        .collect();
    for sent in sent {
        replay(sent.comes().await);
    }
    assert!(world.redis.calls("evalsha").await >= before + CALLS);
    world.finish().await;
}

#[tokio::test]
async fn a_call_that_waits_does_not_hold_others_up() {
    let world = World::start().await;
    acquired(world.stream.ask(waits_for("lock", "holder")).await);
    claimed(world.stream.ask(long_claim("key", "holder")).await);
    let mut waiter = world.stream.send(waits_for("lock", "waiter"));
    let mut claimant = world.stream.send(ClaimRequest {
        wait: proto_duration(Duration::from_secs(60)),
        ..claim("key", "claimant")
    });
    for number in 0..100 {
        claimed(world.stream.ask(claim(&format!("k{number}"), "a")).await);
    }
    assert!(waiter.waits() && claimant.waits());
    world
        .stream
        .ask(release("lock", "holder"))
        .await
        .expect("it is released");
    let completion = complete("key", "holder", b"done");
    world.stream.ask(completion).await.expect("it is completed");
    assert!(!acquired(waiter.comes().await).already_held);
    replay(claimant.comes().await);
    world.finish().await;
}

#[tokio::test]
async fn locks_that_are_waited_for_over_one_stream_are_had_in_turn() {
    const WAITERS: usize = 20;
    let world = World::start().await;
    acquired(world.stream.ask(waits_for("lock", "0")).await);
    let mut waiting = Vec::new();
    for number in 1..=WAITERS {
        waiting.push(world.stream.send(waits_for("lock", &number.to_string())));
        // It has its place before the next one asks.
        eventually("the waiter to stand in the queue", async || {
            let told = held(
                world
                    .client
                    .clone()
                    .acquire_lock(acquire("lock", "x"))
                    .await,
            );
            (told.queue_length == i32::try_from(number).expect("few")).then_some(())
        })
        .await;
    }
    for (before, waiter) in waiting.into_iter().enumerate() {
        let before = before.to_string();
        world
            .stream
            .ask(release("lock", &before))
            .await
            .expect("it is released");
        acquired(waiter.comes().await);
    }
    world.finish().await;
}
